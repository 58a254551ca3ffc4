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
  key:
    description: DH-HMAC-CHAP key of the host; empty if it cannot authenticate.
    type: str
    default: ""
  addresses:
    description: Addresses to which a host without a key is bound.
    type: list
    elements: "str"
    default: []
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
    "key": {"type": "str", "default": "", "no_log": True},
    "addresses": {"type": "list", "elements": "str", "default": []},
    "volumes": {"type": "list", "elements": "dict", "required": True},
    "allow": {"type": "bool", "required": True},
}
OPTIONS["volumes"]["options"] = VOLUME
# Starts of the names of `kubectl basalt verify` and `perf`, which hold no file system.
TOOLS = ("nqn.2026-01.storage.basalt:host:kubectl-basalt", "nqn.2026-01.storage.basalt:run:")


def converge(params: Json, check_mode: bool) -> Json:
    if not CLI_CONFIG.exists():
        raise BasaltError(f"basalt_admin_host has no {CLI_CONFIG}: name a host of a standalone cluster")
    nqn, allow = params["nqn"], params["allow"]
    known = {volume["name"]: volume for volume in ask("volumes")["volumes"] if volume["phase"] != "Released"}
    entries = [entry for entry in params["volumes"] if (entry["state"] == "connected") == allow]
    if allow:
        for entry in entries:
            check(entry, known.get(entry["name"]), nqn)
    before, after = {}, {}
    for volume in (known[entry["name"]] for entry in entries if entry["name"] in known):
        name, hosts, mode = volume["name"], hosts_of(volume), ["--dry-run"] if check_mode else []
        if not allow and nqn in hosts:
            ask("change", "volume", name, f"--deny-host={nqn}", *mode)
            before[name], after[name] = hosts, [host for host in hosts if host != nqn]
        elif allow and (words := flags(volume, params)):
            answer = ask("volume", "hosts", name, *words, *mode, text=params["key"])
            if answer["changed"]:
                before[name], after[name] = answer["before"], [it["host"] for it in answer["hosts"]]
    named = [entry["name"] for entry in params["volumes"]]
    nodes = ask("nodes")["nodes"] if allow else []
    return {
        "changed": bool(after),
        "diff": {"before": before, "after": after},
        "volumes": {name: describe(known[name]) for name in named if name in known},
        "seeds": [address for node in nodes for address in node["endpoints"]],
    }


def hosts_of(volume: Json) -> list[str]:
    return list(volume.get("hosts") or volume["allowedHosts"])


def flags(volume: Json, params: Json) -> list[str]:
    """Returns the flags of `volume hosts` that admit the host; none if it stays as it is."""
    nqn = params["nqn"]
    # A host that was admitted by name may have connected without a key, and would lose its mount.
    if {nqn, "*"} & set(volume["allowedHosts"]):
        return []
    if params["key"]:
        return [f"--allow={nqn}", "--key-file=/dev/stdin"]
    if not params["addresses"]:
        raise BasaltError("the host cannot authenticate, and has no address: set basalt_connect_addresses")
    return [f"--allow={nqn}@{address}" for address in params["addresses"]]


def check(entry: Json, volume: Json | None, nqn: str) -> None:
    name = entry["name"]
    if not volume:
        raise BasaltError(f"there is no volume {name!r}: create it first, as with the module basalt_volume")
    if entry["shared"] and entry["mount"] and not volume["readOnly"]:
        raise BasaltError(
            f"volume {name} is shared, and two hosts that mount {entry['fstype']} destroy it: leave out"
            " `mount`, or make the volume read-only"
        )
    others = [host for host in hosts_of(volume) if host != nqn and not host.startswith(TOOLS)]
    is_new = nqn not in hosts_of(volume)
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
