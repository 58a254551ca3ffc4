---
- name: Refuse a mistyped confirmation
  when: basalt_confirm_wipe | length > 0 and not basalt_wipes
  ansible.builtin.fail:
    msg: basalt_confirm_wipe must be the cluster's name, {{ basalt_cluster_name }}. Nothing was changed.
  run_once: true
