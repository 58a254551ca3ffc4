"""Pods that run one program of Basalt's images to its end, and the namespace that they need."""

from __future__ import annotations

import hashlib
import re
import time

from .kube import Json, Kube, KubeError, Stuck, labels_of, listed
from .kube_health import pod_obstacle

POD_SECURITY = "pod-security.kubernetes.io/enforce"
# Secret with the inventory's login to the registry.
PULL_SECRET = "basalt-registry"
# Time in which a daemon closes the disks of a pool that was removed.
CLOSE_SECONDS = 60
# Pause between two looks at a pod that makes progress.
PROGRESS_SECONDS = 2
# Refusal of `basaltd pool wipe` (`may_wipe` in dataplane/node/daemon/src/pool.rs).
OWNER = re.compile(r"is a disk of the pool ([-0-9a-f]{36}) of cluster ([-0-9a-f]{36});")
# Its refusal of a cache, which names no owner (dataplane/block/lvol/src/foreign_content.rs).
CACHE = "holds the cache of a Basalt pool"


def ensure_namespace(kube: Kube) -> None:
    """Creates Basalt's namespace, and lets it have privileged pods."""
    namespace = kube.get("namespace", kube.namespace)
    before = namespace and {POD_SECURITY: labels_of(namespace).get(POD_SECURITY)}
    labels = {POD_SECURITY: "privileged"}
    if before == labels or not kube.change(f"labels of Namespace {kube.namespace}", before, labels):
        return
    metadata = {"name": kube.namespace, "labels": labels}
    if namespace:
        kube.merge("namespace", kube.namespace, {"metadata": metadata})
    else:
        kube.kubectl(
            "create", "--filename=-", stdin={"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
        )


def pod_manifest(name: str, image: Json, program: str, command: list[str]) -> Json:
    """Returns a pod that runs a command in the image of a program. `image` is as in the StorageCluster."""
    container = {
        "name": "command",
        "image": f"{image['repository']}/{program}:{image['tag']}",
        "imagePullPolicy": image.get("pullPolicy", "IfNotPresent"),
        # The kubelet expands `$(NAME)`, and turns `$$` into `$`.
        "command": [word.replace("$", "$$") for word in command],
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
    }
    spec = {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "imagePullSecrets": [{"name": secret} for secret in image.get("pullSecrets") or []],
        "containers": [container],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def run_pod(kube: Kube, manifest: Json, claim: str = "") -> tuple[bool, str, str]:
    """Runs a pod and deletes it. Returns true if it succeeded, its output, and its node.

    Each new line of its output starts the timeout again, because a wipe can take hours.
    """
    name = manifest["metadata"]["name"]
    pod: Json = {}
    last_line = ""

    def has_ended() -> bool:
        return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")

    def obstacle() -> str | None:
        nonlocal last_line
        pod.update(kube.get("pod", name) or {})
        if has_ended():
            return None
        if pod.get("status", {}).get("phase") == "Running":
            before, last_line = last_line, kube.kubectl("logs", "--tail=1", name)
            if last_line != before:
                return None
        found = pod_obstacle(pod) or "it has not ended"
        return Stuck(found) if "NeverPull" in found or "ImagePullBackOff" in found else found

    delete = ("delete", "pod", name, "--ignore-not-found")
    kube.kubectl(*delete)
    kube.kubectl("create", "--filename=-", stdin=manifest)
    try:
        kube.until(f"pod {name} has run", obstacle)
        while not has_ended():
            time.sleep(PROGRESS_SECONDS)
            kube.until(f"pod {name} has run", obstacle)
        return pod["status"]["phase"] == "Succeeded", kube.kubectl("logs", name), pod["spec"]["nodeName"]
    except KubeError as error:
        events = kube.items("events", "--field-selector=type=Warning", "--sort-by=.lastTimestamp")
        messages = [
            it["message"] for it in reversed(events) if it["involvedObject"].get("name") in (name, claim)
        ]
        raise KubeError(listed([str(error), *dict.fromkeys(messages)])) from None
    finally:
        kube.kubectl(*delete)


def wipe(kube: Kube, image: Json, node: str, disk: str, owner_id: str | None, host_found: str = "") -> None:
    """Zeroes a disk if its pool or its cluster has this id. Any other content stays, with a warning.

    A cache is zeroed if its host has found that id for it.
    """
    said = ""

    def is_wiped(*flags: str) -> bool:
        nonlocal said
        name = "basalt-wipe-" + hashlib.sha256(f"{node} {disk}".encode()).hexdigest()[:16]
        pod = pod_manifest(name, image, "basaltd", ["basaltd", "pool", "wipe", *flags, "--", disk])
        # As in the daemon's pod, whose locks keep the tool away from disks in service.
        paths = dict(enumerate(["/dev", "/sys", "/var/lib/basalt", "/run/basalt/disks"]))
        pod["spec"].update(
            nodeName=node,
            hostNetwork=True,
            serviceAccountName="basalt-host",
            tolerations=[{"operator": "Exists"}],
            volumes=[
                {"name": f"host-{index}", "hostPath": {"path": path, "type": "DirectoryOrCreate"}}
                for index, path in paths.items()
            ],
        )
        pod["spec"]["containers"][0].update(
            securityContext={"privileged": True},
            volumeMounts=[{"name": f"host-{index}", "mountPath": path} for index, path in paths.items()],
        )
        succeeded, said, _ = run_pod(kube, pod)
        return succeeded

    def in_use() -> str | None:
        # Without a flag, the tool only says whose disk it is.
        return Stuck(said) if not is_wiped() and "is in use" in said else None

    kube.until(f"{disk} of {node} is closed", in_use, CLOSE_SECONDS)
    owner = OWNER.search(said)
    is_own_cache = CACHE in said and bool(host_found) and host_found == owner_id
    if is_own_cache or (owner and owner_id in owner.groups()):
        if not is_wiped(f"--destroy-pool={owner[1]}" if owner else f"--force={disk}"):
            raise KubeError(f"cannot wipe {disk} of {node}: {said.strip()}")
    elif " holds no labels" not in said:
        kube.warn(f"{disk} of {node} is not wiped: {said.strip()}")
