#!/usr/bin/python
"""Take a disk out of its pool."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_remove_disk
short_description: Take a disk out of its pool
description:
  - A pool that cannot do without the disk is drained and removed. Its other disks are then wiped and become
    a new pool of the same name.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  name:
    description: Name of the node.
    type: str
    required: true
  disk:
    description: The disk, as the pool names it.
    type: str
    required: true
  new_disk:
    description: Blank disk that replaces O(disk).
    type: str
  recreate_pool:
    description: Whether the pool's other disks may be reformatted if O(disk) cannot be replaced alone.
    type: bool
    default: false
  pools:
    description: The node's pools in the inventory. A new disk that they have in place of O(disk) replaces it.
    type: list
    elements: dict
    default: []
  disks_are_lost:
    description: Whether a pool that is not online is declared lost.
    type: bool
    default: false
  destroys_trash:
    description: Whether the pool is removed although deleted volumes or snapshots can be restored from it.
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

import json
import os

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils import departures
from ansible_collections.basalt.storage.plugins.module_utils.pool_names import named_pools, successor
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    RECORDS,
    BasaltError,
    Json,
    ask,
    examine,
    find,
    finish,
    read,
    waiting,
    write,
)
from ansible_collections.basalt.storage.plugins.module_utils.standalone_drain import (
    check_trash,
    drain,
    pool_on,
    wipe,
)

OPTIONS: dict[str, Json] = {
    "name": {"type": "str", "required": True},
    "disk": {"type": "str", "required": True},
    "new_disk": {"type": "str"},
    "recreate_pool": {"type": "bool", "default": False},
    "pools": {"type": "list", "elements": "dict", "default": []},
    "disks_are_lost": {"type": "bool", "default": False},
    "destroys_trash": {"type": "bool", "default": False},
    "timeout": {"type": "int", "required": True},
    "drain_timeout": {"type": "int", "required": True},
}
# The pool's settings, from its removal until it is made again.
RECORD = RECORDS / "removed-disk.json"


def converge(params: Json, check_mode: bool) -> Json:
    name, disk = params["name"], params["disk"]
    node = ask("nodes", name)["nodes"][0]
    pool = next((pool for pool in node["pools"] if find(pool["disks"], "path", disk)), None)
    record = json.loads(read(RECORD) or "null")
    if record and record["disk"] != disk:
        raise BasaltError(f"the removal of {record['disk']} was interrupted: run it again first")
    if not record and (words := departure(node, pool, params, check_mode)):
        answer = ask(*words)
        diff = {side: {it["name"]: it[side] for it in answer["pools"]} for side in ("before", "after")}
        return {"changed": answer["changed"], "diff": diff}
    if not pool and not record:
        return {"changed": False, "warnings": check_spelling(disk, node)}
    if pool and pool["health"] == "Faulted" and not params["disks_are_lost"]:
        raise BasaltError(
            f"pool {pool['name']} of node {name} is faulted: repair it, or declare its disks permanently lost"
            " with -e basalt_disks_are_lost=true"
        )
    if pool:
        check_trash(pool, params)
        record = {"disk": disk, "id": pool["id"], "spec": find(pool_specs(name), "name", pool["name"])}
    staying = [other for other in record["spec"]["disks"] if other != disk]
    result = {
        "changed": True,
        "diff": {"before": {"disks": record["spec"]["disks"]}, "after": {"disks": staying}},
    }
    if check_mode:
        return result
    if pool:
        if pool["health"] == "Faulted":
            ask("abandon-pool", name, pool["name"], "--disks-are-lost")
        drain(name, pool["name"], params["drain_timeout"])
        # Volumes may have been deleted during the drain.
        check_trash(pool, params)
        write(RECORD, json.dumps(record))
        others = [spec for spec in pool_specs(name) if spec["name"] != pool["name"]]
        discard = ["--discard-trash"] if params["destroys_trash"] or pool["health"] == "Faulted" else []
        set_pools(name, others, "--allow-removal", *discard, *waiting(params["timeout"]))
    if staying and not find(pools := pool_specs(name), "name", record["spec"]["name"]):
        for other in staying:
            if (ids := pool_on(other)) and ids[1] == record["id"]:
                wipe(other, record["id"], params["timeout"])
        set_pools(name, [*pools, {**record["spec"], "disks": staying}], *waiting(params["timeout"]))
    RECORD.unlink()
    return result


def departure(node: Json, pool: Json | None, params: Json, check_mode: bool) -> list[str] | None:
    """Returns the command for a replacement, or for a disk that leaves its pool alone."""
    disk, level = params["disk"], ask("status")["cluster"]["featureLevel"]
    present = {it["name"]: [one["path"] for one in it["disks"]] for it in node["pools"]}
    if not pool:
        new, is_due = None, departures.is_leaving(node["pools"], level)
    else:
        inventory = named_pools(
            params["pools"], [{"name": name, "disks": it} for name, it in present.items()]
        )
        new = params["new_disk"] or successor({**pool, "disks": present[pool["name"]]}, disk, inventory)
        if params["new_disk"] and level < departures.LEVEL:
            raise BasaltError(
                f"basalt_new_disk needs feature level {departures.LEVEL}: name the disk in the inventory, and"
                " run install with -e basalt_replace_disks=true"
            )
        is_due = (bool(new) and level >= departures.LEVEL) or departures.leaves_alone(pool, disk, level)
        is_alone = len(pool["disks"]) == 1 or departures.leaves_alone(pool, disk, level, new)
        if new and is_due and pool["id"] and not is_alone and not params["recreate_pool"]:
            raise BasaltError(departures.recreation_refusal(pool["name"], disk))
    if not is_due:
        return None
    timeout, recreate = params["drain_timeout"], params["recreate_pool"]
    return departures.command(node["name"], disk, new, timeout, check_mode, recreate=recreate)


def check_spelling(disk: str, node: Json) -> list[str]:
    """Refuses another name of a pool's disk. Warns of a missing path: a typo, or a disk that was pulled."""
    named = [one["path"] for pool in node["pools"] for one in pool["disks"]]
    doubt = f"node {node['name']} has no disk {disk}; its pools name {', '.join(named) or 'none'}"
    if os.path.realpath(disk) in map(os.path.realpath, named):
        raise BasaltError(doubt)
    return [doubt] if disk.startswith("/") and examine(disk)["content"] == "missing" else []


def set_pools(name: str, pools: list[Json] | None, *flags: str) -> Json:
    spec = {} if pools is None else {"pools": pools}
    manifest = {
        "apiVersion": "basalt.storage/v1alpha1",
        "kind": "StorageNode",
        "metadata": {"name": name},
        "spec": spec,
    }
    return ask("apply", "-f", "-", *flags, text=json.dumps(manifest))


def pool_specs(name: str) -> list[Json]:
    """Returns the node's pools as a manifest has them."""
    pools: list[Json] = set_pools(name, None, "--dry-run")["results"][0]["before"].get("pools", [])
    return pools


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
