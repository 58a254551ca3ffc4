# `allowedHosts: ["*"]` lets any host connect, which suits a first try on loopback. In earnest, list the NQNs of your hosts.
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: data
spec:
  size: 512Mi
  thin: true
  allowedHosts: ["*"]
