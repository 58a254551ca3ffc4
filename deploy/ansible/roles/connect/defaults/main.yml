---
# meta/argument_specs.yml describes each variable.
basalt_volumes: []
basalt_admin_host: "{{ (basalt_member_hosts + basalt_node_hosts) | first | default('') }}"
basalt_connect_addresses: []
basalt_connect_timeout: 120
