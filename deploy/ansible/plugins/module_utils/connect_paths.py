"""Keeps Linux's NVMe host connected to every path of this host's volumes.

The role `connect` installs this file as the program of basalt-connect.service, so it needs only the standard
library. The paths come from the discovery logs of the storage nodes, so the host needs no certificate. The
logs are read in user space: the kernel would report each visit, and would hold up all volumes for a silent
address (`nvmf_dev_write` in drivers/nvme/host/fabrics.c). No I/O passes through this program.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

UNIT = "basalt-connect.service"
VOLUMES = Path("/etc/basalt/volumes")
# The last known paths of each volume, which may be on nodes that were added after the role had run.
MEMORY = Path("/var/lib/basalt-connect")
# The DH-HMAC-CHAP key of this host. A target that knows the host by its addresses does not ask for it.
KEY = Path("/etc/basalt/host.key")
FABRICS = Path("/dev/nvme-fabrics")
CONTROLLERS = Path("/sys/class/nvme")
DISCOVERY_NQN = "nqn.2014-08.org.nvmexpress.discovery"
ROUND_S = 5
ANSWER_TIMEOUT_S = 5
# Linux leaves a silent target only when a keep alive fails (docs/guide/hosts.md).
KEEP_ALIVE_S = 5
# `ctrl_loss_tmo` during a shutdown, so that the last flush ends without a network.
SHUTDOWN_LOSS_S = 10
ENTRIES_MAX = 65536
CHUNK_BYTES = 8192

Endpoint = tuple[str, int]
Paths = dict[str, set[Endpoint]]


def attribute(folder: Path, name: str) -> str:
    """Returns the content of a small file; empty if it is gone."""
    try:
        return (folder / name).read_text(encoding="utf-8").strip()
    except OSError:
        return ""


def endpoint(address: str, port: str | int) -> Endpoint:
    """Returns an address in the one spelling that comparisons use."""
    return str(ipaddress.ip_address(address)), int(port)


def parse_endpoint(text: str) -> Endpoint:
    """Parses IP:PORT."""
    address, _, port = text.rpartition(":")
    return endpoint(address.strip("[]"), port)


def host_identity(nqn: str = "") -> tuple[str, uuid.UUID]:
    """Returns the NQN and the id. Linux admits one id for each NQN, so they are those that nvme-cli uses."""
    nqn = nqn or attribute(Path("/etc/nvme"), "hostnqn")
    for text in (attribute(Path("/etc/nvme"), "hostid"), nqn.rpartition(":uuid:")[2]):
        with contextlib.suppress(ValueError):
            return nqn, uuid.UUID(text)
    return nqn, uuid.uuid5(uuid.NAMESPACE_URL, nqn)


def has_multipath() -> bool:
    """Returns true with native multipath. Some kernels always have it, and no switch."""
    parameters = Path("/sys/module/nvme_core/parameters")
    switch = attribute(parameters, "multipath")
    return switch == "Y" if switch else (parameters / "iopolicy").exists()


def can_authenticate() -> bool:
    """Returns true if the kernel has DH-HMAC-CHAP (as in operator/csi/src/node/fabrics.rs)."""
    with contextlib.suppress(OSError), open("/proc/kallsyms", encoding="utf-8") as symbols:
        return any(line.split()[2:3] == ["nvme_auth_negotiate"] for line in symbols)
    return False


class Controller(NamedTuple):
    """One path, as sysfs shows it (drivers/nvme/host/sysfs.c)."""

    folder: Path
    address: Endpoint
    is_live: bool
    has_namespace: bool

    def set(self, name: str, value: str) -> None:
        """Writes an attribute, unless the controller is gone."""
        with contextlib.suppress(FileNotFoundError):
            (self.folder / name).write_text(value, encoding="ascii")


def all_controllers(host_nqn: str) -> dict[str, list[Controller]]:
    """Returns this host's TCP controllers by subsystem."""
    found: dict[str, list[Controller]] = {}
    for folder in CONTROLLERS.glob("nvme*"):
        fields = dict(pair.split("=", 1) for pair in attribute(folder, "address").split(",") if "=" in pair)
        if (attribute(folder, "transport"), attribute(folder, "hostnqn")) == ("tcp", host_nqn) and fields:
            address, is_live = (
                endpoint(fields["traddr"], fields["trsvcid"]),
                attribute(folder, "state") == "live",
            )
            controller = Controller(folder, address, is_live, any(folder.glob("nvme*")))
            found.setdefault(attribute(folder, "subsysnqn"), []).append(controller)
    return found


