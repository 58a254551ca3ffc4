---
# Takes the disk basalt_remove_disk of the host basalt_remove_node out of service.
- name: Remove a disk
  hosts: "~basalt_(nodes|members)$"
  any_errors_fatal: true
  become: true
  gather_subset: [network]
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Run the platform's tasks
      ansible.builtin.include_role:
        name: basalt.storage.{{ basalt_platform }}
        tasks_from: remove_disk
