"""Removal of the release, and of the data."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_uninstall
short_description: Uninstall Basalt from Kubernetes
description:
  - Part of the role C(kubernetes). It is refused while volumes are attached.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  state:
    description:
      - V(uninstalled) removes the release, and leaves all data.
      - V(wiped) also zeroes the disks of the cluster's pools and of their caches.
      - V(purged), after V(wiped), deletes claims, volumes, labels and CRDs. They are the record of what is
        to be wiped, so they go last.
    type: str
    choices: [uninstalled, wiped, purged]
    required: true
  nodes:
    description:
      - Names of the Nodes whose state the caller deletes, each with the boot id of its host.
      - V(wiped) is refused if Basalt has other nodes, or if a Node is another machine.
    type: dict
    default: {}
  owners:
    description: For each Node, the C(pool_disks) of its preflight. A cache that they lack is not wiped.
    type: dict
    default: {}
  image:
    description: The chart value C(image), for the pods that wipe.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Uninstall, and keep the data
  basalt.storage.kube_uninstall:
    cluster: {}
    state: uninstalled
"""

RETURN = r"""
has_data:
  description: True if this Kubernetes cluster has Basalt's CRDs, so that the nodes' state is its own.
  type: bool
  returned: with O(state=wiped)
"""

import json
from concurrent.futures import ThreadPoolExecutor

from ..module_utils.host_disks import cache_disks
from ..module_utils.kube import (
    CLUSTERS,
    DRIVER,
    NAME,
    STORAGE_LABEL,
    STORAGE_NODES,
    Json,
    Kube,
    KubeError,
    annotations_of,
    labels_of,
    listed,
    name_of,
    run_module,
)
from ..module_utils.kube_health import boot_obstacle
from ..module_utils.kube_pods import PULL_SECRET, ensure_namespace, wipe

KINDS = [
    "schedules.basalt.storage",
    "backuptargets.basalt.storage",
    "backups.basalt.storage",
    "groupsnapshots.basalt.storage",
    "volumes.basalt.storage",
    "snapshots.basalt.storage",
    CLUSTERS,
    STORAGE_NODES,
]
CONTENTS = "volumesnapshotcontents.snapshot.storage.k8s.io"
# Annotations of the operator: the members on each StorageNode, and its marks for autoscalers on a Node.
MEMBERS = "basalt.storage/members"
MARKS = "basalt.storage/marks"
# Disks that are wiped at once.
WIPES_MAX = 8


def uninstall(kube: Kube) -> None:
    if kube.has_release():
        # The chart's admission policy refuses this while volumes are attached, also in check mode.
        kube.kubectl("delete", "csidriver", DRIVER, "--ignore-not-found", "--dry-run=server")
        if kube.change(f"Helm release {NAME}", "deployed", None):
            kube.helm("uninstall", NAME)
    elif kube.storage_cluster() and kube.get("clusterrole", "basalt-installer"):
        raise KubeError(f"Basalt is not the Helm release {NAME}: remove it as it was installed")

    def obstacle() -> str | None:
        pods = kube.items("pods", "--selector=app.kubernetes.io/name=basalt")
        return listed([f"pod {name_of(pod)} is on {pod['spec'].get('nodeName')}" for pod in pods])

    if not kube.check_mode:
        kube.until("Basalt's pods are gone", obstacle)


def check_hosts(machines: dict[str, Json], boot_ids: dict[str, str]) -> None:
    """Refuses a Kubernetes cluster other than that of the inventory, whose name was typed."""
    if not boot_ids:
        raise KubeError("this play has no host of basalt_nodes: run it for all storage nodes")
    for name, boot_id in boot_ids.items():
        if name not in machines:
            raise KubeError(f"Kubernetes has no Node {name}: check the context")
        if obstacle := boot_obstacle(machines[name], boot_id):
            raise KubeError(obstacle)


