apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: basalt.storage}
spec:
  attachRequired: true
  fsGroupPolicy: File
  seLinuxMount: true
  volumeLifecycleModes: [Persistent]
{{- if .Values.storageClass.create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .Values.storageClass.name }}
  annotations: {storageclass.kubernetes.io/is-default-class: {{ quote .Values.storageClass.default }}}
provisioner: basalt.storage
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
{{- with .Values.storageClass.parameters }}
parameters: {{ include "basalt.texts" . }}
{{- end }}
{{- end }}
{{- if .Values.snapshotClass.create }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ quote .Values.snapshotClass.name }}}
driver: basalt.storage
deletionPolicy: Delete
{{- end }}
