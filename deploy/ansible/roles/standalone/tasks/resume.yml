---
- name: Start the members that have a log
  ansible.builtin.import_tasks: configure.yml

- name: Plan again with the control plane's answer
  ansible.builtin.import_tasks: plan.yml
  vars:
    basalt_patience: "{{ [basalt_timeout | int, 120] | min }}"

- name: Refuse to go on without the control plane
  when: basalt_plan.blind
  ansible.builtin.fail:
    msg: "The control plane does not answer: {{ basalt_plan.silence }}"
  run_once: true
