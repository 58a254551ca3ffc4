# A snapshot of the volume in volume.yaml, and a volume that is restored from it. `cargo xtask up` does not apply this file; by hand:
# kubectl apply -f snapshot.yaml, then kubectl get bsnap,bv
apiVersion: basalt.storage/v1alpha1
kind: Snapshot
metadata:
  name: data-monday
spec:
  volume: data
---
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: data-restored
spec:
  size: 10Gi   # at least the snapshot's size
  thin: true   # shares the snapshot's data; without it, the volume is a full copy
  source:
    snapshot: data-monday
  allowedHosts: ["*"]
