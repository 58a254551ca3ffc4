---
- name: Note the time
  ansible.builtin.set_fact:
    basalt_preflight_started: "{{ now().timestamp() }}"

# A host that cannot be checked is one more problem in the list.
- name: Check each host
  when: basalt_manage_hosts | bool
  any_errors_fatal: false
  ignore_unreachable: true
  block:
    - name: Gather facts
      ansible.builtin.setup:
        gather_subset: [network]
      register: basalt_preflight_facts
      failed_when: false

    - name: Check the system, the ports and the disks
      when: ansible_facts.system is defined
      basalt.storage.basalt_preflight:
        platform: "{{ basalt_platform }}"
        groups: "{{ basalt_host_groups }}"
        address: "{{ basalt_address }}"
        transports: "{{ basalt_transports }}"
        iommu: "{{ basalt_iommu }}"
        pools: "{{ basalt_pools if 'node' in basalt_host_groups else [] }}"
        may_reboot: "{{ basalt_allow_reboot }}"
      register: basalt_preflight_checks
      failed_when: false

- name: Record each host's result
  when: basalt_manage_hosts | bool
  ansible.builtin.set_fact:
    basalt_preflight_record:
      result: "{{ basalt_preflight_facts if basalt_preflight_checks is skipped else basalt_preflight_checks }}"
      platform: "{{ basalt_platform }}"
      cluster_name: "{{ basalt_cluster_name | string }}"
      groups: "{{ basalt_host_groups }}"
      name: "{{ basalt_node_name | string }}"
      address: "{{ basalt_address }}"
      zone: "{{ basalt_zone }}"
      has_pools: "{{ basalt_pools | length > 0 or basalt_claims_disks | bool }}"

- name: Judge all hosts together
  run_once: true # noqa: run-once[task]
  block:
    - name: Compare the hosts
      vars:
        basalt_preflight_hosts: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('basalt_preflight_record', 'defined')
             | map(attribute='inventory_hostname') | list }}
      ansible.builtin.set_fact:
        basalt_preflight_report: >-
          {{ dict(basalt_preflight_hosts
                  | zip(basalt_preflight_hosts | map('extract', hostvars, 'basalt_preflight_record')))
             | basalt.storage.preflight_report(basalt_preflight_started) }}

    - name: Show the warnings
      when: basalt_preflight_report.warnings | length > 0
      ansible.builtin.debug:
        msg: "{{ basalt_preflight_report.warnings }}"

    - name: Stop if there are problems
      when: basalt_preflight_report.problems | length > 0
      ansible.builtin.fail:
        msg: "{{ basalt_preflight_report.problems }}"
