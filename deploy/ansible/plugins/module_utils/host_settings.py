"""Preparation of a host's operating system.

Every step compares the host with its needs, and keeps no record of earlier runs. So a run that was
interrupted is completed by the next, which also finds again that a reboot is due.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence

from .host_kernels import BOOT_MODULES, extra_package, following_packages, next_kernel
from .host_needs import NO_IOMMU_REMEDY, Needs
from .host_system import HostError, System

HEADER = "# Written by the Ansible role basalt.storage.host.\n"
PACKAGES = {
    "debian": {
        "rdma": ["rdma-core", "libibverbs1", "librdmacm1", "ibverbs-providers"],
        "iscsi": ["open-iscsi", "multipath-tools"],
    },
    "rhel": {
        "rdma": ["rdma-core", "libibverbs", "librdmacm"],
        "iscsi": ["iscsi-initiator-utils", "device-mapper-multipath"],
    },
}
# The first that is installed is started, unless one is on already.
TIME_SERVICES = [
    "chrony",
    "chronyd",
    "systemd-timesyncd",
    "ntpsec",
    "ntpd",
    "openntpd",
    "timemaster",
    "phc2sys",
]
# The daemon takes pages of this size, also where it is not the default one (docs/develop/arm.md).
HUGE_PAGES = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages"
GRUB_SETTINGS = "/etc/default/grub.d/basalt.cfg"


class Preparation:
    """One run over a host. In check mode it collects the same changes, and makes none."""

    def __init__(self, system: System, needs: Needs, check_mode: bool) -> None:
        if system.family is None:
            raise HostError(
                f"{system.distributions[0]} is not of the Debian or RHEL family: prepare the host yourself, "
                "and set basalt_manage_hosts to false"
            )
        self.system = system
        self.needs = needs
        self.check_mode = check_mode
        self.changes: list[str] = []
        self.diffs: list[dict[str, str]] = []
        self.reboot_reasons: list[str] = []
        self.warnings: list[str] = []

    def packages(self) -> None:
        names = PACKAGES[str(self.system.family)]
        wanted = (names["rdma"] if self.needs.uses_rdma else []) + (
            names["iscsi"] if self.needs.attaches_by_iscsi else []
        )
        self._install(wanted)

    def modules(self, extra: Sequence[str]) -> None:
        system = self.system
        required = [*self.needs.required_modules(), *(name.replace("-", "_") for name in extra)]
        wanted = list(dict.fromkeys(required + self.needs.optional_modules()))
        missing = [name for name in wanted if not system.module_exists(name)]
        # Ubuntu's kernels for clouds keep these modules in a package of their own.
        if "ubuntu" in system.distributions:
            is_new = self._extra_modules(set(wanted) & {*required, "nvme_tcp"})
            missing = [name for name in missing if not system.module_exists(name)]
            if is_new and self.check_mode:
                missing = []
        if lacking := [name for name in missing if name in required]:
            raise HostError(
                f"Linux {system.kernel} lacks {', '.join(lacking)}: install its modules, or reboot"
            )
        wanted = [name for name in wanted if name not in missing]
        self._file(BOOT_MODULES, wanted)
        if unloaded := [name for name in wanted if not system.module_is_loaded(name)]:
            self.command(f"load {', '.join(unloaded)}", "modprobe", "--all", "--", *unloaded)

    def kernel_arguments(self, native_multipath: bool) -> None:
        """Adds the arguments whose effect the running kernel lacks. None is ever taken away."""
        system, wanted = self.system, []
        running = system.read("/proc/cmdline").split()
        switch = system.read("/sys/module/nvme_core/parameters/multipath").strip()
        if native_multipath and self.needs.attaches and switch == "N":
            if "nvme_core.multipath=Y" in running:
                raise HostError(
                    "a later kernel argument overrides nvme_core.multipath=Y: remove it, and reboot"
                )
            wanted += ["nvme_core.multipath=Y"]
            self.reboot_reasons.append("native NVMe multipath is off")
        if self.needs.iommu and not system.has_iommu:
            if not system.has_dormant_iommu or "intel_iommu=on" in running:
                raise HostError(f"the host has no working IOMMU: {NO_IOMMU_REMEDY}")
            # With passthrough, the devices that stay with the kernel are not slowed.
            wanted += ["intel_iommu=on", "iommu=pt"]
            self.reboot_reasons.append("the IOMMU is off")
        if wanted and system.family == "debian":
            self._add_by_update_grub(wanted)
        elif wanted:
            self._add_by_grubby(wanted)

    def huge_pages(self, mib: int) -> None:
        system, pages, path = self.system, (mib + 1) // 2, "/etc/tmpfiles.d/basalt-hugepages.conf"
        if pages == 0:
            self._file(path, [])
            return
        total = re.search(r"MemTotal: *(\d+)", system.read("/proc/meminfo"))
        if pages < 0 or (total and mib * 1024 > int(total[1]) * 0.9):
            raise HostError(f"basalt_hugepages_mib is {mib}: choose between 0 and 90 % of the host's memory")
        if not system.path(HUGE_PAGES).exists():
            raise HostError("this kernel has no huge pages of 2 MiB: set basalt_hugepages_mib to 0")
        before = int(system.read(HUGE_PAGES))
        own = system.read(path).split()[-1:]
        # Somebody else reserves more, and may need them.
        is_foreign = before > pages and own != [str(before)]
        if own or not is_foreign:
            self._file(path, [f"w {HUGE_PAGES} - - - - {pages}"])
        if before == pages or is_foreign:
            return
        self._change(f"reserve {pages} huge pages", lambda: system.path(HUGE_PAGES).write_text(f"{pages}\n"))
        if not self.check_mode and int(system.read(HUGE_PAGES)) < pages:
            self.reboot_reasons.append("memory is too fragmented for the huge pages")

    def io_uring(self) -> None:
        """Allows io_uring to privileged processes where nobody may use it, as on RHEL."""
        switch = self.system.path("/proc/sys/kernel/io_uring_disabled")
        if (self.needs.is_node or self.needs.platform == "kubernetes") and self.system.read(switch) == "2\n":
            self._file("/etc/sysctl.d/99-zz-basalt.conf", ["kernel.io_uring_disabled = 1"])
            self._change("allow io_uring to privileged processes", lambda: switch.write_text("1\n"))

    def limits(self) -> None:
        """Lets login sessions lock memory. Basalt's units and pods have limits of their own."""
        users = ["root", "*"] if self.needs.uses_rdma else ["root"] if self.needs.iommu else []
        self._file("/etc/security/limits.d/90-basalt.conf", [f"{user} - memlock unlimited" for user in users])

    def iscsi(self, multipath_settings: str) -> None:
        if not self.needs.attaches_by_iscsi:
            return
        # RHEL's multipathd does not start without this file. It leaves disks with one path alone.
        if self.system.family == "rhel" and not self.system.path("/etc/multipath.conf").exists():
            self._file("/etc/multipath.conf", ["defaults {", "\tfind_multipaths yes", "}"])
        units = self._units(["iscsid", "multipathd"])
        # Like the CSI driver, this leaves an administrator's changes alone.
        path = "/etc/multipath/conf.d/basalt.conf"
        if not self.system.path(path).exists():
            self._replace(path, multipath_settings)
            if units["multipathd"]["ActiveState"] == "active":
                self.command("reload multipathd", "systemctl", "reload", "multipathd.service")
        for name, unit in units.items():
            self._start(name, unit)

    def time_sync(self) -> None:
        units = self._units(TIME_SERVICES)
        if any(unit["ActiveState"] == "active" for unit in units.values()):
            return
        installed = [name for name in TIME_SERVICES[:3] if units[name]["LoadState"] == "loaded"]
        if installed:
            self._start(installed[0], units[installed[0]])
        else:
            self._install(["chrony"])
            name = "chrony" if self.system.family == "debian" else "chronyd"
            self._start(name, self._units([name])[name])

    def _add_by_update_grub(self, wanted: list[str]) -> None:
        menu = self.system.read("/boot/grub/grub.cfg")
        if not menu:
            raise HostError(f"the host does not boot by GRUB: add {' '.join(wanted)} to its kernel arguments")
        earlier = re.search(r'\$GRUB_CMDLINE_LINUX (.*)"', self.system.read(GRUB_SETTINGS))
        arguments = " ".join(dict.fromkeys((earlier[1].split() if earlier else []) + wanted))
        self._file(GRUB_SETTINGS, [f'GRUB_CMDLINE_LINUX="$GRUB_CMDLINE_LINUX {arguments}"'])
        if not set(wanted) <= set(menu.split()):
            self.command(f"boot with {arguments}", "update-grub")

    def _add_by_grubby(self, wanted: list[str]) -> None:
        entry = re.search(r'^args="(.*)"$', self.system.run("grubby", "--info=DEFAULT"), re.M)
        if not set(wanted) <= set(entry[1].split() if entry else []):
            arguments = " ".join(wanted)
            self.command(f"boot with {arguments}", "grubby", "--update-kernel=ALL", f"--args={arguments}")

    def _extra_modules(self, needed: set[str]) -> bool:
        """Gives the running, the next and future kernels their modules. True if the running one gains."""
        system, own = self.system, extra_package(self.system.kernel)
        is_new = not all(map(system.module_exists, needed)) and self._install([own])
        installed = self._debian_packages()
        if needed and (is_new or own in installed or needed - system.modules_of(next_kernel(system))):
            absent = [name for name in following_packages(installed) if name not in installed]
            if absent and not self.check_mode and not any(map(self._is_available, absent)):
                system.succeeds("apt-get", "update")
            self._install([name for name in absent if self._is_available(name)])
        # A metapackage may have brought a newer kernel.
        kernel = next_kernel(system)
        if kernel != system.kernel and needed - system.modules_of(kernel):
            self._install([extra_package(kernel)])
        return is_new

    def _is_available(self, package: str) -> bool:
        return f"Package: {package}" in self.system.execute(["apt-cache", "show", package])[1].splitlines()

    def _debian_packages(self) -> list[str]:
        # A package may have been renamed, and then provides its old name.
        table = self.system.run(
            "dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Provides}\n"
        )
        return " ".join(re.findall(r"^installed (.*)", table, re.M)).replace(",", " ").split()

    def _install(self, packages: list[str]) -> bool:
        """Installs the packages that are missing. Returns true if there were any."""
        system = self.system
        if not packages:
            return False
        if system.family == "debian":
            installed = self._debian_packages()
            missing = [name for name in packages if name not in installed]
            install = [
                "apt-get",
                "-o",
                "DPkg::Lock::Timeout=600",
                "install",
                "--yes",
                "--no-install-recommends",
            ]
        else:
            missing = [name for name in packages if not system.succeeds("rpm", "-q", "--whatprovides", name)]
            install = ["dnf", "install", "--assumeyes"]
        if missing and system.family == "debian" and not self.check_mode:
            # One broken source fails this, and the installation then tells whether that matters.
            system.succeeds("apt-get", "update")
        if missing:
            self.command(f"install {', '.join(missing)}", *install, *missing)
        return bool(missing)

    def _units(self, names: list[str]) -> dict[str, dict[str, str]]:
        properties = "--property=LoadState,ActiveState,UnitFileState"
        blocks = self.system.run("systemctl", "show", properties, *(f"{name}.service" for name in names))
        states = [dict(re.findall(r"^(\w+)=(.*)$", block, re.M)) for block in blocks.strip().split("\n\n")]
        return dict(zip(names, states))

    def _start(self, name: str, unit: dict[str, str]) -> None:
        if unit.get("UnitFileState") not in ("enabled", "static"):
            self.command(f"enable {name}", "systemctl", "enable", f"{name}.service")
        if unit["ActiveState"] != "active" and not self.system.is_container:
            self.command(f"start {name}", "systemctl", "start", f"{name}.service")

    def _file(self, name: str, lines: list[str]) -> None:
        """Makes a file of ours hold these lines. Without lines, it is removed."""
        self._replace(name, HEADER + "".join(f"{line}\n" for line in lines) if lines else "")

    def _replace(self, name: str, text: str) -> None:
        path, before = self.system.path(name), self.system.read(name)
        if before == text:
            return
        self.changes.append(f"{'write' if text else 'remove'} {name}")
        self.diffs.append({"before_header": name, "after_header": name, "before": before, "after": text})
        if self.check_mode:
            return
        if not text:
            path.unlink()
            return
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        partial = path.with_name(f".{path.name}.partial")
        with partial.open("w") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)

    def command(self, description: str, *argv: str) -> None:
        self._change(description, lambda: self.system.run(*argv))

    def _change(self, description: str, action: Callable[[], object]) -> None:
        self.changes.append(description)
        self.diffs.append({"prepared": description})
        if not self.check_mode:
            action()
