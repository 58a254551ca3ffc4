"""Runs of the real ansible-playbook, with the collection of this working tree."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from waiting import eventually

COLLECTION = Path(__file__).resolve().parents[2] / "deploy/ansible"
# Guard against a hang. Emulated guests on a busy machine are slow.
PLAYBOOK_SECONDS_MAX = 3600
CONFIGURATION = """\
[defaults]
collections_path = {folder}/collections
collections_scan_sys_path = false
home = {folder}/home
local_tmp = {folder}/home/tmp
interpreter_python = /usr/bin/python3
callback_result_format = yaml
host_key_checking = false
nocolor = true
forks = 8
timeout = 120
internal_poll_interval = 0.02
[connection]
pipelining = true
[ssh_connection]
ssh_args = -F {folder}/ssh_config -o ControlMaster=auto -o ControlPersist=600
control_path_dir = {folder}/control
"""


def link_collection(folder: Path) -> Path:
    """Makes `folder` a collections path with this working tree's collection."""
    (folder / "ansible_collections/basalt").mkdir(parents=True)
    (folder / "ansible_collections/basalt/storage").symlink_to(COLLECTION)
    return folder


@dataclass
class Result:
    status: int
    output: str

    @property
    def recap(self) -> dict[str, dict[str, int]]:
        """Counters of each host: ok, changed, failed and so on."""
        lines = re.findall(r"^(\S+) +: (ok=.*)$", self.output.rpartition("PLAY RECAP")[2], re.MULTILINE)
        return {host: {key: int(n) for key, n in re.findall(r"(\w+)=(\d+)", rest)} for host, rest in lines}

    @property
    def changed(self) -> int:
        assert self.recap, f"the playbook ran on no host:\n{self.output}"
        return sum(counters["changed"] for counters in self.recap.values())


@dataclass
class Running:
    process: "subprocess.Popen[bytes]"
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def wait_for(self, text: str) -> None:
        """Waits until the playbook has printed `text`."""
        eventually(
            f"the playbook prints {text}",
            lambda: self.process.poll() is not None or text in self.output,
            PLAYBOOK_SECONDS_MAX,
        )
        assert text in self.output, f"the playbook ended without {text}:\n{self.output}"

    def interrupt(self) -> Result:
        """Ends the playbook as Ctrl-C does."""
        os.killpg(self.process.pid, signal.SIGINT)
        return self.finish(check=False)

    def finish(self, check: bool = True) -> Result:
        # xtask ends a step that is silent for long, so the output is passed on as it comes.
        with self.log.open(errors="replace") as log:

            def has_ended() -> bool:
                ended = self.process.poll() is not None
                print(log.read(), end="", flush=True)
                return ended

            try:
                eventually("the playbook has ended", has_ended, PLAYBOOK_SECONDS_MAX)
            finally:
                if self.process.poll() is None:
                    os.killpg(self.process.pid, signal.SIGKILL)
        status = self.process.returncode
        assert status == 0 or not check, f"the playbook failed:\n{self.output[-6000:]}"
        return Result(status, self.output)


class Controller:
    """Ansible's control node. Its configuration and all that Ansible writes are in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._numbers = count()
        # Command that other commands run under.
        self._prefix: list[str] = []
        link_collection(folder / "collections")
        (folder / "ansible.cfg").write_text(CONFIGURATION.format(folder=folder))
        (folder / "ssh_config").touch()
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("ANSIBLE_")},
            "ANSIBLE_CONFIG": str(folder / "ansible.cfg"),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "LC_ALL": "C.UTF-8",
            "PYTHONUNBUFFERED": "1",
        }

    def run(
        self, command: Sequence[str | Path], check: bool = True, input: str | None = None
    ) -> "subprocess.CompletedProcess[str]":
        """Runs a program where playbooks run."""
        done = subprocess.run(
            [*self._prefix, *command],
            env=self.environment,
            input=input or "",
            capture_output=True,
            text=True,
            check=False,
            timeout=PLAYBOOK_SECONDS_MAX,
        )
        assert done.returncode == 0 or not check, f"{command} failed:\n{done.stdout}{done.stderr}"
        return done

    def inventory(self, groups: Mapping[str, Mapping[Any, Any] | Iterable[Any]], **variables: Any) -> Path:
        """Writes an inventory. A group lists machines or names, or maps them to their variables."""
        children = {}
        for group, hosts in groups.items():
            members = hosts if isinstance(hosts, Mapping) else {host: {} for host in hosts}
            children[group] = {"hosts": {str(host): own for host, own in members.items()}}
        return self._write("inventory", {"all": {"vars": variables, "children": children}})

    def start_playbook(
        self,
        playbook: str | Path,
        inventory: Path,
        *arguments: str,
        variables: Mapping[str, Any] | None = None,
    ) -> Running:
        """Starts a playbook of the collection by its name, or another by its path."""
        name = str(playbook) if isinstance(playbook, Path) else f"basalt.storage.{playbook}"
        extra = self._write("variables", variables or {})
        log = extra.with_suffix(".log")
        with log.open("w") as file:
            process = subprocess.Popen(
                [*self._prefix, "ansible-playbook", "-i", inventory, "-e", f"@{extra}", *arguments, name],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                process_group=0,
            )
        return Running(process, log)

    def playbook(
        self,
        playbook: str | Path,
        inventory: Path,
        *arguments: str,
        variables: Mapping[str, Any] | None = None,
        check: bool = True,
    ) -> Result:
        """Runs a playbook to its end. With `check`, it must succeed."""
        return self.start_playbook(playbook, inventory, *arguments, variables=variables).finish(check)

    def _write(self, name: str, content: Mapping[str, Any]) -> Path:
        path = self.folder / f"{name}-{next(self._numbers)}.json"
        path.write_text(json.dumps(content, default=str))
        return path
