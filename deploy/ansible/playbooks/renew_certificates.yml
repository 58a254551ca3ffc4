---
# Renews the certificates of a standalone cluster.
- name: Renew certificates
  hosts: "~basalt_(nodes|members)$"
  any_errors_fatal: true
  become: true
  gather_subset: [network]
  roles:
    - basalt.storage.defaults
  tasks:
    - name: Renew the certificates that end soon
      when: basalt_platform == 'standalone'
      ansible.builtin.include_role:
        name: basalt.storage.standalone
        tasks_from: renew_certificates

    - name: Say who renews certificates in Kubernetes
      when: basalt_platform == 'kubernetes' and inventory_hostname == ansible_play_hosts[0]
      ansible.builtin.debug:
        msg: In Kubernetes the operator renews the certificates, so there is nothing to do.
