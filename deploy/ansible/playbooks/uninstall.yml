---
# Removes Basalt. The data stays unless basalt_confirm_wipe is the cluster's name.
- name: Uninstall Basalt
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
        tasks_from: uninstall
