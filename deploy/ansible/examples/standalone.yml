---
# Three servers without Kubernetes.
all:
  vars:
    basalt_platform: standalone
    basalt_package_dir: /home/me/basalt/target/packages
basalt_nodes:
  hosts:
    node-1: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d01]}
    node-2: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d02]}
    node-3: {basalt_disks: [/dev/disk/by-id/nvme-eui.0025385b21406d03]}
basalt_clients:
  hosts:
    db-1:
