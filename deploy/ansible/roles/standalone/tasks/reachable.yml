---
- name: Find the hosts that answer
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]
  ignore_unreachable: true
  # Ansible would end the play although the error is ignored.
  any_errors_fatal: false
  register: basalt_contact

- name: Go on without the hosts that do not answer
  when: basalt_contact is unreachable
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} does not answer, and is left out."
