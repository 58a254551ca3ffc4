"""Files, services and commands of one host of a cluster without Kubernetes."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from . import release_0_3
from .host_disks import NVME_NAME, cache_in, nvme_namespace
from .host_system import System

ETC = Path("/etc/basalt")
STATE = Path("/var/lib/basalt")
CLI_CONFIG = ETC / "cli.toml"
AUTHORITY = STATE / "authority"
MEMBER_LOG = STATE / "control/log"
DAEMON_STATE = STATE / "daemon"
# Records of unfinished work, by which the run after an interrupted one finishes it.
RECORDS = STATE / "ansible"
CORDONS = RECORDS / "cordons"
DOWNLOADS = Path("/var/cache/basalt")
PACKAGES = ("basalt-cli", "basalt-control", "basalt-node")
# Variable with a digest of the settings that a process reads only at its start.
DIGEST = "BASALT_ANSIBLE_DIGEST"
POLL_S = 0.5
MIB = 1 << 20

Json = dict[str, Any]


class BasaltError(Exception):
    """Failure with a message for the user."""


def finish(module: Any, work: Callable[[], Json]) -> None:
    """Ends an Ansible module with the result or the failure of `work`."""
    try:
        result = work()
    except (BasaltError, OSError) as error:
        module.fail_json(msg=str(error))
    else:
        for warning in result.pop("warnings", []):
            module.warn(warning)
        module.exit_json(**result)


def attempt(*argv: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a program with `text` as its input, and without the caller's settings of Basalt."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("BASALT_")}
    environment.update(LC_ALL="C.UTF-8", DEBIAN_FRONTEND="noninteractive")
    return subprocess.run(
        argv,
        input=text,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        env=environment,
        check=False,
    )


def run(*argv: str) -> str:
    """Returns the output of a program that must succeed."""
    done = attempt(*argv)
    if done.returncode != 0:
        raise BasaltError(f"`{' '.join(argv)}` failed: {(done.stderr or done.stdout).strip()[-2000:]}")
    return done.stdout


def ask(*arguments: str, text: str = "", deadline_s: int = 15) -> Json:
    """Returns the answer of `kubectl-basalt`. An error leaves out the lines of progress."""
    flags = (f"--config={CLI_CONFIG}", f"--deadline-s={deadline_s}", "--output=json")
    done = attempt("kubectl-basalt", *flags, *arguments, text=text)
    if release_0_3.lacks("--discard-trash", done.stderr):
        # That release discards the trash without being asked.
        done = attempt(
            "kubectl-basalt", *flags, *(it for it in arguments if it != "--discard-trash"), text=text
        )
    if done.returncode != 0:
        raise BasaltError(done.stderr.rpartition("kubectl-basalt: ")[2].strip())
    answer: Json = json.loads(done.stdout)
    return answer


def waiting(timeout_s: int) -> tuple[str, str]:
    """Returns the flags that make a command wait for its effect."""
    return ("--wait", f"--timeout={timeout_s}s")


def wait_until(goal: str, timeout_s: float, left: Callable[[], str | None]) -> None:
    """Polls until `left` names nothing that is left. `goal` completes "waiting until ..."."""
    began = time.monotonic()
    while (words := left()) is not None:
        waited = time.monotonic() - began
        if waited >= timeout_s:
            raise BasaltError(f"timed out after {timeout_s} s waiting until {goal}: {words}")
        time.sleep(min(max(POLL_S, waited / 20), 10))


def read(path: Path) -> str | None:
    """Returns the text of a file; None if there is none."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return None


def write(path: Path, text: str, mode: int = 0o644, group: int = 0) -> None:
    """Replaces a file durably, in one step."""
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".")
    with open(descriptor, "w", encoding="utf-8") as file:
        os.fchown(descriptor, 0, group)
        os.fchmod(descriptor, mode)
        file.write(text)
        file.flush()
        os.fsync(descriptor)
    os.replace(temporary, path)
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def installed() -> dict[str, str]:
    """Returns the version of each package of Basalt that is installed completely."""
    done = attempt(
        "dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Version}\n", *PACKAGES
    )
    rows = (line.split() for line in done.stdout.splitlines())
    return {row[1]: row[2] for row in rows if row[0] == "installed"}


