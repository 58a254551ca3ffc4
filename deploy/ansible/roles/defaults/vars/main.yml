---
# Inventory names, derived from the groups.
basalt_node_hosts: "{{ groups.basalt_nodes | default([]) }}"
basalt_member_hosts: >-
  {{ [] if basalt_platform != 'standalone'
     else groups.basalt_members | default([]) or basalt_node_hosts[:3 if basalt_node_hosts | length >= 3 else 1] }}
basalt_client_hosts: "{{ groups.basalt_clients | default([]) }}"

# Parts of this host in the cluster. Without the group basalt_members, any node may hold a member.
basalt_host_groups: >-
  {{ (['node'] if inventory_hostname in basalt_node_hosts else [])
     + (['member'] if inventory_hostname in (groups.basalt_members | default([]) or basalt_node_hosts) else [])
     + (['client'] if inventory_hostname in basalt_client_hosts else []) }}

basalt_claims_disks: "{{ basalt_claim_disks.enabled | default(false) | bool }}"
