"""Labels of Nodes, and StorageNodes."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_nodes
short_description: Label Kubernetes nodes for Basalt, and give it their disks
description:
  - Part of the role C(kubernetes). It adds pools and disks to StorageNodes, and never removes one.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  state:
    description:
      - V(labelled) checks the nodes and labels them, which must come before the chart.
      - V(present) applies the StorageNodes, and waits until their disks are online.
    type: str
    choices: [labelled, present]
    required: true
  nodes:
    description:
      - The nodes, each with C(name), C(pools), C(zone), C(address), C(transports), C(polling) and C(spec).
    type: list
    elements: dict
    required: true
  claims_disks:
    description: Whether the operator's rule claims disks. V(present) then also waits for a first pool.
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Give Basalt a disk
  basalt.storage.kube_nodes:
    cluster: {}
    state: present
    nodes:
      - name: node-1
        pools: [{name: default, disks: [/dev/disk/by-id/nvme-eui.0025385b21406d01]}]
"""

RETURN = ""

import json

from ..module_utils.kube import (
    STORAGE_LABEL,
    STORAGE_NODES,
    ZONE_LABEL,
    Json,
    Kube,
    KubeError,
    WaitError,
    annotations_of,
    condition,
    labels_of,
    listed,
    run_module,
)
from ..module_utils.kube_health import blames_disk, nodes_obstacle, pod_obstacle
from ..module_utils.kube_spec import POOL_OPTIONS, REMAKE, grown

POLLING = "basalt.storage/polling"


def converge(kube: Kube) -> None:
    nodes = kube.params["nodes"]
    names = [node["name"] for node in nodes]
    if len(set(names)) < len(names):
        raise KubeError("two hosts have the same basalt_node_name")
    is_defined = kube.defines(STORAGE_NODES)
    present = kube.by_name(STORAGE_NODES) if is_defined else {}
    # All refusals come before the first change.
    specs = [planned(present.get(node["name"]), node) for node in nodes]
    if kube.params["state"] == "labelled":
        label(kube, nodes)
        return
    for node, (spec, unlisted) in zip(nodes, specs):
        name, annotations = node["name"], {POLLING: node["polling"]} if node["polling"] else {}
        if unlisted:
            kube.warn(f"{name} keeps disks that the inventory lacks: {listed(unlisted)}. See remove_disk.")
        if name in present:
            update(kube, present[name], spec)
            annotate(kube, present[name], annotations)
        elif kube.change(f"StorageNode {name}", None, spec) or is_defined:
            manifest = {
                "apiVersion": "basalt.storage/v1alpha1",
                "kind": "StorageNode",
                "metadata": {"name": name, "annotations": annotations},
            }
            dry_run = ["--dry-run=server"] if kube.check_mode else []
            # The saved manifest tells the operator that it may choose spec.cores.
            options = ["--save-config", *dry_run]
            kube.kubectl("create", "--filename=-", *options, stdin={**manifest, "spec": spec})
    if kube.check_mode:
        return
    try:
        if kube.params["claims_disks"]:
            kube.until("the rule has claimed a disk", lambda: claim_obstacle(kube))
        kube.until("the storage nodes are online", lambda: nodes_obstacle(kube, names))
    except WaitError as error:
        hints = [text for text in map(pod_obstacle, kube.items("pods")) if text]
        if any(blames_disk(node) for name, node in kube.by_name(STORAGE_NODES).items() if name in names):
            hints.append("The playbook remove_disk takes back a disk that was named by mistake.")
        raise KubeError(f"{error}\n{listed(hints)}".strip()) from None
    ready = condition(kube.installed_cluster(), "Ready")
    if ready.get("status") != "True":
        kube.warn(f"The StorageCluster is {ready.get('reason')}: {ready.get('message')}")


def claim_obstacle(kube: Kube) -> str | None:
    if any(item["spec"].get("pools") for item in kube.items(STORAGE_NODES)):
        return None
    said = condition(kube.installed_cluster(), "Ready").get("message")
    return f"no node has a pool; the rule needs a blank disk that meets its conditions ({said})"


def planned(item: Json | None, node: Json) -> tuple[Json, list[str]]:
    if item and "deletionTimestamp" in item["metadata"]:
        raise KubeError(f"{node['name']} is being removed: finish that with the playbook remove_node")
    if item and REMAKE in annotations_of(item):
        disk = json.loads(annotations_of(item)[REMAKE])["without"]
        raise KubeError(
            f"{disk} of {node['name']} is being removed: finish that with the playbook remove_disk"
        )
    return grown(item["spec"] if item else {}, node)


def label(kube: Kube, nodes: list[Json]) -> None:
    machines = kube.by_name("nodes")
    unknown = [node["name"] for node in nodes if node["name"] not in machines]
    if unknown:
        raise KubeError(
            f"Kubernetes has no Node {listed(unknown)}; it has {listed(list(machines)) or 'none'}. "
            "Check the context, or set basalt_node_name"
        )
    for node in nodes:
        zone = labels_of(machines[node["name"]]).get(ZONE_LABEL)
        if node["zone"] and zone and zone != node["zone"]:
            raise KubeError(
                f"Node {node['name']} is in the zone {zone}, and basalt_zone is {node['zone']}. Other "
                f"programs rely on the label {ZONE_LABEL}: change it yourself, or correct basalt_zone"
            )
    for node in nodes:
        wanted = {STORAGE_LABEL: "true", **({ZONE_LABEL: node["zone"]} if node["zone"] else {})}
        before = {key: value for key, value in labels_of(machines[node["name"]]).items() if key in wanted}
        if before != wanted and kube.change(f"labels of Node {node['name']}", before, wanted):
            kube.merge("node", node["name"], {"metadata": {"labels": wanted}})


def annotate(kube: Kube, item: Json, wanted: Json) -> None:
    name = item["metadata"]["name"]
    before = {key: value for key, value in annotations_of(item).items() if key in wanted}
    if before != wanted and kube.change(f"annotations of StorageNode {name}", before, wanted):
        kube.merge(STORAGE_NODES, name, {"metadata": {"annotations": wanted}})


def update(kube: Kube, item: Json, spec: Json) -> None:
    if spec == item["spec"]:
        return
    operations = [{"op": "replace", "path": "/spec", "value": spec}]
    # The API server fills in defaults, after which there may be no difference.
    stored = kube.edit(item, operations, "--dry-run=server")["spec"]
    unknown = [key for key, value in spec.items() if key not in stored and value is not None]
    if unknown:
        raise KubeError(f"a StorageNode has no field spec.{unknown[0]}: correct basalt_node_spec")
    if stored != item["spec"] and kube.change(
        f"StorageNode {item['metadata']['name']}", item["spec"], stored
    ):
        kube.edit(item, operations)


def main() -> None:
    node = {
        "name": {"type": "str", "required": True},
        "pools": {"type": "list", "elements": "dict", "default": [], "options": POOL_OPTIONS},
        "zone": {"type": "str", "default": ""},
        "address": {"type": "str", "default": ""},
        "transports": {"type": "list", "elements": "str", "default": []},
        "polling": {"type": "str", "default": "", "choices": ["", "adaptive", "busy", "sleep"]},
        "spec": {"type": "dict", "default": {}},
    }
    arguments = {
        "state": {"type": "str", "choices": ["labelled", "present"], "required": True},
        "nodes": {"type": "list", "elements": "dict", "required": True, "options": node},
        "claims_disks": {"type": "bool", "default": False},
    }
    run_module(arguments, converge)


if __name__ == "__main__":
    main()
