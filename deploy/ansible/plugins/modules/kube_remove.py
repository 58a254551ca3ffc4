"""Removal of a storage node or of one disk."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_remove
short_description: Move the data off a storage node or a disk, and take it out of Basalt
description:
  - Part of the role C(kubernetes). A node's member of the control plane moves too.
  - A pool that cannot do without the disk is emptied, and made again of its other disks, which are wiped.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  node:
    description: Name of the StorageNode.
    type: str
    required: true
  disk:
    description: Path of the disk. Without it, the whole node is removed.
    type: str
  new_disk:
    description: Blank disk that replaces O(disk).
    type: str
  recreate_pool:
    description: Whether the pool's other disks may be reformatted if O(disk) cannot be replaced alone.
    type: bool
    default: false
  disks_are_lost:
    description: Whether a node that is not connected, or a pool that is not online, is declared lost.
    type: bool
    default: false
  destroys_trash:
    description: Whether the trash of the node or pool may be lost.
    type: bool
    default: false
  pools:
    description: The node's pools in the inventory. A new disk that they have in place of O(disk) replaces it.
    type: list
    elements: dict
    default: []
"""

EXAMPLES = r"""
- name: Remove a node
  basalt.storage.kube_remove:
    cluster: {}
    node: node-4
"""

RETURN = ""

import json

from ..module_utils import departures, kube_members, release_0_3
from ..module_utils.kube import (
    COMMAND_SECONDS,
    STORAGE_LABEL,
    STORAGE_NODES,
    Json,
    Kube,
    KubeError,
    Stuck,
    WaitError,
    annotations_of,
    condition,
    labels_of,
    listed,
    run_module,
)
from ..module_utils.kube_health import node_obstacle
from ..module_utils.kube_pods import wipe
from ..module_utils.kube_spec import POOL_OPTIONS, REMAKE, with_disks
from ..module_utils.pool_names import named_pools, successor

# Time after which a drain that cannot move something counts as failed.
BLOCKED_SECONDS = 60
# Reasons of a disk that its pool has never taken.
REFUSALS = {
    "DiskHoldsForeignData",
    "DiskOfAnotherPool",
    "DiskOfAnotherNode",
    "DiskOfAnotherCluster",
    "DiskNotInUse",
    "DiskNotAdded",
}
# Annotation with which the operator removes a node or pool that holds trash.
DISCARD_TRASH = "basalt.storage/discard-trash"


def remove_node(kube: Kube, cluster: Json, name: str) -> None:
    machines, item = kube.by_name("nodes"), kube.get(STORAGE_NODES, name)
    move = kube_members.plan_move(cluster, machines, name)
    if not item and not move and name not in machines:
        kube.warn(f"There is no node {name}.")
    is_away = condition(item or {}, "Connected").get("reason") == "NodeNotConnected"
    is_lost, has_trash = is_away and kube.params["disks_are_lost"], False
    if item and item.get("status", {}).get("clusterId") and "deletionTimestamp" not in item["metadata"]:
        if is_away and item["status"].get("volumes"):
            abandon(kube, f"the daemon of {name} is not connected", "abandon-node", name)
        has_trash = not is_lost
        if has_trash:
            check_trash(kube, name, None)
        drain(kube, name, None)
    if move:
        kube_members.carry_out(kube, move)
    # Volumes may have been deleted during the drain.
    if has_trash:
        check_trash(kube, name, None)
    # The label goes first, or the rule that claims disks would create the StorageNode again.
    label = labels_of(machines[name]).get(STORAGE_LABEL) if name in machines else None
    if label and kube.change(f"labels of Node {name}", {STORAGE_LABEL: label}, {}):
        kube.merge("node", name, {"metadata": {"labels": {STORAGE_LABEL: None}}})
    if item and kube.change(f"StorageNode {name}", item["spec"], None):
        if is_lost or kube.params["destroys_trash"]:
            consent = {DISCARD_TRASH: removal_generation(read(kube, name))}
            kube.merge(STORAGE_NODES, name, {"metadata": {"annotations": consent}})
        kube.kubectl("delete", "--wait=false", "--ignore-not-found", "--", STORAGE_NODES, name)

        def obstacle() -> str | None:
            left = kube.get(STORAGE_NODES, name)
            return str(condition(left, "Deletable").get("message", "it is being deleted")) if left else None

        kube.until(f"StorageNode {name} is gone", obstacle)
    replicas = cluster["spec"]["volumeDefaults"].get("replicas", 1)
    staying = len(kube.by_name(STORAGE_NODES).keys() - {name})
    if item and staying < replicas:
        kube.warn(
            f"New claims need {replicas} storage nodes for their replicas, and {staying} stay. Lower or "
            "unset basalt_replicas, and run the playbook install."
        )


