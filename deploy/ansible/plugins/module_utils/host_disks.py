"""Checks of the disks that an inventory names. Disks are only read."""

from __future__ import annotations

import errno
import os
import re
import stat
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from .host_system import System

# These five are from docs/internals/disk-format.md.
MAGIC = b"BASALT-POOL-DISK"
SUPERBLOCK_OFFSETS = (0, 512 << 10)
CLUSTER_FIELD = slice(48, 64)
POOL_FIELD = slice(64, 80)
DISK_BYTES_MIN = 8 << 20
# These five are from docs/internals/cache.md.
CACHE_MAGIC = b"BASALT-CACHE-LOG"
CACHE_SUPERBLOCK_OFFSETS = (0, 64 << 10)
CACHE_OWNER_FIELD = slice(48, 64)
CACHE_DIRTY_FIELD = slice(112, 120)
CACHE_BYTES_MIN = 16 << 20
# The daemon takes a disk for blank if this much is zero at both ends.
PROBE_BYTES = 1 << 20
# The rules of a StorageNode (crds/src/storage_node.rs).
UNSTABLE_NAME = re.compile(r"/dev/((sd|vd|xvd|hd|nvme)[a-z0-9]+|dm-[0-9]+)")
NVME_NAME = re.compile(
    r"(?:(?:pci:)?(?P<domain>[0-9a-fA-F]{4,8}:)?(?P<pci>[0-9a-fA-F]{2}:[01][0-9a-fA-F]\.[0-7])"
    r"|serial:(?P<serial>[ -.0-~]{1,20}))(?:/(?P<namespace>[1-9][0-9]{0,8}))?"
)


@dataclass
class DiskFinding:
    """Result for one disk. With neither a problem nor a cluster, Basalt may take it or has taken it."""

    problem: str = ""
    remedy: str = ""
    # Ids of the cluster and the pool that the disk belongs to.
    cluster: str = ""
    pool: str = ""


class Cache(NamedTuple):
    pool: str
    is_dirty: bool


class Disks:
    def __init__(self, system: System) -> None:
        self.system = system
        self._names: dict[tuple[int, ...], str] = {}

    def judge(self, name: str, is_vfio: bool, slow: list[DiskFinding] | None = None) -> DiskFinding:
        """Judges a disk of a pool, or of a cache if `slow` has the verdicts on its pool's disks."""
        if slow is not None and not name.startswith("/"):
            return DiskFinding(
                "is not an absolute path, which a cache needs", "name its link in /dev/disk/by-id"
            )
        nvme = NVME_NAME.fullmatch(name)
        if not nvme and (not name.startswith("/") or {".", ".."} & set(name.split("/"))):
            return DiskFinding(
                "is neither an absolute path nor an NVMe disk", "name its link in /dev/disk/by-id"
            )
        path = nvme_namespace(self.system, nvme) if nvme else self.system.path(name)
        if path and UNSTABLE_NAME.fullmatch(name):
            return DiskFinding("may be another disk after a reboot", f"name it as {self._stable_name(path)}")
        if not path or not path.exists():
            # The kernel does not show a disk that the daemon drives itself.
            if any(":" in entry.name for entry in self.system.entries("/sys/bus/pci/drivers/vfio-pci")) and (
                is_vfio or nvme
            ):
                return DiskFinding()
            return DiskFinding("does not exist", "correct its name; `ls -l /dev/disk/by-id` lists the disks")
        try:
            return self._judge_present(name, path, slow)
        except OSError as error:
            return DiskFinding(
                f"cannot be read: {error.strerror}", "check the disk, or take it out of the inventory"
            )

    def _judge_present(self, name: str, path: Path, slow: list[DiskFinding] | None) -> DiskFinding:
        status = path.stat()
        if not stat.S_ISBLK(status.st_mode) and not stat.S_ISREG(status.st_mode):
            return DiskFinding("is neither a block device nor a file", "name a disk")
        key = identity(status)
        if key in self._names:
            return DiskFinding(f"is the same disk as {self._names[key]}", "name each disk once")
        self._names[key] = name
        with path.open("rb") as disk:
            # The daemon writes past the page cache.
            os.posix_fadvise(disk.fileno(), 0, PROBE_BYTES, os.POSIX_FADV_DONTNEED)
            size = disk.seek(0, os.SEEK_END)
            first = os.pread(disk.fileno(), PROBE_BYTES, 0)
            last = os.pread(disk.fileno(), PROBE_BYTES, max(size - PROBE_BYTES, 0))
        for offset in SUPERBLOCK_OFFSETS:
            if first.startswith(MAGIC, offset) and size >= PROBE_BYTES:
                cluster, pool = (
                    str(uuid.UUID(bytes=first[offset:][it])) for it in (CLUSTER_FIELD, POOL_FIELD)
                )
                if slow is not None:
                    return DiskFinding(f"holds the pool {pool}", "name a blank disk for the cache")
                return DiskFinding(cluster=cluster, pool=pool)
        cache = cache_in(first)
        if cache and (owner := next((it for it in slow or [] if it.pool == cache.pool), None)):
            return owner
        process, program = self._open_files.get(key, ("", ""))
        if program == "basaltd":
            return DiskFinding()
        use = self._use_by_kernel(path, status) or (process and f"is open in process {process} ({program})")
        if use:
            return DiskFinding(use, "end that use and wipe the disk, or name another disk")
        if cache and (cache.is_dirty or slow is None):
            remedy = f"name another disk; if that pool may be lost: basaltd pool wipe {name} --force {name}"
            return DiskFinding(f"holds the cache of the pool {cache.pool}", remedy)
        if not cache and (first.strip(b"\0") or last.strip(b"\0")):
            kinds = self.system.execute(
                ["blkid", "-p", "-o", "value", "-s", "TYPE", "-s", "PTTYPE", str(path)]
            )[1]
            remedy = (
                "name another disk; if its data may be lost, overwrite its first and last MiB with zeroes"
            )
            return DiskFinding(f"holds data ({', '.join(kinds.split()) or 'of an unknown kind'})", remedy)
        size_min = DISK_BYTES_MIN if slow is None else CACHE_BYTES_MIN
        if size < size_min:
            return DiskFinding(f"has only {size} bytes", f"name a disk of at least {size_min >> 20} MiB")
        return DiskFinding()

    def _use_by_kernel(self, path: Path, status: os.stat_result) -> str:
        system, real = self.system, os.path.realpath(path)
        for loop in system.entries("/sys/block"):
            if system.read(loop / "loop/backing_file").strip() == real:
                return f"backs /dev/{loop.name}"
        if not stat.S_ISBLK(status.st_mode):
            return ""
        folder = system.path(f"/sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}")
        partitions = [entry for entry in system.entries(folder) if (entry / "partition").exists()]
        numbers = {system.read(entry / "dev").strip() for entry in [folder, *partitions]}
        for mount in map(str.split, system.read("/proc/self/mountinfo").splitlines()):
            if mount[2] in numbers:
                return f"is mounted at {mount[4]}"
        for entry in [folder, *partitions]:
            if holders := system.entries(entry / "holders"):
                return f"is held by {holders[0].name}"
        if partitions:
            return "has partitions"
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return "is in use, as swap or by a file system or program"
        return ""

    @cached_property
    def _open_files(self) -> dict[tuple[int, ...], tuple[str, str]]:
        """Process id and program for each open file."""
        return {
            identity(status): (process.name, self.system.read(process / "comm").strip())
            for process, status in open_files(self.system)
            if stat.S_ISBLK(status.st_mode)
            or (stat.S_ISREG(status.st_mode) and status.st_size >= DISK_BYTES_MIN)
        }

    def _stable_name(self, path: Path) -> str:
        links = [
            link.name for link in self.system.entries("/dev/disk/by-id") if link.resolve() == path.resolve()
        ]
        return f"/dev/disk/by-id/{links[0]}" if links else "a link in /dev/disk/by-id"


