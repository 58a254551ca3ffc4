#!/usr/bin/python
"""Connect a host to volumes and mount them, or undo that."""

from __future__ import annotations

DOCUMENTATION = r"""
module: connect_volumes
short_description: Connect a host to volumes and mount them, or undo that
description:
  - A device is formatted only if all of it reads as zeroes, or if its thin volume was never written.
  - Only the role C(connect) uses this module, and its options may change.
options:
  volumes:
    description: Entries of C(basalt_volumes).
    type: list
    elements: "dict"
    required: true
  known:
    description: The volumes that exist, as C(connect_access) returns them.
    type: dict
    required: true
  seeds:
    description: Listeners of all nodes.
    type: list
    elements: "str"
    required: true
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
author: The Basalt authors
"""

import json
import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.connect_mounts import Mount, device_of, users_of
from ansible_collections.basalt.storage.plugins.module_utils.connect_options import VOLUME
from ansible_collections.basalt.storage.plugins.module_utils.connect_paths import (
    MEMORY,
    UNIT,
    VOLUMES,
    controllers,
    has_multipath,
    host_identity,
    parse_endpoint,
)
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    BasaltError,
    Json,
    finish,
    read,
    run,
    wait_until,
    write,
)

OPTIONS: dict[str, Json] = {
    "volumes": {"type": "list", "elements": "dict", "required": True},
    "known": {"type": "dict", "required": True},
    "seeds": {"type": "list", "elements": "str", "required": True},
    "timeout": {"type": "int", "required": True},
}
OPTIONS["volumes"]["options"] = VOLUME


def converge(params: Json, check_mode: bool) -> Json:
    names = [entry["name"] for entry in params["volumes"]]
    for name in names:
        if not re.fullmatch(r"[a-z0-9][-a-z0-9.]*", name) or names.count(name) > 1:
            raise BasaltError(f"{name!r} is no name of a volume, or is listed twice")
    steps: list[str] = []
    for entry in sorted(params["volumes"], key=lambda entry: entry["state"] == "connected"):
        if entry["state"] == "connected":
            done = connect(entry, params["known"][entry["name"]], params, check_mode)
        else:
            done = disconnect(
                entry["name"], params["known"].get(entry["name"]), params["timeout"], check_mode
            )
        steps += [f"{entry['name']}: {step}\n" for step in done]
    return {"changed": bool(steps), "diff": {"before": "", "after": "".join(steps)}}


def record_of(name: str) -> tuple[Path, Json | None]:
    path = VOLUMES / f"{name}.json"
    return path, json.loads(read(path) or "null")


def rule_of(name: str) -> Path:
    return Path(f"/etc/udev/rules.d/70-basalt-{name}.rules")


def connect(entry: Json, volume: Json, params: Json, check_mode: bool) -> list[str]:
    name, link = entry["name"], Path("/dev/basalt", entry["name"])
    path, old = record_of(name)
    if old and old["uuid"] != volume["uuid"]:
        raise BasaltError(f"this host is connected to an earlier volume named {name}: disconnect that first")
    if volume["replicas"] > 1 and Path("/sys/module/nvme_core").exists() and not has_multipath():
        raise BasaltError(
            f"volume {name} has replicas, which need multipath: boot with nvme_core.multipath=Y"
        )
    mount = Mount(name, entry, volume) if entry["mount"] else None
    seeds = sorted(parse_endpoint(seed) for seed in params["seeds"])
    record = {"nqn": volume["nqn"], "uuid": volume["uuid"], "seeds": seeds, "connected": True}
    match = f'SUBSYSTEM=="block", ENV{{DEVTYPE}}=="disk", ATTR{{uuid}}=="{volume["uuid"]}"'
    rule = f'{match}, SYMLINK+="basalt/{name}"\n'
    files = {rule_of(name): rule, path: json.dumps(record) + "\n"}
    due = {file: text for file, text in files.items() if read(file) != text}
    steps = [f"write {file}" for file in due]
    if not check_mode:
        for file, text in due.items():
            write(file, text)
        if due or not link.exists():
            run("udevadm", "control", "--reload")
            if device := device_of(volume["uuid"]):
                run("udevadm", "trigger", str(device))
        wait_for_paths(name, volume, link, params["timeout"])
    steps += Mount.remove(name, check_mode, keep=mount)
    return steps + (mount.converge(check_mode) if mount else [])


def wait_for_paths(name: str, volume: Json, link: Path, timeout_s: int) -> None:
    def left() -> str | None:
        own = controllers(volume["nqn"], host_identity()[0])
        live = {controller.address for controller in own if controller.is_live}
        # Replicas may have moved since the control plane was asked.
        if len(live) < max(1, len(volume["paths"])):
            return (
                f"{sorted(live)} of {volume['paths']} are connected; see `journalctl -u {UNIT}`. If the nodes"
                " have firewalls, run the playbook prepare, which opens them to this host"
            )
        return None if link.exists() else f"udev has not made {link}"

    wait_until(f"volume {name} has all its paths", timeout_s, left)


def disconnect(name: str, volume: Json | None, timeout_s: int, check_mode: bool) -> list[str]:
    path, record = record_of(name)
    if not record:
        # The role takes the host's access away next, which would cut off a mounted file system.
        if volume and (device := device_of(volume["uuid"])):
            raise BasaltError(
                f"volume {name} is {device}, which this role has not connected: end its use, and run"
                f" `nvme disconnect --nqn {volume['nqn']}` first"
            )
        return []
    steps = [*Mount.remove(name, check_mode), "disconnect"]
    if check_mode:
        return steps
    if device := device_of(record["uuid"]):
        # udev opens a device for a moment after each change.
        wait_until(f"nothing uses {device}", min(timeout_s, 5), lambda: users_of(device))
    write(path, json.dumps({**record, "connected": False}))
    # The service may be about to connect a path.
    run("systemctl", "try-restart", UNIT)
    for controller in controllers(record["nqn"], host_identity()[0]):
        controller.set("delete_controller", "1")
    for file in (rule_of(name), MEMORY / path.name, path):
        file.unlink(missing_ok=True)
    return steps


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
