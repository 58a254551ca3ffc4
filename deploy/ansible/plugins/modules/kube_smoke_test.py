"""A claim that one pod writes and another reads."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_smoke_test
short_description: Write a claim from one pod, and read it from another
description:
  - Part of the role C(kubernetes). The pods run Basalt's own image, so no other has to be pulled. One writes
    random data into the claim. The other, on another node if there is one, verifies all of it by checksums.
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

import base64
import os
import uuid

from ..module_utils.kube import DRIVER, Json, Kube, KubeError, name_of, run_module
from ..module_utils.kube_pods import pod_manifest, run_pod

# Name of the test's class, claim, sample and pod.
TEST = "basalt-smoke-test"
CLAIM = "/data"
SOURCE = "/sample"
# Pieces of the random sample. Each fits into an inode of 4 KiB, and all into a ConfigMap.
PIECES = 128
PIECE_BYTES = 3800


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
    pieces = {name: base64.b64encode(data).decode() for name, data in sample().items()}
    source = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": TEST}, "binaryData": pieces}
    file = f"{CLAIM}/{uuid.uuid4()}"
    try:
        kube.kubectl(
            "create",
            "--filename=-",
            stdin={"apiVersion": "v1", "kind": "List", "items": [storage_class, claim, source]},
        )
        writer = run(kube, image, write_command(SOURCE, file), None)
        reader = run(kube, image, read_command(file), writer)
    finally:
        clean_up(kube)
    return {"nodes": [writer, reader], "msg": f"A pod on {reader} has read what a pod on {writer} wrote."}


def sample() -> dict[str, bytes]:
    return {str(index): os.urandom(PIECE_BYTES) for index in range(PIECES)}


def write_command(source: str, file: str) -> list[str]:
    """Returns the command that packs a folder into a file, with a checksum over each piece, and flushes it.

    Basalt's images have no shell and no cp, so the file is an ext4 image. With inline_data the content of a
    small file is in its inode, and an inode's checksum covers all of it (Linux's
    Documentation/filesystems/ext4/checksums.rst). The image's random UUID seeds the checksums.
    """
    layout = ["-b", "4096", "-I", "4096", "-N", "512", "-O", "inline_data,metadata_csum,^has_journal"]
    return ["mkfs.ext4", "-qF", *layout, "-d", source, file, "8M"]


def read_command(file: str) -> list[str]:
    """Returns the command that reads all pieces, and fails if one is missing or has a wrong checksum."""
    return ["e2fsck", "-fn", file]


def run(kube: Kube, image: Json, command: list[str], avoided: str | None) -> str:
    """Runs a command that must succeed in a pod with the claim, and returns its node."""
    pod = pod_manifest(TEST, image, "basalt-csi", command)
    pod["spec"]["nodeSelector"] = {"kubernetes.io/os": "linux"}
    pod["spec"]["volumes"] = [
        {"name": "data", "persistentVolumeClaim": {"claimName": TEST}},
        {"name": "source", "configMap": {"name": TEST}},
    ]
    pod["spec"]["containers"][0]["volumeMounts"] = [
        {"name": "data", "mountPath": CLAIM},
        {"name": "source", "mountPath": SOURCE},
    ]
    if avoided:
        elsewhere = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [avoided]}]}
        preferred = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": elsewhere}]
        }
        pod["spec"]["affinity"] = {"nodeAffinity": preferred}
    succeeded, output, node = run_pod(kube, pod, claim=TEST)
    if not succeeded:
        raise KubeError(f"{command[0]} has failed in the claim, on {node}: {output}")
    return node


def clean_up(kube: Kube) -> None:
    """Removes the objects of this or an interrupted run, and waits until the volume is gone."""
    kube.kubectl("delete", "pod,persistentvolumeclaim,configmap,storageclass", TEST, "--ignore-not-found")

    def obstacle() -> str | None:
        left = [it for it in kube.items("persistentvolumes") if it["spec"].get("storageClassName") == TEST]
        return f"PersistentVolume {name_of(left[0])} is {left[0]['status']['phase']}" if left else None

    kube.until("the test's volume is deleted", obstacle)


def main() -> None:
    run_module({"storage_class": {"type": "str", "required": True}}, test)


if __name__ == "__main__":
    main()
