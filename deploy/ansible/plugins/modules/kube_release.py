"""The Helm release."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_release
short_description: Install or upgrade Basalt's Helm release
description:
  - Part of the role C(kubernetes). Makes a new revision only if the values or the manifest differ, if one
    of the release's objects is missing, or if the last revision has failed. Waits until Basalt is ready.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  chart:
    description: Folder or package of the chart, on the controller.
    type: str
    required: true
  chart_values:
    description: Values of the chart, with C(image.tag).
    type: dict
    required: true
  upgrade:
    description: If true, the release must exist and its version may change. If false, the reverse.
    type: bool
    default: false
  helm_arguments:
    description: Further arguments of C(helm upgrade).
    type: list
    elements: str
    default: []
  username:
    description: User of the images' registry. Empty if it needs no login.
    type: str
    default: ""
  password:
    description: Password of that user.
    type: str
    default: ""
"""

EXAMPLES = r"""
- name: Install the chart
  basalt.storage.kube_release:
    cluster: {}
    chart: deploy/helm/basalt
    chart_values:
      image: {repository: registry.example.com/basalt, tag: 0.4.0}
"""

RETURN = ""

import base64
import json
import re
import time
from datetime import datetime

from ..module_utils.kube import NAME, Json, Kube, KubeError, listed, run_module
from ..module_utils.kube_health import until_ready
from ..module_utils.kube_pods import PULL_SECRET, ensure_namespace

# Description of the revisions that this module makes.
DESCRIPTION = "Applied by Ansible"
# Age at which a pending revision is taken for one whose Helm was killed. It is Helm's default timeout.
PENDING_SECONDS = 300


def converge(kube: Kube) -> None:
    values = kube.params["chart_values"]
    if kube.params["username"]:
        values["image"]["pullSecrets"] = [*(values["image"].get("pullSecrets") or []), PULL_SECRET]
    cluster, release = kube.storage_cluster(), read_release(kube)
    was_pending = bool(release) and release["info"]["status"].startswith("pending")
    if was_pending:
        release = end_pending(kube, release)
    command = ["upgrade", NAME, kube.params["chart"], "--install", "--reset-values", "--values=-"]
    command += [f"--description={DESCRIPTION}", *kube.params["helm_arguments"]]
    # Helm's dry run refuses a pending release, which check mode has left as it is.
    if was_pending and kube.check_mode:
        return
    check_allowed(kube, release, values, has_run=bool(cluster and cluster.get("status", {}).get("version")))
    wanted = json.loads(kube.helm(*command, "--dry-run=server", "--output=json", stdin=values))
    for text in redundancy_warnings(cluster, values):
        kube.warn(text)
    ensure_namespace(kube)
    ensure_pull_secret(kube, values["image"]["repository"])
    before, after = summary(kube, release), {"status": "deployed", "values": wanted["config"]}
    manifests = (release.get("manifest", "").strip(), wanted["manifest"].strip())
    if was_pending or before != after or manifests[0] != manifests[1]:
        if release and manifests[0] != manifests[1]:
            kube.change(f"manifest of Helm release {NAME}", *manifests)
        if kube.change(f"Helm release {NAME}", before, after):
            remove_outdated_class(kube, release.get("config") or {}, values)
            kube.helm(*command, stdin=values)
    # A dead node must not keep its successor from being added.
    was_degraded = bool(cluster and cluster.get("status", {}).get("phase") == "Degraded")
    if not kube.check_mode and (kube.diffs or kube.params["upgrade"] or not was_degraded):
        until_ready(kube, values["image"]["tag"])


def read_release(kube: Kube) -> Json:
    """Returns the last revision; an empty one if there is none."""
    if not kube.has_release():
        return {}
    release: Json = json.loads(kube.helm("status", NAME, "--output=json"))
    return {} if release["info"]["status"] == "uninstalled" else release


def summary(kube: Kube, release: Json) -> Json | None:
    if not release:
        return None
    status = release["info"]["status"]
    # The objects name their namespaces, which are not all the same.
    flags = ["--namespace=", "--ignore-not-found", "--output=name"]
    found = kube.kubectl("get", "--filename=-", *flags, stdin=release["manifest"])
    absent = len(re.findall(r"^kind: ", release["manifest"], re.MULTILINE)) - len(found.split())
    return {
        "status": f"{status}, but {absent} objects are missing" if absent > 0 else status,
        "values": release.get("config"),
    }


