# A node that drives two NVMe disks from user space, and serves by TCP, RDMA and iSCSI. It needs an IOMMU and an RDMA device.
apiVersion: basalt.storage/v1alpha1
kind: StorageNode
metadata:
  name: fast-1
spec:
  address: 192.0.2.7
  listeners:
  - name: tcp
    bind: 192.0.2.7:4420
  - name: rdma
    transport: rdma
    bind: 192.0.2.7:4420
  - name: iscsi
    transport: iscsi
    bind: 192.0.2.7
  pools:
  - name: nvme
    driver: vfio
    disks:
    - pci:0000:5e:00.0
    - serial:S4EWNX0R123456
