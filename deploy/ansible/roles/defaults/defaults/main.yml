---
# meta/argument_specs.yml describes each variable.
basalt_platform: kubernetes
basalt_cluster_name: basalt
basalt_version: 0.4.0
basalt_node_name: "{{ inventory_hostname }}"
basalt_address: >-
  {{ ansible_facts.default_ipv4.address | default(ansible_facts.default_ipv6.address) | default('') }}
basalt_disks: []
basalt_pools: "{{ [{'disks': basalt_disks}] if basalt_disks else [] }}"
basalt_claim_disks: {}
basalt_zone: ""
basalt_polling: ""
basalt_transports: [tcp]
basalt_iommu: >-
  {{ inventory_hostname in basalt_node_hosts
     and basalt_pools | selectattr('driver', 'defined') | selectattr('driver', 'eq', 'vfio') | list | length > 0 }}
basalt_allow_reboot: false
basalt_confirm_wipe: ""
basalt_manage_hosts: true
