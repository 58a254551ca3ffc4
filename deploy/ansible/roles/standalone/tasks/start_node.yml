---
- name: Wait until the host's replicas and member have caught up
  basalt.storage.standalone_cordon:
    state: returned
    timeout: "{{ basalt_timeout }}"
