# A snapshot each night of every claim or Volume with the label snapshots=nightly. `cargo xtask up` does not apply this file; by hand:
# kubectl apply -f nightly.yaml, kubectl label bv data snapshots=nightly, then kubectl get bsched
apiVersion: basalt.storage/v1alpha1
kind: Schedule
metadata:
  name: nightly
spec:
  task: Snapshot
  cron: "30 2 * * *"
  timeZone: Europe/Berlin
  selector:
    matchLabels: {snapshots: nightly}
  retention: {count: 7}
