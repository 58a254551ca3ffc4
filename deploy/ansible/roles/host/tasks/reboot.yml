---
- name: Check that this is the only host to reboot, and that it may
  ansible.builtin.assert:
    that:
      - basalt_allow_reboot | bool
      - ansible_play_batch | length == 1
    fail_msg: "A reboot needs basalt_allow_reboot, and a play with `serial: 1`."
    quiet: true

- name: Check that the next kernel has the modules
  basalt.storage.host_next_kernel:

- name: Mark the host as stopped
  ansible.builtin.copy:
    dest: "{{ basalt_host_stop_mark }}"
    content: Ansible has taken this host out of Basalt's service. The playbook install or reboot gives it back.
    mode: "0644"

- name: Wait until Basalt lets the host stop
  ansible.builtin.include_role:
    name: basalt.storage.{{ basalt_platform }}
    tasks_from: stop_node

- name: Reboot
  ansible.builtin.reboot:
    reboot_timeout: "{{ basalt_reboot_timeout }}"

- name: Give the host back
  ansible.builtin.import_tasks: give_back.yml
