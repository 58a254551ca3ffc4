---
- name: Find the cluster
  ansible.builtin.import_tasks: overview.yml

- name: Refuse to upgrade what is not installed
  when: basalt_surveys | map(attribute='services') | flatten | selectattr('is_enabled') | length == 0
  ansible.builtin.fail:
    msg: Basalt is not installed on these hosts. Run the playbook install.
  run_once: true

- name: Refuse a version that the feature level does not allow
  basalt.storage.standalone_feature_level:
    check_version: "{{ basalt_version }}"
  run_once: true
  delegate_to: "{{ basalt_plan.admin or (basalt_surveys | selectattr('packages') | first).host }}"

- name: Upgrade the command-line tools
  ansible.builtin.import_tasks: packages.yml
  vars:
    basalt_target: "{{ inventory_hostname }}"
    basalt_packages: "{{ ['basalt-cli'] if basalt_surveyed.survey.packages else [] }}"

- name: Note the restarts that are due
  ansible.builtin.set_fact:
    basalt_due: "{{ basalt_services | reject('in', basalt_current) }}"
  vars:
    basalt_services: "{{ basalt_surveyed.survey.services | selectattr('is_enabled') }}"
    basalt_current: >-
      {{ basalt_services | selectattr('version', '==', basalt_version) | selectattr('runs')
         | rejectattr('is_outdated') | rejectattr('is_held') }}

- name: Upgrade one service at a time
  ansible.builtin.import_tasks: turns.yml
  vars:
    basalt_upgrades: true

- name: Raise the feature level
  when: basalt_raise_feature_level | bool
  run_once: true
  vars:
    # In check mode the old programs still run, and cannot tell the level of the new ones.
    basalt_is_ahead: >-
      {{ ansible_check_mode and ansible_play_hosts | map('extract', hostvars, 'basalt_due') | flatten | length > 0 }}
  block:
    - name: Raise the level to the highest that all support
      when: not basalt_is_ahead
      basalt.storage.standalone_feature_level:
      delegate_to: "{{ basalt_plan.admin or (basalt_surveys | selectattr('packages') | first).host }}"

    - name: Show that the level would be raised
      when: basalt_is_ahead
      ansible.builtin.debug:
        msg: The feature level is raised if the new version has a higher one. There is no rollback afterwards.
      changed_when: true
