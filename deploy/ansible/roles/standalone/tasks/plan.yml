---
- name: Survey the hosts
  ansible.builtin.import_tasks: survey.yml

- name: Plan the members
  ansible.builtin.set_fact:
    basalt_plan: "{{ basalt_surveys | basalt.storage._standalone_plan(basalt_groups) }}"
  vars:
    basalt_groups:
      nodes: "{{ basalt_node_hosts }}"
      members: "{{ groups.basalt_members | default([]) }}"
      new_authority: "{{ basalt_new_authority | bool }}"
      replaces_disks: "{{ basalt_replace_disks | bool }}"
  run_once: true

- name: Check the plan
  ansible.builtin.import_tasks: refuse.yml
