---
argument_specs:
  main:
    short_description: Install Basalt, or bring it up to the inventory
    options:
      basalt_package_dir: &package_dir
        description: >-
          Folder of the controller with the Debian packages. Without it, the hosts' repositories must have them.
        type: str
        default: ""
      basalt_cli_version: &cli_version
        description: Version of the package basalt-cli. The default is C(basalt_version).
        type: str
      basalt_node_settings:
        description: Further settings of C(basaltd node) by the names of its flags, such as C(cores).
        type: dict
        default: {}
      basalt_control_settings:
        description: Further settings of C(basalt-control) by the names of its flags, such as C(metrics-listen).
        type: dict
        default: {}
      basalt_listeners:
        description: Listeners of the node. The default is one on its address for each of C(basalt_transports).
        type: list
        elements: dict
      basalt_replace_disks:
        description: Whether disks and pools that the inventory lacks may leave their node, as far as Basalt allows.
        type: bool
        default: false
      basalt_smoke_test:
        description: Whether the installation ends by writing and reading a volume.
        type: bool
        default: true
      basalt_certificate_days: &certificate_days
        description: Lifetime of a new certificate.
        type: int
        default: 365
      basalt_certificate_renew_days: &certificate_renew_days
        description: Days left at which a certificate is renewed. The default is two thirds of the lifetime.
        type: int
      basalt_new_authority: &new_authority
        description: Whether a lost certificate authority is replaced, and with it all certificates.
        type: bool
        default: false
      basalt_stop_policy: &stop_policy
        description:
          - With V(strict), neither a volume's only copy nor the only member is ever stopped.
          - With V(accept-outage), a host stops even if volumes have their only replica there for lack of nodes.
        type: str
        choices: [standard, strict, accept-outage]
        default: standard
      basalt_timeout: &timeout
        description: Longest wait for each step, in seconds, such as for a node's replicas to catch up.
        type: int
        default: 600
  renew_certificates:
    short_description: Renew the certificates that end soon
    options:
      basalt_certificate_days: *certificate_days
      basalt_certificate_renew_days: *certificate_renew_days
      basalt_new_authority: *new_authority
  upgrade:
    short_description: Upgrade the members and then the daemons, one at a time
    options:
      basalt_package_dir: *package_dir
      basalt_cli_version: *cli_version
      basalt_raise_feature_level:
        description: Whether the upgrade ends by raising the feature level, after which there is no rollback.
        type: bool
        default: false
      basalt_stop_policy: *stop_policy
      basalt_timeout: *timeout
  stop_node:
    short_description: Wait until Basalt lets this host stop
    options:
      basalt_stop_policy: *stop_policy
      basalt_timeout: *timeout
  start_node:
    short_description: Give this host back, and wait until it has caught up
    options:
      basalt_timeout: *timeout
  remove_node:
    short_description: Move a host's data away, and remove its node and member
    options:
      basalt_remove_node: &remove_node
        description: Inventory name of the host. A host that is not in the inventory is named as its node.
        type: str
        default: ""
      basalt_remove_member_only:
        description: Whether only the host's member is removed, and its node stays.
        type: bool
        default: false
      basalt_disks_are_lost: &disks_are_lost
        description: Confirmation that the disks of a dead node, or of a faulted pool, are permanently lost.
        type: bool
        default: false
      basalt_timeout: *timeout
      basalt_drain_timeout: &drain_timeout
        description: Longest wait for the data of a node or pool to move, in seconds.
        type: int
        default: 3600
  remove_disk:
    short_description: Move the data off one disk, and remove or replace it
    options:
      basalt_remove_node: *remove_node
      basalt_remove_disk:
        description: The disk, as its pool names it.
        type: str
        default: ""
      basalt_new_disk:
        description: Blank disk that replaces it. The default is a new one in its place in the inventory.
        type: str
      basalt_recreate_pool:
        description: Whether the pool's other disks may be reformatted if the disk cannot be replaced alone.
        type: bool
      basalt_disks_are_lost: *disks_are_lost
      basalt_timeout: *timeout
      basalt_drain_timeout: *drain_timeout
  smoke_test:
    short_description: Create a volume, write and read it, and delete it
    options:
      basalt_timeout: *timeout
  support_bundle:
    short_description: Collect logs, settings and the cluster's state on the controller
    options:
      basalt_bundle_dir:
        description: Folder of the controller that gets one archive for each host.
        type: str
        default: basalt-support
      basalt_bundle_since:
        description: Age of the oldest log lines.
        type: str
        default: 24h
  uninstall:
    short_description: Remove packages and settings, and the data only if that is confirmed
    options:
      basalt_package_dir: *package_dir
      basalt_force_uninstall:
        description: Whether to uninstall although hosts may use volumes.
        type: bool
        default: false
