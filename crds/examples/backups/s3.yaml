# A backup each hour of every claim or Volume with the label backups=hourly. The Secrets are in Basalt's namespace.
apiVersion: basalt.storage/v1alpha1
kind: BackupTarget
metadata:
  name: offsite
spec:
  url: s3://backups/production
  endpoint: https://s3.example.com
  credentialsSecret: offsite-credentials
  keySecret: backup-key
---
apiVersion: basalt.storage/v1alpha1
kind: Schedule
metadata:
  name: hourly
spec:
  task: Backup
  target: offsite
  cron: "@hourly"
  selector:
    matchLabels: {backups: hourly}
  retention: {count: 48}
