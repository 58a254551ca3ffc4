---
- name: Read the inventory
  ansible.builtin.import_tasks: describe.yml

- name: Identify the hosts
  ansible.builtin.import_tasks: identify.yml

- name: Find the owners of cache disks
  basalt.storage.basalt_preflight:
    platform: kubernetes
    groups: [node]
    pools: "{{ basalt_pools }}"
  register: basalt_kubernetes_disks
  when: inventory_hostname in basalt_node_hosts and basalt_pools | selectattr('cache', 'defined') | list | length > 0

- name: Uninstall, and wipe the disks
  basalt.storage.kube_uninstall:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    state: wiped
    nodes: >-
      {{ dict(basalt_kubernetes_nodes | map(attribute='name')
              | zip(basalt_kubernetes_hosts | map('extract', hostvars, ['basalt_kubernetes_boot', 'content'])
                    | map('b64decode') | map('trim'))) }}
    owners: >-
      {{ dict(basalt_kubernetes_nodes | map(attribute='name')
              | zip(basalt_kubernetes_hosts | map('extract', hostvars, 'basalt_kubernetes_disks')
                    | map(attribute='findings', default={'pool_disks': {} }) | map(attribute='pool_disks'))) }}
    image: "{{ basalt_kubernetes_values.image }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
  register: basalt_kubernetes_wiped

# Files that served as disks stay, blank.
- name: Find the state of daemons and members
  ansible.builtin.find:
    paths: /var/lib/basalt
    patterns: [daemon, "control-[0-9]*"]
    file_type: directory
  register: basalt_kubernetes_state
  when: basalt_kubernetes_wiped.has_data and inventory_hostname in basalt_node_hosts

- name: Delete that state
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ basalt_kubernetes_state.files | default([]) | map(attribute='path') | list }}"

- name: Delete claims, volumes, labels and CRDs
  basalt.storage.kube_uninstall:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    state: purged
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
