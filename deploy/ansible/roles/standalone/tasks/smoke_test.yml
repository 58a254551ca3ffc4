---
- name: Find the running cluster
  ansible.builtin.import_tasks: running.yml

- name: Write and read a volume
  basalt.storage.standalone_smoke_test:
    timeout: "{{ basalt_timeout }}"
  delegate_to: "{{ basalt_plan.admin }}"
  run_once: true
