---
- name: Read the inventory
  ansible.builtin.import_tasks: describe.yml

- name: Empty the node, and remove it
  basalt.storage.kube_remove:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_drain_timeout }}"
    node: "{{ basalt_kubernetes_leaving.name }}"
    disks_are_lost: "{{ basalt_disks_are_lost }}"
    destroys_trash: "{{ basalt_confirm_wipe | string == basalt_cluster_name | string }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"

- name: Remind of the inventory
  ansible.builtin.debug:
    msg: Take {{ basalt_remove_node }} out of the group basalt_nodes, or the playbook install adds it again.
  run_once: true
  when: basalt_remove_node in basalt_node_hosts
