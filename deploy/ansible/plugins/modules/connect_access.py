#!/usr/bin/python
"""Allow a host on its volumes, or take that back."""

from __future__ import annotations

DOCUMENTATION = r"""
module: connect_access
short_description: Allow a host on its volumes, or take that back
description:
  - Runs on a host of the cluster.
  - Only the role C(connect) uses this module, and its options may change.
options:
  nqn:
    description: NQN of the host.
    type: str
    required: true
  volumes:
    description: Entries of C(basalt_volumes).
    type: list
    elements: "dict"
    required: true
  allow:
    description: Whether the connected volumes get the host, or the disconnected ones lose it.
    type: bool
    required: true
author: The Basalt authors
"""


from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.connect_options import VOLUME
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CLI_CONFIG,
    BasaltError,
    Json,
    ask,
    finish,
)

OPTIONS: dict[str, Json] = {
    "nqn": {"type": "str", "required": True},
    "volumes": {"type": "list", "elements": "dict", "required": True},
    "allow": {"type": "bool", "required": True},
}
OPTIONS["volumes"]["options"] = VOLUME
# Host of `kubectl basalt verify` and `perf`, which holds no file system.
TOOLS = "nqn.2026-01.storage.basalt:host:kubectl-basalt"


def converge(params: Json, check_mode: bool) -> Json:
    if not CLI_CONFIG.exists():
        raise BasaltError(f"basalt_admin_host has no {CLI_CONFIG}: name a host of a standalone cluster")
    nqn, allow = params["nqn"], params["allow"]
    known = {volume["name"]: volume for volume in ask("volumes")["volumes"] if volume["phase"] != "Released"}
    entries = [entry for entry in params["volumes"] if (entry["state"] == "connected") == allow]
    if allow:
        for entry in entries:
            check(entry, known.get(entry["name"]), nqn)
    hosts = {
        entry["name"]: known[entry["name"]]["allowedHosts"] for entry in entries if entry["name"] in known
    }
    due = {name: listed for name, listed in hosts.items() if (nqn in listed) != allow}
    after = {
        name: [*listed, nqn] if allow else [one for one in listed if one != nqn]
        for name, listed in due.items()
    }
    for name in [] if check_mode else due:
        ask("change", "volume", name, f"--{'allow' if allow else 'deny'}-host={nqn}")
    named = [entry["name"] for entry in params["volumes"]]
    nodes = ask("nodes")["nodes"] if allow else []
    return {
        "changed": bool(due),
        "diff": {"before": due, "after": after},
        "volumes": {name: describe(known[name]) for name in named if name in known},
        "seeds": [address for node in nodes for address in node["endpoints"]],
    }


def check(entry: Json, volume: Json | None, nqn: str) -> None:
    name = entry["name"]
    if not volume:
        raise BasaltError(f"there is no volume {name!r}: create it first, as with the module basalt_volume")
    if entry["shared"] and entry["mount"] and not volume["readOnly"]:
        raise BasaltError(
            f"volume {name} is shared, and two hosts that mount {entry['fstype']} destroy it: leave out"
            " `mount`, or make the volume read-only"
        )
    others = [host for host in volume["allowedHosts"] if host not in (nqn, TOOLS)]
    is_new = nqn not in volume["allowedHosts"]
    if others and (is_new or entry["mount"]) and not entry["shared"] and not volume["readOnly"]:
        raise BasaltError(
            f"volume {name} allows {', '.join(others)}, and two writers destroy a file system: disconnect the"
            " other host first, or set `shared: true` without `mount` if the hosts coordinate their writes"
        )


def describe(volume: Json) -> Json:
    return {
        **{key: volume[key] for key in ("nqn", "uuid", "replicas")},
        "read_only": volume["readOnly"],
        "is_unwritten": volume["thin"] and volume["usedBytes"] == 0 and not volume["source"],
        "paths": [[path["address"], path["port"]] for path in volume["paths"]],
    }


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
