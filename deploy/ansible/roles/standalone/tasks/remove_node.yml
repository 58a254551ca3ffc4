---
# Any host may be dead, so each task names the host that runs it.
- name: Refuse to guess the host
  when: basalt_remove_node | length == 0
  ansible.builtin.fail:
    msg: Name the host with -e basalt_remove_node=HOST.
  run_once: true

- name: Check the confirmation
  ansible.builtin.import_tasks: confirm.yml

- name: Find the hosts that answer
  ansible.builtin.import_tasks: reachable.yml

- name: Survey the hosts that answer
  when: basalt_contact is not unreachable
  ansible.builtin.import_tasks: survey.yml

- name: Plan the removal
  ansible.builtin.set_fact:
    basalt_plan: >-
      {{ ansible_play_hosts | map('extract', hostvars, 'basalt_surveyed') | selectattr('survey', 'defined')
         | map(attribute='survey') | basalt.storage._standalone_removal(basalt_leaving) }}
  vars:
    basalt_its: "{{ hostvars[basalt_remove_node] if basalt_remove_node in basalt_cluster_hosts else {} }}"
    basalt_leaving:
      host: "{{ basalt_remove_node }}"
      name: "{{ basalt_its.basalt_node_name | default(basalt_remove_node) }}"
      address: "{{ basalt_its.basalt_address | default('') }}"
      in_inventory: "{{ basalt_remove_node in basalt_cluster_hosts }}"
  run_once: true

- name: Check the plan
  ansible.builtin.import_tasks: refuse.yml

- name: Remove the host
  run_once: true
  block:
    - name: Move the data away, and remove the member and the node
      basalt.storage.standalone_remove_node:
        name: "{{ basalt_plan.name }}"
        members: "{{ basalt_plan.members }}"
        member_only: "{{ basalt_remove_member_only }}"
        disks_are_lost: "{{ basalt_disks_are_lost }}"
        destroys_trash: "{{ basalt_wipes }}"
        timeout: "{{ basalt_timeout }}"
        drain_timeout: "{{ basalt_drain_timeout }}"
      delegate_to: "{{ basalt_plan.admin }}"

    - name: Stop the removed member
      when: basalt_plan.is_reachable and basalt_remove_member_only | bool
      basalt.storage.standalone_member:
      delegate_to: "{{ basalt_remove_node if basalt_plan.is_reachable else basalt_plan.admin }}"

    - name: Clean the host up
      when: basalt_plan.is_reachable and not basalt_remove_member_only | bool
      ansible.builtin.include_tasks: leave.yml

    - name: Say what is left to do
      ansible.builtin.debug:
        msg: >-
          Take {{ basalt_remove_node }} out of
          {{ 'the group basalt_members' if basalt_remove_member_only | bool else 'the inventory' }}, and run the
          playbook install. The control plane has {{ basalt_plan.members_left }} members until then.
