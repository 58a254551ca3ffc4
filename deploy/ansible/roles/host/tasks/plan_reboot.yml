---
- name: Check that reboots are allowed
  ansible.builtin.assert:
    that: basalt_allow_reboot | bool
    fail_msg: Reboots are not allowed. Add -e basalt_allow_reboot=true.
    quiet: true

- name: Ask the package manager whether it wants a reboot
  when: basalt_reboot_only_if_needed | bool
  ansible.builtin.command:
    argv: >-
      {{ ['test', '!', '-e', '/run/reboot-required'] if ansible_facts.os_family == 'Debian'
         else ['needs-restarting', '--reboothint'] }}
  register: basalt_host_hint
  check_mode: false
  changed_when: false
  failed_when: basalt_host_hint.rc not in [0, 1]

- name: Note whether a reboot is due
  ansible.builtin.set_fact:
    basalt_reboot_reasons: "{{ ['it was asked for'] if basalt_host_hint.rc | default(1) == 1 else [] }}"
