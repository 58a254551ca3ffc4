---
# Inventory names, derived from the groups.
basalt_node_hosts: "{{ groups.basalt_nodes | default([]) }}"
basalt_member_hosts: >-
  {{ [] if basalt_platform != 'standalone'
     else groups.basalt_members | default([]) or basalt_node_hosts[:3 if basalt_node_hosts | length >= 3 else 1] }}
basalt_client_hosts: "{{ groups.basalt_clients | default([]) }}"
