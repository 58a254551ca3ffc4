---
# Reboots the storage nodes and members, one at a time.
- name: Reboot one host at a time
  hosts: "~basalt_(nodes|members)$"
  serial: 1
  any_errors_fatal: true
  become: true
  gather_subset: [network]
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Check that reboots are allowed
      ansible.builtin.assert:
        that: basalt_allow_reboot | bool
        fail_msg: Reboots are not allowed. Add -e basalt_allow_reboot=true.

    - name: Wait until the host may stop
      ansible.builtin.include_role:
        name: basalt.storage.{{ basalt_platform }}
        tasks_from: stop_node

    - name: Reboot
      ansible.builtin.reboot:

    - name: Give the host back
      ansible.builtin.include_role:
        name: basalt.storage.{{ basalt_platform }}
        tasks_from: start_node