def wipe_disks(kube: Kube) -> Json:
    check_hosts(kube.by_name("nodes"), kube.params["nodes"])
    has_data = kube.defines(STORAGE_NODES)
    storage = kube.items(STORAGE_NODES) if has_data else []
    members = (kube.storage_cluster() or {}).get("status", {}).get("members", [])
    members += [member for it in storage for member in json.loads(annotations_of(it).get(MEMBERS, "[]"))]
    others = ({name_of(it) for it in storage} | {it["node"] for it in members}) - set(kube.params["nodes"])
    if others:
        raise KubeError(
            f"Basalt has data on {listed(sorted(others))}, which this play leaves out: check the context, "
            "and run it for all storage nodes"
        )
    uninstall(kube)
    pools = [(it, pool) for it in storage for pool in it["spec"].get("pools", [])]
    caches = [(it, disk) for it, pool in pools for disk in cache_disks(pool)]
    disks = [(it, disk) for it, pool in pools for disk in pool["disks"]]
    if disks and kube.change("disks", [f"{name_of(it)}: {disk}" for it, disk in caches + disks], "wiped"):
        ensure_namespace(kube)
        account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "basalt-host"}}
        if not kube.get("serviceaccount", "basalt-host"):
            kube.kubectl("create", "--filename=-", stdin=account)
        image = kube.params["image"]
        if kube.get("secret", PULL_SECRET):
            image = {**image, "pullSecrets": [*(image.get("pullSecrets") or []), PULL_SECRET]}

        def wipe_own(node: Json, disk: str) -> None:
            found = kube.params["owners"].get(name_of(node), {}).get(disk, "")
            wipe(kube, image, name_of(node), disk, node.get("status", {}).get("clusterId"), found)

        # Caches go first, because only the disks of their pools name the cluster.
        for group in (caches, disks):
            with ThreadPoolExecutor(WIPES_MAX) as pool:
                wipes = [pool.submit(wipe_own, it, disk) for it, disk in group]
            for done in wipes:
                done.result()
    return {"has_data": has_data}


def purge(kube: Kube) -> None:
    kinds = [kind for kind in KINDS if kube.defines(kind)]
    if not kinds:
        return
    volumes = [
        it for it in kube.items("persistentvolumes") if it["spec"].get("csi", {}).get("driver") == DRIVER
    ]
    delete_with_claims(kube, volumes, "claimRef", "persistentvolumeclaims")
    if kube.defines(CONTENTS):
        contents = [it for it in kube.items(CONTENTS) if it["spec"]["driver"] == DRIVER]
        delete_with_claims(kube, contents, "volumeSnapshotRef", "volumesnapshots.snapshot.storage.k8s.io")
    for node in kube.items("nodes"):
        labels = [
            key for key in labels_of(node) if key == STORAGE_LABEL or key.startswith(f"attach.{DRIVER}/")
        ]
        marks = [MARKS, *annotations_of(node)[MARKS].split(",")] if MARKS in annotations_of(node) else []
        if labels + marks and kube.change(
            f"labels and annotations of Node {name_of(node)}", labels + marks, None
        ):
            metadata = {"labels": dict.fromkeys(labels), "annotations": dict.fromkeys(marks)}
            kube.merge("node", name_of(node), {"metadata": metadata})
    if kube.change("CRDs", kinds, None):
        kube.kubectl("delete", "secret", PULL_SECRET, "--ignore-not-found")
        for kind in kinds:
            release(kube, kube.items(kind))
            kube.kubectl("delete", "customresourcedefinition", kind, seconds=kube.timeout)


def delete_with_claims(kube: Kube, items: list[Json], field: str, claim_kind: str) -> None:
    """Deletes objects that stand for wiped data, and the users' objects that are bound to them."""
    if not items:
        return
    bound = {it["spec"].get(field, {}).get("uid") for it in items}
    claims = [it for it in kube.items(claim_kind, "--all-namespaces") if it["metadata"]["uid"] in bound]
    names = [
        f"{it['kind']} {it['metadata'].get('namespace', '')}/{name_of(it)}".replace(" /", " ")
        for it in claims + items
    ]
    if kube.change("objects of wiped data", names, None):
        kube.kubectl(
            "delete",
            "--namespace=",
            "--filename=-",
            "--wait=false",
            stdin=as_list(claims + items),
            seconds=kube.timeout,
        )
        # A controller puts the finalizers back on an object that is not being deleted.
        deleted = {it["metadata"]["uid"] for it in items}
        left = kube.items(CONTENTS if field == "volumeSnapshotRef" else "persistentvolumes")
        release(kube, [it for it in left if it["metadata"]["uid"] in deleted])


def release(kube: Kube, items: list[Json]) -> None:
    """Removes finalizers, whose controllers are gone."""
    held = [it for it in items if it["metadata"].get("finalizers")]
    if held:
        patch = '--patch={"metadata": {"finalizers": null}}'
        kube.kubectl(
            "patch", "--filename=-", "--type=merge", patch, stdin=as_list(held), seconds=kube.timeout
        )


def as_list(items: list[Json]) -> Json:
    return {"apiVersion": "v1", "kind": "List", "items": items}


def converge(kube: Kube) -> Json | None:
    if kube.params["state"] == "wiped":
        return wipe_disks(kube)
    (uninstall if kube.params["state"] == "uninstalled" else purge)(kube)
    return None


def main() -> None:
    arguments = {
        "state": {"type": "str", "choices": ["uninstalled", "wiped", "purged"], "required": True},
        "nodes": {"type": "dict", "default": {}},
        "owners": {"type": "dict", "default": {}},
        "image": {"type": "dict", "default": {}},
    }
    run_module(arguments, converge)


if __name__ == "__main__":
    main()
