---
- name: Refuse what is unsafe
  when: basalt_plan.errors | length > 0
  ansible.builtin.fail:
    msg: "{{ basalt_plan.errors | join('\n') }}"
  run_once: true
