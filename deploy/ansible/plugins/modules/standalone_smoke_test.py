#!/usr/bin/python
"""Create a volume, write and read it, and delete it."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_smoke_test
short_description: Create a volume, write and read it, and delete it
description:
  - The module leaves nothing behind, so it reports no change.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
author: The Basalt authors
"""

import contextlib

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils import release_0_3
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CLI_CONFIG,
    BasaltError,
    Json,
    ask,
    find,
    finish,
    run,
    waiting,
)

OPTIONS: dict[str, Json] = {
    "timeout": {"type": "int", "required": True},
}
VOLUME = "ansible-smoke-test"
# Tells the volume of an interrupted test from a user's volume of the same name. Nobody keeps its key.
HOST = "nqn.2026-01.storage.basalt:host:ansible-smoke-test"


def converge(params: Json, check_mode: bool) -> Json:
    if check_mode:
        return {"changed": False, "skipped": True, "msg": "the test writes a volume"}
    wait = waiting(params["timeout"])
    if old := find(ask("volumes")["volumes"], "name", VOLUME):
        if HOST not in release_0_3.hosts_of(old):
            raise BasaltError(f"the test needs the name {VOLUME}, which one of your volumes has")
        ask("delete", "volume", VOLUME, "--retention=0", *wait)
    if not any(map(takes_replicas, ask("nodes")["nodes"])):
        raise BasaltError(
            "no node has a pool that takes volumes: set basalt_disks, and see `kubectl-basalt status`"
        )
    try:
        ask("create", "volume", VOLUME, "--size=16Mi", "--thin", f"--allow-host={HOST}", *wait)
        volume = ask("volumes", VOLUME)["volumes"][0]
        replicas, login = len(volume["replicaStates"]), release_0_3.login_flags(volume, HOST)
        run("kubectl-basalt", f"--config={CLI_CONFIG}", "verify", VOLUME, "--size=4MiB", *login)
    except BasaltError:
        with contextlib.suppress(BasaltError):
            ask("delete", "volume", VOLUME, "--retention=0")
        raise
    ask("delete", "volume", VOLUME, "--retention=0", *wait)
    return {"changed": False, "msg": f"a volume with {replicas} replicas was written and read"}


def takes_replicas(node: Json) -> bool:
    is_open = node["status"] in ("Online", "Degraded") and not node["unschedulable"] and not node["drains"]
    return is_open and any(pool["health"] == "Online" for pool in node["pools"])


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
