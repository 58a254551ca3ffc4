apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: basalt.storage
  # Argo CD deletes the last wave first, and stops at a refusal (controller/sort_delete.go). See uninstall-guard.yaml.
  annotations: {argocd.argoproj.io/sync-wave: "1"}
spec:
  storageCapacity: {{ .Values.capacityTracking | default false }}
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
{{- range (.Values.kubevirt).storageProfiles }}
---
# CDI knows no defaults for this driver. It takes the first set that suits a DataVolume; a live migration needs ReadWriteMany.
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata: {name: {{ quote . }}}
spec:
  cloneStrategy: csi-clone
  claimPropertySets:
    - {volumeMode: Block, accessModes: [ReadWriteMany]}
    - {volumeMode: Block, accessModes: [ReadWriteOnce]}
    - {volumeMode: Filesystem, accessModes: [ReadWriteOnce]}
{{- end }}
{{- if .Values.snapshotClass.create }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ quote .Values.snapshotClass.name }}}
driver: basalt.storage
deletionPolicy: Delete
{{- end }}
{{- if (.Values.groupSnapshotClass).create }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1beta2
kind: VolumeGroupSnapshotClass
metadata: {name: {{ .Values.groupSnapshotClass.name | default "basalt" | quote }}}
driver: basalt.storage
deletionPolicy: Delete
{{- end }}
