---
basalt_is_node: "{{ inventory_hostname in basalt_node_hosts }}"
basalt_cluster_hosts: "{{ (basalt_member_hosts + basalt_node_hosts) | unique }}"
basalt_surveys: "{{ ansible_play_hosts | map('extract', hostvars, ['basalt_surveyed', 'survey']) }}"
basalt_own_member: "{{ basalt_plan.members.get(inventory_hostname) }}"
basalt_wipes: "{{ basalt_confirm_wipe == basalt_cluster_name }}"
basalt_package_versions:
  basalt-cli: "{{ basalt_cli_version }}"
  basalt-control: "{{ basalt_version }}"
  basalt-node: "{{ basalt_version }}"
