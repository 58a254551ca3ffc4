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
    def left() -> str | None:
        try:
            run("dpkg", "--force-confold", "--install", *files)
        except BasaltError as error:
            if "locked by another process" in str(error):
                return str(error)
            raise
        return None

    wait_until("dpkg is free", LOCK_TIMEOUT_S, left)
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
