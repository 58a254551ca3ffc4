---
# Three nodes of a Kubernetes cluster that your kubeconfig reaches. The hosts have the names of their Nodes.
all:
  vars:
    basalt_image_repository: registry.example.com/basalt
basalt_nodes:
  hosts:
    node-1: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d01]}
    node-2: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d02]}
    node-3: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d03]}
basalt_clients:
  hosts:
    worker-1:
