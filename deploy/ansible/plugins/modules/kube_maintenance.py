"""Drain of a node before it stops, and its return."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_maintenance
short_description: Drain a Kubernetes node once Basalt can spare it, or give it back
description:
  - Part of the role C(kubernetes). An annotation of the Node records what this module has begun, so that it
    ends no cordon and no drain of somebody else. Where Basalt is not installed, only the pods are drained.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  node:
    description: Name of the Node.
    type: str
    required: true
  boot_id:
    description: Content of the host's C(/proc/sys/kernel/random/boot_id), which the Node must report.
    type: str
    required: true
  state:
    description:
      - V(stopped) returns when the node may stop. A node that does not get that far is given back.
      - V(started) returns when its replicas are in sync.
    type: str
    choices: [stopped, started]
    required: true
  drain_arguments:
    description: Further arguments of C(kubectl drain).
    type: list
    elements: str
    default: []
  report_after:
    description: Seconds after which the module returns RV(waiting) instead of waiting on for Basalt.
    type: int
"""

EXAMPLES = r"""
- name: Wait until the node may stop
  basalt.storage.kube_maintenance:
    cluster: {}
    node: node-1
    boot_id: 0b8c8a52-5b0e-4a57-9d3c-6f1f4f3b7c11
    state: stopped
"""

RETURN = r"""
waiting:
  description: Reason why the node may not stop yet.
  type: str
  returned: after O(report_after)
"""

from ..module_utils.claims import with_claim
from ..module_utils.kube import (
    STORAGE_NODES,
    Json,
    Kube,
    KubeError,
    WaitError,
    annotations_of,
    condition,
    labels_of,
    listed,
    name_of,
    run_module,
)
from ..module_utils.kube_health import boot_obstacle

# Annotation of a Node. Its value lists `cordon` and `targets`, as far as this module has begun them.
BEGUN = "basalt.storage/ansible-maintenance"
# Prefix of the StorageCluster's annotations that replace the budgets of nodes that autoscalers may remove.
HOLD_PREFIX = "hold.basalt.storage/"
# States of a usable in-sync replica (`is_usable` in controlplane/model/src/data/replica_view.rs).
USABLE = ("Online", "Leaving")
# End of the path of a vfio-user socket (`suffix` in libs/desired/src/vhost.rs).
VFIO_USER_SUFFIX = ".nvme"
DELETE_EMPTY_DIRS = "--delete-emptydir-data"


