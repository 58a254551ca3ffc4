---
# Acts on the facts basalt_host_is_stopped and basalt_reboot_reasons. A host that an earlier run has left out
# of service comes first, because no other host may stop before it is back.
- name: Finish an interrupted reboot
  hosts: "~basalt_(nodes|members)$"
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Give the host back
      when: basalt_host_is_stopped | default(false) | bool
      ansible.builtin.include_role:
        name: basalt.storage.host
        tasks_from: give_back

- name: Reboot one host at a time
  hosts: "~basalt_(nodes|members)$"
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Reboot the host
      when:
        - basalt_reboot_reasons | default([]) | length > 0
        - basalt_allow_reboot | default(false) | bool
      ansible.builtin.include_role:
        name: basalt.storage.host
        tasks_from: reboot

    # A boot loader that drops the arguments would otherwise cost every host a reboot in vain.
    - name: Check that the reboot has helped
      when:
        - basalt_host_prepared.reboot_reasons | default([]) | length > 0
        - basalt_allow_reboot | default(false) | bool
        - not ansible_check_mode
      ansible.builtin.include_role:
        name: basalt.storage.host
        tasks_from: verify
