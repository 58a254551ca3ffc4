---
# Exists from before a host is stopped until it is back in service. An uninstall may remove /var/lib/basalt.
basalt_host_stop_mark: /var/lib/basalt-stopped-for-reboot

basalt_host_inventory: "{{ (basalt_node_hosts + basalt_member_hosts + basalt_client_hosts) | unique }}"
# The defaults of a role are not among the variables of other hosts, so this repeats that of basalt_address.
basalt_host_addresses: >-
  {% for name in basalt_host_inventory %}
  {{ hostvars[name].basalt_address | default(hostvars[name].ansible_facts.default_ipv4.address)
     | default(hostvars[name].ansible_facts.default_ipv6.address) | default('') }}
  {% endfor %}
