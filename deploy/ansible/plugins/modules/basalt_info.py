#!/usr/bin/python
"""Read the state of a cluster."""

from __future__ import annotations

DOCUMENTATION = r"""
module: basalt_info
short_description: Read the state of a Basalt cluster
version_added: 0.2.0
description:
  - Returns what C(kubectl basalt) shows with C(-o json). It works with and without Kubernetes.
extends_documentation_fragment:
  - basalt.storage.cli
options:
  gather:
    description: Parts to return.
    type: list
    elements: str
    choices: [status, members, nodes, volumes, snapshots, trash]
    default: [status, members, nodes, volumes, snapshots]
  name:
    description:
      - Return only the nodes, volumes, snapshots and trash entries of this name, if any.
      - With V(NAMESPACE/CLAIM), return the volume of that claim, its snapshots and its deleted volumes.
    type: str
attributes:
  check_mode:
    description: The module changes nothing.
    support: full
  diff_mode:
    description: The module changes nothing.
    support: N/A
seealso:
  - module: basalt.storage.basalt_volume
author: The Basalt authors
"""

EXAMPLES = r"""
- name: Wait until the cluster has no problem
  basalt.storage.basalt_info:
    gather: [status]
  register: basalt
  until: basalt.status.problems | length == 0
  retries: 30
  delegate_to: "{{ groups.basalt_nodes[0] }}"
  become: true

- name: Find the paths to a volume
  basalt.storage.basalt_info:
    gather: [volumes]
    name: orders
  register: basalt
"""

RETURN = r"""
status:
  description: Summary of the cluster, with a line for each problem.
  returned: when gathered
  type: dict
  sample: {cluster: {name: basalt, featureLevel: 21}, leader: 1, nodes: {total: 3, online: 3}, problems: []}
members:
  description: Members of the control plane.
  returned: when gathered
  type: list
  elements: dict
  sample: [{id: 1, role: Leader, apiAddress: "192.0.2.1:7440", active: true}]
nodes:
  description: Storage nodes, with their pools and disks.
  returned: when gathered
  type: list
  elements: dict
  sample: [{name: node-1, status: Online, pools: [{name: fast, health: Online}]}]
volumes:
  description: Volumes, with their paths and replicas. Without O(name), released ones are included.
  returned: when gathered
  type: list
  elements: dict
  sample: [{name: orders, phase: Online, sizeBytes: 107374182400, replicas: 3}]
snapshots:
  description: Snapshots.
  returned: when gathered
  type: list
  elements: dict
  sample: [{name: orders-monday, volume: orders, phase: Ready}]
trash:
  description: Deleted volumes and snapshots that can be brought back.
  returned: when gathered
  type: list
  elements: dict
  sample: [{name: orders-copy, id: 01923f6e-7a55-7c3e-8d21-3b1f0c9a4e77}]
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.claims import claim_of
from ansible_collections.basalt.storage.plugins.module_utils.cli import CONNECTION_ARGUMENTS, Cli, Json

PARTS = ["status", "members", "nodes", "volumes", "snapshots"]
ARGUMENTS: dict[str, Json] = {
    **CONNECTION_ARGUMENTS,
    "gather": {"type": "list", "elements": "str", "choices": [*PARTS, "trash"], "default": PARTS},
    "name": {"type": "str"},
}


def gather(cli: Cli, part: str, name: str | None) -> Any:
    if part == "status":
        return cli.run(part)
    if name is None or part == "members":
        return cli.run(part)[part]
    if "/" in name:
        return of_claim(cli, part, name)
    if part == "trash":
        return [entry for entry in cli.run(part)[part] if entry["name"] == name]
    found = cli.find(part.removesuffix("s"), name)
    return [found] if found else []


def of_claim(cli: Cli, part: str, claim: str) -> list[Json]:
    if part == "nodes":
        return []
    if part == "trash":
        return [entry for entry in cli.run(part)[part] if claim_of(entry) == claim]
    found: list[Json] = cli.run(part, "--", claim, missing_ok=True).get(part, [])
    return found


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    cli, name = Cli(module), module.params["name"]
    module.exit_json(changed=False, **{part: gather(cli, part, name) for part in module.params["gather"]})


if __name__ == "__main__":
    main()
