---
- name: Refuse to guess the disk
  when: basalt_remove_node not in basalt_node_hosts or basalt_remove_node not in ansible_play_hosts or not basalt_remove_disk
  ansible.builtin.fail:
    msg: Name a host of basalt_nodes and its disk with -e basalt_remove_node=HOST -e basalt_remove_disk=PATH.
  run_once: true

- name: Check the confirmation
  ansible.builtin.import_tasks: confirm.yml

- name: Find the running cluster
  ansible.builtin.import_tasks: running.yml

- name: Remove the disk
  when: inventory_hostname == basalt_remove_node
  block:
    - name: Move the data off the disk, and take it out
      basalt.storage.standalone_remove_disk:
        name: "{{ basalt_node_name }}"
        disk: "{{ basalt_remove_disk }}"
        new_disk: "{{ basalt_new_disk | default(omit, true) }}"
        recreate_pool: "{{ basalt_recreate_pool | default(omit) }}"
        pools: "{{ basalt_pools }}"
        disks_are_lost: "{{ basalt_disks_are_lost }}"
        destroys_trash: "{{ basalt_wipes }}"
        timeout: "{{ basalt_timeout }}"
        drain_timeout: "{{ basalt_drain_timeout }}"

    - name: Say what is left to do
      when: basalt_remove_disk in basalt_surveyed.survey.disks
      ansible.builtin.debug:
        msg: Take {{ basalt_remove_disk }} out of the inventory.
