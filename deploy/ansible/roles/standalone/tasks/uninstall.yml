---
- name: Check the confirmation
  ansible.builtin.import_tasks: confirm.yml

- name: Refuse to uninstall a part of the cluster
  when: basalt_cluster_hosts | difference(ansible_play_hosts) | length > 0
  ansible.builtin.fail:
    msg: The playbook uninstall takes all hosts, so it refuses --limit. Use remove_node for one host.
  run_once: true

- name: Find the cluster
  ansible.builtin.import_tasks: overview.yml

- name: Refuse the name of another cluster
  when: basalt_surveyed.survey.cluster_name not in [none, basalt_cluster_name]
  ansible.builtin.fail:
    msg: This host belongs to the cluster {{ basalt_surveyed.survey.cluster_name }}. Correct basalt_cluster_name.

- name: Refuse to stop daemons whose volumes are unknown
  when:
    - basalt_plan.cluster is not mapping and not basalt_force_uninstall | bool
    - basalt_surveys | map(attribute='services') | flatten | selectattr('service', '==', 'node') | selectattr('runs')
      | length > 0
  ansible.builtin.fail:
    msg: >-
      Daemons run and may serve hosts, and the control plane does not answer: {{ basalt_plan.silence }}. Repair it, or
      add -e basalt_force_uninstall=true, after which the I/O of those hosts waits.
  run_once: true

- name: Look for hosts that use volumes
  when: basalt_plan.cluster is mapping and not basalt_force_uninstall | bool
  run_once: true
  block:
    - name: List the volumes
      basalt.storage.basalt_info:
        gather: [volumes]
        config: /etc/basalt/cli.toml
      delegate_to: "{{ basalt_plan.admin or inventory_hostname }}"
      register: basalt_listed

    - name: Refuse while volumes may be in use
      when: basalt_used | length > 0
      ansible.builtin.fail:
        msg: >-
          Hosts may use the volumes {{ basalt_used[:10] | map(attribute='name') | join(', ') }}. Disconnect them, or
          add -e basalt_force_uninstall=true, after which their I/O waits.
      vars:
        basalt_used: >-
          {{ (basalt_listed.volumes | selectattr('allowedHosts') + basalt_listed.volumes | selectattr('hostSecrets')
              + basalt_listed.volumes | selectattr('sockets')) | unique(attribute='name') }}

- name: Stop all services
  basalt.storage.standalone_uninstall:
    stage: stop

- name: Install the program that wipes disks
  ansible.builtin.import_tasks: packages.yml
  vars:
    basalt_target: "{{ inventory_hostname }}"
    basalt_has_pools: "{{ basalt_surveyed.survey.disks | length > 0 and basalt_plan.cluster_id is string }}"
    basalt_packages: >-
      {{ ['basalt-node'] if basalt_wipes and basalt_has_pools and 'basalt-node' not in basalt_surveyed.survey.packages
         else [] }}

- name: Remove packages and settings, and the data if that was confirmed
  basalt.storage.standalone_uninstall:
    stage: uninstall
    wipe: "{{ (basalt_plan.cluster_id or 'none') if basalt_wipes else omit }}"
    disks: "{{ basalt_surveyed.survey.disks | list }}"
