---
- name: Survey the hosts
  ansible.builtin.import_tasks: survey.yml

- name: Find the cluster
  ansible.builtin.set_fact:
    basalt_plan: "{{ basalt_surveys | basalt.storage._standalone_overview }}"
  run_once: true

- name: Check the cluster
  ansible.builtin.import_tasks: refuse.yml
