"""Pools for the disks that an inventory lists without a pool's name. No function here talks to a cluster."""

from __future__ import annotations

import re
from itertools import count
from typing import Any

from .host_disks import NVME_NAME

Json = dict[str, Any]

# Names that are given here, and by `kubectl basalt disk add`.
GIVEN = re.compile(r"default|disk-[0-9]+")
# Start of the name of a pool that a rule has made.
CLAIMED = "claimed-"


def named_pools(inventory: list[Json], present: list[Json]) -> list[Json]:
    """Returns the inventory's pools, each with a name. `present` has the pools of the node.

    Each disk of an entry without a name stays in the pool that has it. A new one takes the place of a disk
    that the inventory no longer lists, or else becomes a pool of its own.
    """
    named = [pool for pool in inventory if pool.get("name")]
    stated = {pool["name"] for pool in named}
    listed = {disk_key(disk) for pool in inventory for disk in pool["disks"]}
    others = [pool for pool in present if pool["name"] not in stated]
    holders = {disk_key(disk): pool["name"] for pool in others for disk in pool["disks"]}
    vacancies = [name for disk, name in holders.items() if disk not in listed and GIVEN.fullmatch(name)]
    made: dict[str, Json] = {}
    for entry in (pool for pool in inventory if not pool.get("name")):
        for disk in entry["disks"]:
            name = holders.get(disk_key(disk))
            if not name:
                taken = {*stated, *made, *(pool["name"] for pool in present)}
                name = vacancies.pop(0) if vacancies else free_name(taken)
            made.setdefault(name, {**entry, "name": name, "disks": []})["disks"].append(disk)
    return [*named, *made.values()]


def successor(pool: Json, disk: str, inventory: list[Json]) -> str | None:
    """Returns the disk that the inventory has in place of one of a pool's disks."""
    named: list[str] = next((it["disks"] for it in inventory if it["name"] == pool["name"]), [])
    return None if disk in named else next((it for it in named if it not in pool["disks"]), None)


def free_name(taken: set[str]) -> str:
    numbered = (f"disk-{number}" for number in count(2))
    return next(name for name in numbered if name not in taken) if taken else "default"


def disk_key(disk: str) -> str:
    """Returns one text for all spellings of an NVMe disk. The control plane keeps only its own."""
    nvme = NVME_NAME.fullmatch(disk)
    if not nvme:
        return disk
    address = f"{int((nvme['domain'] or '0').rstrip(':'), 16)}:{nvme['pci']}".lower()
    return f"{nvme['serial'] or address}/{nvme['namespace'] or 1}"
