{{- $labels := .Values.monitoring.labels | default dict }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: v1
kind: Service
metadata:
  name: basalt-metrics
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: basalt}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: basalt}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: basalt
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "basalt.texts" $labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: basalt}
  endpoints:
    # The label `node` of a series names the node that it is about, not the one that was scraped.
    - port: metrics
      honorLabels: true
      {{- with .Values.monitoring.detail }}
      params:
        detail: {{ toJson . }}
      {{- end }}
{{- end }}
{{- if .Values.monitoring.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: basalt
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "basalt.texts" $labels }}
spec:
  {{- .Files.Get "files/dashboards/rules/basalt.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: basalt-dashboards
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "basalt.texts" (merge (dict) $labels (dict "grafana_dashboard" "1")) }}
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  basalt-{{ base $path }}: {{ $.Files.Get $path | toJson }}
  {{- end }}
{{- end }}
