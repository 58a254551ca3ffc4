{{- if (.Values.snapshotMetadata).enabled }}
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata: {name: basalt.storage}
spec:
  address: basalt-snapshot-metadata.{{ .Release.Namespace }}.svc:6443
  audience: snapshot-metadata.basalt.storage
  caCert: {{ required "snapshotMetadata.caCert is needed: use --set-file with the authority's PEM file" .Values.snapshotMetadata.caCert | b64enc | quote }}
---
apiVersion: v1
kind: Service
metadata: {name: basalt-snapshot-metadata, namespace: {{ quote .Release.Namespace }}}
spec:
  selector: {app.kubernetes.io/name: basalt, app.kubernetes.io/component: csi-controller}
  ports: [{name: metadata, port: 6443, targetPort: metadata}]

{{ include "basalt.role" (list . "basalt-snapshot-metadata" "basalt-csi-controller" "") }}
  # The sidecar checks each caller's token and rights (pkg/internal/server/grpc/auth.go in its repository).
  - {apiGroups: [cbt.storage.k8s.io], resources: [snapshotmetadataservices], resourceNames: [basalt.storage], verbs: [get]}
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  - {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
{{- end }}
