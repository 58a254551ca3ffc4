---
- name: Wait until Basalt lets the host stop
  basalt.storage.standalone_cordon:
    state: released
    name: "{{ basalt_node_name }}"
    policy: "{{ basalt_stop_policy }}"
    timeout: "{{ basalt_timeout }}"
