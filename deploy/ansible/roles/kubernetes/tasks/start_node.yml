---
- name: Identify the host
  ansible.builtin.import_tasks: identify.yml

- name: Give the node back, and wait for its replicas
  basalt.storage.kube_maintenance:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_drain_timeout }}"
    node: "{{ basalt_node_name }}"
    boot_id: "{{ basalt_kubernetes_boot.content | b64decode | trim }}"
    state: started
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