def member_identity() -> Json | None:
    """Returns `member`, `disk`, `cluster` and `has_log` (docs/internals/control-plane-format.md)."""
    try:
        identity: Json = json.loads((MEMBER_LOG / "identity").read_bytes()[24:])
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise BasaltError(f"{MEMBER_LOG} is damaged: move it away, and the member is replaced") from error
    # The founder writes a snapshot, and every other member begins by receiving one.
    return {**identity, "has_log": any(path.suffix != ".tmp" for path in MEMBER_LOG.glob("snapshot-*"))}


def daemon_cluster() -> str | None:
    """Returns the id of the cluster that has admitted this host's daemon."""
    try:
        cluster: str | None = json.loads(read(DAEMON_STATE / "identity") or "{}").get("cluster_id")
    except ValueError as error:
        raise BasaltError(f"{DAEMON_STATE}/identity is damaged: move its folder away") from error
    return cluster


def configured_name() -> str | None:
    """Returns the node name in the daemon's settings. The last assignment counts (systemd.exec(5))."""
    names = re.findall(r"""^BASALT_NODE=["']?([^"'\s]*)""", read(NODE.settings) or "", re.MULTILINE)
    return names[-1] if names else None


def examine(disk: str, root: Path = Path("/")) -> Json:
    """Returns a disk's `content`, and the `cluster` and `pool` of a pool (docs/internals/disk-format.md).

    A cache counts as data, and has the id of its pool in `cache_of`.
    """
    if not disk.startswith("/"):
        # The kernel does not show a disk while it is under VFIO.
        name = NVME_NAME.fullmatch(disk)
        device = name and nvme_namespace(System(root, lambda _: (127, "", "")), name)
        return examine(str(device)) if device else {"content": "unknown"}
    if not (Path(disk).is_file() or Path(disk).is_block_device()):
        return {"content": "missing"}
    try:
        with open(disk, "rb") as file:
            # The daemon writes past the page cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            head = file.read(MIB)
            file.seek(max(0, file.seek(0, os.SEEK_END) - MIB))
            tail = file.read(MIB)
    except OSError:
        return {"content": "unreadable"}
    for slot in (head[:512], head[MIB // 2 :][:512]):
        if len(slot) == 512 and slot.startswith(b"BASALT-POOL-DISK"):
            cluster, pool = (str(uuid.UUID(bytes=slot[at : at + 16])) for at in (48, 64))
            return {"content": "pool", "cluster": cluster, "pool": pool}
    if cache := cache_in(head):
        return {"content": "data", "cache_of": cache.pool}
    return {"content": "data" if (head + tail).strip(b"\0") else "blank"}


def member_cordon(member: int) -> str:
    """Returns the name of a cordon of one member. No node has this name, so no target moves for it."""
    return f"member-{member}.ansible"


def own_cordons() -> list[str]:
    """Returns the cordons that a playbook has set for this host and has not ended."""
    return sorted(path.name for path in CORDONS.glob("[!.]*"))


class Service:
    """The systemd unit of a member or a daemon."""

    def __init__(self, kind: str, program: str) -> None:
        self.kind = kind
        self.unit = f"basalt-{kind}.service"
        self.program = Path("/usr/bin", program)
        self.settings = ETC / f"{kind}.env"
        # Changed settings wait here for the host's turn, so that a wrong one reaches only one host.
        self.staged = ETC / f"{kind}.env.new"

    def show(self) -> dict[str, str]:
        """Returns the unit's state."""
        lines = run("systemctl", "show", "--property=MainPID,ActiveState,UnitFileState", self.unit)
        return dict(line.split("=", 1) for line in lines.splitlines())

    def pid(self) -> int:
        """Returns the process id; 0 if no process runs."""
        return int(self.show()["MainPID"])

    def environment(self) -> dict[str, str] | None:
        """Returns the variables that the process was started with; None if none runs."""
        try:
            text = Path(f"/proc/{self.pid()}/environ").read_text(encoding="utf-8", errors="replace")
        except (FileNotFoundError, ProcessLookupError):
            return None
        return dict(entry.split("=", 1) for entry in text.split("\0") if "=" in entry)

    def runs_old_program(self) -> bool:
        """Returns true if the program was replaced after the process began."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            return os.readlink(f"/proc/{self.pid()}/exe").endswith(" (deleted)")
        return False

    def is_outdated(self) -> bool:
        """Returns true if a process runs with other settings or another program than a new one would."""
        running = self.environment()
        if running is None:
            return False
        has_settings = f'{DIGEST}="{running.get(DIGEST)}"' in (read(self.settings) or "")
        return self.staged.exists() or not has_settings or self.runs_old_program()

    def start(self, check_mode: bool = False) -> bool:
        """Enables and starts the unit. Returns true if either was needed."""
        state = self.show()
        enable, start = state["UnitFileState"] != "enabled", state["MainPID"] == "0"
        if enable and not check_mode:
            run("systemctl", "enable", self.unit)
        if start and not check_mode:
            self.restart()
        return enable or start

    def restart(self) -> None:
        """Starts a new process with the newest settings."""
        if self.staged.exists():
            os.replace(self.staged, self.settings)
        attempt("systemctl", "reset-failed", self.unit)
        run("systemctl", "restart", self.unit)

    def stop(self, check_mode: bool = False) -> bool:
        """Stops and disables the unit. Returns true if either was needed."""
        state = self.show()
        is_on = state["UnitFileState"] == "enabled" or state["ActiveState"] not in ("inactive", "failed")
        if is_on and not check_mode:
            run("systemctl", "disable" if state["UnitFileState"] else "stop", "--now", self.unit)
        return is_on

    def get(self, path: str) -> tuple[bool, str]:
        """Returns the success and the text of a request to the process's metrics address."""
        host, _, port = (self.environment() or {}).get("BASALT_METRICS_LISTEN", "").rpartition(":")
        if not port:
            return False, "it does not run"
        host = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://{host}:{port}{path}", timeout=10) as answer:
                return True, answer.read().decode()
        except urllib.error.HTTPError as error:
            return False, error.read().decode().strip()
        except OSError as error:
            return False, str(error)

    def wait_until_ready(self, timeout_s: int) -> None:
        """Waits for `/readyz`, and fails at once if the process ends."""
        pid = self.pid()

        def left() -> str | None:
            if pid == 0 or self.pid() != pid:
                raise BasaltError(
                    f"{self.unit} has ended; its log says:\n{self.log('--lines=8', '--output=cat')}"
                )
            is_ready, words = self.get("/readyz")
            return None if is_ready else words

        wait_until(f"{self.unit} is ready", timeout_s, left)

    def log(self, *flags: str) -> str:
        """Returns lines of the unit's journal."""
        return attempt("journalctl", "--no-pager", f"--unit={self.unit}", *flags).stdout


CONTROL = Service("control", "basalt-control")
NODE = Service("node", "basaltd")
SERVICES = {"control": CONTROL, "node": NODE}


def wait_for_cluster(timeout_s: int) -> list[Json]:
    """Returns the members, once the control plane answers."""
    members: list[Json] = []

    def left() -> str | None:
        try:
            members.extend(ask("members", deadline_s=5)["members"])
        except BasaltError as error:
            return f"{error}. If most members are lost for good, see docs/operate/control-plane.md"
        return None

    wait_until("the control plane answers", timeout_s, left)
    return members


def votes(member: Json) -> bool:
    """Returns true for a voter."""
    return member["role"] in ("Leader", "Voter")


def find(items: Sequence[Json], key: str, value: object) -> Json | None:
    """Returns the first item whose `key` has this value."""
    return next((item for item in items if item[key] == value), None)
