---
- name: Look for the mark of an interrupted reboot
  ansible.builtin.stat:
    path: "{{ basalt_host_stop_mark }}"
    get_attributes: false
    get_checksum: false
    get_mime: false
  register: basalt_host_mark

- name: Note whether the host is out of service
  ansible.builtin.set_fact:
    basalt_host_is_stopped: "{{ basalt_host_mark.stat.exists }}"
