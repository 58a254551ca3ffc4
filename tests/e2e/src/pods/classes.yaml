# Namespace and classes of the tests. Targets begin on node-1, so that the other nodes reach them over the network.
apiVersion: v1
kind: Namespace
metadata: {name: tests}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: ext4}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", node: node-1, thin: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: xfs}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", node: node-1, thin: "true", csi.storage.k8s.io/fstype: xfs}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: thick}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", node: node-1, thin: "false"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: anywhere}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", thin: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: replicated}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", thin: "true", replicas: "3"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: single}
provisioner: basalt.storage
allowVolumeExpansion: true
parameters: {attach: fuse, trashRetention: "0", node: node-1, thin: "true", replicas: "1"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: paired}
provisioner: basalt.storage
parameters: {attach: fuse, trashRetention: "0", thin: "true", replicas: "2"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: iscsi}
provisioner: basalt.storage
parameters: {transport: iscsi, trashRetention: "0", thin: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: encrypted}
provisioner: basalt.storage
parameters: {attach: fuse, trashRetention: "0", node: node-1, thin: "true", encrypted: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: any-method}
provisioner: basalt.storage
parameters: {trashRetention: "0", thin: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: exposed}
provisioner: basalt.storage
parameters: {attach: fuse, trashRetention: "0", thin: "true", exposeToPods: "true"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: first}
provisioner: basalt.storage
parameters: {attach: fuse, trashRetention: "0", thin: "true", replicas: "1", node: node-1}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: lone}
provisioner: basalt.storage
volumeBindingMode: WaitForFirstConsumer
parameters: {attach: fuse, trashRetention: "0", thin: "true", replicas: "1"}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: pinned}
provisioner: basalt.storage
volumeBindingMode: WaitForFirstConsumer
parameters: {attach: fuse, trashRetention: "0", thin: "true", replicas: "1", strictLocality: "true"}
