---
# Without the host's pools, a replacement would become a removal.
- name: Check that the play has the host
  ansible.builtin.assert:
    that: basalt_remove_node in ansible_play_hosts or basalt_remove_node not in basalt_node_hosts
    fail_msg: This play leaves out the host of basalt_remove_node. Add it to --limit.
    quiet: true
  run_once: true

- name: Read the inventory
  ansible.builtin.import_tasks: describe.yml

- name: Empty the disk, and remove it
  basalt.storage.kube_remove:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_drain_timeout }}"
    node: "{{ basalt_kubernetes_leaving.name }}"
    disks_are_lost: "{{ basalt_disks_are_lost }}"
    destroys_trash: "{{ basalt_confirm_wipe | string == basalt_cluster_name | string }}"
    disk: "{{ basalt_remove_disk }}"
    new_disk: "{{ basalt_new_disk | default(omit, true) }}"
    recreate_pool: "{{ basalt_recreate_pool | default(omit) }}"
    pools: "{{ basalt_kubernetes_leaving.pools }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"

- name: Remind of the inventory
  ansible.builtin.debug:
    msg: Take {{ basalt_remove_disk }} out of the inventory, or the playbook install names it again.
  run_once: true
  when: basalt_remove_disk in basalt_kubernetes_leaving.pools | map(attribute='disks') | flatten