def removal_generation(item: Json) -> str:
    """Returns the value of DISCARD_TRASH: the generation after the next edit of the spec, or the deletion."""
    metadata = item["metadata"]
    return str(metadata["generation"] + (0 if "deletionTimestamp" in metadata else 1))


def abandon(kube: Kube, trouble: str, *words: str) -> None:
    """Declares a node or pool lost, whose replicas could otherwise never be deleted."""
    if not kube.params["disks_are_lost"]:
        raise KubeError(
            f"{trouble}, and has replicas. Bring it back. If it is lost permanently, add "
            "-e basalt_disks_are_lost=true"
        )
    if kube.change(" ".join(words[1:]), "away", "lost"):
        kube.basalt(*words, "--disks-are-lost")


def drain(kube: Kube, node: str, pool: str | None) -> None:
    """Moves all replicas off a node or pool."""
    words = ["drain", node, *([f"--pool={pool}"] if pool else [])]
    subject = f"pool {pool} of {node}" if pool else node
    if not kube.change(subject, "in use", "empty"):
        return

    def obstacle() -> str | None:
        left = kube.basalt(*words)
        if left["blocked"] or left["singleCopies"]:
            return Stuck(listed([*left["blocked"], *(f"{it} cannot move" for it in left["singleCopies"])]))
        return f"left to move: {listed(left['leftToMove'])}" if left["leftToMove"] else None

    kube.basalt(*words)
    try:
        kube.until(f"{subject} is empty", obstacle, BLOCKED_SECONDS)
    except WaitError as error:
        cancel = f"kubectl basalt {' '.join(words)} --cancel"
        raise KubeError(
            f"{error}\nThe drain goes on. Run the playbook again, or end it with `{cancel}`."
        ) from None


def check_trash(kube: Kube, node: str, pool: str | None) -> None:
    """Refuses a node or pool that has the last replica of deleted data. A drain does not move that."""
    if kube.params["destroys_trash"]:
        return
    flag = f"--lost-with={node}/{pool}" if pool else f"--lost-with={node}"
    try:
        lost = kube.basalt("trash", "list", flag)["trash"]
    except KubeError as error:
        if not release_0_3.lacks("--lost-with", str(error)):
            raise
        lost = release_0_3.trash_on(kube.basalt("trash", "list")["trash"], node, pool)
    if names := [f"{it['kind']} {it['name']}" for it in lost]:
        subject = f"pool {pool} of {node}" if pool else node
        raise KubeError(
            f"{subject} holds the trash of {listed(names, 20)}, which would be lost: restore that, erase it "
            "with `kubectl basalt trash purge`, or add -e basalt_confirm_wipe=CLUSTER_NAME"
        )


