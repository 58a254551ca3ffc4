---
# Checks and prepares the operating system of all hosts, and installs nothing of Basalt.
- name: Check the hosts
  ansible.builtin.import_playbook: preflight.yml

- name: Prepare the hosts
  hosts: "~basalt_(nodes|members|clients)$"
  any_errors_fatal: true
  become: true
  gather_facts: false
  tags: [host]
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Prepare each host that is managed
      when: basalt_manage_hosts | bool
      block:
        - name: Gather facts, if the checks were skipped
          when: ansible_facts.default_ipv4 is not defined
          ansible.builtin.setup:
            gather_subset: [network]

        - name: Prepare the host
          ansible.builtin.import_role:
            name: basalt.storage.host

        # Basalt does not know what else runs on a client.
        - name: Name the reboots that are left to you
          when:
            - basalt_reboot_reasons | length > 0
            - not basalt_allow_reboot | bool or basalt_host_groups == ['client']
          ansible.builtin.debug:
            msg: >-
              A reboot is due, because {{ basalt_reboot_reasons | join(' and ') }}.
              {{ 'Reboot this client when it suits you.' if basalt_host_groups == ['client']
                 else 'Run this playbook with -e basalt_allow_reboot=true.' }}

    # The playbook reboot also takes hosts that are not managed.
    - name: Find an interrupted reboot
      when: basalt_host_groups != ['client']
      ansible.builtin.import_role:
        name: basalt.storage.host
        tasks_from: find_stopped

- name: Reboot the hosts that need it
  ansible.builtin.import_playbook: parts/reboots.yml
  tags: [host]
