#!/usr/bin/python
"""Make a pool of each blank disk of a node."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_claim_disks
short_description: Make a pool of each blank disk of a node
description:
  - Takes the blank, local and unused disks that the node's daemon has found, and that the rule selects.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  name:
    description: Name of the node.
    type: str
    required: true
  rule:
    description: The variable C(basalt_claim_disks).
    type: dict
    required: true
  zone:
    description: Failure domain of the new pools.
    type: str
    default: ""
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
author: The Basalt authors
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    BasaltError,
    Json,
    ask,
    find,
    finish,
    waiting,
)

OPTIONS: dict[str, Json] = {
    "name": {"type": "str", "required": True},
    "rule": {"type": "dict", "required": True},
    "zone": {"type": "str", "default": ""},
    "timeout": {"type": "int", "required": True},
}
FLAGS = {"models": "--model", "paths": "--path", "minSize": "--min-size", "maxSize": "--max-size"}


def selector(rule: Json) -> list[str]:
    """Returns the flags of a rule. A condition that was ignored would select more disks."""
    if unknown := sorted(rule.keys() - {"enabled", *FLAGS}):
        raise BasaltError(f"basalt_claim_disks has no field {unknown[0]}: use {', '.join(FLAGS)}")
    lists = {key: value if isinstance(value, list) else [value] for key, value in rule.items()}
    return [f"{flag}={it}" for key, flag in FLAGS.items() for it in lists.get(key, []) if it is not None]


def converge(params: Json, check_mode: bool) -> Json:
    name, flags = params["name"], selector(params["rule"])
    if check_mode and not find(ask("nodes")["nodes"], "name", name):
        return {"changed": True}
    flags += [f"--zone={params['zone']}"] if params["zone"] else []
    flags += ["--dry-run"] if check_mode else waiting(params["timeout"])
    answer = ask("disk", "add", "--blank", *flags, "--", name)
    pools = {pool["name"]: pool["after"] for pool in answer["pools"]}
    return {"changed": answer["changed"], "diff": {"before": {}, "after": pools}}


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
