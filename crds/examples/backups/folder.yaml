# A backup of the volume `data` in the folder of `cargo xtask up`, which does not apply this file. By hand, with the
# state folder in BASALT_STATE: envsubst < folder.yaml | kubectl apply -f -, then kubectl get bbt,bbk
apiVersion: basalt.storage/v1alpha1
kind: BackupTarget
metadata:
  name: offsite   # stands in for the bucket of s3.yaml
spec:
  url: file://${BASALT_STATE}/backups
---
apiVersion: basalt.storage/v1alpha1
kind: Backup
metadata:
  name: data-1
spec:
  target: offsite
  volume: data
