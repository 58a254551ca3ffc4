---
# Exists from before a host is stopped until it is back in service. An uninstall may remove /var/lib/basalt.
basalt_host_stop_mark: /var/lib/basalt-stopped-for-reboot
