---
- name: Write a claim from one pod, and read it from another
  basalt.storage.kube_smoke_test:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    storage_class: "{{ basalt_kubernetes_values.storageClass.name }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
