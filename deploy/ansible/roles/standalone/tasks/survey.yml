---
- name: Survey the hosts
  basalt.storage.standalone_survey:
    host: "{{ inventory_hostname }}"
    name: "{{ basalt_node_name }}"
    address: "{{ basalt_address }}"
    pools: "{{ basalt_pools if basalt_is_node else [] }}"
    asks: "{{ inventory_hostname == ansible_play_hosts[-1] }}"
    patience: "{{ basalt_patience | default(0) }}"
  register: basalt_surveyed
