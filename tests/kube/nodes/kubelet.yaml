apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509: {clientCAFile: /run/ca.crt}
failSwapOn: false
failCgroupV1: false
resolvConf: ""
# Nobody answers there. Without an address, kubelet warns at each sync of a pod.
clusterDNS: [127.0.0.1]
volumePluginDir: /run/volume-plugins
# Imported images cannot be pulled again, and the disk is the host's: nothing is collected or evicted.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
localStorageCapacityIsolation: false
# A lease is renewed after a quarter of this, eight times within the controller manager's grace period.
nodeLeaseDurationSeconds: 20
# A volume is mounted only once the node's status lists it as in use, and detached only once it does not.
nodeStatusUpdateFrequency: 1s
# Otherwise an unchanged status is written as often (reference of KubeletConfiguration, v1beta1).
nodeStatusReportFrequency: 5m
# A mounted volume grows at the next sync of its pod.
syncFrequency: 10s
# Tests kill the same container many times in a row.
featureGates: {KubeletCrashLoopBackOffMax: true}
crashLoopBackOff: {maxContainerRestartPeriod: 1s}
