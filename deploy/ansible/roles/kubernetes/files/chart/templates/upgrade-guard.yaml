{{- /* Checks only; this file yields no object. Level 20 guarantees that all members and daemons run 0.3.0 or later. */}}
{{- $floor := 20 }}
{{- /* `lookup` fails for a kind that is not defined, and finds nothing under `helm template`. The operator checks too. */}}
{{- if .Capabilities.APIVersions.Has "basalt.storage/v1alpha1/StorageCluster" }}
{{- $level := lookup "basalt.storage/v1alpha1" "StorageCluster" "" "basalt" | dig "status" "featureLevel" $floor | int }}
{{- if lt $level $floor }}
{{- fail (printf "the cluster is at feature level %d, and a rolling upgrade needs release 0.3.0 at level %d. Nothing was changed. Upgrade release by release to 0.3.0, without the value featureLevel, or stop the cluster and start it with this release: see docs/operate/upgrade.md" $level $floor) }}
{{- end }}
{{- end }}
{{- if and (not (kindIs "invalid" .Values.featureLevel)) (lt (int .Values.featureLevel) $floor) }}
{{- fail (printf "featureLevel is %d, and this release does not run below level %d: set featureLevel to %d or to null" (int .Values.featureLevel) $floor $floor) }}
{{- end }}
