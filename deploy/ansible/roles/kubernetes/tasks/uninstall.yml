---
- name: Check the typed name
  ansible.builtin.assert:
    that: basalt_confirm_wipe | string in ['', basalt_cluster_name | string]
    fail_msg: basalt_confirm_wipe is not the cluster's name. Leave it out to keep the data.
    quiet: true

- name: Uninstall, and keep the data
  basalt.storage.kube_uninstall:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    state: uninstalled
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
  when: basalt_confirm_wipe | string == ''

- name: Uninstall, and destroy the data
  ansible.builtin.import_tasks: wipe.yml
  when: basalt_confirm_wipe | string != ''