def controllers(nqn: str, host_nqn: str) -> list[Controller]:
    """Returns the controllers of one volume."""
    return all_controllers(host_nqn).get(nqn, [])


class Discovery:
    """Admin queue of a discovery controller (NVMe TCP Transport 1.0, 3.6; NVMe Base 2.0, 5.16.1.23 and 6)."""

    def __init__(self, connection: socket.socket, nqn: str, host_id: uuid.UUID) -> None:
        self.connection = connection
        # ICReq, without digests.
        connection.sendall(struct.pack("<BBBBI120x", 0, 0, 128, 0, 128))
        self.receive()
        # Connect, to any controller and with 32 entries.
        names = struct.pack(
            "<16sH238x256s256s256x", host_id.bytes, 0xFFFF, DISCOVERY_NQN.encode(), nqn.encode()
        )
        self.command(0x7F, 0x01, struct.pack("<HHH", 0, 0, 31), data=names)
        # Property Set of CC, which enables the controller.
        self.command(0x7F, 0x00, struct.pack("<IIQ", 0, 0x14, 0x460001))

    def exactly(self, length: int) -> bytes:
        data = b""
        while len(data) < length:
            if not (part := self.connection.recv(length - len(data))):
                raise ConnectionError("the node has closed the connection")
            data += part
        return data

    def receive(self) -> bytes:
        header = self.exactly(8)
        (length,) = struct.unpack_from("<I", header, 4)
        if not 24 <= length <= 256 + CHUNK_BYTES:
            raise ConnectionError("the answer is not NVMe/TCP")
        return header + self.exactly(length - 8)

    def command(self, opcode: int, kind: int, words: bytes, data: bytes = b"", reads: int = 0) -> bytes:
        header = struct.pack("<BBBBI", 4, 0, 72, 72 if data else 0, 72 + len(data))
        descriptor = struct.pack("<QI3xB", 0, len(data) or reads, 0x01 if data else 0x5A)
        entry = struct.pack("<BBHI16x16s24s", opcode, 0x40, 1, kind, descriptor, words)
        self.connection.sendall(header + entry + data)
        answer = b""
        while (pdu := self.receive())[0] == 7 and len(answer) < reads:
            answer += pdu[pdu[3] :]
            # C2HData with SUCCESS stands for the response.
            if pdu[1] & 0x08:
                break
        if (pdu[0] != 7 and (pdu[0] != 5 or struct.unpack_from("<H", pdu, 22)[0] >> 1)) or len(
            answer
        ) != reads:
            raise ConnectionError(f"the node has refused command {opcode:#x}")
        return answer

    def read(self, offset: int, length: int) -> bytes:
        return self.command(0x02, 0, struct.pack("<BBHIQ", 0x70, 0, length // 4 - 1, 0, offset), reads=length)

    def paths(self) -> Paths:
        """Returns the TCP paths of each subsystem."""
        header = self.read(0, 1024)[:16]
        end = 1024 * (1 + min(struct.unpack("<QQ", header)[1], ENTRIES_MAX))
        log = b"".join(self.read(at, min(CHUNK_BYTES, end - at)) for at in range(1024, end, CHUNK_BYTES))
        if self.read(0, 1024)[:16] != header:
            raise ConnectionError("the log has changed while it was read")
        found: Paths = {}
        for transport, kind, *texts in struct.iter_unpack("<BxB29x32s192x256s256s256x", log):
            port, nqn, address = (text.rstrip(b"\0 ").decode() for text in texts)
            if (transport, kind) == (3, 2):
                found.setdefault(nqn, set()).add(endpoint(address, port))
        return found


def discover(addresses: Iterable[Endpoint], nqn: str, host_id: uuid.UUID) -> dict[Endpoint, Paths]:
    """Returns the log of each node that answers."""

    def ask(address: Endpoint) -> tuple[Endpoint, Paths | None]:
        try:
            with socket.create_connection(address, ANSWER_TIMEOUT_S) as connection:
                return address, Discovery(connection, nqn, host_id).paths()
        except (OSError, ValueError):
            return address, None

    with ThreadPoolExecutor(32) as threads:
        return {address: paths for address, paths in threads.map(ask, addresses) if paths is not None}


def decide(
    nqn: str, present: list[Controller], logs: dict[Endpoint, Paths], is_multipath: bool
) -> tuple[list[Endpoint], list[Controller]]:
    """Returns the paths to connect, and the controllers to delete.

    A path is connected once its own node lists it. A controller goes only when it is down, no node lists it
    and another one works, because the device would go with its last path.
    """
    listed = {path for log in logs.values() for path in log.get(nqn, ())}
    missing = sorted(path for path in listed - {one.address for one in present} if nqn in logs.get(path, {}))
    if not is_multipath:
        return [] if present else missing[:1], []
    works = any(one.is_live and one.has_namespace and one.address in listed for one in present)
    return missing, [one for one in present if works and not one.is_live and one.address not in listed]


def say(words: str) -> None:
    sys.stderr.write(f"{words}\n")


class Agent:
    """The service."""

    def __init__(self) -> None:
        self.nqn, self.host_id = host_identity()
        self.complaints: dict[str, str] = {}

    def volumes(self) -> dict[str, Any]:
        records = {
            path.stem: json.loads(attribute(VOLUMES, path.name) or "{}") for path in VOLUMES.glob("*.json")
        }
        return {name: record for name, record in records.items() if record.get("connected")}

    def explore(self, volumes: dict[str, Any]) -> dict[Endpoint, Paths]:
        """Asks the nodes of the known paths, all nodes for a volume that those lack, and new paths."""
        logs: dict[Endpoint, Paths] = {}
        asked: set[Endpoint] = set()

        def visit(addresses: Iterable[Iterable[Any]]) -> None:
            new = {endpoint(*address) for address in addresses} - asked
            asked.update(new)
            logs.update(discover(new, self.nqn, self.host_id))

        visit(path for name in volumes for path in remembered(name))
        unlisted = [one for one in volumes.values() if not any(one["nqn"] in log for log in logs.values())]
        visit(seed for volume in unlisted for seed in volume["seeds"])
        visit([path for log in logs.values() for one in volumes.values() for path in log.get(one["nqn"], ())])
        return logs

    def run_once(self) -> None:
        """Brings the paths of all volumes up to date."""
        volumes = self.volumes()
        logs, present = self.explore(volumes), all_controllers(self.nqn)
        for name, volume in volumes.items():
            nqn = volume["nqn"]
            listed = sorted({path for log in logs.values() for path in log.get(nqn, ())})
            problems = [] if listed else ["no node offers it to this host"]
            missing, stale = decide(nqn, present.get(nqn, []), logs, has_multipath())
            for path in missing:
                try:
                    self.connect(nqn, path)
                    say(f"volume {name}: connected to {path[0]}")
                except OSError as error:
                    problems.append(f"cannot connect to {path[0]}: {error}")
            for controller in stale:
                controller.set("delete_controller", "1")
                say(f"volume {name}: removed the path to {controller.address[0]}")
            if listed and listed != remembered(name):
                # A full disk must not keep volumes from their paths.
                with contextlib.suppress(OSError):
                    (MEMORY / f"{name}.json").write_text(json.dumps(listed), encoding="utf-8")
            complaint = "; ".join(problems)
            if complaint and complaint != self.complaints.get(name):
                say(f"volume {name}: {complaint}")
            self.complaints[name] = complaint

    def connect(self, nqn: str, path: Endpoint) -> None:
        options = (
            f"transport=tcp,traddr={path[0]},trsvcid={path[1]},nqn={nqn},hostnqn={self.nqn},hostid={self.host_id},"
            f"keep_alive_tmo={KEEP_ALIVE_S},reconnect_delay=1,ctrl_loss_tmo=-1"
        )
        if (key := attribute(KEY.parent, KEY.name)) and can_authenticate():
            options += f",dhchap_secret={key}"
        descriptor = os.open(FABRICS, os.O_RDWR)
        try:
            os.write(descriptor, options.encode())
        finally:
            os.close(descriptor)

    def end(self, *_signal: object) -> None:
        """Ends the program. The connections stay, and only a shutdown limits their patience."""
        state = subprocess.run(["systemctl", "is-system-running"], capture_output=True, check=False).stdout
        if state.strip() == b"stopping":
            present = all_controllers(self.nqn)
            for controller in (
                one for volume in self.volumes().values() for one in present.get(volume["nqn"], [])
            ):
                controller.set("ctrl_loss_tmo", str(SHUTDOWN_LOSS_S))
        os._exit(0)


def remembered(name: str) -> list[Endpoint]:
    """Returns a volume's paths of the last round; none if a crash has torn the file."""
    try:
        return [endpoint(*path) for path in json.loads(attribute(MEMORY, f"{name}.json"))]
    except ValueError:
        return []


def main() -> None:
    agent = Agent()
    signal.signal(signal.SIGTERM, agent.end)
    while True:
        agent.run_once()
        time.sleep(ROUND_S)


if __name__ == "__main__":
    main()
