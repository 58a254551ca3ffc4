#!/usr/bin/python
"""Module that checks a host."""

from __future__ import annotations

DOCUMENTATION = """
module: basalt_preflight
short_description: Check whether a host can run Basalt
description:
  - Checks the distribution, the kernel, the address, the ports and the disks. It changes nothing.
  - It does not fail for a problem. The role C(basalt.storage.preflight) lists those of all hosts.
author: The Basalt authors
extends_documentation_fragment: basalt.storage.host_needs
attributes:
  check_mode:
    description: Does the same in check mode.
    support: full
options:
  pools:
    description: Pools of the host, each with C(name), C(disks) and optionally C(driver) and C(cache).
    type: list
    elements: dict
    default: []
  may_reboot:
    description: Whether the host may be rebooted to switch its IOMMU on.
    type: bool
    default: false
"""

EXAMPLES = """
- name: Check a storage node
  basalt.storage.basalt_preflight:
    platform: standalone
    groups: [node]
    address: 192.0.2.11
    pools:
      - name: default
        disks: [/dev/disk/by-id/nvme-eui.0025385b21406d01]
  register: checked
"""

RETURN = """
findings:
  description: Results of the checks.
  type: dict
  returned: success
  contains:
    problems:
      description: Obstacles to an installation, each with its remedy.
      type: list
      elements: str
    warnings:
      description: Findings that do not stop an installation.
      type: list
      elements: str
    pool_disks:
      description: Disks that hold a pool of Basalt or its cache, each with the id of its cluster.
      type: dict
    cluster:
      description: Id of the cluster that the host's daemon belongs to, or an empty string.
      type: str
    time:
      description: The host's clock, in seconds since 1970.
      type: float
"""

import time

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.host_checks import Checks
from ..module_utils.host_needs import NEEDS_ARGUMENTS, Needs
from ..module_utils.host_system import System


def main() -> None:
    arguments = {
        "pools": {"type": "list", "elements": "dict", "default": []},
        "may_reboot": {"type": "bool", "default": False},
    }
    module = AnsibleModule({**NEEDS_ARGUMENTS, **arguments}, supports_check_mode=True)
    checks = Checks(System.of_module(module), Needs.of_parameters(module.params))
    checks.operating_system()
    checks.kernel(module.params["may_reboot"])
    checks.address()
    checks.ports()
    checks.pools(module.params["pools"])
    findings = {
        "problems": checks.problems,
        "warnings": checks.warnings,
        "pool_disks": checks.pool_disks,
        "cluster": checks.cluster(),
        "time": time.time(),
    }
    module.exit_json(changed=False, findings=findings)


if __name__ == "__main__":
    main()
