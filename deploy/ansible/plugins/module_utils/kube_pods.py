"""Pods that run one program of Basalt's images to its end, and the namespace that they need."""

from __future__ import annotations

import contextlib
import hashlib
import json
import time

from . import release_0_3
from .kube import Json, Kube, KubeError, Stuck, labels_of, listed
from .kube_health import pod_obstacle

POD_SECURITY = "pod-security.kubernetes.io/enforce"
# Secret with the inventory's login to the registry.
PULL_SECRET = "basalt-registry"
# Time in which a daemon closes the disks of a pool that was removed.
CLOSE_SECONDS = 60
# Pause between two looks at a pod that makes progress.
PROGRESS_SECONDS = 2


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
        return pod_obstacle(pod) or "it has not ended"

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
    refusal: Json = {}

    def run_tool(*flags: str) -> tuple[bool, str, str]:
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
        return run_pod(kube, pod)

    def is_wiped(*flags: str) -> bool:
        nonlocal refusal
        succeeded, log, _ = run_tool("--json", *flags)
        refusal = refusal_in(log)
        if release_0_3.lacks("--json", log):
            succeeded, log, _ = run_tool(*flags)
            refusal = release_0_3.wipe_refusal(log)
        return succeeded

    def in_use() -> str | None:
        # Without a flag, the tool only says whose disk it is.
        return Stuck(refusal["error"]) if not is_wiped() and refusal.get("reason") == "InUse" else None

    kube.until(f"{disk} of {node} is closed", in_use, CLOSE_SECONDS)
    reason = refusal.get("reason")
    is_own_cache = reason == "Cache" and bool(host_found) and host_found == owner_id
    if is_own_cache or (reason == "Pool" and owner_id in (refusal["pool"], refusal["cluster"])):
        if not is_wiped(f"--force={disk}" if is_own_cache else f"--destroy-pool={refusal['pool']}"):
            raise KubeError(f"cannot wipe {disk} of {node}: {refusal['error']}")
    elif reason != "NoLabels":
        kube.warn(f"{disk} of {node} is not wiped: {refusal['error']}")


def refusal_in(log: str) -> Json:
    """Returns the document of `basaltd pool wipe --json`, or the whole log as an error without a reason."""
    for line in log.splitlines():
        with contextlib.suppress(ValueError):
            if isinstance(document := json.loads(line), dict):
                return document
    return {"error": log.strip()}
