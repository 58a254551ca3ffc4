---
- name: Identify the host
  ansible.builtin.import_tasks: identify.yml

- name: Drain the node
  basalt.storage.kube_maintenance:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_drain_timeout }}"
    node: "{{ basalt_node_name }}"
    boot_id: "{{ basalt_kubernetes_boot.content | b64decode | trim }}"
    state: stopped
    drain_arguments: "{{ basalt_drain_arguments }}"
    report_after: 20
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
  register: basalt_kubernetes_drain

- name: Show why the node may not stop yet
  ansible.builtin.debug:
    msg: "{{ basalt_kubernetes_drain.waiting }}"
  when: basalt_kubernetes_drain.waiting is defined

- name: Wait until Basalt can spare the node, and drain it
  basalt.storage.kube_maintenance:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_drain_timeout }}"
    node: "{{ basalt_node_name }}"
    boot_id: "{{ basalt_kubernetes_boot.content | b64decode | trim }}"
    state: stopped
    drain_arguments: "{{ basalt_drain_arguments }}"
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
  when: basalt_kubernetes_drain.waiting is defined
