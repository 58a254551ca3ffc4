---
- name: Look at the host again
  ansible.builtin.import_tasks: main.yml

- name: Check that no further reboot is due
  ansible.builtin.assert:
    that: basalt_reboot_reasons | length == 0
    fail_msg: >-
      After the reboot, {{ basalt_reboot_reasons | join(' and ') }}. Look at /proc/cmdline and the boot loader's
      settings, or lower basalt_hugepages_mib.
    quiet: true
