# Images are <repository>/<program>:<tag>; `cargo xtask images` builds them.
image:
  repository: basalt.local
  # Empty: the chart's appVersion.
  tag: ""
  # IfNotPresent or Never.
  pullPolicy: IfNotPresent
  # Names of Secrets in the release's namespace.
  pullSecrets: []

sidecars:
  # Below v6.3.0, a restore may leave a finalizer on its snapshot, and capacity objects may be duplicated.
  # Below v6, a new claim with a VolumeAttributesClass is never bound.
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.11.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.1.0
  # Empty: none runs.
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.4.0

# Members of the control plane that the operator places on labelled nodes, once: 3 or 5, or 1 for a trial.
memberCount: 3
# Members placed by hand, each as {id: 1, node: NAME}. The operator replaces none of these.
members: []

nodes:
  # Network for the traffic of volumes, such as 10.1.0.0/24. Null: each Node's internal address.
  network: null
  # Time after which a member on a Node that is not ready or deleted is replaced: minutes or hours, or never.
  replaceMemberAfter: 1h
  # Makes a pool of each blank, local disk of the labelled nodes that meets all conditions. See docs/guide/disks.md.
  claimDisks:
    enabled: false
    # Shell patterns, such as ["SAMSUNG MZQL2*"] and [/dev/disk/by-id/nvme-*]. Empty: any.
    models: []
    paths: []
    minSize: 1Gi
    maxSize: null
    nodeSelector: {}
    poolLabels: {}

# Keeps pods away from the daemons' listeners, by an nftables table on every node. See docs/operate/security.md.
firewall:
  enabled: true
  # Addresses or networks that may connect in any case, such as [10.244.7.0/24].
  exempt: []

# Highest feature level to use; at least 20.
# Null: each upgrade ends by raising the level, after which older versions cannot run.
featureLevel: null
# Time for which deleted data can be brought back, such as 24h or 0. Null: as `kubectl basalt trash retention` says.
trashRetention: null
# Most bytes that the claims of a namespace may come to hold, with replicas and snapshots (docs/guide/quotas.md),
# such as {default: 500Gi, namespaces: {shop: 2Ti}}.
quotas: {}

# Defaults for parameters that a StorageClass leaves out.
volumeDefaults:
  thin: true
  # Fixed number of replicas: 1, 2 or 3. Unset: three, or as many as there are storage nodes.
  # replicas: 2

# Repair of replicas, such as {replaceAfter: 10m, rebuildBandwidth: 100Mi, rebuildsPerNode: 4,
# evacuateDisks: true}.
# An absent field is as `kubectl basalt replication` says.
replication: {}

# Rule by which `kubectl drain` may finish on a storage node: Standard, Strict, Evict or Unguarded. See docs/operate/maintenance.md.
drainPolicy: Standard

daemon:
  # Pins each reactor of basaltd to its core: true, false, or auto for cores that the daemon has to itself.
  pin: auto
  # How reactors wait: adaptive, busy (a whole core each) or sleep. Null: adaptive. See docs/guide/install.md.
  polling: null
  # Most memory for checksums in each pool, such as 1Gi. Null: 256Mi, or more on a large new node.
  # Allow for it in pods.daemon.resources.
  checksumMemory: null
  # Limit of each node's scrubs of data per second, such as 200Mi, or 0 for no limit. Null: 64Mi.
  dataScrubRate: null
  # Path at which every storage node has mounted one shared file system for backups, such as /mnt/backups. Null: only S3.
  backupFolder: null

# Each takes resources, tolerations and nodeSelector; sidecars takes only resources. docs/guide/install.md has the defaults.
pods:
  operator: {}
  control: {}
  daemon: {}
  csiController: {}
  sidecars: {}
  csiNode: {}
  initiator: {}

shares:
  # Memory limit of the NFS server of each ReadWriteMany file system, with its page cache: 200Mi or more. Null: 2Gi.
  memoryLimit: null

# A ResourceQuota without limits for the priority classes system-*-critical. GKE starts no pod without it.
priorityQuota: true
# Tells the scheduler the room of each class, so that a pod waits while its new volumes cannot fit.
capacityTracking: true

# The kubelet's --root-dir on all nodes, without symbolic links.
kubeletDir: /var/lib/kubelet
# Labels of the nodes on which the operator and the CSI controller may run.
controllerNodeSelector: {}
# Lets the operator delete a dead node's pods that use only Basalt volumes. Grants it the deletion of pods in all namespaces.
deletePodsOfDeadNodes: false
# Lets the operator delete a pod whose mount is dead or has become read-only, so that its controller replaces it. Grants the same deletion.
restartPodsOfFailedMounts: false

encryption:
  # With an address, new wrapping keys of encrypted volumes are kept in the transit engine of Vault or OpenBao, and not in Secrets.
  vault:
    address: ""
    mount: transit
    # Secret in this namespace with the entry `token`, and `ca.crt` unless a public authority has signed Vault's certificate.
    secret: basalt-vault

storageClass:
  create: true
  name: basalt
  default: false
  reclaimPolicy: Delete
  # See docs/guide/claims.md. Kubernetes lets nobody change the parameters of a class.
  parameters: {}

# Needs the CRDs and the controller of VolumeSnapshots.
snapshotClass:
  create: false
  name: basalt

# Also turns on the snapshotter's feature gate. Needs the CRDs of VolumeGroupSnapshots in version v1beta2.
groupSnapshotClass:
  create: false
  name: basalt

# Changed blocks for backup programs (docs/guide/snapshots.md). Needs the CRD of SnapshotMetadataServices.
snapshotMetadata:
  enabled: false
  image: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.0.0
  # Secret with tls.crt and tls.key for basalt-snapshot-metadata.NAMESPACE.svc.
  tlsSecret: basalt-snapshot-metadata
  # Authority of that certificate, as PEM.
  caCert: ""

kubevirt:
  # Names of Basalt's StorageClasses that get a StorageProfile, such as [basalt]. Needs the CRDs of CDI.
  storageProfiles: []

monitoring:
  # These two need the CRDs of the Prometheus operator.
  serviceMonitor: false
  prometheusRule: false
  # A ConfigMap with the label grafana_dashboard.
  dashboards: false
  # More labels for these three, by which Prometheus and Grafana select them.
  labels: {}
  # Ids of the volumes whose details, such as latency buckets, the ServiceMonitor asks for; or [all].
  # A node with up to 64 volumes shows them unasked.
  detail: []
