#!/usr/bin/python
"""Module that prepares a host's operating system."""

from __future__ import annotations

DOCUMENTATION = """
module: basalt_host
short_description: Prepare the operating system of a host for Basalt
description:
  - Sets up packages, kernel modules and arguments, huge pages, limits, services and firewall ports.
  - Never reboots. In a container, it leaves the kernel and the clock alone.
  - The role C(basalt.storage.host) calls this module with the values of the inventory.
author: The Basalt authors
extends_documentation_fragment: basalt.storage.host_needs
attributes:
  check_mode:
    description: Reports the changes, and makes none.
    support: full
  diff_mode:
    description: Shows the changed files and the other changes.
    support: full
options:
  modules:
    description: Further kernel modules to load, now and at boot.
    type: list
    elements: str
    default: []
  native_multipath:
    description: Whether to switch on native NVMe multipath where it is off.
    type: bool
    default: true
  hugepages_mib:
    description: Memory in huge pages of 2 MiB. With 0, none is reserved at boot.
    type: int
    default: 0
  time_sync:
    description: Whether to start a time service if none runs.
    type: bool
    default: true
  firewall:
    description: Whether to open Basalt's ports in firewalld or ufw.
    type: bool
    default: true
  firewall_ports:
    description: Further ports to open, such as C(4421/tcp).
    type: list
    elements: str
    default: []
  firewall_sources:
    description: Addresses and networks to which the ports are opened.
    type: list
    elements: str
    default: []
  pod_networks:
    description: Networks of Kubernetes' pods, which may reach the control plane and the metrics.
    type: list
    elements: str
    default: []
  multipath_settings:
    description: Settings of multipathd for Basalt's volumes.
    type: str
    default: ""
"""

EXAMPLES = """
- name: Prepare a host that uses volumes over RDMA
  basalt.storage.basalt_host:
    platform: standalone
    groups: [client]
    transports: [tcp, rdma]
"""

RETURN = """
changes:
  description: Changes that were made, or that would be made in check mode.
  type: list
  elements: str
  returned: always
reboot_reasons:
  description: Reasons why the host must reboot. The list is empty if it need not.
  type: list
  elements: str
  returned: success
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.host_firewall import open_ports
from ..module_utils.host_needs import NEEDS_ARGUMENTS, Needs
from ..module_utils.host_settings import Preparation
from ..module_utils.host_system import HostError, System

ARGUMENTS: dict[str, dict[str, Any]] = {
    "modules": {"type": "list", "elements": "str", "default": []},
    "native_multipath": {"type": "bool", "default": True},
    "hugepages_mib": {"type": "int", "default": 0},
    "time_sync": {"type": "bool", "default": True},
    "firewall": {"type": "bool", "default": True},
    "firewall_ports": {"type": "list", "elements": "str", "default": []},
    "firewall_sources": {"type": "list", "elements": "str", "default": []},
    "pod_networks": {"type": "list", "elements": "str", "default": []},
    "multipath_settings": {"type": "str", "default": ""},
}


def prepare(host: Preparation, parameters: dict[str, Any]) -> None:
    host.packages()
    if not host.system.is_container:
        host.modules(parameters["modules"])
        host.kernel_arguments(parameters["native_multipath"])
        host.huge_pages(parameters["hugepages_mib"])
        host.io_uring()
        if parameters["time_sync"]:
            host.time_sync()
    host.limits()
    host.iscsi(parameters["multipath_settings"])
    if parameters["firewall"]:
        open_ports(
            host, parameters["firewall_ports"], parameters["firewall_sources"], parameters["pod_networks"]
        )


def main() -> None:
    module = AnsibleModule({**NEEDS_ARGUMENTS, **ARGUMENTS}, supports_check_mode=True)
    changes: list[str] = []
    try:
        host = Preparation(System.of_module(module), Needs.of_parameters(module.params), module.check_mode)
        changes = host.changes
        prepare(host, module.params)
    except (HostError, OSError) as error:
        module.fail_json(msg=str(error), changed=bool(changes), changes=changes)
    for warning in host.warnings:
        module.warn(warning)
    module.exit_json(
        changed=bool(changes), changes=changes, reboot_reasons=host.reboot_reasons, diff=host.diffs
    )


if __name__ == "__main__":
    main()
