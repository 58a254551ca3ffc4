---
- name: Wait until the host is back in service
  ansible.builtin.include_role:
    name: basalt.storage.{{ basalt_platform }}
    tasks_from: start_node

- name: Remove the mark of a stopped host
  ansible.builtin.file:
    path: "{{ basalt_host_stop_mark }}"
    state: absent
