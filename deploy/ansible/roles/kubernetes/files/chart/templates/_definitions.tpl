{{/* Tag of all images. */}}
{{- define "basalt.tag" }}{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}

{{/* A map with all values as text: `--set a=true` gives a boolean. */}}
{{- define "basalt.texts" }}
{{- $texts := dict }}
{{- range $key, $value := . }}{{ $_ := set $texts $key (toString $value) }}{{ end }}
{{- toJson $texts }}
{{- end }}

{{/* The values `pods`, with quantities and labels as text. */}}
{{- define "basalt.pods" }}
{{- $pods := dict }}
{{- range $name, $given := .Values.pods }}
{{- $pod := deepCopy ($given | default dict) }}
{{- range $kind, $amounts := $pod.resources }}{{ $_ := set $pod.resources $kind (include "basalt.texts" $amounts | fromJson) }}{{ end }}
{{- with $pod.nodeSelector }}{{ $_ := set $pod "nodeSelector" (include "basalt.texts" . | fromJson) }}{{ end }}
{{- $_ := set $pods $name $pod }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* The StorageCluster. */}}
{{- define "basalt.storageCluster" }}
{{- $seen := dict }}
{{- range .Values.members }}
{{- range list (print "id " .id) (print "node " .node) }}
{{- if hasKey $seen . }}{{ fail (print "members: " . " is named twice; give each member its own") }}{{ end }}
{{- $_ := set $seen . true }}
{{- end }}
{{- end -}}
apiVersion: basalt.storage/v1alpha1
kind: StorageCluster
metadata:
  name: basalt
  {{- if or .Values.daemon.polling (.Values.shares).memoryLimit }}
  annotations:
    {{- with .Values.daemon.polling }}
    basalt.storage/polling: {{ quote . }}
    {{- end }}
    {{- with (.Values.shares).memoryLimit }}
    basalt.storage/share-memory-limit: {{ quote . }}
    {{- end }}
  {{- end }}
spec:
  image: {{ set (deepCopy .Values.image) "tag" (include "basalt.tag" .) | toJson }}
  controllerNodeSelector: {{ include "basalt.texts" .Values.controllerNodeSelector }}
  {{- $pin := toString .Values.daemon.pin }}
  daemon:
    pin: {{ ne $pin "false" }}
    exclusiveOnly: {{ eq $pin "auto" }}
    {{- range $key, $value := omit .Values.daemon "pin" "polling" }}
    {{- if not (kindIs "invalid" $value) }}
    {{ $key }}: {{ quote $value }}
    {{- end }}
    {{- end }}
  pods: {{ omit (include "basalt.pods" . | fromJson) "operator" | toJson }}
  {{- if (.Values.groupSnapshotClass).create }}
  groupSnapshots: true
  {{- end }}
  {{- if (.Values.snapshotMetadata).enabled }}
  snapshotMetadata:
    image: {{ required "snapshotMetadata.image is needed" .Values.snapshotMetadata.image | quote }}
    tlsSecret: {{ required "snapshotMetadata.tlsSecret is needed" .Values.snapshotMetadata.tlsSecret | quote }}
  {{- end }}
  {{- range $key, $value := pick .Values "sidecars" "memberCount" "members" "nodes" "firewall" "featureLevel" "trashRetention" "quotas" "drainPolicy" "volumeDefaults" "replication" "kubeletDir" "capacityTracking" }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
{{- end }}

{{/* A binding, and the head of its role, whose rules follow. Arguments: root, role, account, namespace or "" for all. */}}
{{- define "basalt.role" }}
{{- $namespace := index . 3 }}
{{- $kind := empty $namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" (index . 1) }}
{{- if $namespace }}{{ $_ := set $metadata "namespace" $namespace }}{{ end -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $metadata.name }}}
subjects: [{kind: ServiceAccount, name: {{ index . 2 }}, namespace: {{ quote (first .).Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{ toJson $metadata }}
rules:
{{- end }}
