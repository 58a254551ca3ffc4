#!/usr/bin/python
"""Install packages of Basalt."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_packages
short_description: Install packages of Basalt
description:
  - No service is started or restarted.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  versions:
    description: Version of each package.
    type: dict
    required: true
  files:
    description: Package files on the host, which are deleted afterwards. Without any, apt is asked.
    type: list
    elements: "str"
    default: []
author: The Basalt authors
"""

import fcntl
import os
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    BasaltError,
    Json,
    attempt,
    finish,
    installed,
    run,
    wait_until,
)

OPTIONS: dict[str, Json] = {
    "versions": {"type": "dict", "required": True},
    "files": {"type": "list", "elements": "str", "default": []},
}
# Time for which another user of dpkg, such as unattended-upgrades, is waited for.
LOCK_TIMEOUT_S = 300
# File that each user of dpkg locks first. DPKG_FRONTEND_LOCKED says that the caller has it (dpkg(1)).
FRONTEND_LOCK = "/var/lib/dpkg/lock-frontend"


def converge(params: Json, check_mode: bool) -> Json:
    present = installed()
    missing = {name: version for name, version in params["versions"].items() if present.get(name) != version}
    if missing and not check_mode:
        if params["files"]:
            install_files(params["files"])
        else:
            install_from_repository(missing)
        run("systemctl", "daemon-reload")
    return {"changed": bool(missing), "diff": {"before": present, "after": {**present, **missing}}}


def install_files(files: list[str]) -> None:
    lock = os.open(FRONTEND_LOCK, os.O_RDWR | os.O_CREAT, 0o640)

    def left() -> str | None:
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return f"another process has locked {FRONTEND_LOCK}"
        return None

    try:
        wait_until("dpkg is free", LOCK_TIMEOUT_S, left)
        run("env", "DPKG_FRONTEND_LOCKED=1", "dpkg", "--force-confold", "--install", *files)
    finally:
        os.close(lock)
    for file in files:
        Path(file).unlink()


def install_from_repository(versions: dict[str, str]) -> None:
    # A repository of somebody else may be down; the installation says whether that matters.
    attempt("apt-get", "update")
    options = ["-o", "Dpkg::Options::=--force-confold", "-o", f"DPkg::Lock::Timeout={LOCK_TIMEOUT_S}"]
    wanted = [f"{name}={version}" for name, version in versions.items()]
    try:
        run("apt-get", "install", "--yes", "--allow-downgrades", *options, "--", *wanted)
    except BasaltError as error:
        remedy = "Give the hosts a repository with these packages, or set basalt_package_dir"
        raise BasaltError(f"{error}. {remedy}") from error


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
