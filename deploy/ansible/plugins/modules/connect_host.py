#!/usr/bin/python
"""Give a host its NVMe identity and key, its driver and the service that keeps its paths."""

from __future__ import annotations

DOCUMENTATION = r"""
module: connect_host
short_description: Give a host its NVMe identity, its driver and the service that keeps its paths
description:
  - An existing host NQN or key is kept.
  - Only the role C(connect) uses this module, and its options may change.
options:
  agent:
    description: Source of the service's program.
    type: str
    required: true
  connects:
    description: Whether any volume is to be connected. If not, nothing is installed.
    type: bool
    required: true
author: The Basalt authors
"""

import base64
import json
import re
import secrets
import shutil
import sys
import uuid
import zlib
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.connect_paths import (
    FABRICS,
    KEY,
    UNIT,
    can_authenticate,
    host_identity,
)
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    BasaltError,
    Json,
    attempt,
    finish,
    read,
    run,
    write,
)

OPTIONS: dict[str, Json] = {
    "agent": {"type": "str", "required": True},
    "connects": {"type": "bool", "required": True},
}
PROGRAM = Path("/usr/local/libexec/basalt-connect")
UNIT_TEXT = f"""\
[Unit]
Description=Paths to Basalt volumes
Wants=network-online.target
After=network-online.target

[Service]
ExecStartPre=-/sbin/modprobe nvme-tcp
ExecStart={sys.executable} -I {PROGRAM}
Restart=always
RestartSec=5
StateDirectory=basalt-connect
ProtectSystem=strict
ProtectHome=read-only
NoNewPrivileges=yes

[Install]
WantedBy=multi-user.target
"""


def converge(params: Json, check_mode: bool) -> Json:
    known = (read(Path("/etc/nvme/hostnqn")) or "").strip()
    if not params["connects"]:
        return {"changed": False, "nqn": known}
    nqn = known or f"nqn.2014-08.org.nvmexpress:uuid:{uuid.uuid4()}"
    if not re.fullmatch(r"nqn\.[!-+\--~]+", nqn):
        raise BasaltError(f"/etc/nvme/hostnqn must hold one NQN without a comma; it has {nqn!r}")
    loads = not (FABRICS.exists() and Path("/sys/module/nvme_tcp").exists())
    if loads and (
        not shutil.which("modprobe")
        or attempt("modprobe", *["--dry-run"] * check_mode, "nvme-tcp").returncode
    ):
        raise BasaltError(
            "the kernel module nvme-tcp cannot be loaded: install it (on Ubuntu, linux-modules-extra)"
        )
    wanted = {PROGRAM: params["agent"], Path("/etc/systemd/system", UNIT): UNIT_TEXT}
    if not known:
        wanted[Path("/etc/nvme/hostnqn")] = f"{nqn}\n"
    if not (read(Path("/etc/nvme/hostid")) or "").strip():
        wanted[Path("/etc/nvme/hostid")] = f"{host_identity(nqn)[1]}\n"
    due = {path: text for path, text in wanted.items() if read(path) != text}
    diff = [
        {"after_header": str(path), "before": read(path) or "", "after": text} for path, text in due.items()
    ]
    state = run("systemctl", "show", "--property=ActiveState,UnitFileState", UNIT).split()
    starts = bool(due) or sorted(state) != ["ActiveState=active", "UnitFileState=enabled"]
    if starts and not check_mode:
        for path, text in due.items():
            write(path, text)
        run("systemctl", "enable", UNIT)
        # The kernel holds the connections, so they outlast the restart.
        run("systemctl", "restart", UNIT)
    is_keyless = not KEY.exists()
    if is_keyless and not check_mode:
        write(KEY, f"{new_key()}\n", 0o600)
    return {
        "changed": starts or loads or is_keyless,
        "diff": diff,
        "nqn": nqn,
        "key_file": str(KEY) if KEY.exists() and can_authenticate() else "",
        "addresses": addresses(),
    }


def new_key() -> str:
    """Returns a key in the form of `nvme gen-dhchap-key` (dataplane/nvmf/nvmf-auth/src/secret.rs)."""
    key = secrets.token_bytes(32)
    return f"DHHC-1:00:{base64.b64encode(key + zlib.crc32(key).to_bytes(4, 'little')).decode()}:"


def addresses() -> list[str]:
    """Returns the addresses from which this host may reach another."""
    found = [it for link in json.loads(run("ip", "-json", "address")) for it in link.get("addr_info", [])]
    return sorted({it["local"] for it in found if it.get("scope") == "global"})


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
