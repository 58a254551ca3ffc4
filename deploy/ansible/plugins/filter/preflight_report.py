"""Filter that joins the checks of all hosts, and adds those that compare hosts."""

from __future__ import annotations

DOCUMENTATION = """
name: preflight_report
short_description: List the problems of all hosts
description: The role C(basalt.storage.preflight) uses this filter.
author: The Basalt authors
options:
  _input:
    description: For each inventory name, the settings and the result that the role has recorded.
    type: dict
    required: true
  started:
    description: The controller's clock before the checks, in seconds since 1970.
    type: float
    required: true
"""

EXAMPLES = """
report: "{{ records | basalt.storage.preflight_report(started) }}"
"""

RETURN = """
_value:
  description: The lists C(problems) and C(warnings).
  type: dict
"""

import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

Records = Mapping[str, Mapping[str, Any]]
NAME = re.compile(r"[a-z0-9]([-.a-z0-9]*[a-z0-9])?")
# The bound of `kubectl basalt doctor`.
CLOCK_OFFSET_SECONDS_MAX = 10


def preflight_report(records: Records, started: float) -> dict[str, list[str]]:
    problems, warnings = [], []
    found = {host: record["result"].get("findings") for host, record in records.items()}
    clusters = {findings["cluster"] for findings in found.values() if findings} - {""}
    for host, findings in found.items():
        if not findings:
            problems.append(f"{host}: {not_checked(records[host]['result'])}")
            continue
        problems += [f"{host}: {problem}" for problem in findings["problems"]]
        warnings += [f"{host}: {warning}" for warning in findings["warnings"]]
        offset = max(float(started) - findings["time"], findings["time"] - time.time())
        if offset > CLOCK_OFFSET_SECONDS_MAX:
            warnings.append(
                f"{host}: its clock is {offset:.0f} s off the controller's: check the time service"
            )
        for disk, cluster in findings["pool_disks"].items():
            if not clusters:
                warnings.append(
                    f"{host}: the disk {disk} holds a pool of Basalt, and no host says of which cluster: "
                    "a new cluster refuses it until `basaltd pool wipe` has erased it"
                )
            elif cluster not in clusters:
                problems.append(
                    f"{host}: the disk {disk} holds a pool of another cluster: name another disk; if its "
                    "data may be lost, erase it with `basaltd pool wipe`"
                )
    if len(clusters) > 1:
        owners = hosts_by({host: findings["cluster"] for host, findings in found.items() if findings})
        listed = "; ".join(", ".join(hosts) for hosts in owners.values())
        problems.append(f"the hosts belong to different clusters ({listed}): give each its own inventory")
    servers = {host: record for host, record in records.items() if record["groups"] != ["client"]}
    problems += inventory_problems(records, servers)
    warnings += inventory_warnings(servers)
    return {"problems": problems, "warnings": warnings}


def not_checked(result: Mapping[str, Any]) -> str:
    cause = " ".join(str(result.get("msg", "")).split())
    if result.get("unreachable"):
        return f"it cannot be reached ({cause}): repair SSH, or leave it out with --limit"
    return f"it cannot be checked ({cause}): it needs Python 3.9 or newer, and root by sudo"


def inventory_problems(records: Records, servers: Records) -> Iterator[str]:
    for key, variable in (("platform", "basalt_platform"), ("cluster_name", "basalt_cluster_name")):
        if len({record[key] for record in records.values()}) > 1:
            yield f"{variable} differs between hosts: set it once, for all"
    for name in sorted({record["cluster_name"] for record in records.values()}):
        if not NAME.fullmatch(name):
            yield f"the cluster is named {name!r}: set basalt_cluster_name using a-z, 0-9, - and ."
    for host, record in servers.items():
        if not NAME.fullmatch(record["name"]):
            yield f"{host}: it is named {record['name']!r}: set basalt_node_name using a-z, 0-9, - and ."
    for key, variable in (("name", "basalt_node_name"), ("address", "basalt_address")):
        for value, hosts in hosts_by({host: record[key] for host, record in servers.items()}).items():
            if len(hosts) > 1:
                yield f"{', '.join(hosts)} share the {key} {value}: give each its own {variable}"


def inventory_warnings(servers: Records) -> Iterator[str]:
    nodes = {host: record for host, record in servers.items() if "node" in record["groups"]}
    for host, record in nodes.items():
        if not record["has_pools"]:
            yield f"{host}: it has no disks, so it holds no data: name them in basalt_disks"
        if not record["zone"] and any(other["zone"] for other in nodes.values()):
            yield f"{host}: it has no zone, and other nodes have: set basalt_zone"


def hosts_by(values: Mapping[str, str]) -> dict[str, list[str]]:
    hosts = defaultdict(list)
    for host, value in values.items():
        if value:
            hosts[value].append(host)
    return hosts


class FilterModule:
    def filters(self) -> dict[str, Callable[..., Any]]:
        return {"preflight_report": preflight_report}
