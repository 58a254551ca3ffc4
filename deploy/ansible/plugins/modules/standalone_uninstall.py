#!/usr/bin/python
"""Remove Basalt from a host."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_uninstall
short_description: Remove Basalt from a host
description:
  - The disks of other clusters, and disks without a pool or its cache, are never written.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  stage:
    description: C(stop) only stops the services. C(leave) also deletes the state of a removed host.
    type: str
    required: true
    choices: ["stop", "uninstall", "leave"]
  wipe:
    description: Id of the cluster whose pools and state are destroyed, or C(none) for state alone.
    type: str
  disks:
    description: Disks of the inventory. The daemon's state adds those that it knows.
    type: list
    elements: "str"
    default: []
author: The Basalt authors
"""

import json
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.host_disks import cache_disks
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    AUTHORITY,
    CLI_CONFIG,
    CONTROL,
    DAEMON_STATE,
    DOWNLOADS,
    ETC,
    NODE,
    PACKAGES,
    RECORDS,
    STATE,
    Json,
    attempt,
    examine,
    finish,
    run,
)
from ansible_collections.basalt.storage.plugins.module_utils.standalone_drain import pool_on, wipe

OPTIONS: dict[str, Json] = {
    "stage": {"type": "str", "required": True, "choices": ["stop", "uninstall", "leave"]},
    "wipe": {"type": "str"},
    "disks": {"type": "list", "elements": "str", "default": []},
}
# Time for the requests of a stopped daemon to end.
WIPE_TIMEOUT_S = 30


def converge(params: Json, check_mode: bool) -> Json:
    gone = [service.unit for service in (NODE, CONTROL) if service.stop(check_mode)]
    if params["stage"] != "stop":
        if params["wipe"]:
            gone += wipe_disks(params["disks"], params["wipe"], check_mode)
        gone += purge(check_mode)
        gone += delete(paths(bool(params["wipe"]) or params["stage"] == "leave"), check_mode)
    return {"changed": bool(gone), "diff": {"before": "".join(f"{item}\n" for item in gone), "after": ""}}


def wipe_disks(disks: list[str], cluster: str, check_mode: bool) -> list[str]:
    disks = sorted({*disks, *known_disks()})
    found = {disk: pool_on(disk) for disk in disks if disk.startswith("/") or NODE.program.exists()}
    pools = {disk: ids[1] for disk, ids in found.items() if ids and ids[0] == cluster}
    caches = {disk: pool for disk in disks if (pool := examine(disk).get("cache_of", "")) in pools.values()}
    # Caches go first, because only the disks of their pools name the cluster.
    own = {**caches, **pools}
    if not check_mode:
        for disk, pool in own.items():
            wipe(disk, pool, WIPE_TIMEOUT_S)
    return [f"pool {pool} on {disk}" for disk, pool in own.items()]


def known_disks() -> list[str]:
    """Returns the disks of the daemon's last desired state (docs/internals/desired-state.md)."""
    stored, later = state_file("desired"), state_file("desired-delta")
    if later and later["base"] == stored.get("id"):
        stored = later["delta"]
    pools = stored.get("state", stored).get("pools", [])
    caches = [disk for pool in pools for disk in cache_disks(pool) + pool.get("former_cache", [])]
    return [disk["path"] for pool in pools for disk in pool["disks"]] + caches


def state_file(name: str) -> Json:
    try:
        return dict(json.loads((DAEMON_STATE / name).read_bytes()[16:]))
    except (OSError, ValueError):
        return {}


def purge(check_mode: bool) -> list[str]:
    listed = attempt(
        "dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\n", *PACKAGES
    ).stdout
    present = [line.split()[0] for line in listed.splitlines() if not line.endswith("not-installed")]
    if present and not check_mode:
        run("dpkg", "--purge", *present)
        run("systemctl", "daemon-reload")
    return present


def paths(with_state: bool) -> list[Path]:
    """Returns what is to be deleted. Files that serve as disks may lie beside the state, and stay."""
    settings = [CLI_CONFIG, ETC / "members", ETC / "tls", DOWNLOADS]
    settings += [path for service in (NODE, CONTROL) for path in (service.settings, service.staged)]
    # The folders themselves may be mount points.
    state = [path for folder in (STATE / "control", DAEMON_STATE) for path in folder.glob("*")]
    return [*settings, AUTHORITY, RECORDS, *state] if with_state else settings


def delete(candidates: list[Path], check_mode: bool) -> list[str]:
    present = [path for path in candidates if path.exists()]
    for path in [] if check_mode else present:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    return [str(path) for path in present]


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
