---
# meta/argument_specs.yml describes each variable.
basalt_kernel_modules: []
basalt_native_multipath: true
basalt_hugepages_mib: 0
basalt_time_sync: true
basalt_firewall: true
basalt_firewall_ports: []
basalt_firewall_sources: []
basalt_pod_networks: []
basalt_reboot_only_if_needed: false
basalt_reboot_timeout: 1800
