"""The three nodes of `cargo xtask up --pods --bare`, as hosts of an inventory.

They have no sshd, so Ansible connects locally, with a Python that enters the node's namespaces. Only /run,
/var/lib and /var/log are their own: the role `host` would change this machine, and must never run on them.
"""

import json
import os
import shlex
import subprocess
import sys
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

import kubernetes_registry
from controller import Controller
from waiting import eventually

ROOT = Path(__file__).resolve().parents[2]
NAMES = ["node-1", "node-2", "node-3"]
PASSWORD = "a pass'word $HOME"
# Check of the workload's file, past the page cache.
VERIFY = 'test "$(dd if=sample bs=1M iflag=direct | sha256sum)" = "$(cat sample.sha256)"'


@contextmanager
def started(folder: Path) -> Iterator["Nodes"]:
    """Starts the nodes, or takes those of BASALT_PODS_STATE and leaves them running."""
    if given := os.environ.get("BASALT_PODS_STATE"):
        yield Nodes(Path(given), folder)
        return
    xtask, state = os.environ["BASALT_XTASK"], folder / "state"
    try:
        subprocess.run([xtask, "up", "--pods", "--bare", "--detach", "--state-dir", state], check=True)
        yield Nodes(state, folder)
    finally:
        subprocess.run([xtask, "down", "--wipe", "--state-dir", state], check=True)


