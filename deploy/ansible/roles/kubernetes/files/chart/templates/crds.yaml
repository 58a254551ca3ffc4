{{- /* Templates, so that `helm upgrade` updates them. They are kept at an uninstall, and so are their objects. */}}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
---
{{ $.Files.Get $path | splitList "\n---\n" | last | replace "\nmetadata:\n" "\nmetadata:\n  annotations: {helm.sh/resource-policy: keep}\n" }}
{{- else }}
{{- fail "files/crds is a symbolic link into the repository: use the chart in its place, or `helm package` it there" }}
{{- end }}
