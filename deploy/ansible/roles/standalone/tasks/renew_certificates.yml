---
- name: Plan
  ansible.builtin.import_tasks: plan.yml

- name: Refuse hosts that need an installation
  when: >-
    basalt_plan.members.values() | selectattr('is_new') | list | length > 0
    or basalt_surveys | rejectattr('has_certificates') | length > 0
  ansible.builtin.fail:
    msg: A host or member is not installed yet. Run the playbook install, which renews certificates too.
  run_once: true

- name: Issue certificates
  ansible.builtin.import_tasks: certificates.yml

- name: Write the certificates
  basalt.storage.standalone_files:
    certificates: "{{ basalt_issued.files[inventory_hostname] }}"
