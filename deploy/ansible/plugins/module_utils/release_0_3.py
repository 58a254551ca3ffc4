"""Answers of the programs of release 0.3.0, which a cluster has before its upgrade and after a rollback.

Those programs lack some flags and fields of JSON. Their messages can no longer change, so this module reads
them. No other module does.
"""

from __future__ import annotations

import re
from typing import Any

Json = dict[str, Any]

UUID = "[-0-9a-f]{36}"


def lacks(flag: str, errors: str) -> bool:
    """Tells if a program has refused a flag that it does not know. It has done nothing then."""
    return f"error: unexpected argument '{flag}' found" in errors


def is_not_found(message: str) -> bool:
    """Tells if the error of `nodes`, `volumes` or `snapshots` has the reason NotFound in later releases."""
    missing = r"there is no (node|volume|snapshot|claim) |volume \S+ is released|claim \S+ is not bound"
    return bool(re.match(missing, message))


def wipe_refusal(log: str) -> Json:
    """Returns the output of `basaltd pool wipe` as the document that `--json` prints in later releases."""
    error = log.strip()
    if owner := re.search(f"is a disk of the pool ({UUID}) of cluster ({UUID});", error):
        return {"error": error, "reason": "Pool", "pool": owner[1], "cluster": owner[2]}
    reasons = {"InUse": "is in use", "Cache": "holds the cache of a Basalt pool", "NoLabels": " is blank$"}
    return {"error": error, "reason": next((it for it in reasons if re.search(reasons[it], error)), None)}


def inspected_ids(output: str) -> tuple[str, str] | None:
    """Returns the ids of the cluster and the pool in the output or the error of `basaltd pool inspect`."""
    ids = re.search(rf"({UUID})\W.*?cluster ({UUID})", output, re.DOTALL)
    return (ids[2], ids[1]) if ids else None


def hosts_of(volume: Json) -> list[str]:
    """Returns the hosts of a volume of any release."""
    return list(volume["hosts"] if "hosts" in volume else volume["allowedHosts"])


def admission_refusal(volume: Json, entries: list[str]) -> str | None:
    """Returns why the program that has shown `volume` must not get these entries of `allowed_hosts`.

    Its `--allow-host` gives no key, and takes `NAME@ADDRESS` for a name. A listed host stays as it is.
    """
    new = [] if "hosts" in volume else [it for it in entries if it not in volume["allowedHosts"]]
    if not new:
        return None
    return (
        f"{', '.join(new)} got no access to volume {volume['name']}, because the programs of 0.3.0 give a"
        " host no key and bind it to no address: upgrade the cluster, or use the collection of 0.3.0"
    )


def login_flags(volume: Json, host: str) -> list[str]:
    """Returns the flags with which `verify` connects as an allowed host. Later releases make a login."""
    return [] if "hosts" in volume else [f"--host-nqn={host}"]


def trash_on(entries: list[Json], node: str, pool: str | None) -> list[Json]:
    """Returns the trash that is listed on a node or pool, in place of `trash list --lost-with`."""
    return [it for it in entries if it["node"] == node and pool in (None, it["pool"]) and not it["purging"]]
