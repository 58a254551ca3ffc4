---
- name: Check that the images have a source
  ansible.builtin.assert:
    that: >-
      basalt_image_archives | length > 0 or basalt_kubernetes_values.image.repository != 'basalt.local'
      or basalt_kubernetes_values.image.pullPolicy | default('') == 'Never'
    fail_msg: >-
      No public registry has Basalt's images. Build them with `cargo xtask images`, and set
      basalt_image_archives to their folder, or push them and set basalt_image_repository.
    quiet: true
  run_once: true

- name: Read the inventory
  ansible.builtin.import_tasks: describe.yml

- name: Label the storage nodes
  basalt.storage.kube_nodes:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    state: labelled
    nodes: "{{ basalt_kubernetes_nodes }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"

- name: Install the chart
  basalt.storage.kube_release:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    chart: "{{ basalt_chart or role_path ~ '/files/chart' }}"
    chart_values: "{{ basalt_kubernetes_values }}"
    upgrade: false
    helm_arguments: "{{ basalt_helm_arguments }}"
    username: "{{ basalt_registry_username }}"
    password: "{{ basalt_registry_password }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"

- name: Give Basalt the disks
  basalt.storage.kube_nodes:
    cluster: "{{ basalt_kubernetes_cluster }}"
    timeout: "{{ basalt_timeout }}"
    state: present
    nodes: "{{ basalt_kubernetes_nodes }}"
    claims_disks: "{{ basalt_claims_disks }}"
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"

- name: Run the smoke test
  ansible.builtin.import_tasks: smoke_test.yml
  when: basalt_smoke_test | bool
