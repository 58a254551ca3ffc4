#!/usr/bin/python
"""Stop or restart only when Basalt allows it."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_cordon
short_description: Stop or restart only when Basalt allows it
description:
  - The host records each cordon before it is set, so that a later run ends it. A cordon that somebody else
    has set is left in place.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  state:
    description:
      - C(released) waits until the host may stop, and C(returned) until it is back.
      - C(restarted) does both around a restart of one service, if that is outdated.
    type: str
    required: true
    choices: ["released", "returned", "restarted"]
  name:
    description: Name of the host in Basalt. C(returned) does not need it.
    type: str
  service:
    description: Service to restart.
    type: str
    choices: ["control", "node"]
  policy:
    description: Drain policy.
    type: str
    choices: ["standard", "strict", "accept-outage"]
    default: "standard"
  timeout:
    description: Longest wait, in seconds.
    type: int
    required: true
author: The Basalt authors
"""

import contextlib

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CLI_CONFIG,
    CONTROL,
    CORDONS,
    NODE,
    SERVICES,
    BasaltError,
    Json,
    Service,
    ask,
    configured_name,
    finish,
    member_cordon,
    member_identity,
    own_cordons,
    wait_for_cluster,
    waiting,
    write,
)

# Feature level that brings the policy accept-outage, and the volumes that need it.
OUTAGE_LEVEL = 21

OPTIONS: dict[str, Json] = {
    "state": {"type": "str", "required": True, "choices": ["released", "returned", "restarted"]},
    "name": {"type": "str"},
    "service": {"type": "str", "choices": ["control", "node"]},
    "policy": {"type": "str", "choices": ["standard", "strict", "accept-outage"], "default": "standard"},
    "timeout": {"type": "int", "required": True},
}


def converge(params: Json, check_mode: bool) -> Json:
    if not CLI_CONFIG.exists():
        if params["state"] != "returned" and (CONTROL.pid() or NODE.pid()):
            raise BasaltError(
                f"Basalt runs on this host, and cannot be asked without {CLI_CONFIG}, so nothing was stopped:"
                " run the playbook install"
            )
        return {"changed": False}
    if params["state"] == "returned":
        cordons = own_cordons()
        if cordons and not check_mode:
            enabled = [one for one in SERVICES.values() if one.show()["UnitFileState"] == "enabled"]
            give_back(cordons, enabled, params["timeout"])
        return {"changed": bool(cordons)}
    # Under another name, Basalt would not look at this node's replicas.
    if NODE.pid() and (name := configured_name()) not in (None, params["name"]):
        raise BasaltError(
            f"this host's daemon is node {name}, so nothing was stopped: set basalt_node_name to {name}"
        )
    own = member_identity()
    member = own["member"] if own else None
    if params["state"] == "restarted":
        return {"changed": restart(SERVICES[params["service"]], member, params, check_mode)}
    # A host on which nothing runs takes nothing with it.
    runs = bool(CONTROL.pid() or NODE.pid())
    if runs and not check_mode:
        release(
            params["name"] if NODE.program.exists() or not member else member_cordon(member), member, params
        )
    return {"changed": runs}


def restart(service: Service, member: int | None, params: Json, check_mode: bool) -> bool:
    cordon = member_cordon(member or 0) if service is CONTROL else params["name"]
    is_outdated = service.is_outdated()
    changed = is_outdated or cordon in own_cordons() or not service.pid()
    if check_mode or not changed:
        return changed
    if is_outdated:
        # A restart of a process is no drain: the hosts of a single replica wait a moment, as in Kubernetes.
        if params["policy"] == "standard" and ask("status")["cluster"]["featureLevel"] >= OUTAGE_LEVEL:
            params = {**params, "policy": "accept-outage"}
        release(cordon, member if service is CONTROL else None, params)
    if is_outdated or not service.pid():
        service.restart()
    give_back([cordon] if cordon in own_cordons() else [], [service], params["timeout"])
    return True


def release(cordon: str, member: int | None, params: Json) -> None:
    # A record of an interrupted run stays on a failure, because its process may not be back yet.
    is_fresh = cordon not in own_cordons() and not ask("uncordon", cordon, "--dry-run")["changed"]
    if is_fresh:
        write(CORDONS / cordon, "")
    flags = (f"--member={member}" if member else "--no-member", f"--policy={params['policy']}")
    try:
        ask("cordon", cordon, *flags, *waiting(params["timeout"]))
    except BasaltError as error:
        if is_fresh:
            with contextlib.suppress(BasaltError):
                ask("uncordon", cordon)
                (CORDONS / cordon).unlink()
        raise BasaltError(
            f"Basalt does not let {params['name']} stop, so nothing was stopped: {error}"
        ) from error


def give_back(cordons: list[str], services: list[Service], timeout_s: int) -> None:
    # The control plane may not have noticed a short absence yet, so the processes are asked first.
    for service in services:
        if not service.pid():
            service.restart()
    for service in services:
        service.wait_until_ready(timeout_s)
    wait_for_cluster(timeout_s)
    for cordon in cordons:
        ask("uncordon", cordon, *waiting(timeout_s))
        (CORDONS / cordon).unlink()


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
