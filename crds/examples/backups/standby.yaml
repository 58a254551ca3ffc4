# A standby that follows the backups of one volume. Without `standby`, the newest backup is restored once.
# Replace backupId by the first UUID of an id that `kubectl basalt backup list` shows.
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: data-standby
spec:
  size: 10Gi   # at least the backup's size
  restore:
    target: offsite
    backupId: 3f2b8c1e-5a47-4d09-9b6e-7c1d2e8f4a53
    standby: true
