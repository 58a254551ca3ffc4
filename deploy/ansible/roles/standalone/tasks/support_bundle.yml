---
- name: Find the hosts that answer
  ansible.builtin.import_tasks: reachable.yml

- name: Collect the bundle
  when: basalt_contact is not unreachable and not ansible_check_mode
  block:
    - name: Pack logs, settings and metrics
      basalt.storage.standalone_bundle:
        since: "{{ basalt_bundle_since }}"
        with_cluster: "{{ inventory_hostname in [basalt_answering | first, basalt_answering | last] }}"
      vars:
        basalt_answering: >-
          {{ ansible_play_hosts | map('extract', hostvars) | rejectattr('basalt_contact', 'unreachable')
             | map(attribute='inventory_hostname') }}
      register: basalt_packed

    - name: Fetch the archive
      ansible.builtin.fetch:
        src: "{{ basalt_packed.path }}"
        dest: "{{ basalt_bundle_dir | expanduser | realpath }}/{{ inventory_hostname }}.tar.gz"
        flat: true
      changed_when: false

    - name: Delete the archive on the host
      ansible.builtin.file:
        path: "{{ basalt_packed.path }}"
        state: absent
      changed_when: false

- name: Say where the bundle is
  when: not ansible_check_mode
  ansible.builtin.debug:
    msg: The bundle is in {{ basalt_bundle_dir }}. It has names and addresses, but no key and no data of a volume.
  run_once: true
