---
argument_specs:
  main:
    short_description: Variables that all roles of Basalt share
    description: The other roles depend on this one. It has no tasks.
    options:
      basalt_platform:
        description: Whether Basalt runs in an existing Kubernetes cluster, or as systemd units.
        type: str
        choices: [kubernetes, standalone]
        default: kubernetes
      basalt_cluster_name:
        description: Name of the cluster.
        type: str
        default: basalt
      basalt_version:
        description: Version of Basalt to install. The default is the collection's.
        type: str
      basalt_node_name:
        description: Name of the host in Basalt and in Kubernetes. The default is its inventory name.
        type: str
      basalt_address:
        description:
          - Address at which the other hosts reach this one.
          - The default is the IPv4 address of the default route, or else the IPv6 address.
        type: str
      basalt_disks:
        description: Disks by paths that survive a reboot. Each new one becomes a pool of its own.
        type: list
        elements: str
        default: []
      basalt_pools:
        description:
          - Pools of the host, each with C(name), C(disks) and other settings of a pool, such as C(driver).
          - An entry without C(name) makes a pool of each new disk. The default is such an entry of O(basalt_disks).
        type: list
        elements: dict
      basalt_claim_disks:
        description:
          - Rule that makes a pool of each blank, local and unused disk that meets all of its conditions.
          - In Kubernetes it is the chart value C(nodes.claimDisks), so give all hosts the same.
        type: dict
        options:
          enabled:
            description: Whether disks are claimed.
            type: bool
          models:
            description: Shell patterns, one of which the disk's model must match.
            type: list
            elements: str
          paths:
            description: Shell patterns, one of which a path of the disk must match.
            type: list
            elements: str
          minSize:
            description: Smallest size of a disk. The default is 1Gi.
            type: str
          maxSize:
            description: Largest size of a disk.
            type: str
      basalt_zone:
        description: Failure domain of the host. The replicas of a volume go to different zones.
        type: str
        default: ""
      basalt_polling:
        description: How the host's reactors wait for work. If it is empty, the inventory does not choose.
        type: str
        choices: ["", adaptive, busy, sleep]
        default: ""
      basalt_transports:
        description: Transports that the host serves or uses. TCP is always on.
        type: list
        elements: str
        choices: [tcp, rdma, iscsi]
        default: [tcp]
      basalt_iommu:
        description:
          - Whether the host needs an IOMMU and vfio-pci.
          - The default is true if one of its pools has the driver C(vfio).
        type: bool
      basalt_allow_reboot:
        description: Whether playbooks may reboot storage nodes and members, one at a time.
        type: bool
        default: false
      basalt_confirm_wipe:
        description:
          - The cluster's name. With it, the playbook C(uninstall) destroys all data.
          - It lets C(remove_node) and C(remove_disk) destroy the trash of what they remove.
          - Without Kubernetes, it also lets C(remove_node) wipe disks.
        type: str
        default: ""
      basalt_manage_hosts:
        description:
          - Whether playbooks check and prepare the operating system.
          - Turn it off for hosts that another tool configures.
        type: bool
        default: true
