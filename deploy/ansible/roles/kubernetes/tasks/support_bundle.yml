---
- name: Name the bundle
  ansible.builtin.set_fact:
    basalt_kubernetes_bundle: basalt-support-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.tar.gz
  run_once: true

- name: Collect the bundle
  when: not ansible_check_mode
  run_once: true
  delegate_to: "{{ basalt_kube_host }}"
  vars:
    ansible_become: "{{ basalt_kube_become }}"
  block:
    - name: Make a private folder
      ansible.builtin.tempfile:
        state: directory
        prefix: basalt-support-
      register: basalt_kubernetes_folder
      changed_when: false

    - name: Write the bundle
      basalt.storage.kube_support_bundle:
        cluster: "{{ basalt_kubernetes_cluster }}"
        timeout: "{{ basalt_timeout }}"
        since: "{{ basalt_bundle_since }}"
        dest: "{{ basalt_kubernetes_folder.path }}/bundle.tar.gz"

    - name: Fetch the bundle
      ansible.builtin.fetch:
        src: "{{ basalt_kubernetes_folder.path }}/bundle.tar.gz"
        dest: "{{ basalt_bundle_dir | expanduser | realpath }}/{{ basalt_kubernetes_bundle }}"
        flat: true
  always:
    - name: Remove the folder
      ansible.builtin.file:
        path: "{{ basalt_kubernetes_folder.path }}"
        state: absent
      changed_when: false
      when: basalt_kubernetes_folder.path is defined

- name: Show where the bundle is
  ansible.builtin.debug:
    msg: "{{ basalt_bundle_dir | expanduser | realpath }}/{{ basalt_kubernetes_bundle }}"
  run_once: true
  changed_when: ansible_check_mode
