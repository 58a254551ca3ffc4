---
- name: Prepare the hosts that have volumes
  when: basalt_volumes | length > 0
  block:
    - name: Check that the inventory has a cluster
      ansible.builtin.assert:
        that: basalt_admin_host | length > 0
        fail_msg: The inventory has no host of the cluster. Add the group basalt_nodes, or set basalt_admin_host.
        quiet: true

    - name: Prepare the NVMe host
      basalt.storage.connect_host:
        agent: "{{ lookup('ansible.builtin.file', basalt_agent_file, rstrip=false) }}"
        connects: "{{ basalt_disconnected | length < basalt_volumes | length }}"
      register: basalt_nvme_host

# Basalt tells hosts apart only by their NQNs, and clones of one image share theirs.
- name: Refuse hosts with the same NQN
  when: basalt_twins | length > 0
  ansible.builtin.fail:
    msg: >-
      Several hosts have the NQN {{ basalt_twins | first }}, so Basalt takes them for one. Delete /etc/nvme/hostnqn and
      /etc/nvme/hostid on those that have no volume connected.
  vars:
    basalt_twins: >-
      {{ ansible_play_hosts | map('extract', hostvars, 'basalt_nvme_host') | selectattr('nqn', 'defined')
         | selectattr('nqn') | groupby('nqn') | selectattr('1.1', 'defined') | map('first') }}
  run_once: true # noqa: run-once[task]

- name: Connect and disconnect volumes
  when: basalt_volumes | length > 0
  block:
    - name: Read the host's key
      when: basalt_nvme_host.key_file | default('') | length > 0
      ansible.builtin.slurp:
        src: "{{ basalt_nvme_host.key_file }}"
      register: basalt_nvme_key
      no_log: true

    # One host at a time, so that each sees the hosts that were allowed before it.
    - name: Allow the host on its volumes
      basalt.storage.connect_access:
        nqn: "{{ basalt_nvme_host.nqn }}"
        key: "{{ basalt_nvme_key.content | default('') | b64decode | trim }}"
        addresses: "{{ basalt_connect_addresses or basalt_nvme_host.addresses | default([]) }}"
        volumes: "{{ basalt_volumes }}"
        allow: true
      delegate_to: "{{ basalt_admin_host }}"
      throttle: 1
      register: basalt_access

    - name: Bring paths and mounts up to date
      basalt.storage.connect_volumes:
        volumes: "{{ basalt_volumes }}"
        known: "{{ basalt_access.volumes }}"
        seeds: "{{ basalt_access.seeds }}"
        timeout: "{{ basalt_connect_timeout }}"

    - name: Take the host off the disconnected volumes
      when: basalt_disconnected | length > 0
      basalt.storage.connect_access:
        nqn: "{{ basalt_nvme_host.nqn }}"
        volumes: "{{ basalt_volumes }}"
        allow: false
      delegate_to: "{{ basalt_admin_host }}"
      throttle: 1
