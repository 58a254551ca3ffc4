---
# Empties the host basalt_remove_node and removes it from the cluster. That host may be dead.
- name: Remove a node
  hosts: "~basalt_(nodes|members)$"
  any_errors_fatal: true
  become: true
  gather_facts: false
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Run the platform's tasks
      ansible.builtin.include_role:
        name: basalt.storage.{{ basalt_platform }}
        tasks_from: remove_node
