#!/usr/bin/python
"""Create, change or delete a volume."""

from __future__ import annotations

DOCUMENTATION = r"""
module: basalt_volume
short_description: Create, change or delete a Basalt volume
version_added: 0.2.0
description:
  - Manages a volume of a cluster without Kubernetes.
  - A volume never shrinks, and is never created anew to change a fixed option. The task fails instead.
extends_documentation_fragment:
  - basalt.storage.cli
  - basalt.storage.cli.object
options:
  name:
    description: Name of the volume, of at most 63 lower-case letters, digits, dashes and dots.
    type: str
    required: true
  state:
    description:
      - V(absent) moves the data to the trash, from which O(volume_id) brings it back.
      - Hosts that still use the volume lose it.
    type: str
    choices: [present, absent]
    default: present
  size:
    description:
      - Size, such as V(10Gi) or V(1.5Ti). A larger one grows the volume while it is in use.
      - Required for a new volume, unless O(from_snapshot) or O(volume_id) is given.
    type: str
  replicas:
    description:
      - Number of replicas, from 1 to 3. Fewer than before need O(allow_removal).
      - Without it, a new volume has 3, or as many as there are storage nodes, and gains more as nodes come.
    type: int
  allow_removal:
    description:
      - Whether O(replicas) may delete replicas, and a whole list in O(allowed_hosts) may drop hosts.
    type: bool
    default: false
  thin:
    description: Whether space is taken on the first write instead of being reserved. Fixed at creation.
    type: bool
  cache:
    description: Whether the caches of its pools are used. A new volume uses them.
    type: bool
  write_cache:
    description:
      - Durability of writes. A new volume has V(WriteThrough), so each write is durable when it completes.
      - With V(Unsafe), a power failure of a storage node loses the writes that hosts have not flushed.
    type: str
    choices: [WriteThrough, Unsafe]
  checksums:
    description:
      - Whether the data has checksums. A new volume has them by default.
      - An existing volume gains them while it is in use. They cannot be turned off.
    type: bool
  scrub_interval:
    description: Time between scrubs of a volume with checksums, such as V(30d), or V(never). At first V(7d).
    type: str
  limits:
    description:
      - I/O limits of all hosts together. They can be changed while the volume is in use.
      - A limit that is left out stays as it is, and V(0) removes one.
    type: dict
    suboptions:
      iops:
        description: Requests per second, reads and writes together, such as V(5000) or V(5k).
        type: str
      read_iops:
        description: Reads per second.
        type: str
      write_iops:
        description: Writes per second.
        type: str
      bandwidth:
        description: Bytes per second, read and written together, such as V(100Mi).
        type: str
      read_bandwidth:
        description: Bytes read per second.
        type: str
      write_bandwidth:
        description: Bytes written per second.
        type: str
      burst:
        description: Time's worth of each rate that an idle volume saves up, such as V(10s).
        type: str
  read_only:
    description: Whether writes are refused.
    type: bool
  allowed_hosts:
    description:
      - NQNs and iSCSI names of the hosts that may connect. A new volume allows none.
      - A new host gets a key, which only RV(hosts) of that run has. Set C(no_log) to keep it out of logs.
      - V(NAME@ADDRESS) admits a host that cannot authenticate, from that address. Repeat it for more.
      - V(NAME@anywhere) admits whoever claims the name, and V(*) alone admits every host.
    type: list
    elements: str
  allowed_hosts_mode:
    description:
      - Whether O(allowed_hosts) is the whole list, or is added to it or removed from it.
      - Tasks that add or remove hosts of one volume at the same time must be delegated to the same host.
    type: str
    choices: [exact, add, remove]
    default: exact
  transport:
    description: Way to reach the volume besides NVMe over Fabrics, which all listeners of its nodes offer.
    type: str
    choices: [tcp, rdma, iscsi, vhost, vhost-scsi, vfio-user]
  vhost_nodes:
    description: Nodes that offer a socket, if O(transport) is V(vhost), V(vhost-scsi) or V(vfio-user).
    type: list
    elements: str
  from_snapshot:
    description: Snapshot whose content a new volume begins with. Fixed at creation.
    type: str
  volume_id:
    description: Id of a deleted or released volume to bring back under O(name).
    type: str
  node:
    description: Node that must hold the first replica. Fixed at creation.
    type: str
  pool:
    description: Name that the pool of each replica must have. Fixed at creation.
    type: str
  pool_labels:
    description: Labels that the pool of each replica must have. Fixed at creation.
    type: dict
  preferred_node:
    description: Node that gets a new volume if it has room.
    type: str
  spread_label:
    description: Pool label over whose values the replicas are spread. By default, that of the zone.
    type: str
  replace_after:
    description: Time after which an unreachable replica is replaced, such as V(30m).
    type: str
  rebuild_bandwidth:
    description: Limit of the volume's rebuilds in bytes per second, such as V(100Mi).
    type: str
  reclaim_policy:
    description:
      - With V(Retain), a later O(state=absent) only releases the volume, and its data stays.
      - The stored policy counts. A task with O(state=absent) fails if it names another.
    type: str
    choices: [Delete, Retain]
  trash_retention:
    description:
      - With O(state=absent), the time in the trash, such as V(7d). By default, that of the cluster.
      - V(0) erases the data at once.
    type: str
seealso:
  - module: basalt.storage.basalt_snapshot
  - module: basalt.storage.basalt_info
author: The Basalt authors
"""

