---
# A loop of includes, because a loop of tasks would go on after a failure.
- name: Take the services in turn
  ansible.builtin.include_tasks: turn.yml
  loop: >-
    {{ ansible_play_hosts | map('extract', hostvars, 'basalt_due') | flatten
       | basalt.storage._standalone_turns((basalt_plan.cluster or {}).get('leader')) }}
  loop_control:
    loop_var: basalt_turn
    label: "basalt-{{ basalt_turn.service }} on {{ basalt_turn.host }}"
  run_once: true
