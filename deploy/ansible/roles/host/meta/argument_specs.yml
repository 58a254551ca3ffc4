---
argument_specs:
  main:
    short_description: Prepare the operating system
    description:
      - Installs and sets up what O(basalt_transports) and the host's groups need. It never reboots.
      - Sets the fact C(basalt_reboot_reasons), which is empty unless a reboot is due.
    options:
      basalt_kernel_modules:
        description: Further kernel modules to load, now and at boot.
        type: list
        elements: str
        default: []
      basalt_native_multipath:
        description: Whether to switch on native NVMe multipath where it is off. Replicated volumes need it.
        type: bool
        default: true
      basalt_hugepages_mib:
        description: Memory in huge pages of 2 MiB, for all programs of the host. With 0, none is reserved.
        type: int
        default: 0
      basalt_time_sync:
        description: Whether to start a time service if none runs. Chrony is installed if there is none.
        type: bool
        default: true
      basalt_firewall:
        description: Whether to open Basalt's ports to the inventory's hosts, where firewalld or ufw is on.
        type: bool
        default: true
      basalt_firewall_ports:
        description: Further ports to open, such as C(4421/tcp).
        type: list
        elements: str
        default: []
      basalt_firewall_sources:
        description: Addresses and networks outside the inventory to which the ports are opened too.
        type: list
        elements: str
        default: []
      basalt_pod_networks:
        description: Networks of the pods. In Kubernetes, a host whose firewall is on needs them.
        type: list
        elements: str
        default: []
  plan_reboot:
    short_description: Find out whether the playbook C(reboot) must reboot the host
    description: Sets the fact C(basalt_reboot_reasons).
    options:
      basalt_reboot_only_if_needed:
        description: Whether to leave out hosts whose package manager asks for no reboot.
        type: bool
        default: false
  reboot:
    short_description: Reboot the host when Basalt lets it stop
    description: Needs a play that takes one host at a time.
    options:
      basalt_reboot_timeout:
        description: Seconds that a host may take to come back.
        type: int
        default: 1800
  give_back:
    short_description: Return a host to service after a reboot
    description: Needs a play that takes one host at a time.
    options: {}
  find_stopped:
    short_description: Find out whether an interrupted reboot has left the host out of service
    description: Sets the fact C(basalt_host_is_stopped).
    options: {}
  verify:
    short_description: Fail if a reboot is still due
    description: Takes the variables of the entry point C(main).
    options: {}
