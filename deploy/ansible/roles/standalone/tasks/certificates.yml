---
- name: Issue the certificates
  basalt.storage.standalone_certificates:
    cluster: "{{ basalt_cluster_name }}"
    hosts: "{{ basalt_surveys }}"
    nodes: "{{ basalt_node_hosts }}"
    members: "{{ basalt_plan.members }}"
    days: "{{ basalt_certificate_days }}"
    renew_days: "{{ basalt_certificate_renew_days }}"
  delegate_to: "{{ basalt_plan.authority }}"
  run_once: true
  register: basalt_issued
  no_log: true
  failed_when: false

# The result has keys, so a failure is shown apart from it.
- name: Say why no certificates were issued
  when: basalt_issued.files is not defined
  ansible.builtin.fail:
    msg: "{{ basalt_issued.msg }}"
  run_once: true
