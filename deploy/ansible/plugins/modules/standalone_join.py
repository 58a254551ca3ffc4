#!/usr/bin/python
"""Bring the member and the daemon of a host into the cluster."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_join
short_description: Bring the member and the daemon of a host into the cluster
description:
  - A new member is added, or replaces the one whose directory was lost. A daemon that has lost its
    directory takes over its node.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  member:
    description: The host's part of the plan, if it has a member.
    type: dict
  node:
    description: Name of the node, if the host is one.
    type: str
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
author: The Basalt authors
"""


from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CONTROL,
    NODE,
    BasaltError,
    Json,
    ask,
    daemon_cluster,
    find,
    finish,
    votes,
    wait_for_cluster,
    wait_until,
)

OPTIONS: dict[str, Json] = {
    "member": {"type": "dict"},
    "node": {"type": "str"},
    "timeout": {"type": "int", "required": True},
}
# Limit for a control plane that runs to elect a leader, and to load new certificates.
ANSWER_TIMEOUT_S = 120


def converge(params: Json, check_mode: bool) -> Json:
    member, node = params["member"], params["node"]
    changed = bool(member and member["joins"])
    if not check_mode:
        if member and member["is_new"] and not member["joins"]:
            CONTROL.wait_until_ready(params["timeout"])
        members = wait_for_cluster(min(params["timeout"], ANSWER_TIMEOUT_S))
        if member:
            join(member, members, params["timeout"])
        if node and not daemon_cluster():
            changed |= take_over(node)
    if node:
        changed |= NODE.start(check_mode)
    return {"changed": changed}


def join(member: Json, members: list[Json], timeout_s: int) -> None:
    if member["joins"]:
        # An interrupted replacement may have left a member that has never voted.
        for other in members:
            is_stray = other["peerAddress"] == member["peer"] and other["id"] != member["replaces"]
            if is_stray and not votes(other):
                ask("members", "remove", str(other["id"]))
        change = ["replace", str(member["replaces"])] if member["replaces"] else ["add"]
        addresses = (f"--peer-address={member['peer']}", f"--api-address={member['api']}")
        ask("members", *change, str(member["id"]), *addresses)

    def left() -> str | None:
        here = [
            other
            for other in members
            if other["id"] == member["id"] or other["peerAddress"] == member["peer"]
        ]
        if len(here) == 1 and here[0]["id"] == member["id"] and votes(here[0]):
            return None
        members[:] = wait_for_cluster(timeout_s)
        return f"the members at its address are {here}; see `journalctl -u {CONTROL.unit}`"

    wait_until(f"member {member['id']} votes", timeout_s, left)


def take_over(name: str) -> bool:
    """Frees the node's name from a data directory that this host no longer has."""
    node = find(ask("nodes")["nodes"], "name", name)
    if not node or node["status"] == "Pending":
        return False
    if node["status"] != "Offline":
        if daemon_cluster():
            return False
        raise BasaltError(
            f"the daemon of node {name} runs on another machine: stop it, or set basalt_node_name"
        )
    ask("unbind-node", name)
    return True


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