def remove_disk(kube: Kube, cluster: Json, name: str, disk: str) -> None:
    item = read(kube, name)
    if REMAKE in annotations_of(item):
        remake(kube, cluster, item)
        item = read(kube, name)
    pool = next((it for it in item["spec"].get("pools", []) if disk in it["disks"]), None)
    level = cluster.get("status", {}).get("featureLevel", 0)
    reported = kube.basalt("nodes", name)["nodes"][0]["pools"]
    if not pool:
        if departures.is_leaving(reported, level):
            depart(kube, name, disk, None)
        else:
            kube.warn(f"{name} has no disk {disk}.")
        return
    inventory = named_pools(kube.params["pools"], item["spec"]["pools"])
    new = kube.params.get("new_disk") or successor(pool, disk, inventory)
    disks = [new if new and it == disk else it for it in pool["disks"] if new or it != disk]
    known = next((it for it in reported if it["name"] == pool["name"]), None)
    state: Json = next((it for it in (known or {}).get("disks", []) if it["path"] == disk), {})
    holds_data = bool(known and known["provisionedBytes"])
    is_refused = (state.get("problem") or {}).get("reason") in REFUSALS
    never_joined = is_refused or not (holds_data or (known and known["id"]))
    if known and not never_joined and departures.leaves_alone(known, disk, level, new):
        kube.change(f"disks of pool {pool['name']} of {name}", pool["disks"], disks)
        depart(kube, name, disk, new)
        return
    if new and not never_joined and len(disks) > 1 and not kube.params.get("recreate_pool"):
        raise KubeError(departures.recreation_refusal(pool["name"], disk))
    is_faulted = bool(known and known["health"] == "Faulted")
    is_lost = is_faulted and kube.params["disks_are_lost"]
    discards_trash = is_lost or kube.params["destroys_trash"]
    # The control plane refuses an edit that would cost data, and replaces a dead disk without a spare node.
    if not never_joined and not (new and state.get("health") not in ("Online", "Suspected")):
        if is_faulted and holds_data:
            abandon(kube, f"pool {pool['name']} of {name} is faulted", "abandon-pool", name, pool["name"])
        # A replacement waits by itself for trash that has no other copy.
        has_trash = not new and not is_lost
        if has_trash:
            check_trash(kube, name, pool["name"])
        drain(kube, name, pool["name"])
        # Volumes may have been deleted during the drain.
        if has_trash:
            check_trash(kube, name, pool["name"])
    if never_joined or new or not disks:
        set_pools(kube, name, pool["name"], disks, None, discards_trash)
    else:
        again = {"pool": {**pool, "disks": disks}, "id": known and known["id"], "without": disk}
        set_pools(kube, name, pool["name"], [], again, discards_trash)
        if kube.check_mode:
            kube.change(f"pool {pool['name']} of {name}, on wiped disks", None, {**pool, "disks": disks})
        else:
            remake(kube, cluster, read(kube, name))
    if not kube.check_mode:
        until_settled(kube, name, pool["name"])


def depart(kube: Kube, node: str, disk: str, new: str | None) -> None:
    """Has a disk leave a pool that stays, and waits for that."""
    recreate = bool(kube.params.get("recreate_pool"))
    words = departures.command(node, disk, new, kube.timeout, kube.check_mode, recreate=recreate)
    kube.basalt(*words, seconds=kube.timeout + COMMAND_SECONDS)


def read(kube: Kube, name: str) -> Json:
    item = kube.get(STORAGE_NODES, name)
    if not item:
        raise KubeError(f"there is no StorageNode {name}: correct basalt_remove_node")
    return item


def set_pools(
    kube: Kube, name: str, pool: str, disks: list[str], again: Json | None, discards_trash: bool
) -> None:
    """Changes the disks of a pool. The same step records if it is to be made again, or may lose its trash."""
    item = read(kube, name)
    pools = with_disks(item["spec"]["pools"], pool, disks)
    notes = {REMAKE: json.dumps(again) if again else None}
    if discards_trash and not disks:
        notes[DISCARD_TRASH] = removal_generation(item)
    if kube.change(f"pools of StorageNode {name}", item["spec"]["pools"], pools):
        kube.edit(item, [{"op": "add", "path": "/spec/pools", "value": pools}, *annotate(item, notes)])