class Maintenance:
    def __init__(self, kube: Kube, node: Json, cluster: Json | None) -> None:
        self.kube, self.name, self.cluster = kube, name_of(node), cluster or {}
        self.begun = [word for word in annotations_of(node).get(BEGUN, "").split(",") if word]
        self.is_cordoned = bool(node["spec"].get("unschedulable"))
        # The StorageNodes that an uninstall leaves have no daemons.
        self.storage = kube.get(STORAGE_NODES, self.name) if cluster else None
        status = self.cluster.get("status", {})
        self.members = [it["id"] for it in status.get("members", []) if it["node"] == self.name]
        self.is_needed = bool(self.storage or self.members)
        self.is_guarded = self.is_needed and self.cluster["spec"].get("drainPolicy") != "Unguarded"

    def stop(self) -> Json | None:
        kube, report_after, timeout = self.kube, self.kube.params["report_after"], self.kube.timeout
        try:
            self.check_empty_dirs()
        except KubeError:
            self.give_back()
            raise
        if kube.check_mode:
            self.cordon()
            return None
        try:
            kube.timeout = min(timeout, report_after or timeout)
            self.until_released()
        except WaitError as error:
            if report_after:
                return {"waiting": str(error)}
            self.give_back()
            raise
        kube.timeout = timeout
        try:
            # Pods may have come until the cordon. kubectl needs the flag also for those that pass.
            self.check_empty_dirs()
            flags = ["--ignore-daemonsets", DELETE_EMPTY_DIRS, f"--timeout={timeout}s"]
            flags += kube.params["drain_arguments"]
            kube.kubectl("drain", *flags, "--", self.name, seconds=timeout + 60)
            # Another node may have failed meanwhile.
            kube.until(f"{self.name} may stop", self.release_obstacle)
        except KubeError:
            self.give_back()
            raise
        return None

    def check_empty_dirs(self) -> None:
        """Refuses a drain that would delete the files of a pod, unless the user has allowed that."""
        if {DELETE_EMPTY_DIRS, f"{DELETE_EMPTY_DIRS}=true"} & set(self.kube.params["drain_arguments"]):
            return
        pods = self.kube.items("pods", "--all-namespaces", f"--field-selector=spec.nodeName={self.name}")
        if names := [f"{it['metadata']['namespace']}/{name_of(it)}" for it in pods if loses_files(it)]:
            raise KubeError(
                f"a drain of {self.name} would delete the emptyDir data of {listed(names)}: move these pods "
                f"away, or add {DELETE_EMPTY_DIRS} to basalt_drain_arguments"
            )

    def until_released(self) -> None:
        kube = self.kube
        if self.is_guarded and not self.is_cordoned:
            # A node that is cordoned without a running guard is released unchecked.
            kube.until(f"{self.name} is guarded", self.guard_obstacle)
        elif self.is_needed and not self.is_guarded and not self.begun:
            kube.until(
                "the cluster has no problem", lambda: listed(kube.basalt("status")["problems"]) or None
            )
        self.cordon()
        kube.until(f"{self.name} may stop", self.release_obstacle)

    def cordon(self) -> None:
        begun = set(self.begun) | (set() if self.is_cordoned else {"cordon"})
        if self.storage and not self.is_guarded and not self.sheds_targets():
            begun.add("targets")
        if begun != set(self.begun) or not self.is_cordoned:
            self.record(sorted(begun), is_cordoned=True)
        if "targets" in begun and self.storage and not self.kube.check_mode:
            self.kube.basalt("drain", "--targets-only", self.name)

    def sheds_targets(self) -> bool:
        """Returns true if a drain moves all targets away. The drain of one pool has the condition too."""
        if not self.storage or not condition(self.storage, "Drained"):
            return False
        drains = self.kube.basalt("nodes", self.name)["nodes"][0]["drains"]
        return "node" in drains or "targets" in drains

    def record(self, begun: list[str], is_cordoned: bool) -> None:
        """Changes the cordon and the annotation in one step."""
        before = {"cordoned": self.is_cordoned, "begun": self.begun}
        if self.kube.change(f"Node {self.name}", before, {"cordoned": is_cordoned, "begun": begun}):
            patch = {
                "metadata": {"annotations": {BEGUN: ",".join(begun) or None}},
                "spec": {"unschedulable": is_cordoned},
            }
            self.kube.merge("node", self.name, patch)
        self.begun, self.is_cordoned = begun, is_cordoned

    def guard_obstacle(self) -> str | None:
        items = self.kube.items("pods,poddisruptionbudgets", "--selector=app.kubernetes.io/component=guard")
        held = {name_of(it) for it in items if it["kind"] == "PodDisruptionBudget"}
        keys = annotations_of(self.kube.storage_cluster() or {"metadata": {}})
        held.update(key[len(HOLD_PREFIX) :] for key in keys if key.startswith(HOLD_PREFIX))
        guards = [it for it in items if it["spec"].get("nodeName") == self.name and name_of(it) in held]
        return (
            None if any(it["status"]["phase"] == "Running" for it in guards) else "its guard pod does not run"
        )

    def cordon_finding(self) -> Json:
        """Returns the state of the node's cordon (`of_cordon` in controlplane/problems/src/operations.rs)."""
        causes = self.kube.basalt("status")["findings"]
        findings: list[Json] = [it for cause in causes for it in (cause, *cause["affects"])]
        return next((it for it in findings if it["subject"] == f"drain of node {self.name}"), {})

    def release_obstacle(self) -> str | None:
        if self.is_guarded:
            finding = self.cordon_finding()
            if finding.get("reason") == "NodeReleased":
                return None
            return str(finding.get("message", "the operator has not passed the cordon on"))
        found = []
        if self.members:
            found.append(majority_obstacle(self.kube.basalt("members")["members"], self.members))
        if self.storage:
            volumes = self.kube.basalt("volumes")["volumes"]
            # The sockets of a daemon that is down keep their last state.
            if (guests := guest_obstacle(volumes, self.name)) and not self.is_offline():
                found.append(guests)
            found += [volume_obstacle(it, self.name) for it in volumes]
        return listed([text for text in found if text]) or None

    def is_offline(self) -> bool:
        return bool(self.kube.basalt("nodes", self.name)["nodes"][0]["status"] == "Offline")

    def give_back(self) -> None:
        if "targets" in self.begun and self.storage and not self.kube.check_mode:
            self.kube.basalt("drain", "--targets-only", "--cancel", self.name)
        if self.begun:
            self.record([], is_cordoned=self.is_cordoned and "cordon" not in self.begun)

    def start(self) -> None:
        if self.is_cordoned and self.cluster:
            self.renew_initiator()
        self.give_back()
        if self.is_cordoned:
            self.kube.warn(
                f"{self.name} stays cordoned as before, and counts as down until it is uncordoned."
            )
        if not self.kube.check_mode:
            self.kube.until(f"{self.name} is back", self.return_obstacle)

    def renew_initiator(self) -> None:
        """Deletes an outdated initiator, which no upgrade restarts, unless it serves a device."""
        kube, image = self.kube, self.cluster["spec"]["image"]
        wanted = f"{image['repository']}/basalt-initiator:{image['tag']}"
        for pod in kube.items("pods", f"--field-selector=spec.nodeName={self.name}"):
            running = pod["spec"]["containers"][0]["image"]
            if labels_of(pod).get("app.kubernetes.io/component") != "initiator" or running == wanted:
                continue
            is_used = any(it["spec"]["nodeName"] == self.name for it in kube.items("volumeattachments"))
            if not is_used and kube.change(f"initiator of {self.name}", running, wanted):
                kube.kubectl("delete", "pod", name_of(pod), "--wait=false")

    def return_obstacle(self) -> str | None:
        kube = self.kube
        if condition(kube.get("node", self.name) or {}, "Ready").get("status") != "True":
            return "its Node is not ready"
        if not self.is_needed:
            return None
        if self.is_guarded and not self.is_cordoned:
            return self.cordon_finding().get("message")
        silent = [it["id"] for it in kube.basalt("members")["members"] if it["active"] is False]
        found = [f"member {it} does not answer" for it in self.members if it in silent]
        if self.storage:
            if self.is_offline():
                return "its daemon is not connected"
            for volume in kube.basalt("volumes")["volumes"]:
                states = [it["state"] for it in volume["replicaStates"] if it["node"] == self.name]
                if set(states) & {"Rebuilding", "OutOfSync", "Unknown"}:
                    found.append(f"its replica of volume {with_claim(volume)} is {states[0]}")
        return listed(found)


