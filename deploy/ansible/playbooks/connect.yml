---
# Connects the hosts of basalt_clients to their basalt_volumes.
- name: Connect hosts to volumes
  hosts: basalt_clients
  become: true
  gather_facts: false
  roles:
    - basalt.storage.connect
