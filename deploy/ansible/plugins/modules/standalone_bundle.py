#!/usr/bin/python
"""Collect a host's part of a support bundle."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_bundle
short_description: Collect a host's part of a support bundle
description:
  - The archive has logs, settings and metrics, and no key.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  with_cluster:
    description: Whether to add the state of the control plane.
    type: bool
    default: false
  since:
    description: Age of the oldest log lines, such as C(24h).
    type: str
    required: true
author: The Basalt authors
"""

import re
import tarfile
import tempfile
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CLI_CONFIG,
    ETC,
    PACKAGES,
    SERVICES,
    BasaltError,
    Json,
    attempt,
    finish,
    read,
)

OPTIONS: dict[str, Json] = {
    "with_cluster": {"type": "bool", "default": False},
    "since": {"type": "str", "required": True},
}
LOG_LINES_MAX = 50_000
LOG_BYTES_MAX = 16 << 20


def converge(params: Json, _check_mode: bool) -> Json:
    if not re.fullmatch(r"\d+[smhd]", params["since"]):
        raise BasaltError("basalt_bundle_since must be a number with s, m, h or d, such as 24h")
    recent = (f"--since=-{params['since']}", f"--lines={LOG_LINES_MAX}", "--output=short-iso-precise")
    parts = {
        "kernel.log": output("journalctl", "--no-pager", "--dmesg", *recent),
        "system.txt": output("uname", "-a") + (read(Path("/etc/os-release")) or ""),
        "packages.txt": output("dpkg-query", "--show", *PACKAGES),
        "disks.txt": output("lsblk", "--output=NAME,SIZE,TYPE,MODEL,FSTYPE,MOUNTPOINT") + output("df", "-hl"),
        "certificates.txt": output("basalt-certificates", "show", *map(str, sorted(ETC.glob("tls/*")))),
    }
    for kind, service in SERVICES.items():
        if service.program.exists():
            parts[f"{kind}/journal.log"] = service.log(*recent)
            parts[f"{kind}/status.txt"] = output("systemctl", "status", "--lines=0", service.unit)
            parts[f"{kind}/settings.env"] = read(service.settings) or ""
            parts[f"{kind}/readyz.txt"] = service.get("/readyz")[1]
            parts[f"{kind}/metrics.txt"] = service.get("/metrics")[1]
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        if params["with_cluster"]:
            command = ("kubectl-basalt", f"--config={CLI_CONFIG}", "support-bundle", f"{root}/cluster.tar.gz")
            parts["cluster.txt"] = output(*command)
        for name, text in parts.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_bytes(text.encode()[-LOG_BYTES_MAX:])
        descriptor, path = tempfile.mkstemp(prefix="basalt-support-", suffix=".tar.gz")
        with open(descriptor, "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
            archive.add(root, arcname=".")
    return {"changed": False, "path": path}


def output(*argv: str) -> str:
    """Returns all that a program prints, or why it did not run."""
    try:
        done = attempt(*argv)
    except OSError as error:
        return f"{error}\n"
    return done.stdout + done.stderr


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
