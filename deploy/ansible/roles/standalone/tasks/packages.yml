---
# Installs basalt_packages on basalt_target.
- name: Install the packages that are missing
  vars:
    basalt_found: "{{ hostvars[basalt_target].basalt_surveyed.survey }}"
    basalt_missing: >-
      {{ basalt_package_versions | dict2items | selectattr('key', 'in', basalt_packages)
         | reject('in', basalt_found.packages | dict2items) }}
    basalt_files: >-
      {{ basalt_missing | map(attribute='key') | zip(basalt_missing | map(attribute='value')) | map('join', '_')
         | product([basalt_found.architecture ~ '.deb']) | map('join', '_') if basalt_package_dir else [] }}
  when: basalt_missing | length > 0
  block:
    - name: Copy the package files
      ansible.builtin.copy:
        src: "{{ basalt_package_dir | expanduser | realpath }}/{{ basalt_file }}"
        dest: /var/cache/basalt/
        mode: "0644"
      loop: "{{ basalt_files }}"
      loop_control:
        loop_var: basalt_file
      delegate_to: "{{ basalt_target }}"
      diff: false

    - name: Install the packages
      basalt.storage.standalone_packages:
        versions: "{{ basalt_missing | items2dict }}"
        files: "{{ ['/var/cache/basalt/'] | product(basalt_files) | map('join') }}"
      delegate_to: "{{ basalt_target }}"
