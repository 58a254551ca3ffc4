"""A cluster without Kubernetes on test machines, and its Debian packages."""

import json
import os
import shlex
import subprocess
import tempfile
from functools import cache
from typing import Any

from controller import Result, Running
from machines import Lab, Machine
from waiting import eventually

# Removed when the interpreter ends.
FOLDER = tempfile.TemporaryDirectory(prefix="basalt-packages-")
# The previous release has no logins for `verify`.
VERIFIER = "nqn.2026-01.storage.basalt:host:kubectl-basalt"
PREVIOUS_VERSION = "0.3.0"
PREVIOUS_LEVEL = 20


@cache
def packages(previous: bool = False) -> str:
    """Returns a folder with this tree's packages, and with `previous` also those of the release before."""
    if given := os.environ.get("BASALT_PACKAGES"):
        return given
    assert "BASALT_XTASK" in os.environ, (
        "set BASALT_PACKAGES to a folder of packages, or use cargo xtask test"
    )
    source = ["--previous-release"] if previous else ["--programs", os.environ["BASALT_PROGRAMS"]]
    subprocess.run(
        [os.environ["BASALT_XTASK"], "package", "--dev", "--out", FOLDER.name, *source], check=True
    )
    return packages() if previous else FOLDER.name


class Cluster:
    """An inventory that a test changes between playbooks. Each node begins with its first disk."""

    def __init__(self, lab: Lab, nodes: list[Any], **variables: Any) -> None:
        self.lab = lab
        self.nodes: dict[Machine, dict[str, Any]] = {node: {"basalt_disks": node.disks[:1]} for node in nodes}
        self.groups: dict[str, Any] = {}
        self.variables = {
            "basalt_platform": "standalone",
            "basalt_manage_hosts": False,
            "basalt_package_dir": packages(),
            "basalt_node_settings": {"no-pin": True},
            **variables,
        }

    def start(self, playbook: str, *arguments: str, **variables: Any) -> Running:
        inventory = self.lab.inventory({"basalt_nodes": self.nodes, **self.groups}, **self.variables)
        return self.lab.start_playbook(playbook, inventory, *arguments, variables=variables)

    def play(self, playbook: str, *arguments: str, **variables: Any) -> Result:
        return self.start(playbook, *arguments, **variables).finish()

    def refused(self, playbook: str, words: str, *arguments: str, **variables: Any) -> Result:
        """Runs a playbook that must fail with these words."""
        result = self.start(playbook, *arguments, **variables).finish(check=False)
        assert result.status != 0
        assert words in " ".join(result.output.split())
        return result

    def ask(self, *arguments: str) -> Any:
        return json.loads(
            next(iter(self.nodes)).run(shlex.join(["kubectl-basalt", "-o", "json", *arguments]))
        )

    def members(self) -> dict[str, int]:
        """Returns the id of each voter by the name of its machine."""
        names = {f"{machine.address}:7441": machine.name for machine in self.lab.machines}
        listed = self.ask("members")["members"]
        assert all(member["role"] in ("Leader", "Voter") for member in listed), listed
        return {names[member["peerAddress"]]: member["id"] for member in listed}

    def processes(self) -> dict[str, list[str]]:
        """Returns the systemd invocation ids of each node's member and daemon."""
        show = "systemctl show --value --property=InvocationID basalt-control basalt-node"
        return {node.name: node.run(show).split() for node in self.nodes}

    def fill(self, name: str, *flags: str) -> None:
        """Creates a volume with a pattern."""
        hosts = f"--spec={{allowedHosts: ['{VERIFIER}']}}"
        self.ask("create", "volume", name, "--size=16Mi", *flags, hosts, "--wait")
        next(iter(self.nodes)).run(f"kubectl-basalt verify {name} --size=2MiB")

    def check(self, name: str) -> None:
        """Waits for a healthy cluster, and reads the volume's pattern."""
        eventually("the cluster has no problem", lambda: not self.ask("status")["problems"], 120)
        next(iter(self.nodes)).run(f"kubectl-basalt verify {name} --size=2MiB --check-only")
