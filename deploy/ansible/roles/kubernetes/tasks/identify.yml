---
# The boot id ties a host to its Node. Another cluster may have Nodes of the same names.
- name: Read the host's boot id
  ansible.builtin.slurp:
    src: /proc/sys/kernel/random/boot_id
  register: basalt_kubernetes_boot
