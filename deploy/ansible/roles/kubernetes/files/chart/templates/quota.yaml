{{- if .Values.priorityQuota }}
# GKE admits pods of these classes only where a quota covers them (`limitedResources` of the admission plugin ResourceQuota).
# The quota limits nothing, so no pod waits for its status.
apiVersion: v1
kind: ResourceQuota
metadata: {name: basalt-critical-pods, namespace: {{ quote .Release.Namespace }}}
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- end }}