class Nodes(Controller):
    def __init__(self, state: Path, folder: Path) -> None:
        super().__init__(folder)
        self.pods = state / "pods"
        self.archives = self.pods / "images"
        self.kubeconfig = self.pods / "kubeconfig"
        self.environment["KUBECACHEDIR"] = str(folder / "kube-cache")
        # The inventory's kubeconfig must win over all of these.
        self.environment |= {
            "KUBECONFIG": os.devnull,
            "HELM_KUBECONTEXT": "absent",
            "BASALT_TLS_CA": "absent",
        }
        for name in NAMES:
            python = folder / f"python-{name}"
            python.write_text(f'#!/bin/sh\nexec {shlex.join([*self.enter(name), sys.executable])} "$@"\n')
            python.chmod(0o755)

    def enter(self, name: str) -> list[str]:
        unshare = (self.pods / name / "pid").read_text()
        first = Path(f"/proc/{unshare}/task/{unshare}/children").read_text().strip()
        return ["nsenter", "--mount", "--net", "--pid", f"--target={first}"]

    @contextmanager
    def as_another_machine(self, name: str) -> Iterator[None]:
        """Gives a node another boot id than its kubelet has reported."""
        other, path = self.folder / "boot_id", "/proc/sys/kernel/random/boot_id"
        other.write_text(f"{uuid.uuid4()}\n")
        self.run([*self.enter(name), "mount", "--bind", other, path])
        try:
            yield
        finally:
            self.run([*self.enter(name), "umount", path])

    @contextmanager
    def registry(self) -> Iterator[dict[str, Any]]:
        """Serves the archives on each node's loopback, and yields the variables that pull from there."""
        with ExitStack() as stack:
            for name in NAMES:
                enter = [word for word in self.enter(name) if word not in ("--mount", "--pid")]
                command = [
                    sys.executable,
                    kubernetes_registry.__file__,
                    str(self.archives),
                    f"user:{PASSWORD}",
                ]
                server = stack.enter_context(subprocess.Popen([*enter, *command], stdout=subprocess.PIPE))
                stack.callback(server.kill)
                assert server.stdout and server.stdout.readline() == b"ready\n"
            yield {
                "basalt_image_archives": "",
                "basalt_image_repository": f"{kubernetes_registry.HOST}:{kubernetes_registry.PORT}/basalt",
                "basalt_helm_values": {"image": {"pullPolicy": "IfNotPresent"}},
            }

    def file(self, name: str, path: str) -> Path:
        """Returns this machine's path of a file below a node's /var."""
        return self.pods / name / path.removeprefix("/var/")

    def disk(self, name: str, path: str) -> str:
        """Makes a sparse file on a node, unless it exists."""
        file = self.file(name, path)
        file.parent.mkdir(exist_ok=True)
        if not file.exists():
            with file.open("wb") as made:
                made.truncate(4 << 30)
        return path

    def hosts(self, disks: Mapping[str, list[str]], **variables: Any) -> Path:
        """Writes an inventory whose storage nodes have one pool of these disks. The others are clients."""

        def host(name: str) -> dict[str, Any]:
            python = self.folder / f"python-{name}"
            own = {
                "ansible_connection": "local",
                "ansible_python_interpreter": python,
                "basalt_node_name": name,
            }
            paths = [self.disk(name, path) for path in disks.get(name, [])]
            pools = [{"name": "default", "disks": paths}]
            return own | ({"basalt_pools": pools} if len(paths) > 1 else {"basalt_disks": paths})

        values = yaml.safe_load((ROOT / "xtask/src/up/pods/values.yaml").read_text())
        defaults = {
            "ansible_remote_tmp": self.folder / "remote",
            "basalt_manage_hosts": False,
            "basalt_kubeconfig": self.kubeconfig,
            "basalt_kube_path": [self.pods / "bin"],
            "basalt_image_archives": self.archives,
            "basalt_helm_values": values | variables.pop("basalt_helm_values", {}),
            "basalt_registry_username": "user",
            "basalt_registry_password": PASSWORD,
            "basalt_smoke_test": False,
            "basalt_timeout": 1800,
        }
        groups = {
            "basalt_nodes": {f"host-{name[-1]}": host(name) for name in disks},
            "basalt_clients": {f"host-{name[-1]}": host(name) for name in NAMES if name not in disks},
        }
        return self.inventory(groups, **defaults | variables)

    def program(self, name: str, *words: str, input: str | None = None) -> str:
        command = [self.pods / "bin" / name, f"--kubeconfig={self.kubeconfig}", *words]
        return self.run(
            ["env", "-u", "HELM_KUBECONTEXT", "-u", "BASALT_TLS_CA", *command], input=input
        ).stdout

    def kubectl(self, *words: str, input: str | None = None) -> str:
        return self.program("kubectl", *words, input=input)

    def basalt(self, *words: str) -> Any:
        return json.loads(self.program("kubectl-basalt", f"--config={os.devnull}", "--output=json", *words))

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *words))

    def names(self, *words: str) -> list[str]:
        return [item["metadata"]["name"] for item in self.get(*words)["items"]]

    def revision(self) -> int:
        status = self.program("helm", "status", "basalt", "--namespace=basalt", "--output=json")
        return int(json.loads(status)["version"])

    def pools(self, name: str) -> dict[str, list[str]]:
        return {pool["name"]: pool["disks"] for pool in self.get("bsn", name)["spec"].get("pools", [])}

    def start_workload(self) -> None:
        """Starts the pod `example` on node-1, which writes its claim once."""
        self.kubectl("apply", f"--filename={ROOT / 'xtask/src/up/pods/example.yaml'}")
        self.kubectl("wait", "--for=condition=Ready", "pod/example", "--timeout=600s")
        listing = ["exec", "example", "--", "find", ".", "-name", "sample.sha256", "-size", "+0"]
        eventually("the pod has written", lambda: self.kubectl(*listing))

    def checksum(self) -> str:
        """Verifies the workload's file, and returns its checksum."""
        return self.kubectl("exec", "example", "--", "sh", "-c", f"{VERIFY} && cat sample.sha256")

    def stop_workload(self) -> None:
        self.kubectl("delete", "pod/example")
        attached = ["get", "csidriver", "basalt.storage", r"--output=jsonpath={..basalt\.storage/attached}"]
        eventually("no volume is attached", lambda: not self.kubectl(*attached), 120)
