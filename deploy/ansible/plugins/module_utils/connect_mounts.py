"""File systems on connected volumes, as systemd mount units."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
from pathlib import Path

from ansible_collections.basalt.storage.plugins.module_utils.connect_paths import UNIT, attribute
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    MIB,
    BasaltError,
    Json,
    attempt,
    read,
    run,
    write,
)

UNITS = Path("/etc/systemd/system")
# Exit status of blkid(8) for a device without any signature.
NO_SIGNATURE = 2


def device_of(uuid: str) -> Path | None:
    """Returns a volume's block device. The disks of its single paths have no file in /dev."""
    disks = (disk for disk in Path("/sys/block").glob("nvme*") if attribute(disk, "uuid") == uuid)
    return next((device for disk in disks if (device := Path("/dev", disk.name)).exists()), None)


def users_of(device: Path) -> str | None:
    """Says what has a device or one of its partitions open; None if nothing has."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno == errno.EBUSY:
            return "it is mounted, or another device is built on it"
    for link in Path("/proc").glob("[0-9]*/fd"):
        with contextlib.suppress(OSError):
            for descriptor in link.iterdir():
                with contextlib.suppress(OSError):
                    if re.fullmatch(rf"{device}(p\d+)?", os.readlink(descriptor)):
                        return f"process {link.parent.name} ({attribute(link.parent, 'comm')}) has it open"
    return None


def reads_as_zeroes(device: Path, *, ends_only: bool) -> bool:
    """Returns true if a device, or its first and last MiB, has only zeroes."""
    zeroes = bytes(MIB)
    with open(device, "rb", buffering=0) as file:
        size = file.seek(0, os.SEEK_END)
        offsets = (0, max(0, size - MIB)) if ends_only else range(0, size, MIB)
        return all(os.pread(file.fileno(), MIB, at) == zeroes[: size - at] for at in offsets)


def needs_format(device: Path, fstype: str, is_unwritten: bool) -> bool:
    """Returns true for an empty device, and false for one with this file system. Refuses any other."""
    probe = attempt("blkid", "--probe", "--output=export", str(device))
    found = dict(line.split("=", 1) for line in probe.stdout.splitlines() if "=" in line)
    if found.get("TYPE") == fstype:
        return False
    if probe.returncode == NO_SIGNATURE and reads_as_zeroes(device, ends_only=is_unwritten):
        return True
    content = found.get("TYPE") or ("partitions" if "PTTYPE" in found else "data without a file system")
    raise BasaltError(
        f"{device} holds {content}, and is not formatted as {fstype}: correct `fstype`, leave out `mount`, or"
        f" run mkfs.{fstype} yourself if the data may be lost"
    )


def mark(name: str) -> str:
    return f"# Written by Ansible (basalt.storage) for volume {name}.\n"


class Mount:
    """The mount of one volume."""

    def __init__(self, name: str, entry: Json, volume: Json) -> None:
        where, options = os.path.normpath(entry["mount"]), entry["options"]
        if not re.fullmatch(r"/[^/].*[^\\ ]|/[^/\\ ]", where) or not where.isprintable():
            raise BasaltError(f"the mount of volume {name} must be an absolute path below /; found {where!r}")
        if not re.fullmatch(r"[!-\[\]-~]+", options):
            raise BasaltError(f"the options of volume {name} must be one word with commas; found {options!r}")
        self.where, self.fstype, self.volume = where, entry["fstype"], volume
        self.link = Path("/dev/basalt", name)
        self.unit = run("systemd-escape", "--path", "--suffix=mount", where).strip()
        device_unit = run("systemd-escape", "--path", "--suffix=device", str(self.link)).strip()
        options += ",_netdev,nofail" + ",ro" * volume["read_only"]
        # The device wants the mount, so storage that is late at a boot is mounted when it comes.
        self.text = (
            f"{mark(name)}[Unit]\nDescription=Basalt volume {name}\nWants={UNIT}\nAfter={UNIT}\n\n"
            f"[Mount]\nWhat={self.link}\nWhere={where.replace('%', '%%')}\nType={self.fstype}\n"
            f"Options={options.replace('%', '%%')}\n\n[Install]\nWantedBy={device_unit}\n"
        )
        old = read(UNITS / self.unit)
        if not (old.startswith(mark(name)) if old else not os.path.ismount(where)):
            raise BasaltError(f"{where} is the mount point of something else than volume {name}")

    def converge(self, check_mode: bool) -> list[str]:
        """Formats an empty device and mounts it. Returns the steps."""
        is_mounted, steps = os.path.ismount(self.where), []
        is_unknown = check_mode and not self.link.exists()
        if not is_mounted and (
            is_unknown or needs_format(self.link, self.fstype, self.volume["is_unwritten"])
        ):
            steps.append(f"format as {self.fstype}, if it is empty")
            if not shutil.which(f"mkfs.{self.fstype}"):
                raise BasaltError(f"mkfs.{self.fstype} is missing: install e2fsprogs or xfsprogs")
            if not check_mode:
                # The device has only zeroes, so there is nothing to discard.
                flags = ["-K"] if self.fstype == "xfs" else ["-E", "nodiscard", "-e", "remount-ro"]
                run(f"mkfs.{self.fstype}", "-q", *flags, str(self.link))
        is_enabled = attempt("systemctl", "is-enabled", "--", self.unit).returncode == 0
        if read(UNITS / self.unit) != self.text or not is_enabled:
            steps.append(f"write {self.unit}" + ", which applies at the next mount" * is_mounted)
            if not check_mode:
                write(UNITS / self.unit, self.text)
                run("systemctl", "enable", "--", self.unit)
        if not is_mounted:
            steps.append(f"mount at {self.where}")
            if not check_mode:
                run("systemctl", "start", "--", self.unit)
        return steps

    @staticmethod
    def remove(name: str, check_mode: bool, keep: Mount | None = None) -> list[str]:
        """Unmounts a volume, except at `keep`. A file system that is in use stays, with an error."""
        own = [path for path in UNITS.glob("*.mount") if (read(path) or "").startswith(mark(name))]
        going = [path for path in own if not keep or path.name != keep.unit]
        for path in [] if check_mode else going:
            if attempt("systemctl", "stop", "--", path.name).returncode:
                raise BasaltError(f"volume {name} cannot be unmounted: end the programs that use {path.name}")
            run("systemctl", "disable", "--", path.name)
            path.unlink()
            run("systemctl", "daemon-reload")
        return [f"remove {path.name}" for path in going]
