---
# Checks all hosts, changes nothing, and lists every problem with its remedy.
- name: Check the inventory
  hosts: localhost
  gather_facts: false
  tags: [preflight]
  tasks:
    - name: Check that there are storage nodes
      ansible.builtin.assert:
        that: groups.basalt_nodes | default([]) | length > 0
        fail_msg: The inventory has no hosts in the group basalt_nodes. The collection's examples show its form.
        quiet: true

- name: Check the hosts
  hosts: "~basalt_(nodes|members|clients)$"
  any_errors_fatal: true
  become: true
  gather_facts: false
  tags: [preflight]
  roles:
    - basalt.storage.preflight
