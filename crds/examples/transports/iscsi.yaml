# A disk for an iSCSI host. Its node needs a listener with `transport: iscsi`. Target and portals: kubectl basalt volume show lun
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: lun
spec:
  size: 256Mi
  transport: iscsi
  allowedHosts: ["iqn.1993-08.org.debian:01:5f0c1a52"]
