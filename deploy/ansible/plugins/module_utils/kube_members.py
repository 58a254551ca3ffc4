"""Move of a control-plane member off a node (docs/operate/control-plane.md).

An annotation of the StorageCluster records the move, so that another run continues it. Meanwhile spec.members
lists first the old and the new member, then only the new one, and is empty again at the end.
"""

from __future__ import annotations

import json

from .kube import (
    CLUSTERS,
    NAME,
    STORAGE_LABEL,
    ZONE_LABEL,
    Json,
    Kube,
    KubeError,
    annotations_of,
    condition,
    labels_of,
)

MOVE = "basalt.storage/ansible-move-member"
API_PORT, PEER_PORT = 7440, 7441


def plan_move(cluster: Json, machines: dict[str, Json], node: str) -> Json | None:
    """Returns the members `old`, `new` and `staying` of the move that frees a node, if it needs one."""
    if MOVE in annotations_of(cluster):
        move: Json = json.loads(annotations_of(cluster)[MOVE])
        if move["old"]["node"] != node:
            raise KubeError(f"the removal of {move['old']['node']} was interrupted: finish that first")
        return move
    if "replacement" in cluster["status"]:
        raise KubeError("the operator is replacing a member: try again when `kubectl get bsc` is ready")
    members = [{"id": it["id"], "node": it["node"]} for it in cluster["status"].get("members", [])]
    old = next((it for it in members if it["node"] == node), None)
    if not old:
        return None
    if cluster["spec"].get("members"):
        raise KubeError(f"the chart value members places member {old['id']} on {node}: move it first")
    staying = [it for it in members if it != old]
    wanted = {
        **cluster["spec"].get("pods", {}).get("control", {}).get("nodeSelector", {}),
        STORAGE_LABEL: "true",
    }
    spare = [
        name
        for name, machine in sorted(machines.items())
        if wanted.items() <= labels_of(machine).items()
        and condition(machine, "Ready").get("status") == "True"
        and not machine["spec"].get("unschedulable")
        and all(it["node"] != name for it in members)
    ]
    if not spare:
        raise KubeError(
            f"{node} runs member {old['id']} of the control plane, and no other storage node is free to "
            "take it: add a node to the inventory, and run the playbook install first"
        )
    zones = [labels_of(machines[it["node"]]).get(ZONE_LABEL) for it in staying if it["node"] in machines]
    chosen = min(spare, key=lambda name: zones.count(labels_of(machines[name]).get(ZONE_LABEL)))
    return {
        "old": old,
        "new": {"id": max(it["id"] for it in members) + 1, "node": chosen},
        "staying": staying,
    }


def carry_out(kube: Kube, move: Json) -> None:
    old, new, staying = move["old"], move["new"], move["staying"]
    if not kube.change("members of the control plane", [*staying, old], [*staying, new]):
        return
    roles = {it["id"]: it["role"] for it in kube.basalt("members")["members"]}
    if old["id"] in roles:
        address = list_members(kube, [*staying, old, new], move)[new["id"]]
        host = f"[{address}]" if ":" in address else address
        if new["id"] not in roles:
            addresses = [f"--peer-address={host}:{PEER_PORT}", f"--api-address={host}:{API_PORT}"]
            kube.basalt("members", "replace", str(old["id"]), str(new["id"]), *addresses)

        def obstacle() -> str | None:
            now = {it["id"]: it["role"] for it in kube.basalt("members")["members"]}
            return f"member {new['id']} has the role {now.get(new['id'])}" if old["id"] in now else None

        kube.until(f"member {new['id']} on {new['node']} has replaced member {old['id']}", obstacle)
    list_members(kube, [*staying, new], move)
    kube.merge(CLUSTERS, NAME, {"metadata": {"annotations": {MOVE: None}}, "spec": {"members": []}})


def list_members(kube: Kube, members: list[Json], move: Json) -> dict[int, str]:
    """Sets spec.members, waits until the operator has recorded them, and returns their addresses."""
    kube.merge(
        CLUSTERS, NAME, {"metadata": {"annotations": {MOVE: json.dumps(move)}}, "spec": {"members": members}}
    )
    addresses: dict[int, str] = {}

    def obstacle() -> str | None:
        cluster = kube.installed_cluster()
        addresses.clear()
        addresses.update({it["id"]: it["address"] for it in cluster["status"]["members"]})
        is_recorded = addresses.keys() == {it["id"] for it in members}
        return (
            None if is_recorded else f"the StorageCluster says: {condition(cluster, 'Ready').get('message')}"
        )

    kube.until("the operator has recorded the members", obstacle)
    return addresses
