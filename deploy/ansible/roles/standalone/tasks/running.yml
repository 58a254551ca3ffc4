---
- name: Find the cluster
  ansible.builtin.import_tasks: overview.yml

- name: Refuse to go on without the control plane
  when: basalt_plan.cluster is not mapping
  ansible.builtin.fail:
    msg: "No host reaches the control plane: {{ basalt_plan.silence }}"
  run_once: true
