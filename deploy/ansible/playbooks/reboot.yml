---
# Reboots the storage nodes and members, one at a time, each when Basalt says that it may stop.
- name: Plan the reboots
  hosts: "~basalt_(nodes|members)$"
  any_errors_fatal: true
  become: true
  gather_subset: [network]
  tasks:
    - name: Decide whether to reboot
      ansible.builtin.import_role:
        name: basalt.storage.host
        tasks_from: plan_reboot

    - name: Find an interrupted reboot
      ansible.builtin.import_role:
        name: basalt.storage.host
        tasks_from: find_stopped

- name: Reboot the hosts
  ansible.builtin.import_playbook: parts/reboots.yml
