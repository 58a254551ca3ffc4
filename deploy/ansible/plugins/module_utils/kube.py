"""kubectl, helm and kubectl-basalt, all aimed at one cluster, and the frame of the modules that use them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from typing import Any

from ansible.module_utils.basic import AnsibleModule

Json = dict[str, Any]

# Name of the Helm release, and of the StorageCluster.
NAME = "basalt"
DRIVER = "basalt.storage"
STORAGE_LABEL = "basalt.storage/storage"
ZONE_LABEL = "topology.kubernetes.io/zone"
CLUSTERS = "storageclusters.basalt.storage"
STORAGE_NODES = "storagenodes.basalt.storage"
# Time for which a state that needs a person must last before a wait gives up. A status lags behind a repair.
STUCK_SECONDS = 20
# Time after which a program that should answer at once is ended.
COMMAND_SECONDS = 180
# Environment variables that override the kubeconfig: for Helm (its pkg/cli/environment.go), and the plugin.
OVERRIDES = ("HELM_KUBE", "BASALT_")


class KubeError(Exception):
    """Failure of a module. The message names the cause, and the remedy where there is one."""


class CommandError(KubeError):
    """Failure of a program. A wait outlasts it, as an outage of the API server or the control plane."""


class WaitError(KubeError):
    """Goal that was not reached."""


class Stuck(str):
    """Obstacle that does not pass without a person."""

    __slots__ = ()


class Kube:
    """Connection to one cluster, and the record of a module's changes."""

    def __init__(self, module: AnsibleModule) -> None:
        cluster = module.params["cluster"]
        self.params: Json = module.params
        self.check_mode: bool = module.check_mode
        self.warn: Callable[[str], None] = module.warn
        self.namespace: str = cluster["namespace"]
        self.timeout: int = module.params["timeout"]
        self.diffs: list[Json] = []
        self._context: str = cluster["context"]
        self._environment = {
            name: text for name, text in os.environ.items() if not name.startswith(OVERRIDES)
        }
        # RHEL's sudo leaves /usr/local/bin out of the PATH.
        folders = [
            *map(os.path.expanduser, cluster["path"]),
            os.environ.get("PATH", os.defpath),
            "/usr/local/bin",
        ]
        self._environment["PATH"] = os.pathsep.join(folders)
        self._kubeconfig: str = os.path.expanduser(cluster["kubeconfig"])
        if self._kubeconfig and not os.access(self._kubeconfig, os.R_OK):
            raise KubeError(
                f"cannot read the kubeconfig {self._kubeconfig}: correct basalt_kubeconfig, or set "
                "basalt_kube_become if only root may read it"
            )

    def change(self, subject: str, before: object, after: object) -> bool:
        """Records a change for --diff, and returns true if it is to be made."""
        texts = [
            state
            if isinstance(state, str)
            else ""
            if state is None
            else json.dumps(state, indent=2, sort_keys=True)
            for state in (before, after)
        ]
        before, after = (text.rstrip("\n") + "\n" if text else "" for text in texts)
        self.diffs.append(
            {"before_header": subject, "after_header": subject, "before": before, "after": after}
        )
        return not self.check_mode

    def kubectl(self, *words: str, stdin: object = None, seconds: int = COMMAND_SECONDS) -> str:
        return self._run("kubectl", "--context", words, stdin, seconds)

    def helm(self, *words: str, stdin: object = None) -> str:
        return self._run("helm", "--kube-context", words, stdin, max(self.timeout, COMMAND_SECONDS))

    def has_release(self) -> bool:
        """Returns true if Helm has a revision of Basalt's release, in any state."""
        # Helm 3 lists only two states by default, and Helm 4 lacks the flag --all.
        states = ("--deployed", "--failed", "--pending", "--superseded", "--uninstalling", "--uninstalled")
        return bool(json.loads(self.helm("list", *states, f"--filter=^{NAME}$", "--output=json")))

    def basalt(self, *words: str, seconds: int = COMMAND_SECONDS) -> Json:
        """Runs the plugin. Its settings file is an empty one, since the user's may name another cluster."""
        words = (f"--config={os.devnull}", "--output=json", *words)
        answer: Json = json.loads(self._run("kubectl-basalt", "--context", words, None, seconds))
        return answer

    def program(self, name: str) -> str:
        found = shutil.which(name, path=self._environment["PATH"])
        if not found:
            raise KubeError(
                f"{name} is not installed on basalt_kube_host: install it, or set basalt_kube_path"
            )
        return found

    def _run(self, name: str, context_flag: str, words: tuple[str, ...], stdin: object, seconds: int) -> str:
        command = [self.program(name), f"--namespace={self.namespace}"]
        command += [f"--kubeconfig={self._kubeconfig}"] if self._kubeconfig else []
        command += [f"{context_flag}={self._context}"] if self._context else []
        text = "" if stdin is None else stdin if isinstance(stdin, str) else json.dumps(stdin)
        try:
            done = subprocess.run(
                [*command, *words],
                input=text,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                env=self._environment,
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise CommandError(f"{name} has not finished within {seconds} s") from None
        if done.returncode != 0:
            # kubectl drain repeats its refusals.
            lines = dict.fromkeys(done.stderr.strip().splitlines())
            raise CommandError(f"{name}: " + "\n".join(list(lines)[-10:]))
        return done.stdout

    def get(self, kind: str, name: str) -> Json | None:
        text = self.kubectl("get", "--ignore-not-found", "--output=json", "--", kind, name)
        return json.loads(text) if text.strip() else None

    def items(self, kinds: str, *flags: str) -> list[Json]:
        found: list[Json] = json.loads(self.kubectl("get", kinds, "--output=json", *flags))["items"]
        return found

    def by_name(self, kind: str) -> dict[str, Json]:
        return {name_of(item): item for item in self.items(kind)}

    def defines(self, kind: str) -> bool:
        """Returns true if the CRD of this name exists."""
        return bool(
            self.kubectl("get", "customresourcedefinition", kind, "--ignore-not-found", "--output=name")
        )

    def merge(self, kind: str, name: str, patch: Json) -> None:
        self.kubectl("patch", "--type=merge", f"--patch={json.dumps(patch)}", "--", kind, name)

    def edit(self, item: Json, operations: list[Json], *flags: str) -> Json:
        """Applies a JSON patch, unless somebody has changed the object's spec since it was read."""
        unchanged = {"op": "test", "path": "/metadata/generation", "value": item["metadata"]["generation"]}
        patch = f"--patch={json.dumps([unchanged, *operations])}"
        kind = f"{item['kind']}.{DRIVER}".lower()
        edited: Json = json.loads(
            self.kubectl("patch", "--type=json", patch, "--output=json", *flags, "--", kind, name_of(item))
        )
        return edited

    def storage_cluster(self) -> Json | None:
        """Returns the StorageCluster; none until an operator has started, and after an uninstall."""
        cluster = self.get(CLUSTERS, NAME) if self.defines(CLUSTERS) else None
        namespace = (cluster or {}).get("status", {}).get("namespace", self.namespace)
        if namespace != self.namespace:
            raise KubeError(f"Basalt is installed in the namespace {namespace}: set basalt_namespace to that")
        return cluster

    def installed_cluster(self) -> Json:
        cluster = self.storage_cluster()
        if not cluster:
            raise KubeError(
                "Basalt is not installed in this cluster: check the context, or run the playbook install"
            )
        return cluster

    def until(
        self, goal: str, obstacle: Callable[[], str | None], stuck_seconds: int = STUCK_SECONDS
    ) -> None:
        """Polls until there is no obstacle. The error at the deadline has the last one."""
        start = last_hope = time.monotonic()
        while True:
            try:
                found = obstacle()
            except CommandError as error:
                found = str(error)
            if not found:
                return
            now = time.monotonic()
            last_hope = last_hope if isinstance(found, Stuck) else now
            if now - start >= self.timeout or now - last_hope >= stuck_seconds:
                raise WaitError(f"Waited {now - start:.0f} s until {goal}: {found}")
            time.sleep(min(1 + (now - start) / 10, 5))


def name_of(item: Json) -> str:
    return str(item["metadata"]["name"])


def labels_of(item: Json) -> Json:
    return item["metadata"].get("labels") or {}


def annotations_of(item: Json) -> Json:
    return item["metadata"].get("annotations") or {}


def condition(item: Json, kind: str) -> Json:
    """Returns a condition; an empty one if it is absent."""
    return next((it for it in item.get("status", {}).get("conditions") or [] if it["type"] == kind), {})


def listed(lines: list[str], most: int = 5) -> str:
    return "; ".join(lines[:most]) + (f"; and {len(lines) - most} more" if len(lines) > most else "")


def run_module(arguments: Json, work: Callable[[Kube], Json | None]) -> None:
    """Runs a module that has these arguments beside the shared ones."""
    cluster = {
        "kubeconfig": {"type": "str", "default": ""},
        "context": {"type": "str", "default": ""},
        "namespace": {"type": "str", "default": NAME},
        "path": {"type": "list", "elements": "str", "default": []},
    }
    shared = {
        "cluster": {"type": "dict", "required": True, "options": cluster},
        "timeout": {"type": "int", "default": 600},
    }
    module = AnsibleModule(argument_spec={**shared, **arguments}, supports_check_mode=True)
    diffs: list[Json] = []
    try:
        kube = Kube(module)
        diffs = kube.diffs
        result = work(kube) or {}
    except KubeError as error:
        module.fail_json(msg=str(error), changed=bool(diffs))
    module.exit_json(changed=bool(diffs), **result, **({"diff": diffs} if module._diff else {}))
