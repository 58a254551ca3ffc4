"""Ubuntu's packages of further kernel modules, which an upgrade of the kernel leaves behind."""

from __future__ import annotations

import re

from .host_system import HostError, System

BOOT_MODULES = "/etc/modules-load.d/basalt.conf"


def extra_package(kernel: str) -> str:
    return f"linux-modules-extra-{kernel}"


def following_packages(installed: list[str]) -> list[str]:
    """Names the metapackages that would bring the further modules with each future kernel.

    Ubuntu's linux-meta sources pair linux-image-aws with linux-modules-extra-aws, and linux-image-virtual
    with linux-image-extra-virtual, also with a suffix such as -lts-24.04. Not every flavour has such a pair.
    """
    images = (re.fullmatch(r"linux-image-(?!extra-|unsigned-)([a-z].*)", name) for name in installed)
    flavours = sorted({image[1] for image in images if image})
    return [f"linux-image-extra-{it}" if it.startswith("virtual") else extra_package(it) for it in flavours]


def next_kernel(system: System) -> str:
    """Returns the newest installed kernel, which GRUB boots by default."""
    names = [path.name for path in system.entries("/boot")]
    kernels = [name.partition("-")[2] for name in names if name.startswith("vmlinuz-")]
    return max([system.kernel, *kernels], key=lambda name: [int(part) for part in re.findall(r"\d+", name)])


def check_next_kernel(system: System) -> None:
    """Fails if a reboot would take away a module that Basalt uses."""
    if "ubuntu" not in system.distributions or system.is_container:
        return
    used = set(system.read(BOOT_MODULES).splitlines())
    used.update(name for name in ("nvme_tcp", "nvme_rdma") if system.module_is_loaded(name))
    kernel = next_kernel(system)
    if lost := sorted((used & system.modules_of(system.kernel)) - system.modules_of(kernel)):
        raise HostError(
            f"the host would boot Linux {kernel}, which lacks {', '.join(lost)}: run the playbook "
            f"basalt.storage.prepare, or install {extra_package(kernel)}"
        )
