#!/usr/bin/python
"""Take over the certificate authority of a host that leaves."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_authority
short_description: Take over the certificate authority of a host that leaves
description:
  - The key is written last, so an interrupted copy counts as none.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  certificate:
    description: Certificate of the authority.
    type: str
    required: true
  key:
    description: Its key.
    type: str
    required: true
author: The Basalt authors
"""


from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import AUTHORITY, Json, finish, write

OPTIONS: dict[str, Json] = {
    "certificate": {"type": "str", "required": True},
    "key": {"type": "str", "required": True, "no_log": True},
}


def converge(params: Json, check_mode: bool) -> Json:
    if not check_mode:
        AUTHORITY.mkdir(mode=0o700, parents=True, exist_ok=True)
        write(AUTHORITY / "ca.crt", params["certificate"], 0o600)
        write(AUTHORITY / "ca.key", params["key"], 0o600)
    return {"changed": True}


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
