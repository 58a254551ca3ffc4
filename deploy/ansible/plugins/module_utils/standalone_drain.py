"""Drains of a node or pool, and wiping of the disks that they have emptied."""

from __future__ import annotations

import json
import time

from ansible_collections.basalt.storage.plugins.module_utils import release_0_3
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    BasaltError,
    Json,
    ask,
    attempt,
    examine,
    run,
    wait_until,
)

# Time for which a drain may be blocked without progress before it is cancelled.
BLOCKED_S_MAX = 30


def drain(node: str, pool: str | None, timeout_s: int) -> None:
    """Moves all replicas away. A blocked drain is cancelled, because it would hold up restarts of others."""
    command = ("drain", node, *([f"--pool={pool}"] if pool else []))
    since, fewest = time.monotonic(), None

    def left() -> str | None:
        nonlocal since, fewest
        state = ask(*command)
        count = len(state["leftToMove"])
        if count != fewest or len(state["blocked"]) < count:
            since, fewest = time.monotonic(), count
        elif count and time.monotonic() - since >= min(BLOCKED_S_MAX, timeout_s / 2):
            ask(*command, "--cancel")
            raise BasaltError(
                f"the data of node {node} cannot move, so the drain was cancelled and nothing was removed."
                f" Add a node, or lower the volumes' replicas: {'; '.join(state['blocked'][:5])}"
            )
        return f"{count} left to move; the drain goes on, so run the playbook again" if count else None

    wait_until(f"node {node} is drained", timeout_s, left)


def pool_on(disk: str) -> tuple[str, str] | None:
    """Returns the ids of the cluster and the pool that a disk belongs to."""
    found = examine(disk)
    if found["content"] != "unknown":
        return (found["cluster"], found["pool"]) if found["content"] == "pool" else None
    # Only the daemon's own driver can read a disk under VFIO. Without a flag, `wipe` only says whose it is.
    done = attempt("basaltd", "pool", "wipe", "--json", "--", disk)
    if release_0_3.lacks("--json", done.stderr):
        done = attempt("basaltd", "pool", "inspect", "--", disk)
        return release_0_3.inspected_ids(done.stdout + done.stderr)
    refusal = json.loads(done.stdout or "{}")
    return (refusal["cluster"], refusal["pool"]) if refusal.get("reason") == "Pool" else None


def wipe(disk: str, pool: str, timeout_s: int) -> None:
    """Makes a disk of this pool or of its cache blank, as soon as the daemon has closed it."""
    flag = f"--force={disk}" if examine(disk).get("cache_of") == pool else f"--destroy-pool={pool}"

    def left() -> str | None:
        try:
            run("basaltd", "pool", "wipe", flag, "--", disk)
        except BasaltError as error:
            return str(error)
        return None

    wait_until(f"{disk} can be wiped", timeout_s, left)


def check_trash(pool: Json, params: Json) -> None:
    """Refuses a pool that has the last replica of deleted data. A drain does not move that."""
    if params["destroys_trash"] or (pool["health"] == "Faulted" and params["disks_are_lost"]):
        return
    try:
        lost = ask("trash", "list", f"--lost-with={params['name']}/{pool['name']}")["trash"]
    except BasaltError as error:
        if not release_0_3.lacks("--lost-with", str(error)):
            raise
        lost = release_0_3.trash_on(ask("trash", "list")["trash"], params["name"], pool["name"])
    if names := [one["name"] for one in lost]:
        raise BasaltError(
            f"pool {pool['name']} holds the trash of {', '.join(names[:10])}, which would be lost: restore"
            " that, erase it with `kubectl-basalt trash purge`, or add -e basalt_confirm_wipe=CLUSTER_NAME"
        )
