---
# meta/argument_specs.yml describes each variable.
basalt_package_dir: ""
basalt_cli_version: "{{ basalt_version }}"
basalt_node_settings: {}
basalt_control_settings: {}
basalt_listeners: >-
  {{ [{'name': 'tcp', 'transport': 'tcp'}]
     + ([{'name': 'rdma', 'transport': 'rdma'}] if 'rdma' in basalt_transports else [])
     + ([{'name': 'iscsi', 'transport': 'iscsi'}] if 'iscsi' in basalt_transports else []) }}
basalt_replace_disks: false
basalt_smoke_test: true

basalt_certificate_days: 365
basalt_certificate_renew_days: "{{ basalt_certificate_days | int * 2 // 3 }}"
basalt_new_authority: false

basalt_stop_policy: standard
basalt_timeout: 600
basalt_drain_timeout: 3600
basalt_raise_feature_level: false

basalt_remove_node: ""
basalt_remove_disk: ""
basalt_remove_member_only: false
basalt_disks_are_lost: false
basalt_force_uninstall: false

basalt_bundle_dir: basalt-support
basalt_bundle_since: 24h
