---
argument_specs:
  main:
    short_description: Install Basalt in Kubernetes, or add what is new in the inventory
    description: The role C(basalt.storage.defaults) has the further variables.
    options: &options
      basalt_kube_host:
        description: Host that runs helm, kubectl and kubectl-basalt.
        type: str
        default: localhost
      basalt_kube_become:
        description: Whether these programs run as root, as the kubeconfig of k3s and RKE2 needs.
        type: bool
        default: false
      basalt_kube_path:
        description: Absolute paths of folders that are searched for these programs before the PATH.
        type: list
        elements: str
        default: []
      basalt_kubeconfig:
        description: Path of the kubeconfig on O(basalt_kube_host). Empty for the one that kubectl takes.
        type: str
        default: ""
      basalt_kube_context:
        description: Context of the kubeconfig. Empty for its current one.
        type: str
        default: ""
      basalt_namespace:
        description: Namespace of Basalt's pods. It should hold nothing else.
        type: str
        default: basalt
      basalt_timeout:
        description: Seconds that a wait for pods or disks may take.
        type: int
        default: 600
      basalt_drain_timeout:
        description: Seconds that an upgrade, a drain or a rebuild may take.
        type: int
        default: 3600
      basalt_image_repository:
        description: Registry and path before the name of each image. The default is that of C(cargo xtask images).
        type: str
        default: basalt.local
      basalt_image_archives:
        description: Folder on the controller with image archives, which are imported on each host.
        type: str
        default: ""
      basalt_registry_username:
        description: User for the registry. Empty if it needs no login.
        type: str
        default: ""
      basalt_registry_password:
        description: Password of that user.
        type: str
        default: ""
        no_log: true
      basalt_container_runtime:
        description: Runtime that gets the archives. V(auto) tells by the host's sockets.
        type: str
        choices: [auto, containerd, crio]
        default: auto
      basalt_containerd_socket:
        description: Socket of containerd, if it is neither containerd's default nor that of k3s and RKE2.
        type: str
        default: ""
      basalt_chart:
        description: Folder or package of a chart on the controller. Empty for the collection's own.
        type: str
        default: ""
      basalt_helm_values:
        description: Values of the chart. They win over those that follow from the other variables.
        type: dict
        default: {}
      basalt_helm_arguments:
        description: Further arguments of C(helm upgrade), such as C(--take-ownership).
        type: list
        elements: str
        default: []
      basalt_storage_class:
        description: Name of the StorageClass.
        type: str
        default: basalt
      basalt_default_class:
        description: Whether that class is the cluster's default.
        type: bool
        default: false
      basalt_replicas:
        description: Fixed number of replicas of each new claim. Unset, it has 3, or one on each storage node.
        type: int
      basalt_node_spec:
        description: Further fields of the host's StorageNode, such as C(cores) and C(listeners).
        type: dict
        default: {}
      basalt_smoke_test:
        description: Whether an installation and an upgrade end with the smoke test.
        type: bool
        default: true
      basalt_drain_arguments:
        description:
          - Arguments of C(kubectl drain), beside C(--ignore-daemonsets) and C(--timeout).
          - A node whose pods keep data in C(emptyDir) volumes is drained only with C(--delete-emptydir-data).
        type: list
        elements: str
        default: []
      basalt_disks_are_lost:
        description: Declares that the node or pool that is to be removed is dead, and will never return.
        type: bool
        default: false
      basalt_bundle_dir:
        description: Folder on the controller for support bundles.
        type: str
        default: basalt-support
      basalt_bundle_since:
        description: Age of the oldest log lines in a support bundle.
        type: str
        default: 24h
  images:
    short_description: Import image archives into the host's container runtime
    options: *options
  upgrade:
    short_description: Upgrade the release to basalt_version
    options: *options
  smoke_test:
    short_description: Write a claim from one pod, and read it from another
    options: *options
  stop_node:
    short_description: Drain the host once Basalt can spare it
    options: *options
  start_node:
    short_description: Give the host back, and wait for its replicas
    options: *options
  support_bundle:
    short_description: Collect a support bundle on the controller
    options: *options
  uninstall:
    short_description: Uninstall Basalt, with its data if basalt_confirm_wipe is the cluster's name
    options: *options
  remove_node:
    short_description: Empty a storage node, and remove it
    options:
      <<: *options
      basalt_remove_node: &node
        description: Inventory name of the host.
        type: str
        required: true
  remove_disk:
    short_description: Empty a disk, and remove or replace it
    options:
      <<: *options
      basalt_remove_node: *node
      basalt_remove_disk:
        description: Path of the disk, as the StorageNode has it.
        type: str
        required: true
      basalt_new_disk:
        description: Blank disk that replaces it. The default is a new one in its place in the inventory.
        type: str
      basalt_recreate_pool:
        description: Whether the pool's other disks may be reformatted if the disk cannot be replaced alone.
        type: bool
