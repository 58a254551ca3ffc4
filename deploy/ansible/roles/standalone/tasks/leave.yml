---
- name: Hand the certificate authority to another host
  when: basalt_plan.heir is string
  run_once: true
  block:
    - name: Read the authority
      ansible.builtin.slurp:
        src: /var/lib/basalt/authority/{{ item }}
      loop: [ca.crt, ca.key]
      delegate_to: "{{ basalt_remove_node }}"
      register: basalt_authority_files
      no_log: true

    # The module copy would put the key into a temporary file of the controller.
    - name: Write the authority
      basalt.storage.standalone_authority:
        certificate: "{{ basalt_authority_files.results[0].content | b64decode }}"
        key: "{{ basalt_authority_files.results[1].content | b64decode }}"
      delegate_to: "{{ basalt_plan.heir or basalt_plan.admin }}"
      no_log: true

- name: Remove Basalt from the host
  basalt.storage.standalone_uninstall:
    stage: leave
    wipe: "{{ basalt_plan.cluster_id if basalt_wipes else omit }}"
    disks: "{{ hostvars[basalt_remove_node].basalt_surveyed.survey.disks | list }}"
  delegate_to: "{{ basalt_remove_node }}"
  run_once: true
