# A disk for a virtual machine on node-2. QEMU's arguments: kubectl get bv vm-disk -o jsonpath='{.status.sockets[0].qemu}'
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: vm-disk
spec:
  size: 256Mi
  transport: vhost
  vhost:
    nodes: [node-2]
