#!/usr/bin/python
"""Remove a node and its member from the cluster."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_remove_node
short_description: Remove a node and its member from the cluster
description:
  - Runs on another host, and moves the node's data away first.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  name:
    description: Name of the node.
    type: str
    required: true
  members:
    description: Ids of the host's members.
    type: list
    elements: "int"
    required: true
  member_only:
    description: Whether the node stays.
    type: bool
    default: false
  disks_are_lost:
    description: Whether the node's disks are declared lost.
    type: bool
    default: false
  destroys_trash:
    description: Whether the trash on the node may be lost.
    type: bool
    default: false
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
  drain_timeout:
    description: Longest wait for the data to move, in seconds.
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
    member_cordon,
    votes,
    wait_for_cluster,
    wait_until,
    waiting,
)
from ansible_collections.basalt.storage.plugins.module_utils.standalone_drain import check_trash, drain

OPTIONS: dict[str, Json] = {
    "name": {"type": "str", "required": True},
    "members": {"type": "list", "elements": "int", "required": True},
    "member_only": {"type": "bool", "default": False},
    "disks_are_lost": {"type": "bool", "default": False},
    "destroys_trash": {"type": "bool", "default": False},
    "timeout": {"type": "int", "required": True},
    "drain_timeout": {"type": "int", "required": True},
}
# The leader marks all members as inactive at each quorum check, so one sample proves no absence.
SAMPLING_S = 5


def converge(params: Json, check_mode: bool) -> Json:
    name, members = params["name"], params["members"]
    node = None if params["member_only"] else find(ask("nodes")["nodes"], "name", name)
    is_away = node is not None and node["status"] == "Offline"
    if node and is_away and node["volumes"] + node["snapshots"] and not params["disks_are_lost"]:
        raise BasaltError(
            f"node {name} holds data, and its daemon is not connected: start it, or declare its disks"
            " permanently lost with -e basalt_disks_are_lost=true"
        )
    if node and params["disks_are_lost"] and node["status"] in ("Online", "Degraded"):
        raise BasaltError(f"the daemon of node {name} is connected: leave out basalt_disks_are_lost")
    check_majority(members)
    pools = node["pools"] if node and not params["disks_are_lost"] else []
    for pool in pools:
        check_trash(pool, params)
    result = {
        "changed": bool(node or members),
        "diff": {
            "before": {"nodes": [name] if node else [], "members": members},
            "after": {"nodes": [], "members": []},
        },
    }
    if check_mode:
        return result
    if is_away and params["disks_are_lost"]:
        ask("abandon-node", name, "--disks-are-lost")
    if node:
        drain(name, None, params["drain_timeout"])
    # Volumes may have been deleted during the drain.
    for pool in pools:
        check_trash(pool, params)
    # The node goes last, because a second run finds the members by its address.
    for member in members:
        check_majority([member])
        ask("members", "remove", str(member), *waiting(params["timeout"]))
        ask("uncordon", member_cordon(member))
    if node:
        ask("uncordon", name)
        discard = ["--discard-trash"] if params["destroys_trash"] or params["disks_are_lost"] else []
        ask("delete", "node", name, *discard, *waiting(params["timeout"]))
    return result


def check_majority(leaving: list[int]) -> None:
    """Fails unless the voters that stay and answer are a majority of those that stay."""
    heard: set[int] = set()

    def left() -> str | None:
        staying = [one for one in wait_for_cluster(SAMPLING_S) if votes(one) and one["id"] not in leaving]
        if not staying:
            raise BasaltError(
                "this host has the only member: add another to basalt_members and run install first"
            )
        heard.update(one["id"] for one in staying if one["active"] or one["role"] == "Leader")
        silent = [one["id"] for one in staying if one["id"] not in heard]
        return f"members {silent} are silent: repair them first" if 2 * len(silent) >= len(staying) else None

    if leaving:
        wait_until("the other members are a majority", SAMPLING_S, left)


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
