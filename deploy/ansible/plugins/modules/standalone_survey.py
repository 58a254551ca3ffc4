#!/usr/bin/python
"""Read what a host has of a cluster without Kubernetes."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_survey
short_description: Read what a host has of a cluster without Kubernetes
description:
  - Changes nothing. Members also report the state of the cluster, if the control plane answers.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  host:
    description: Inventory name.
    type: str
    required: true
  name:
    description: Name in Basalt.
    type: str
    required: true
  address:
    description: IP address.
    type: str
    required: true
  pools:
    description: Pools of the inventory.
    type: list
    elements: "dict"
    default: []
  asks:
    description: Whether a host without a member asks the control plane too.
    type: bool
    default: false
  patience:
    description: Seconds for which the control plane must be waited for.
    type: int
    default: 0
author: The Basalt authors
"""

import hashlib
import json
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.host_disks import cache_disks
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    AUTHORITY,
    CLI_CONFIG,
    CONTROL,
    ETC,
    SERVICES,
    STATE,
    BasaltError,
    Json,
    ask,
    attempt,
    configured_name,
    daemon_cluster,
    examine,
    finish,
    installed,
    member_cordon,
    member_identity,
    own_cordons,
    read,
    run,
    wait_for_cluster,
)

OPTIONS: dict[str, Json] = {
    "host": {"type": "str", "required": True},
    "name": {"type": "str", "required": True},
    "address": {"type": "str", "required": True},
    "pools": {"type": "list", "elements": "dict", "default": []},
    "asks": {"type": "bool", "default": False},
    "patience": {"type": "int", "default": 0},
}


def converge(params: Json, _check_mode: bool) -> Json:
    if not shutil.which("dpkg-query") or not Path("/run/systemd/system").exists():
        raise BasaltError("a cluster without Kubernetes needs Debian or Ubuntu, with systemd")
    for pool in params["pools"]:
        disks = pool.get("disks")
        if not isinstance(disks, list) or not all(isinstance(d, str) for d in disks):
            raise BasaltError(f"each pool needs a list of disks; found {pool}")
    packages, member = installed(), member_identity()
    cluster, silence = None, None
    if "basalt-cli" in packages and CLI_CONFIG.exists() and (member or params["asks"]):
        if params["patience"]:
            wait_for_cluster(params["patience"])
        try:
            cluster = cluster_state()
        except BasaltError as error:
            silence = str(error)
    authority = read(AUTHORITY / "ca.crt") if (AUTHORITY / "ca.key").exists() else None
    survey = {
        **{key: params[key] for key in ("host", "name", "address", "pools")},
        "architecture": run("dpkg", "--print-architecture").strip(),
        "packages": packages,
        "member": member,
        "highest_member_id": highest_member_id(member) if "basalt-control" in packages else 0,
        "daemon_cluster": daemon_cluster(),
        "cluster_name": (read(STATE / "control/cluster-name") or "").strip() or None,
        "configured_name": configured_name(),
        "disks": {
            path: examine(path) for pool in params["pools"] for path in pool["disks"] + cache_disks(pool)
        },
        "authority": hashlib.sha256(authority.encode()).hexdigest() if authority else None,
        "has_certificates": any(ETC.glob("tls/*/tls.crt")),
        "services": [service_state(kind, params, member, packages) for kind in SERVICES],
        "cluster": cluster,
        "silence": silence,
    }
    return {"changed": False, "survey": survey}


def cluster_state() -> Json:
    members = ask("members", deadline_s=10)
    nodes = [
        {
            **{key: node[key] for key in ("name", "address", "status")},
            "pools": [
                {"name": pool["name"], "id": pool["id"], "disks": [disk["path"] for disk in pool["disks"]]}
                for pool in node["pools"]
            ],
        }
        for node in ask("nodes")["nodes"]
    ]
    return {"members": members["members"], "leader": members["leader"], "nodes": nodes}


def highest_member_id(member: Json | None) -> int:
    """Returns the highest id that this member's log has ever listed; 0 if the program cannot tell."""
    if not member or not member["has_log"]:
        return 0
    name = (read(STATE / "control/cluster-name") or "").strip()
    # The command needs a complete configuration, and opens no port.
    unused = [f"--{kind}-listen=127.0.0.1:1" for kind in ("api", "peer", "metrics")]
    flags = [f"--member-id={member['member']}", f"--cluster-name={name}", f"--data-dir={STATE}/control"]
    done = attempt(
        str(CONTROL.program), "inspect", "--insecure-plaintext", "--log-filter=off", *flags, *unused
    )
    log = json.loads(done.stdout).get("log") if done.returncode == 0 else None
    return int(log["highestMemberId"] or 0) if log else 0


def service_state(kind: str, params: Json, member: Json | None, packages: dict[str, str]) -> Json:
    service, member_id = SERVICES[kind], member["member"] if member else 0
    cordon = member_cordon(member_id) if service is CONTROL else params["name"]
    return {
        "host": params["host"],
        "name": params["name"],
        "service": kind,
        "member": member_id,
        "version": packages.get(f"basalt-{kind}"),
        "is_enabled": service.show()["UnitFileState"] == "enabled",
        "runs": service.pid() != 0,
        "is_outdated": service.is_outdated(),
        "is_held": cordon in own_cordons(),
    }


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