def end_pending(kube: Kube, release: Json) -> Json:
    """Waits for another Helm, or deletes a killed one's revision, which blocks all others."""
    if kube.check_mode:
        kube.change(f"Helm release {NAME}", release["info"]["status"], "deployed")
        return release

    def obstacle() -> str | None:
        last = read_release(kube)
        if not last or not last["info"]["status"].startswith("pending"):
            return None
        began = re.sub(r"\.\d+", "", last["info"]["last_deployed"]).replace("Z", "+00:00")
        if time.time() - datetime.fromisoformat(began).timestamp() > PENDING_SECONDS:
            # The name is that of `makeKey` in Helm's pkg/storage/storage.go.
            kube.kubectl("delete", "secret", f"sh.helm.release.v1.{NAME}.v{last['version']}")
            return None
        return f"revision {last['version']} is {last['info']['status']}, and not yet {PENDING_SECONDS} s old"

    kube.until("no other Helm works on the release", obstacle)
    return read_release(kube)


def check_allowed(kube: Kube, release: Json, values: Json, has_run: bool) -> None:
    """Refuses an upgrade that nobody has asked for, and the loss of values that somebody has set by hand."""
    if not release:
        if kube.params["upgrade"]:
            raise KubeError(
                f"the namespace {kube.namespace} has no Helm release {NAME}: run the playbook install"
            )
        return
    if release["info"]["status"] == "uninstalling":
        raise KubeError("an uninstall was interrupted: run the playbook uninstall first")
    before = release.get("config") or {}
    lost = unnamed(before, values)
    if lost and release["info"]["status"] == "deployed" and release["info"].get("description") != DESCRIPTION:
        raise KubeError(
            f"the release has values that were set without Ansible, and that the inventory lacks: "
            f"{listed(lost, 20)}. Name them in basalt_helm_values"
        )
    version = re.search(r'/basalt-operator:([^\s"]+)', release["manifest"])
    if has_run and version and version[1] != values["image"]["tag"] and not kube.params["upgrade"]:
        raise KubeError(
            f"the release has version {version[1]}, and basalt_version is {values['image']['tag']}: run the "
            "playbook upgrade, or correct basalt_version"
        )


def redundancy_warnings(cluster: Json | None, values: Json) -> list[str]:
    """Names the redundancy that falls, or that the values only seem to give."""
    if not cluster:
        return []
    found = []
    before, after = ((it.get("volumeDefaults") or {}).get("replicas") for it in (cluster["spec"], values))
    if before and after and int(after) < before:
        found.append(
            f"The replicas of new volumes fall from {before} to {after}. Set basalt_replicas to keep them."
        )
    members, wanted = len(cluster.get("status", {}).get("members", [])), int(values.get("memberCount") or 0)
    if 0 < members < wanted and not values.get("members"):
        found.append(
            f"The control plane has {members} of {wanted} members, because their number is set when a "
            "cluster is created. Add the others as docs/operate/control-plane.md says, or set memberCount in "
            "basalt_helm_values."
        )
    return found


def unnamed(before: Json, after: Json) -> list[str]:
    """Returns the paths of the values that only `before` has."""
    paths = []
    for key, value in before.items():
        if isinstance(value, dict) and isinstance(after.get(key, {}), dict):
            paths += [f"{key}.{path}" for path in unnamed(value, after.get(key, {}))]
        elif key not in after and value not in (None, []):
            paths.append(key)
    return paths


def remove_outdated_class(kube: Kube, before: Json, after: Json) -> None:
    """Deletes the chart's class if a field is to change that Kubernetes holds fixed. Its volumes stay."""
    old, new = before.get("storageClass") or {}, after.get("storageClass") or {}
    if (
        before
        and old.get("create", True)
        and any(old.get(it) != new.get(it) for it in ("parameters", "reclaimPolicy"))
    ):
        kube.kubectl("delete", "--ignore-not-found", "--", "storageclass", old.get("name", NAME))


def ensure_pull_secret(kube: Kube, repository: str) -> None:
    if not kube.params["username"]:
        return
    login = base64.b64encode(f"{kube.params['username']}:{kube.params['password']}".encode()).decode()
    auths = json.dumps({"auths": {repository.split("/")[0]: {"auth": login}}})
    data = {".dockerconfigjson": base64.b64encode(auths.encode()).decode()}
    secret = kube.get("secret", PULL_SECRET)
    if secret and secret.get("data") == data:
        return
    if kube.change(f"Secret {PULL_SECRET}", secret and "another login", "the inventory's login"):
        manifest = {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/dockerconfigjson",
            "data": data,
        }
        manifest["metadata"] = {"name": PULL_SECRET}
        kube.kubectl("apply", "--server-side", "--force-conflicts", "--filename=-", stdin=manifest)


def main() -> None:
    arguments = {
        "chart": {"type": "str", "required": True},
        "chart_values": {"type": "dict", "required": True},
        "upgrade": {"type": "bool", "default": False},
        "helm_arguments": {"type": "list", "elements": "str", "default": []},
        "username": {"type": "str", "default": ""},
        "password": {"type": "str", "default": "", "no_log": True},
    }
    run_module(arguments, converge)


if __name__ == "__main__":
    main()
