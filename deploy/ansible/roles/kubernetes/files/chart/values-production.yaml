# Values for production, on top of values.yaml. docs/guide/production.md has the steps.
#
# Backups to a bucket need no value, but a BackupTarget and a Schedule, which that page shows.
# pods.daemon.resources is left out on purpose: with it, the operator does not choose a node's reactors.

memberCount: 3

# Pods recover without a person. Both let the operator delete pods in all namespaces.
deletePodsOfDeadNodes: true
restartPodsOfFailedMounts: true

# The first two need the CRDs of the Prometheus operator.
monitoring:
  serviceMonitor: true
  prometheusRule: true
  dashboards: true
