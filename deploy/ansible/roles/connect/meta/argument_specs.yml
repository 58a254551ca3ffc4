---
argument_specs:
  main:
    short_description: Connect a host to volumes over all their paths
    description:
      - The host uses Linux's NVMe/TCP driver, and finds its volumes as C(/dev/basalt/NAME), also after a reboot.
      - Volumes that O(basalt_volumes) does not list are left as they are.
    options:
      basalt_volumes:
        description: Volumes of this host.
        type: list
        elements: dict
        default: []
        options:
          name:
            description: Name of a volume that exists.
            type: str
            required: true
          state:
            description: With V(disconnected) the volume is unmounted and disconnected, and the host loses its access.
            type: str
            choices: [connected, disconnected]
            default: connected
          mount:
            description: Mount point. A volume is formatted only if it is empty.
            type: str
          fstype:
            description: File system of the mount.
            type: str
            choices: [ext4, xfs]
            default: ext4
          options:
            description: Mount options, with commas.
            type: str
            default: defaults
          shared:
            description: Whether to connect although another host may write to it. Only a read-only one is mounted.
            type: bool
            default: false
      basalt_admin_host:
        description: Host of the cluster on which commands run. The default is the first member.
        type: str
      basalt_connect_addresses:
        description:
          - Addresses from which the storage nodes see a host whose kernel cannot authenticate.
          - The default is those of its interfaces.
        type: list
        elements: str
        default: []
      basalt_connect_timeout:
        description: Longest wait for the paths of a volume, in seconds.
        type: int
        default: 120
