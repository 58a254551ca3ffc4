"""Obstacles to a ready StorageCluster and to ready StorageNodes."""

from __future__ import annotations

from datetime import datetime, timezone

from .kube import CLUSTERS, NAME, STORAGE_NODES, Json, Kube, Stuck, condition, labels_of, listed, name_of

# Time that an operator takes from its election to its first pass, in which it applies the StorageCluster.
HANDOVER_SECONDS = 4
# Time after which a paused upgrade counts as failed. It may pause briefly while a restarted pod recovers.
PAUSE_SECONDS = 120
# Reasons of a StorageNode that need a person (docs/reference/reasons.md).
STUCK_REASONS = {
    "CacheLost",
    "Conflict",
    "DaemonRefused",
    "DiskHoldsForeignData",
    "DiskMissing",
    "DiskNotAdded",
    "DiskNotInUse",
    "DiskOfAnotherCluster",
    "DiskOfAnotherNode",
    "DiskOfAnotherPool",
    "DiskTwice",
    "Invalid",
    "NameTaken",
    "OtherCluster",
}
# Reasons of a waiting container that need a person (pkg/kubelet/images/types.go of Kubernetes).
NO_IMAGE = ("ErrImageNeverPull", "ImagePullBackOff")


def seconds_of(timestamp: str) -> float:
    """Converts a time of the API server, which is in UTC."""
    return datetime.strptime(timestamp[:19], "%Y-%m-%dT%H:%M:%S").replace(tzinfo=timezone.utc).timestamp()


def pod_obstacle(pod: Json) -> str | None:
    """Returns the reason why a pod does not run; none if it runs or has ended. A missing image is Stuck."""
    status = pod.get("status", {})
    waiting = [
        it["state"]["waiting"] for it in status.get("containerStatuses", []) if "waiting" in it["state"]
    ]
    scheduled = condition(pod, "PodScheduled")
    causes = waiting or ([scheduled] if scheduled.get("status") == "False" else [])
    if not causes:
        return None
    place = f" on {pod['spec']['nodeName']}" if "nodeName" in pod["spec"] else ""
    text = f"pod {name_of(pod)}{place}: {causes[0].get('reason')} {causes[0].get('message', '')}".rstrip()
    return Stuck(text) if any(it.get("reason") in NO_IMAGE for it in waiting) else text


def operator_obstacle(items: list[Json]) -> str | None:
    """Tells if the release's newest operator is in charge. Until then the StorageCluster is the old one."""
    deployment = next(
        (it for it in items if it["kind"] == "Deployment" and name_of(it) == "basalt-operator"), None
    )
    if not deployment:
        return Stuck("there is no Deployment basalt-operator")
    status = deployment.get("status", {})
    is_current = status.get("observedGeneration") == deployment["metadata"]["generation"]
    if not (
        is_current and status.get("replicas") == status.get("updatedReplicas") == status.get("readyReplicas")
    ):
        return "the operator is not ready"
    pods = {
        name_of(it)
        for it in items
        if it["kind"] == "Pod"
        and labels_of(it).get("app.kubernetes.io/component") == "operator"
        and "deletionTimestamp" not in it["metadata"]
    }
    leases = [
        it["spec"] for it in items if it["kind"] == "Lease" and it["spec"].get("holderIdentity") in pods
    ]
    if not any(
        seconds_of(it["renewTime"]) - seconds_of(it["acquireTime"]) >= HANDOVER_SECONDS for it in leases
    ):
        return "the operator has not taken over yet"
    return None


def cluster_obstacle(cluster: Json | None, version: str) -> str | None:
    if not cluster or cluster["spec"]["image"]["tag"] != version:
        return f"the operator has not applied version {version} yet"
    status = cluster.get("status", {})
    if status.get("observedGeneration") != cluster["metadata"]["generation"]:
        return "the operator has not looked at the StorageCluster yet"
    if status["phase"] == "Ready":
        return None
    text = f"{status['phase']}: {condition(cluster, 'Ready').get('message')}"
    return Stuck(text) if status["phase"] == "Paused" else text


def boot_obstacle(machine: Json, boot_id: str) -> str | None:
    """Tells if a Node is the host with this boot id. Names are no proof: other clusters have the same ones.

    The kubelet reports /proc/sys/kernel/random/boot_id (`MachineInfo` in pkg/kubelet/nodestatus/setters.go).
    """
    reported = machine.get("status", {}).get("nodeInfo", {}).get("bootID")
    if reported == boot_id:
        return None
    return (
        f"the Node {name_of(machine)} is not the inventory's host: its boot id is {reported}, and the host's "
        f"is {boot_id}. Check basalt_kubeconfig and basalt_kube_context, and that the host's kubelet runs"
    )


def node_obstacle(node: Json) -> str | None:
    """Tells if a StorageNode serves with all disks of its spec."""
    name, status = name_of(node), node.get("status", {})
    if status.get("observedGeneration") != node["metadata"]["generation"]:
        return f"{name}: the operator has not looked at it yet"
    for found in (condition(node, "Synced"), condition(node, "Ready")):
        if found.get("status") != "True":
            text = f"{name}: {found.get('reason')}: {found.get('message')}"
            return Stuck(text) if found.get("reason") in STUCK_REASONS else text
    # The node stays ready until its daemon has reported a new disk.
    wanted = sum(len(pool["disks"]) for pool in node["spec"].get("pools", []))
    online = sum(disk["state"] == "Online" for disk in status.get("disks", []))
    return None if online == wanted else f"{name}: {online} of {wanted} disks are online"


def blames_disk(node: Json) -> bool:
    """Tells if a disk is the reason why a StorageNode does not serve."""
    conditions = (condition(node, "Synced"), condition(node, "Ready"))
    return any(it.get("status") != "True" and it.get("reason", "").startswith("Disk") for it in conditions)


def nodes_obstacle(kube: Kube, names: list[str]) -> str | None:
    nodes = kube.by_name(STORAGE_NODES)
    found = [node_obstacle(nodes[name]) if name in nodes else Stuck(f"{name} was deleted") for name in names]
    stuck: list[str] = [text for text in found if isinstance(text, Stuck)]
    return Stuck(listed(stuck)) if stuck else listed([text for text in found if text]) or None


def until_ready(kube: Kube, version: str) -> None:
    """Waits until all pods run at a version, which includes a rolling upgrade."""

    def obstacle() -> str | None:
        items = kube.items(f"deployments,pods,leases,{CLUSTERS}")
        cluster = next((it for it in items if it["kind"] == "StorageCluster" and name_of(it) == NAME), None)
        found = operator_obstacle(items) or cluster_obstacle(cluster, version)
        if not found:
            return None
        pods = [pod_obstacle(it) for it in items if it["kind"] == "Pod"]
        obstacles = [found, *filter(None, pods)]
        text = listed(obstacles)
        return Stuck(text) if any(isinstance(it, Stuck) for it in obstacles) else text

    kube.until(f"Basalt {version} is ready", obstacle, PAUSE_SECONDS)
