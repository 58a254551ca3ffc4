---
# Collects the cluster's state and logs on the controller. Hosts may be dead.
- name: Collect a support bundle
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
        tasks_from: support_bundle
