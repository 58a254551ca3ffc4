#!/usr/bin/python
"""Issue the certificates of a cluster."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_certificates
short_description: Issue the certificates of a cluster
description:
  - Runs on the host of the authority, whose key never leaves it. The result has the keys of all other
    certificates, so the task needs C(no_log).
  - Only the role C(standalone) uses this module, and its options may change.
options:
  cluster:
    description: Name of the cluster.
    type: str
    required: true
  hosts:
    description: Surveys of the hosts.
    type: list
    elements: "dict"
    required: true
  nodes:
    description: Inventory names of the storage nodes.
    type: list
    elements: "str"
    required: true
  members:
    description: Members by host.
    type: dict
    required: true
  days:
    description: Lifetime of a certificate.
    type: int
    required: true
  renew_days:
    description: Days left at which a certificate is renewed.
    type: int
    required: true
author: The Basalt authors
"""

import json
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    AUTHORITY,
    BasaltError,
    Json,
    finish,
    read,
    run,
)

OPTIONS: dict[str, Json] = {
    "cluster": {"type": "str", "required": True},
    "hosts": {"type": "list", "elements": "dict", "required": True},
    "nodes": {"type": "list", "elements": "str", "required": True},
    "members": {"type": "dict", "required": True},
    "days": {"type": "int", "required": True},
    "renew_days": {"type": "int", "required": True},
}
PROGRAM = "basalt-certificates"


def converge(params: Json, check_mode: bool) -> Json:
    if not 0 <= params["renew_days"] < params["days"]:
        raise BasaltError("basalt_certificate_renew_days must be from 0 to below basalt_certificate_days")
    # In check mode the program or the authority may be missing; every certificate would be new then.
    can_issue = not check_mode or ((AUTHORITY / "ca.key").exists() and bool(shutil.which(PROGRAM)))
    changed = not can_issue or call(check_mode, "init", f"--cluster={params['cluster']}")["changed"]
    files: dict[str, Json] = {}
    for host in params["hosts"]:
        files[host["host"]] = {}
        for folder, arguments in identities(host, params).items():
            lifetime = (f"--days={params['days']}", f"--renew-days={params['renew_days']}")
            issued: Json = (
                call(check_mode, "issue", *lifetime, *arguments) if can_issue else {"changed": True}
            )
            changed |= issued["changed"]
            is_unknown = check_mode and issued["changed"]
            files[host["host"]][folder] = {
                name: "" if is_unknown else read(Path(issued["directory"], name))
                for name in ("ca.crt", "tls.key", "tls.crt")
            }
    return {"changed": changed, "files": files}


def identities(host: Json, params: Json) -> dict[str, list[str]]:
    """Returns the arguments that name each certificate of a host, by its folder."""
    wanted = {"cli": [f"cli:{host['name']}"]}
    if host["host"] in params["nodes"]:
        wanted["node"] = [f"node:{host['name']}"]
    if member := params["members"].get(host["host"]):
        wanted["control"] = [f"member:{member['id']}", f"--address={host['address']}"]
    return wanted


def call(check_mode: bool, command: str, *arguments: str) -> Json:
    flags = [f"--dir={AUTHORITY}", "--output=json", *(["--dry-run"] if check_mode else [])]
    answer: Json = json.loads(run(PROGRAM, command, *flags, *arguments))
    return answer


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
