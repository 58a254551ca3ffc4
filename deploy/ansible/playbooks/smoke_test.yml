---
# Creates a volume, writes and reads it, and deletes it.
- name: Test the cluster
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
        tasks_from: smoke_test
