---
- name: Prepare the operating system
  basalt.storage.basalt_host:
    platform: "{{ basalt_platform }}"
    groups: "{{ basalt_host_groups }}"
    address: "{{ basalt_address }}"
    transports: "{{ basalt_transports }}"
    iommu: "{{ basalt_iommu }}"
    modules: "{{ basalt_kernel_modules }}"
    native_multipath: "{{ basalt_native_multipath }}"
    hugepages_mib: "{{ basalt_hugepages_mib }}"
    time_sync: "{{ basalt_time_sync }}"
    firewall: "{{ basalt_firewall }}"
    firewall_ports: "{{ basalt_firewall_ports }}"
    multipath_settings: "{{ lookup('ansible.builtin.file', 'multipath.conf', rstrip=false) }}"
  register: basalt_host_prepared

- name: Note whether a reboot is due
  ansible.builtin.set_fact:
    basalt_reboot_reasons: "{{ basalt_host_prepared.reboot_reasons }}"