EXAMPLES = r"""
- name: Create a volume for a database
  basalt.storage.basalt_volume:
    name: orders
    size: 100Gi
    allowed_hosts:
      - nqn.2014-08.org.nvmexpress:uuid:5f0c6a7e-6d0c-4f0e-9a53-0c6f3f1c2a11
  delegate_to: "{{ groups.basalt_nodes[0] }}"
  become: true
  register: orders
  no_log: true

- name: Limit its I/O
  basalt.storage.basalt_volume:
    name: orders
    limits:
      iops: 5k
      write_bandwidth: 100Mi

- name: Restore a snapshot as another volume
  basalt.storage.basalt_volume:
    name: orders-copy
    from_snapshot: orders-monday
    thin: true

- name: Delete a volume, and keep its data for a week
  basalt.storage.basalt_volume:
    name: orders-copy
    state: absent
    trash_retention: 7d
"""

RETURN = r"""
volume:
  description: The volume as C(kubectl basalt volumes -o json) shows it; null if there is none.
  returned: success
  type: dict
  sample:
    name: orders
    id: 01923f6e-7a55-7c3e-8d21-3b1f0c9a4e77
    phase: Online
    sizeBytes: 107374182400
    nqn: nqn.2026-01.storage.basalt:volume:01923f6e-7a55-7c3e-8d21-3b1f0c9a4e77
    paths: [{node: node-1, address: 192.0.2.1, port: 4420, anaState: optimized}]
hosts:
  description: Its hosts, if the task names any. A new one has its key and its connect commands.
  returned: success
  type: list
  elements: dict
  sample:
    - host: nqn.2014-08.org.example:db-1
      secret: orders-host-5b1f0c9a4e770192
      key: "DHHC-1:00:...:"
      commands: ["nvme connect -t tcp -a 192.0.2.1 -s 4420 ..."]
spec:
  description: Its settings after the change, as the C(spec) of a Volume; null if there is none.
  returned: success
  type: dict
"""

import json

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils import release_0_3
from ansible_collections.basalt.storage.plugins.module_utils.cli import (
    OBJECT_ARGUMENTS,
    Cli,
    Json,
    fields,
    texts,
)

LIMITS = ("iops", "read_iops", "write_iops", "bandwidth", "read_bandwidth", "write_bandwidth", "burst")
ARGUMENTS: dict[str, Json] = {
    **OBJECT_ARGUMENTS,
    "size": {"type": "str"},
    "replicas": {"type": "int"},
    "allow_removal": {"type": "bool", "default": False},
    "thin": {"type": "bool"},
    "cache": {"type": "bool"},
    "write_cache": {"type": "str", "choices": ["WriteThrough", "Unsafe"]},
    "checksums": {"type": "bool"},
    "scrub_interval": {"type": "str"},
    "limits": {"type": "dict", "options": {name: {"type": "str"} for name in LIMITS}},
    "read_only": {"type": "bool"},
    "allowed_hosts": {"type": "list", "elements": "str"},
    "allowed_hosts_mode": {"type": "str", "default": "exact", "choices": ["exact", "add", "remove"]},
    "transport": {"type": "str", "choices": ["tcp", "rdma", "iscsi", "vhost", "vhost-scsi", "vfio-user"]},
    "vhost_nodes": {"type": "list", "elements": "str"},
    "from_snapshot": {"type": "str"},
    "volume_id": {"type": "str"},
    "node": {"type": "str"},
    "pool": {"type": "str"},
    "pool_labels": {"type": "dict"},
    "preferred_node": {"type": "str"},
    "spread_label": {"type": "str"},
    "replace_after": {"type": "str"},
    "rebuild_bandwidth": {"type": "str"},
    "reclaim_policy": {"type": "str", "choices": ["Delete", "Retain"]},
    "trash_retention": {"type": "str"},
}


