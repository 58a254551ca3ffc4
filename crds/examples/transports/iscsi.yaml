# A disk for an iSCSI host. Its node needs a listener with `transport: iscsi`. Target and portals: kubectl basalt volume show lun
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: lun
spec:
  size: 256Mi
  transport: iscsi
