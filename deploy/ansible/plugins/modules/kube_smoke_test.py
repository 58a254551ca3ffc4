"""A claim that one pod writes and another reads."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_smoke_test
short_description: Write a claim from one pod, and read it from another
description:
  - Part of the role C(kubernetes). The pods run Basalt's own image, so no other has to be pulled. One makes
    a file system image in the claim. The other, on another node if there is one, verifies its checksums.
  - The test leaves nothing behind, not even in the trash, and so reports no change. Check mode skips it.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  storage_class:
    description: Name of the StorageClass whose parameters the claim gets.
    type: str
    required: true
"""

EXAMPLES = r"""
- name: Try a claim
  basalt.storage.kube_smoke_test:
    cluster: {}
    storage_class: basalt
"""

RETURN = r"""
nodes:
  description: The node that wrote, and the node that read.
  type: list
  elements: str
  returned: success, except in check mode
"""

import uuid

from ..module_utils.kube import DRIVER, Json, Kube, KubeError, name_of, run_module
from ..module_utils.kube_pods import pod_manifest, run_pod

# Name of the test's class, claim and pod.
TEST = "basalt-smoke-test"
FILE = "/data/sample"


def test(kube: Kube) -> Json:
    if kube.check_mode:
        return {"skipped": True, "msg": "The smoke test does not run in check mode."}
    image, name = kube.installed_cluster()["spec"]["image"], kube.params["storage_class"]
    original = kube.get("storageclass", name)
    if not original or original["provisioner"] != DRIVER:
        raise KubeError(f"there is no StorageClass {name} of Basalt: correct basalt_storage_class")
    clean_up(kube)
    parameters = {**original.get("parameters", {}), "trashRetention": "0"}
    storage_class = {
        **original,
        "metadata": {"name": TEST},
        "parameters": parameters,
        "reclaimPolicy": "Delete",
    }
    spec = {
        "storageClassName": TEST,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "512Mi"}},
    }
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": TEST}, "spec": spec}
    # The label shows that the image is this run's. The UUID is random, and seeds all checksums.
    mark = uuid.uuid4().hex[:12]
    try:
        kube.kubectl(
            "create",
            "--filename=-",
            stdin={"apiVersion": "v1", "kind": "List", "items": [storage_class, claim]},
        )
        make = ["mkfs.ext4", "-qF", "-O", "metadata_csum", "-L", mark, "-d", "/usr/sbin", FILE, "32M"]
        _, writer = run(kube, image, make, None)
        output, reader = run(kube, image, ["e2fsck", "-fn", FILE], writer)
        if f"\n{mark}: " not in output:
            raise KubeError(f"the pod on {reader} has not read what the pod on {writer} wrote: {output}")
    finally:
        clean_up(kube)
    return {"nodes": [writer, reader], "msg": f"A pod on {reader} has read what a pod on {writer} wrote."}


def run(kube: Kube, image: Json, command: list[str], avoided: str | None) -> tuple[str, str]:
    """Runs a command in a pod with the claim, and returns its output and its node."""
    pod = pod_manifest(TEST, image, "basalt-csi", command)
    pod["spec"]["nodeSelector"] = {"kubernetes.io/os": "linux"}
    pod["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": TEST}}]
    pod["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    if avoided:
        elsewhere = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [avoided]}]}
        preferred = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": elsewhere}]
        }
        pod["spec"]["affinity"] = {"nodeAffinity": preferred}
    succeeded, output, node = run_pod(kube, pod, claim=TEST)
    if not succeeded:
        raise KubeError(f"{command[0]} has failed in the claim, on {node}: {output}")
    return output, node


def clean_up(kube: Kube) -> None:
    """Removes the objects of this or an interrupted run, and waits until the volume is gone."""
    kube.kubectl("delete", "pod,persistentvolumeclaim,storageclass", TEST, "--ignore-not-found")

    def obstacle() -> str | None:
        left = [it for it in kube.items("persistentvolumes") if it["spec"].get("storageClassName") == TEST]
        return f"PersistentVolume {name_of(left[0])} is {left[0]['status']['phase']}" if left else None

    kube.until("the test's volume is deleted", obstacle)


def main() -> None:
    run_module({"storage_class": {"type": "str", "required": True}}, test)


if __name__ == "__main__":
    main()
