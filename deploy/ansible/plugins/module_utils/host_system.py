"""Read access to a host's operating system, for the checks and the preparation of hosts."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

ENVIRONMENT = {"LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}


class HostError(Exception):
    """Failure whose message has the cause and the remedy."""


class System:
    """Files below `root`, and programs. `execute` returns the exit status, the output and the errors."""

    def __init__(self, root: Path, execute: Callable[[list[str]], tuple[int, str, str]]) -> None:
        self.root = root
        self.execute = execute

    @classmethod
    def of_module(cls, module: Any) -> System:
        def execute(argv: list[str]) -> tuple[int, str, str]:
            program = module.get_bin_path(argv[0])
            if not program:
                return 127, "", f"{argv[0]} is not installed"
            return module.run_command(
                [program, *argv[1:]], environ_update=ENVIRONMENT, expand_user_and_vars=False
            )

        return cls(Path("/"), execute)

    def path(self, name: str) -> Path:
        return self.root / name.lstrip("/")

    def read(self, name: str | Path) -> str:
        """Returns a file's text, or nothing if it cannot be read."""
        try:
            return (self.path(name) if isinstance(name, str) else name).read_text(errors="replace")
        except OSError:
            return ""

    def entries(self, name: str | Path) -> list[Path]:
        """Returns a folder's entries, or none if it cannot be listed."""
        try:
            return sorted((self.path(name) if isinstance(name, str) else name).iterdir())
        except OSError:
            return []

    def succeeds(self, *argv: str) -> bool:
        return self.execute(list(argv))[0] == 0

    def run(self, *argv: str) -> str:
        """Returns the output of a program that must succeed."""
        status, output, errors = self.execute(list(argv))
        if status != 0:
            raise HostError(f"`{' '.join(argv)}` failed: {(errors or output).strip()[-2000:]}")
        return output

    @cached_property
    def distributions(self) -> list[str]:
        """The distribution's ID, then those that it derives from (os-release(5))."""
        fields = dict(re.findall(r"""^(ID|ID_LIKE)=["']?([^"'\n]*)""", self.read("/etc/os-release"), re.M))
        return f"{fields.get('ID', 'linux')} {fields.get('ID_LIKE', '')}".split()

    @property
    def family(self) -> str | None:
        """`debian`, `rhel`, or None for a distribution that is not supported."""
        if "debian" in self.distributions:
            return "debian"
        return "rhel" if {"rhel", "fedora"} & set(self.distributions) else None

    @property
    def is_container(self) -> bool:
        """True if the kernel and the clock belong to another machine."""
        return self.path("/run/systemd/container").exists()

    @property
    def kernel(self) -> str:
        return self.read("/proc/sys/kernel/osrelease").strip()

    @property
    def has_iommu(self) -> bool:
        return bool(self.entries("/sys/class/iommu"))

    @property
    def has_dormant_iommu(self) -> bool:
        """True if the firmware offers Intel's IOMMU, and Linux has not switched it on."""
        return not self.has_iommu and self.path("/sys/firmware/acpi/tables/DMAR").exists()

    def module_is_loaded(self, name: str) -> bool:
        return self.path(f"/sys/module/{name}").exists() or name in self._modules("modules.builtin")

    def module_exists(self, name: str) -> bool:
        return self.module_is_loaded(name) or name in self._modules("modules.dep")

    def modules_of(self, kernel: str) -> set[str]:
        return self._modules("modules.builtin", kernel) | self._modules("modules.dep", kernel)

    def _modules(self, index: str, kernel: str = "") -> set[str]:
        lines = self.read(f"/lib/modules/{kernel or self.kernel}/{index}").splitlines()
        return {os.path.basename(line.partition(".ko")[0]).replace("-", "_") for line in lines}
