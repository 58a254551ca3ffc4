---
# meta/argument_specs.yml describes each variable.
basalt_kube_host: localhost
basalt_kube_become: false
basalt_kube_path: []
basalt_kubeconfig: ""
basalt_kube_context: ""
basalt_namespace: basalt
basalt_timeout: 600
basalt_drain_timeout: 3600

basalt_image_repository: basalt.local
basalt_image_archives: ""
basalt_registry_username: ""
basalt_registry_password: ""
basalt_container_runtime: auto
basalt_containerd_socket: ""

basalt_chart: ""
basalt_helm_values: {}
basalt_helm_arguments: []
basalt_storage_class: basalt
basalt_default_class: false
basalt_node_spec: {}
basalt_smoke_test: true

basalt_drain_arguments: []
basalt_disks_are_lost: false
basalt_bundle_dir: basalt-support
basalt_bundle_since: 24h
