"""Checks of one host. They change nothing, and pass over what the role `host` can put right."""

from __future__ import annotations

import ipaddress
import json
import platform
import re
import shutil
import socket
import stat
from typing import Any

from .host_disks import Disks, cache_disks, open_files
from .host_needs import NO_IOMMU_REMEDY, Needs
from .host_system import System

KERNEL_MIN = (6, 1)
STATE_BYTES_MIN = 1 << 30
LISTENING = "0A"
POOL_NAME = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")


class Checks:
    def __init__(self, system: System, needs: Needs) -> None:
        self.system = system
        self.needs = needs
        self.problems: list[str] = []
        self.warnings: list[str] = []
        # Cluster id of each disk that holds a pool.
        self.pool_disks: dict[str, str] = {}

    def operating_system(self) -> None:
        system, needs = self.system, self.needs
        runs_basalt = needs.groups != ["client"]
        if system.family is None:
            self.problems.append(
                f"{system.distributions[0]} is not of the Debian or RHEL family: prepare the host yourself, "
                "and set basalt_manage_hosts to false"
            )
        elif system.family != "debian" and needs.platform == "standalone" and runs_basalt:
            self.problems.append(
                "Basalt has only Debian packages: use Debian or Ubuntu for nodes and members"
            )
        if not system.path("/run/systemd/system").is_dir():
            self.problems.append("systemd does not run: boot with it, or set basalt_manage_hosts to false")
        if platform.machine() not in ("x86_64", "aarch64") and runs_basalt:
            self.problems.append(f"Basalt is not built for {platform.machine()}: use x86-64 or 64-bit Arm")
        if tuple(map(int, re.findall(r"\d+", system.kernel)[:2])) < KERNEL_MIN and needs.is_node:
            self.problems.append(f"Linux {system.kernel} is older than 6.1: upgrade the kernel")
        state = next(path for path in map(system.path, ("/var/lib/basalt", "/var/lib", "/")) if path.exists())
        if shutil.disk_usage(state).free < STATE_BYTES_MIN and runs_basalt:
            self.warnings.append("less than 1 GiB is free for /var/lib/basalt: make room there")

    def kernel(self, may_reboot: bool) -> None:
        system, needs = self.system, self.needs
        if system.is_container:
            return
        # On Ubuntu, the role `host` installs further modules.
        if "ubuntu" not in system.distributions:
            remedy = "install its modules, or reboot if the kernel was upgraded"
            if lacking := [name for name in needs.required_modules() if not system.module_exists(name)]:
                self.problems.append(f"Linux {system.kernel} lacks {', '.join(lacking)}: {remedy}")
            if needs.platform == "kubernetes" and not any(
                map(system.module_exists, ["nvme_tcp", "ublk_drv"])
            ):
                self.warnings.append(f"pods get no volumes here without nvme_tcp or ublk_drv: {remedy}")
            if lacking := [name for name in needs.share_modules() if not system.module_exists(name)]:
                self.warnings.append(f"shared file systems fail here without {', '.join(lacking)}: {remedy}")
        if needs.iommu and not system.has_iommu:
            if not system.has_dormant_iommu:
                self.problems.append(f"the host has no IOMMU: {NO_IOMMU_REMEDY}")
            elif not may_reboot:
                self.problems.append("the IOMMU is off until a reboot: set basalt_allow_reboot to true")
        if needs.uses_rdma and not system.entries("/sys/class/infiniband"):
            self.warnings.append("there is no RDMA device, so TCP is used: load the card's driver")

    def address(self) -> None:
        text, remedy = self.needs.address, "set basalt_address to an IP address that the other hosts reach"
        if self.needs.groups == ["client"]:
            return
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            problem = f"{text!r} is not an IP address" if text else "the host has no default route"
            self.problems.append(f"{problem}: {remedy}")
            return
        try:
            with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
                probe.bind((text, 0))
            is_own = not (address.is_unspecified or address.is_multicast)
        except OSError:
            is_own = False
        if not is_own:
            self.problems.append(f"{text} is not an address of this host: {remedy}")

    def ports(self) -> None:
        wanted, taken = self.needs.tcp_ports(), {}
        for table in ("/proc/net/tcp", "/proc/net/tcp6"):
            for fields in map(str.split, self.system.read(table).splitlines()[1:]):
                port = int(fields[1].rpartition(":")[2], 16)
                if fields[3] == LISTENING and port in wanted:
                    taken[int(fields[9])] = port
        owners = {
            status.st_ino: self.system.read(process / "comm").strip()
            for process, status in (open_files(self.system) if taken else ())
            if stat.S_ISSOCK(status.st_mode) and status.st_ino in taken
        }
        # The kernel's own targets listen without a process.
        for port, owner in sorted({(port, owners.get(inode, "the kernel")) for inode, port in taken.items()}):
            if not owner.startswith("basalt"):
                self.problems.append(
                    f"{owner} listens on port {port}, which Basalt needs: stop it or move it"
                )

    def pools(self, pools: list[dict[str, Any]]) -> None:
        disks, names = Disks(self.system), set()
        for pool in pools:
            name, paths = str(pool.get("name", "without a name")), pool.get("disks")
            if "name" in pool and (not POOL_NAME.fullmatch(name) or name in names):
                self.problems.append(f"a pool is named {name!r}: give each its own name of a-z, 0-9 and -")
            names.add(name)
            if not isinstance(paths, list) or not paths:
                self.problems.append(f"the pool {name} has no list `disks`: name its disks")
                continue
            if pool.get("cache") is not None and not cache_disks(pool):
                self.problems.append(f"the cache of the pool {name} has no list `disks`: name its disks")
            slow = [(path, disks.judge(path, pool.get("driver") == "vfio")) for path in map(str, paths)]
            fast = [(path, disks.judge(path, False, [it for _, it in slow])) for path in cache_disks(pool)]
            for path, verdict in slow + fast:
                if verdict.problem:
                    self.problems.append(f"the disk {path} {verdict.problem}: {verdict.remedy}")
                if verdict.cluster:
                    self.pool_disks[path] = verdict.cluster

    def cluster(self) -> str:
        """Returns the cluster id of the host's daemon (dataplane/node/daemon/src/node/store.rs)."""
        try:
            return str(json.loads(self.system.read("/var/lib/basalt/daemon/identity"))["cluster_id"] or "")
        except (ValueError, KeyError, TypeError):
            return ""
