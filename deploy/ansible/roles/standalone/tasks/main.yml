---
- name: Plan
  ansible.builtin.import_tasks: plan.yml

- name: Refuse another version than the cluster's
  when: basalt_others | length > 0
  ansible.builtin.fail:
    msg: >-
      {{ basalt_others[0].host }} has Basalt {{ basalt_others[0].version }}, and basalt_version is
      {{ basalt_version }}. Run the playbook upgrade first, or correct basalt_version.
  vars:
    basalt_others: >-
      {{ basalt_surveys | map(attribute='services') | flatten | selectattr('is_enabled')
         | rejectattr('version', 'in', [none, basalt_version]) }}
  run_once: true

# Only the control plane knows which members it has, so those with a log start first.
- name: Start a control plane that is down
  when: basalt_plan.blind and not ansible_check_mode
  ansible.builtin.include_tasks: resume.yml

- name: Configure the hosts
  ansible.builtin.import_tasks: configure.yml

- name: Join the members and start the daemons
  basalt.storage.standalone_join:
    member: "{{ basalt_own_member or omit }}"
    node: "{{ basalt_node_name if basalt_is_node else omit }}"
    timeout: "{{ basalt_timeout }}"

- name: Note the restarts that are due
  ansible.builtin.set_fact:
    basalt_due: >-
      {{ basalt_services | selectattr('service', 'in', basalt_written.outdated)
         + basalt_services | rejectattr('service', 'in', basalt_written.outdated) | selectattr('is_held') }}
  vars:
    basalt_services: "{{ basalt_surveyed.survey.services }}"

- name: Restart one service at a time
  ansible.builtin.import_tasks: turns.yml
  vars:
    basalt_upgrades: false

- name: Register the nodes and their pools
  when: basalt_is_node and (not ansible_check_mode or basalt_plan.cluster is mapping)
  basalt.storage.basalt_node:
    name: "{{ basalt_node_name }}"
    address: "{{ basalt_address }}"
    pools: "{{ basalt_plan.pools[inventory_hostname] }}"
    zone: "{{ basalt_zone or omit }}"
    listeners: "{{ basalt_listeners }}"
    allow_removal: "{{ basalt_replace_disks }}"
    config: /etc/basalt/cli.toml
    wait_timeout: "{{ basalt_timeout }}"
  delegate_to: "{{ basalt_plan.admin if ansible_check_mode else inventory_hostname }}"

- name: Make a pool of each blank disk
  when: basalt_is_node and basalt_claims_disks | bool and (not ansible_check_mode or basalt_plan.cluster is mapping)
  basalt.storage.standalone_claim_disks:
    name: "{{ basalt_node_name }}"
    rule: "{{ basalt_claim_disks }}"
    zone: "{{ basalt_zone }}"
    timeout: "{{ basalt_timeout }}"
  delegate_to: "{{ basalt_plan.admin if ansible_check_mode else inventory_hostname }}"

- name: Show the nodes that a new cluster would get
  when: basalt_is_node and ansible_check_mode and basalt_plan.founder is string
  ansible.builtin.debug:
    msg: >-
      Node {{ basalt_node_name }} at {{ basalt_address }} gets the pools
      {{ basalt_plan.pools[inventory_hostname] | to_json }}.
  changed_when: true

- name: Show warnings
  when: basalt_plan.warnings | length > 0
  ansible.builtin.debug:
    msg: "{{ basalt_plan.warnings }}"
  run_once: true

- name: Write and read a volume
  when:
    - basalt_smoke_test | bool
    - basalt_claims_disks | bool or basalt_surveys | map(attribute='pools') | flatten | length > 0
  basalt.storage.standalone_smoke_test:
    timeout: "{{ basalt_timeout }}"
  delegate_to: "{{ basalt_plan.admin }}"
  run_once: true
