"""Changes of a StorageNode's spec that follow from the inventory. No function here talks to a cluster."""

from __future__ import annotations

import copy

from .kube import Json, KubeError
from .pool_names import CLAIMED, named_pools

CACHE_OPTIONS: Json = {
    "disks": {"type": "list", "elements": "str", "required": True},
    "mode": {"type": "str"},
    "sequential_cutoff": {"type": "str"},
    "dirty_limit_percent": {"type": "int"},
    "allow_single_replicas": {"type": "bool"},
}
POOL_OPTIONS: Json = {
    "name": {"type": "str"},
    "disks": {"type": "list", "elements": "str", "required": True},
    "driver": {"type": "str"},
    "layout": {"type": "str"},
    "allocation_unit": {"type": "str"},
    "labels": {"type": "dict"},
    "over_provisioning_percent": {"type": "int"},
    "cache": {"type": "dict", "options": CACHE_OPTIONS},
}
# Annotation of a StorageNode with the pool that remove_disk has taken out and is to create again.
REMAKE = "basalt.storage/ansible-remake-pool"
FIELDS = {
    "allocation_unit": "allocationUnit",
    "over_provisioning_percent": "overProvisioningPercent",
    "sequential_cutoff": "sequentialCutoff",
    "dirty_limit_percent": "dirtyLimitPercent",
    "allow_single_replicas": "allowSingleReplicas",
}


def pool_fields(pool: Json) -> Json:
    """Converts a pool of the inventory to an entry of spec.pools."""
    fields = {FIELDS.get(key, key): value for key, value in pool.items() if value is not None}
    if "labels" in fields:
        fields["labels"] = {
            key: str(value).lower() if isinstance(value, bool) else str(value)
            for key, value in fields["labels"].items()
        }
    if "cache" in fields:
        fields["cache"] = pool_fields(fields["cache"])
    return fields


def grown(spec: Json, node: Json) -> tuple[Json, list[str]]:
    """Returns a spec with all that the inventory adds or changes, and the disks that the inventory lacks.

    No pool, disk of a pool, cache or listener is ever removed.
    """
    if "pools" in node["spec"]:
        raise KubeError(f"{node['name']}: name the pools in basalt_pools, not in basalt_node_spec")
    inventory = named_pools(node["pools"], spec.get("pools", []))
    if len({pool["name"] for pool in inventory}) < len(inventory):
        raise KubeError(f"{node['name']}: two pools of basalt_pools have the same name")
    spec = copy.deepcopy({**spec, **node["spec"]})
    if node["address"]:
        spec["address"] = node["address"]
    listeners = spec.get("listeners") or [{"name": "tcp", "transport": "tcp"}]
    served = {listener.get("transport", "tcp") for listener in listeners}
    further = [
        {"name": name, "transport": name} for name in dict.fromkeys(node["transports"]) if name not in served
    ]
    if further:
        spec["listeners"] = listeners + further
    pools = {pool["name"]: pool for pool in spec.get("pools", [])}
    for wanted in map(pool_fields, inventory):
        pool = pools.setdefault(wanted["name"], {"disks": []})
        absent = [disk for disk in pool["disks"] if disk not in wanted["disks"]]
        new = [disk for disk in wanted["disks"] if disk not in pool["disks"]]
        if absent and new:
            # The new path may lead to the old disk, and a pool that has a disk twice does not open.
            raise KubeError(
                f"{node['name']}: the inventory names {new[0]} in pool {wanted['name']}, and lacks its disk "
                f"{absent[0]}. To add a disk, name both. To replace it, run the playbook remove_disk. "
                f"If only its path has changed, use `kubectl edit storagenode {node['name']}`"
            )
        if "cache" in wanted:
            wanted["cache"] = {**pool.get("cache", {}), **wanted["cache"]}
        pool.update(wanted, disks=pool["disks"] + new)
    if pools:
        spec["pools"] = list(pools.values())
    named = {disk for pool in node["pools"] for disk in pool["disks"]}
    own = [pool for name, pool in pools.items() if not name.startswith(CLAIMED)]
    return spec, [disk for pool in own for disk in pool["disks"] if disk not in named]


def with_disks(pools: list[Json], name: str, disks: list[str]) -> list[Json]:
    """Returns the pools with other disks in one of them. A pool without disks is left out."""
    changed = [{**pool, "disks": disks} if pool["name"] == name else pool for pool in pools]
    return [pool for pool in changed if pool["disks"]]
