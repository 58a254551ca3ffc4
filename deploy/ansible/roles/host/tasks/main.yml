---
# A host that does not answer, or has no Python, gets its rules from a later run.
- name: Find the addresses of the hosts that this run leaves out
  when:
    - basalt_firewall | bool
    - hostvars[item].basalt_address is not defined and hostvars[item].ansible_facts.default_ipv4 is not defined
  ansible.builtin.setup:
    gather_subset: [network]
  loop: "{{ basalt_host_inventory }}"
  delegate_to: "{{ item }}"
  delegate_facts: true
  ignore_unreachable: true
  failed_when: false
  run_once: true # noqa: run-once[task]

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
    firewall_sources: "{{ basalt_host_addresses.split() + basalt_firewall_sources }}"
    pod_networks: "{{ basalt_pod_networks }}"
    multipath_settings: "{{ lookup('ansible.builtin.file', 'multipath.conf', rstrip=false) }}"
  register: basalt_host_prepared

- name: Note whether a reboot is due
  ansible.builtin.set_fact:
    basalt_reboot_reasons: "{{ basalt_host_prepared.reboot_reasons }}"