def specification(options: Json) -> Json:
    """Returns the `spec` of a Volume, without its hosts."""
    options = {**options, "pool_labels": texts(options["pool_labels"])}
    nested = {
        "topology": fields(options, "node", "pool", "pool_labels"),
        "replication": fields(options, "spread_label", "replace_after", "rebuild_bandwidth"),
        "limits": options["limits"] and fields(options["limits"], *LIMITS),
        "source": options["from_snapshot"] is not None and {"snapshot": options["from_snapshot"]},
        "vhost": options["vhost_nodes"] is not None and {"nodes": options["vhost_nodes"]},
    }
    return {
        **fields(options, "size", "replicas", "thin", "cache", "write_cache", "read_only", "transport"),
        **fields(options, "volume_id", "preferred_node", "reclaim_policy", "checksums", "scrub_interval"),
        **{key: value for key, value in nested.items() if value},
    }


def name_of(entry: str) -> str:
    """Returns the host of an entry of `allowed_hosts`, as Basalt spells it."""
    name = entry.rsplit("@", 1)[0]
    return name if name.startswith("nqn.") else name.lower()


def converge(cli: Cli, options: Json) -> Json:
    spec, hosts, mode = specification(options), options["allowed_hosts"], options["allowed_hosts_mode"]
    if options["from_snapshot"] is not None:
        cli.end_check_without_source("volume", spec, ("snapshot", options["from_snapshot"]), hosts=[])
    if hosts is None:
        return cli.apply("Volume", spec)
    present = cli.find("volume", options["name"])
    before, named = release_0_3.hosts_of(present) if present else [], set(map(name_of, hosts))
    allowed = [] if mode == "remove" else hosts
    denied = [it for it in before if mode != "add" and (name_of(it) in named) == (mode == "remove")]
    if denied and mode == "exact" and "*" not in hosts and not options["allow_removal"]:
        cli.module.fail_json(
            msg=f"{', '.join(denied)} would lose volume {options['name']}, even if mounted: list"
            " them, or set `allowed_hosts_mode: add` or `allow_removal: true`"
        )
    # The program edits the hosts in its turn, so that tasks of other hosts lose nothing. Only `apply` creates
    # the volume, and guards the replicas.
    applied = cli.apply("Volume", spec, dry_run=present is not None)
    first = applied["results"][0]
    volume = present or first["object"]
    if volume and (refusal := release_0_3.admission_refusal(volume, allowed)):
        cli.module.fail_json(msg=refusal, changed=applied["changed"] and not present)
    flags = [f"--spec={json.dumps(spec)}", *(f"--allow-host={host}" for host in allowed)]
    verb = "create" if present is None and cli.module.check_mode else "change"
    answer = cli.on_object(verb, "volume", *flags, *(f"--deny-host={host}" for host in denied))
    result = answer["results"][0]
    kept = [it for it in before if it not in denied]
    after = [it["host"] for it in result["hosts"]] if "hosts" in result else kept
    # Like any creation, this one shows no defaults of the cluster, which check mode cannot know.
    result["before"] = first["before"]
    if not present:
        result["after"] = {**first["after"], "allowedHosts": result["after"]["allowedHosts"]}
    result["diff"] = {"before": {"hosts": before} if present else {}, "after": {"hosts": after}}
    return {**answer, "changed": answer["changed"] or applied["changed"]}


def delete(cli: Cli, options: Json) -> Json:
    """Deletes the volume, unless the task says that it means another one or another policy."""
    named = {"id": options["volume_id"], "reclaimPolicy": options["reclaim_policy"]}
    present = cli.find("volume", options["name"]) if any(named.values()) else None
    for key, value in named.items():
        if present and value and present[key] != value:
            cli.module.fail_json(
                msg=f"volume {options['name']} was not deleted, because its {key} is {present[key]} and not"
                f" {value}: correct the task, or change the volume with `state: present` first"
            )
    retention = options["trash_retention"]
    flags = [] if retention is None else [f"--retention={retention}"]
    return cli.on_object("delete", "volume", "--ignore-not-found", *flags)


def main() -> None:
    module = AnsibleModule(
        argument_spec=ARGUMENTS,
        mutually_exclusive=[("from_snapshot", "volume_id")],
        supports_check_mode=True,
    )
    cli = Cli(module)
    answer = (converge if module.params["state"] == "present" else delete)(cli, module.params)
    cli.finish(answer, hosts=answer["results"][0].get("hosts", []))


if __name__ == "__main__":
    main()
