#!/usr/bin/python
"""Start or retire the member of a host."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_member
short_description: Start or retire the member of a host
description:
  - The module does not wait for the cluster, which may need the members of other hosts first.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  member:
    description: The host's part of the plan. Without it, a member that the cluster has removed is retired.
    type: dict
  founds:
    description: Whether this member founds the cluster.
    type: bool
    default: false
author: The Basalt authors
"""


from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CONTROL,
    MEMBER_LOG,
    BasaltError,
    Json,
    finish,
    member_identity,
    read,
    write,
)

OPTIONS: dict[str, Json] = {
    "member": {"type": "dict"},
    "founds": {"type": "bool", "default": False},
}


def converge(params: Json, check_mode: bool) -> Json:
    member = params["member"]
    if member and not member["is_new"]:
        return {"changed": CONTROL.start(check_mode)}
    own = member_identity()
    if member and own and (own["disk"] != member["discards"] or (own["has_log"] and params["founds"])):
        raise BasaltError("this host's member has changed since it was surveyed: run the playbook again")
    changed = CONTROL.stop(check_mode) or bool(member or own)
    if check_mode:
        return {"changed": changed}
    if own:
        MEMBER_LOG.rename(MEMBER_LOG.with_name(f"former-{own['member']}-{own['disk']}"))
    if params["founds"]:
        found()
    elif member:
        CONTROL.start()
    return {"changed": changed}


def found() -> None:
    """Gives `--bootstrap` to one process. A later one may have lost its directory, and must not get it."""
    settings = read(CONTROL.settings) or ""
    try:
        write(CONTROL.settings, f"{settings}BASALT_BOOTSTRAP=true\n")
        CONTROL.start()
    finally:
        write(CONTROL.settings, settings)


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
