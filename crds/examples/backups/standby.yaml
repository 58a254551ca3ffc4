# A standby that follows the backups of one volume. Without `standby`, the newest backup is restored once.
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: data-standby
spec:
  size: 1Gi
  restore:
    target: offsite
    backupId: 3f2b8c1e-5a47-4d09-9b6e-7c1d2e8f4a53
    standby: true