def loses_files(pod: Json) -> bool:
    """Tells if a drain deletes files that the pod would still have after a reboot.

    A drain leaves mirror pods and those of DaemonSets alone, and deletes finished ones without the flag
    (pkg/drain/filters.go of kubectl). Basalt's CSI controller keeps only a socket in its volume.
    """
    stays = "kubernetes.io/config.mirror" in annotations_of(pod) or any(
        owner["kind"] == "DaemonSet" for owner in pod["metadata"].get("ownerReferences", [])
    )
    is_ours = labels_of(pod).get("app.kubernetes.io/name") == "basalt"
    if stays or is_ours or pod["status"]["phase"] in ("Succeeded", "Failed"):
        return False
    volumes = pod["spec"].get("volumes", [])
    return any("emptyDir" in it and not it["emptyDir"].get("medium") for it in volumes)


def majority_obstacle(members: list[Json], stopping: list[int]) -> str | None:
    """Tells if the control plane keeps its majority. A lone member passes, as with the policy Standard."""
    voters = [it for it in members if it["role"] in ("Leader", "Voter")]
    staying = [it for it in voters if it["id"] not in stopping and it["active"]]
    if len(voters) == 1 or 2 * len(staying) > len(voters):
        return None
    return f"only {len(staying)} of the control plane's {len(voters)} members answer on other nodes"


def guest_obstacle(volumes: list[Json], node: str) -> str | None:
    """Names the volumes whose guests do not reconnect (`guests_on` in the model's cordon_review.rs)."""
    named = listed(
        [
            with_claim(volume)
            for volume in volumes
            for it in volume.get("sockets", [])
            if it["node"] == node and it["connected"] and it.get("path", "").endswith(VFIO_USER_SUFFIX)
        ]
    )
    return f"the vfio-user guests of the volumes {named} would lose their disks: stop them" if named else None


def volume_obstacle(volume: Json, node: str) -> str | None:
    """Tells if a replicated volume can do without a node."""
    here = [it for it in volume["replicaStates"] if it["node"] == node]
    if volume["replicas"] == 1 or volume["phase"] == "Released":
        return None
    is_spare = any(it["node"] != node and it["state"] in USABLE for it in volume["replicaStates"])
    if any(it["inSync"] for it in here) and not is_spare:
        return f"it has the last usable in-sync replica of volume {with_claim(volume)}"
    return (
        f"the target of volume {with_claim(volume)} has not moved"
        if any(it["target"] for it in here)
        else None
    )


def converge(kube: Kube) -> Json | None:
    name = kube.params["node"]

    def read_node() -> Json:
        node = kube.get("node", name)
        if not node:
            raise KubeError(f"Kubernetes has no Node {name}: check the context, or set basalt_node_name")
        return node

    if kube.params["state"] == "started" and not kube.check_mode:
        # Until its kubelet is back, a Node shows its state before the reboot. The API server may be down too.
        kube.until(
            f"the kubelet of {name} is back", lambda: boot_obstacle(read_node(), kube.params["boot_id"])
        )
    node = read_node()
    if obstacle := boot_obstacle(node, kube.params["boot_id"]):
        raise KubeError(obstacle)
    maintenance = Maintenance(kube, node, kube.storage_cluster())
    if maintenance.is_needed:
        kube.program("kubectl-basalt")
    if kube.params["state"] == "stopped":
        return maintenance.stop()
    maintenance.start()
    return None


def main() -> None:
    arguments = {
        "node": {"type": "str", "required": True},
        "boot_id": {"type": "str", "required": True},
        "state": {"type": "str", "choices": ["stopped", "started"], "required": True},
        "drain_arguments": {"type": "list", "elements": "str", "default": []},
        "report_after": {"type": "int"},
    }
    run_module(arguments, converge)


if __name__ == "__main__":
    main()
