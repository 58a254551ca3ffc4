---
# Installs Basalt, or adds the nodes and disks that are new in the inventory.
- name: Check and prepare the hosts
  ansible.builtin.import_playbook: prepare.yml

- name: Bring the images to the Kubernetes nodes
  hosts: "~basalt_(nodes|clients)$"
  any_errors_fatal: true
  become: true
  gather_facts: false
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Import the archives
      ansible.builtin.include_role:
        name: basalt.storage.kubernetes
        tasks_from: images
      when: basalt_platform == 'kubernetes'

- name: Install Basalt
  hosts: "~basalt_(nodes|members)$"
  any_errors_fatal: true
  become: true
  gather_subset: [network]
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Run the platform's tasks
      ansible.builtin.include_role:
        name: basalt.storage.{{ basalt_platform }}
        tasks_from: main
