---
- name: Take one turn
  run_once: true
  vars:
    basalt_target: "{{ basalt_turn.host }}"
    basalt_packages: "{{ ['basalt-' ~ basalt_turn.service] if basalt_upgrades else [] }}"
  block:
    - name: Install the new version
      ansible.builtin.import_tasks: packages.yml

    - name: Restart when Basalt allows it, {{ 'basalt-' ~ basalt_turn.service ~ ' on ' ~ basalt_target }}
      basalt.storage.standalone_cordon:
        state: restarted
        name: "{{ basalt_turn.name }}"
        service: "{{ basalt_turn.service }}"
        policy: "{{ basalt_stop_policy }}"
        timeout: "{{ basalt_timeout }}"
      delegate_to: "{{ basalt_target }}"
      register: basalt_restarted
      changed_when: basalt_restarted.changed | default(false) or ansible_check_mode
