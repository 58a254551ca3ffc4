# `allowedHosts: ["*"]` lets any host connect, which suits a first try on loopback. Otherwise give each host a key
# with `kubectl basalt volume hosts`.
apiVersion: basalt.storage/v1alpha1
kind: Volume
metadata:
  name: data
spec:
  size: 512Mi
  thin: true
  allowedHosts: ["*"]
