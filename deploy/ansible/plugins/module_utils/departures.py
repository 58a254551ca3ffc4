"""The part of the playbook remove_disk that `kubectl basalt disk` does. No function here talks to a cluster.

A pool is given as `kubectl basalt nodes` shows it.
"""

from __future__ import annotations

from typing import Any

Json = dict[str, Any]

# Feature level at which a disk can leave its pool alone, and all programs have the command `disk`.
LEVEL = 21
# Reasons of a pool that still has a disk which its node's spec no longer names.
LEAVING = ("DiskLeaving", "DiskNotNamed")


def leaves_alone(pool: Json, disk: str, level: int, new: str | None = None) -> bool:
    """Tells if the pool goes on without a disk, so that it need not be drained and made again."""
    paths = [it["path"] for it in pool["disks"]]
    # The first disk needs a new one in its place.
    may_go = len(paths) > 1 and disk in (paths if new else paths[1:])
    return level >= LEVEL and may_go and pool["health"] in ("Online", "ReadOnly") and not pool.get("cache")


def recreation_refusal(pool: str, disk: str) -> str:
    return (
        f"{disk} cannot be replaced alone: with -e basalt_recreate_pool=true, the replicas of pool {pool}"
        " move away, and its other disks are reformatted"
    )


def is_leaving(pools: list[Json], level: int) -> bool:
    """Tells if an earlier run has left a disk out that is still in its pool."""
    return level >= LEVEL and any((pool.get("problem") or {}).get("reason") in LEAVING for pool in pools)


def command(
    node: str, disk: str, new: str | None, timeout_s: int, check_mode: bool, *, recreate: bool
) -> list[str]:
    """Returns the words that remove or replace a disk. With `recreate`, they may reformat the other disks."""
    flags = ["--dry-run"] if check_mode else ["--wait", f"--timeout={timeout_s}s"]
    if new:
        return ["disk", "replace", *(["--recreate-pool"] if recreate else []), *flags, "--", node, disk, new]
    return ["disk", "remove", *flags, "--", node, disk]
