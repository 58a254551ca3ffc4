#!/usr/bin/python
"""Module that checks the kernel of a host's next boot."""

from __future__ import annotations

DOCUMENTATION = """
module: host_next_kernel
short_description: Fail if a reboot would take away a kernel module that Basalt uses
description:
  - Compares the newest installed kernel of an Ubuntu host with the running one. Other hosts pass.
  - The role C(basalt.storage.host) calls this module before it takes a host out of service.
author: The Basalt authors
attributes:
  check_mode:
    description: Changes nothing in any mode.
    support: full
"""

EXAMPLES = """
- name: Check the kernel of the next boot
  basalt.storage.host_next_kernel:
"""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.host_kernels import check_next_kernel
from ..module_utils.host_system import HostError, System


def main() -> None:
    module = AnsibleModule({}, supports_check_mode=True)
    try:
        check_next_kernel(System.of_module(module))
    except HostError as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