def cache_in(start: bytes) -> Cache | None:
    """Finds the superblock of a cache in the first MiB of a disk."""
    for block in (start[offset : offset + 512] for offset in CACHE_SUPERBLOCK_OFFSETS):
        if len(block) == 512 and block.startswith(CACHE_MAGIC, 8):
            return Cache(str(uuid.UUID(bytes=block[CACHE_OWNER_FIELD])), any(block[CACHE_DIRTY_FIELD]))
    return None


def cache_disks(pool: dict[str, Any]) -> list[str]:
    """Returns the cache disks that a pool names; none if its `cache` is malformed."""
    disks = pool["cache"].get("disks") if isinstance(pool.get("cache"), dict) else None
    return list(map(str, disks)) if isinstance(disks, list) else []


def nvme_namespace(system: System, name: re.Match[str]) -> Path | None:
    """Finds the block device of a namespace that NVME_NAME has matched."""
    address = f"{name['domain'] or '0000:'}{name['pci']}".lower()
    for controller in system.entries("/sys/class/nvme"):
        serial, own_address = (system.read(controller / file).strip() for file in ("serial", "address"))
        if serial != name["serial"] and own_address != address:
            continue
        for entry in system.entries(controller):
            if system.read(entry / "nsid").strip() == (name["namespace"] or "1"):
                # Under native multipath, the path nvme0c1n1 belongs to the device nvme0n1.
                return system.path("/dev") / re.sub(r"c\d+n", "n", entry.name)
    return None


def identity(status: os.stat_result) -> tuple[int, ...]:
    return (status.st_rdev,) if stat.S_ISBLK(status.st_mode) else (status.st_dev, status.st_ino)


def open_files(system: System) -> Iterator[tuple[Path, os.stat_result]]:
    """Yields the folder of each process with each file or socket that it has open."""
    for process in (entry for entry in system.entries("/proc") if entry.name.isdigit()):
        for descriptor in system.entries(process / "fd"):
            try:
                yield process, descriptor.stat()
            except OSError:
                continue