def annotate(item: Json, notes: dict[str, str | None]) -> list[Json]:
    """Returns the operations that set annotations, and remove those whose value is None."""
    present = annotations_of(item)
    operations: list[Json] = []
    if not present and any(notes.values()):
        operations.append({"op": "add", "path": "/metadata/annotations", "value": {}})
    for key, value in notes.items():
        path = "/metadata/annotations/" + key.replace("/", "~1")
        if value:
            operations.append({"op": "add", "path": path, "value": value})
        elif key in present:
            operations.append({"op": "remove", "path": path})
    return operations


def remake(kube: Kube, cluster: Json, item: Json) -> None:
    """Wipes the disks of an emptied and removed pool, and creates it again."""
    again = json.loads(annotations_of(item)[REMAKE])
    name, pool = item["metadata"]["name"], again["pool"]
    if not kube.change(f"pool {pool['name']} of {name}, on wiped disks", None, pool):
        return

    def obstacle() -> str | None:
        # The control plane lets a pool go only when it holds nothing.
        if any(it["name"] == pool["name"] for it in kube.basalt("nodes", name)["nodes"][0]["pools"]):
            return str(condition(read(kube, name), "Synced").get("message", "it is still there"))
        return None

    kube.until(f"pool {pool['name']} of {name} is removed", obstacle)
    item = read(kube, name)
    pools = item["spec"].get("pools", [])
    taken = [disk for disk in pool["disks"] if any(disk in other["disks"] for other in pools)]
    if taken:
        raise KubeError(
            f"{taken[0]} of {name} was given to another pool meanwhile: remove the annotation {REMAKE}"
        )
    # A path may lead to a disk of another pool by now.
    for disk in pool["disks"]:
        wipe(kube, cluster["spec"]["image"], name, disk, again["id"])
    addition = {"op": "add", "path": "/spec/pools", "value": [*pools, pool]}
    kube.edit(item, [addition, *annotate(item, {REMAKE: None})])


def until_settled(kube: Kube, name: str, pool: str) -> None:
    def obstacle() -> str | None:
        item = read(kube, name)
        status = item["status"]
        if status.get("observedGeneration") != item["metadata"]["generation"]:
            return node_obstacle(item)
        if condition(item, "Synced").get("status") != "True":
            return str(condition(item, "Synced").get("message"))
        # The node's other pools may have troubles of their own.
        states = [it["state"] for it in status.get("disks", []) if it["pool"] == pool]
        states += [it["state"] for it in status.get("pools", []) if it["name"] == pool]
        if set(states) <= {"Online"}:
            return None
        sound = condition(item, "DisksSound")
        if sound.get("status") == "False":
            text = f"{sound['reason']}: {sound['message']}"
            return Stuck(text) if sound["reason"] == "ReplacementBlocked" else text
        return node_obstacle(item) or "it is not online yet"

    kube.until(f"pool {pool} of {name} has changed", obstacle, BLOCKED_SECONDS)


def converge(kube: Kube) -> None:
    cluster, node, disk = kube.installed_cluster(), kube.params["node"], kube.params["disk"]
    kube.program("kubectl-basalt")
    if node.startswith("-"):
        raise KubeError(f"{node} is not the name of a node")
    if disk is None:
        remove_node(kube, cluster, node)
    else:
        remove_disk(kube, cluster, node, disk)


def main() -> None:
    arguments = {
        "node": {"type": "str", "required": True},
        "disk": {"type": "str"},
        "new_disk": {"type": "str"},
        "recreate_pool": {"type": "bool", "default": False},
        "disks_are_lost": {"type": "bool", "default": False},
        "destroys_trash": {"type": "bool", "default": False},
        "pools": {"type": "list", "elements": "dict", "default": [], "options": POOL_OPTIONS},
    }
    run_module(arguments, converge)


if __name__ == "__main__":
    main()
