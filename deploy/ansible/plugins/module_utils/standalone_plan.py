"""The plan of a playbook for a cluster without Kubernetes: pure decisions on the surveys of its hosts.

Identities come from the members' directories and from the control plane, never from the order of the
inventory. These rules keep one cluster:

* A cluster is founded only if every host was surveyed and none has a trace of one.
* A host keeps its member id while the control plane lists that id with the host's directory.
* Any other member gets an id that was never used, and replaces the one that is listed at its address.

While the control plane does not answer, the plan is *blind*: it starts only members that have a log.
"""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from typing import Any

from .pool_names import CLAIMED, named_pools

API_PORT = 7440
PEER_PORT = 7441
MEMBERS_DEFAULT = 3
NAME = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")

Json = dict[str, Any]


def endpoint(address: str, port: int) -> str:
    """Returns HOST:PORT as Basalt prints it."""
    ip = ipaddress.ip_address(address)
    return f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"


def overview(hosts: list[Json]) -> Json:
    """Returns what every playbook needs: the cluster's state, and the hosts that answer and sign."""
    admin = next((host for host in hosts if host["cluster"]), None)
    holder = next((host for host in hosts if host["authority"]), None)
    ids = {cluster: host["host"] for host in hosts for cluster in cluster_ids(host)}
    errors = []
    if len(ids) > 1:
        found = ", ".join(f"{host} has data of {cluster}" for cluster, host in ids.items())
        errors.append(f"the hosts belong to different clusters: {found}")
    if len({host["authority"] for host in hosts if host["authority"]}) > 1:
        holders = " and ".join(host["host"] for host in hosts if host["authority"])
        errors.append(f"{holders} have different authorities in /var/lib/basalt/authority: keep only one")
    return {
        "errors": errors,
        "cluster": admin["cluster"] if admin else None,
        "cluster_id": next(iter(ids), None),
        "admin": admin["host"] if admin else None,
        "authority": holder["host"] if holder else None,
        "silence": next((host["silence"] for host in hosts if host["silence"]), "Basalt is not installed"),
    }


def cluster_ids(host: Json) -> list[str]:
    """Returns the clusters of which a host's member or daemon has state."""
    member = host["member"]
    ids = [member["cluster"] if member and member["has_log"] else None, host["daemon_cluster"]]
    return [cluster for cluster in ids if cluster]


def plan(hosts: list[Json], inventory: Json) -> Json:
    """Returns the plan. `inventory` has the names of all `nodes` and `members`, and the run's switches."""
    result = overview(hosts)
    errors, cluster = result["errors"], result["cluster"]
    hosts = [{**host, "pools": pools_of(host, cluster)} for host in hosts]
    errors += naming_errors(hosts)
    absent = sorted({*inventory["nodes"], *inventory["members"]} - {host["host"] for host in hosts})
    if absent and not (cluster and result["authority"]):
        errors.append(
            f"this run lacks {', '.join(absent)}: --limit needs a running cluster, and must include a member"
            " and the host with /var/lib/basalt/authority"
        )
    founds = not cluster and not result["cluster_id"]
    errors += [error for host in hosts for error in disk_errors(host, result, founds)]
    if cluster and inventory.get("replaces_disks"):
        errors += omitted_pools(hosts, cluster)
    if not cluster and not founds and not any(has_log(host) for host in hosts):
        errors.append(
            "the nodes belong to a cluster, and no member has its log, so no new cluster is founded: recover"
            " it from the disks (docs/operate/recovery.md), or run uninstall with basalt_confirm_wipe"
        )
    is_signed = any(host["has_certificates"] for host in hosts)
    if not result["authority"] and is_signed and not inventory["new_authority"]:
        errors.append(
            "no host has the certificate authority: restore /var/lib/basalt/authority on a member, or"
            " replace it and all certificates with -e basalt_new_authority=true"
        )
    if errors:
        return result
    members = founding(hosts, inventory) if founds else assign(hosts, inventory, cluster)
    errors += moving_errors(members, cluster)
    first = next(iter(members), None)
    result.update(
        blind=not cluster and not founds,
        founder=first if founds else None,
        members=members,
        pools={host["host"]: host["pools"] for host in hosts},
        peers=peers(members, cluster),
        admin=result["admin"] or first,
        authority=result["authority"] or first or hosts[0]["host"],
        warnings=warnings(hosts, inventory, members, cluster, absent),
    )
    return result


def pools_of(host: Json, cluster: Json | None) -> list[Json]:
    """Returns all pools that a host is to have: those of the inventory, and those that a rule has made."""
    nodes = cluster["nodes"] if cluster else []
    present = [pool for node in nodes if node["name"] == host["name"] for pool in node["pools"]]
    pools = named_pools(host["pools"], present)
    names = {pool["name"] for pool in pools}
    claimed = [pool for pool in present if pool["name"].startswith(CLAIMED) and pool["name"] not in names]
    return pools + [{"name": pool["name"], "disks": pool["disks"]} for pool in claimed]


def has_log(host: Json) -> bool:
    return bool(host["member"] and host["member"]["has_log"])


def naming_errors(hosts: list[Json]) -> list[str]:
    errors = []
    for host in hosts:
        if not NAME.fullmatch(host["name"]) or len(host["name"]) > 253:
            errors.append(
                f"{host['host']}: the name {host['name']!r} may have only lower-case letters, digits, '-' and"
                " '.': set basalt_node_name"
            )
        errors += renaming_errors(host)
        try:
            ipaddress.ip_address(host["address"])
        except ValueError:
            errors.append(f"{host['host']}: {host['address']!r} is no IP address: set basalt_address")
    for key in ("name", "address"):
        counts = Counter(host[key] for host in hosts)
        errors += [f"several hosts have the {key} {value!r}" for value, count in counts.items() if count > 1]
    return errors


def renaming_errors(host: Json) -> list[str]:
    if host["configured_name"] in (None, host["name"]) or not host["daemon_cluster"]:
        return []
    return [
        f"{host['host']}: its daemon is node {host['configured_name']}, and a node cannot be renamed:"
        f" set basalt_node_name to {host['configured_name']}"
    ]


def moving_errors(members: dict[str, Json], cluster: Json | None) -> list[str]:
    """Refuses a new address for a member. The others would go on dialling the one that is listed."""
    listed = {member["id"]: member["peerAddress"] for member in cluster["members"]} if cluster else {}
    return [
        f"{host}: its member is at {listed[member['id']]}, and cannot move to {member['peer']}: correct"
        " basalt_address, or first run remove_node with -e basalt_remove_member_only=true, one host at a time"
        for host, member in members.items()
        if listed.get(member["id"], member["peer"]) != member["peer"]
    ]


def disk_errors(host: Json, known: Json, founds: bool) -> list[str]:
    """Refuses new disks that are not blank. The daemon does so too, but only after its node has changed."""
    if not founds and not known["cluster"]:
        return []
    nodes = known["cluster"]["nodes"] if known["cluster"] else []
    present = {pool["name"]: pool for node in nodes if node["name"] == host["name"] for pool in node["pools"]}
    errors = []
    for pool in host["pools"]:
        old = present.get(pool["name"], {"id": None, "disks": []})
        for path in (path for path in pool["disks"] if path not in old["disks"]):
            disk = host["disks"][path]
            is_own = disk.get("cluster") == known["cluster_id"] and old["id"] in (None, disk.get("pool"))
            if disk["content"] in ("missing", "unreadable"):
                errors.append(f"{host['host']}: the disk {path} is {disk['content']}")
            elif disk["content"] == "data":
                errors.append(f"{host['host']}: {path} holds data, and is not taken: name a blank disk")
            elif disk["content"] == "pool" and not is_own:
                errors.append(
                    f"{host['host']}: {path} holds pool {disk['pool']} of cluster {disk['cluster']}, and is"
                    " not taken: name a blank disk, or wipe it (docs/operate/pools.md#wiping-a-disk)"
                )
    return errors


def omitted_pools(hosts: list[Json], cluster: Json) -> list[str]:
    """Refuses to let the permission to replace a disk take a whole pool away, with its trash."""
    present = {node["name"]: node["pools"] for node in cluster["nodes"]}
    return [
        f"{host['host']}: the inventory lacks its pool {pool['name']}: name it, or run remove_disk first"
        for host in hosts
        for pool in present.get(host["name"], [])
        if pool["name"] not in [own["name"] for own in host["pools"]]
    ]


def default_count(inventory: Json) -> int:
    return MEMBERS_DEFAULT if len(inventory["nodes"]) >= MEMBERS_DEFAULT else 1


def entry(host: Json, member: int, *, is_new: bool, joins: bool = False, replaces: int | None = None) -> Json:
    """Returns a host's part. `discards` is the id of a directory that a new member must set aside."""
    return {
        "id": member,
        "peer": endpoint(host["address"], PEER_PORT),
        "api": endpoint(host["address"], API_PORT),
        "is_new": is_new,
        "discards": host["member"]["disk"] if is_new and host["member"] else None,
        "joins": joins,
        "replaces": replaces,
    }


def founding(hosts: list[Json], inventory: Json) -> dict[str, Json]:
    names = inventory["members"] or inventory["nodes"][: default_count(inventory)]
    chosen = [host for host in hosts if host["host"] in names]
    return {host["host"]: entry(host, member, is_new=True) for member, host in enumerate(chosen, start=1)}


def assign(hosts: list[Json], inventory: Json, cluster: Json | None) -> dict[str, Json]:
    """Returns the members of a cluster that exists, by host."""
    if not cluster:
        logs = filter(has_log, hosts)
        return {host["host"]: entry(host, host["member"]["member"], is_new=False) for host in logs}
    listed = {member["id"]: member for member in cluster["members"]}
    members = {}
    for host in hosts:
        own = host["member"]
        if own and own["member"] in listed and listed[own["member"]]["disk"] in (None, own["disk"]):
            members[host["host"]] = entry(host, own["member"], is_new=False)
    kept = {member["id"] for member in members.values()}
    # The oldest member wins an address, which an interrupted replacement leaves with two.
    homeless = {listed[key]["peerAddress"]: listed[key] for key in sorted(listed.keys() - kept, reverse=True)}
    own_ids = [host["member"]["member"] for host in hosts if host["member"]]
    highest = max([*listed, *own_ids, *(host["highest_member_id"] for host in hosts)])
    vacancies = default_count(inventory) - len({member["peerAddress"] for member in listed.values()})
    for host in (host for host in hosts if host["host"] not in members):
        old = homeless.get(endpoint(host["address"], PEER_PORT))
        if old and old["disk"] is None:
            # No directory was ever bound to this id, so it has never voted.
            members[host["host"]] = entry(host, old["id"], is_new=True)
        elif old or (host["host"] in inventory["members"] if inventory["members"] else vacancies > 0):
            highest, vacancies = highest + 1, vacancies - (old is None)
            members[host["host"]] = entry(host, highest, is_new=True, joins=True, replaces=old and old["id"])
    return members


def peers(members: dict[str, Json], cluster: Json | None) -> list[Json]:
    """Returns the members after this run, also those on hosts that it lacks."""
    by_id = {member["id"]: (member["peer"], member["api"]) for member in members.values()}
    taken = {peer for peer, _ in by_id.values()}
    for other in cluster["members"] if cluster else []:
        if other["peerAddress"] not in taken:
            by_id.setdefault(other["id"], (other["peerAddress"], other["apiAddress"]))
    return [{"id": member, "peer": peer, "api": api} for member, (peer, api) in sorted(by_id.items())]


def warnings(
    hosts: list[Json], inventory: Json, members: dict[str, Json], cluster: Json | None, absent: list[str]
) -> list[str]:
    lines = []
    after = peers(members, cluster)
    if len(after) == 2:
        lines.append("the control plane has two members, so neither may stop: add a third")
    for host in members:
        if inventory["members"] and host not in inventory["members"]:
            lines.append(f"{host} is not in basalt_members, and keeps its member until remove_node takes it")
    if cluster and not absent:
        names, ids = {host["name"] for host in hosts}, {member["id"] for member in members.values()}
        strays = [f"node {node['name']}" for node in cluster["nodes"] if node["name"] not in names]
        strays += [f"member {other['id']} at {other['peer']}" for other in after if other["id"] not in ids]
        lines += [f"{stray} is not in the inventory, and stays until it is removed" for stray in strays]
    return lines


def turns(due: list[Json], leader: int | None) -> list[Json]:
    """Orders restarts: services that are down or cordoned, members with the leader last, and then daemons."""

    def rank(turn: Json) -> tuple[bool, ...]:
        is_member = turn["service"] == "control"
        return (turn["runs"], not turn["is_held"], not is_member, is_member and turn["member"] == leader)

    return sorted(due, key=rank)


def removal(hosts: list[Json], target: Json) -> Json:
    """Returns the plan to remove `target`, which has `host`, `name`, `address` and `in_inventory`."""
    own = next((host for host in hosts if host["host"] == target["host"]), None)
    others = [host for host in hosts if host is not own]
    result = overview([*others, own] if own else others)
    errors, cluster = result["errors"], result["cluster"]
    if not cluster or result["admin"] == target["host"]:
        errors.append(f"no other host of the inventory reaches the control plane: {result['silence']}")
        return result
    name = own["name"] if own else target["name"]
    node = next((node for node in cluster["nodes"] if node["name"] == name), None)
    if not node and not target["in_inventory"]:
        errors.append(f"{target['host']!r} is neither a host of the inventory nor a node of the cluster")
    address = node["address"] if node else own["address"] if own else target["address"]
    # Under a wrong name no node is found, and the host would be stopped without a drain.
    errors += renaming_errors(own) if own else []
    names = {host["name"] for host in others}
    for other in [] if node or errors else cluster["nodes"]:
        if other["address"] == address and other["name"] not in names:
            errors.append(
                f"{target['host']} has the address of node {other['name']}: set its basalt_node_name to that"
            )
    own_disk = own["member"]["disk"] if own and own["member"] else "none"
    # A host that has taken over the address keeps its member.
    elsewhere = {host["member"]["disk"] for host in others if host["member"]}
    members = [
        member["id"]
        for member in cluster["members"]
        if member["disk"] not in elsewhere
        and (member["disk"] == own_disk or member["peerAddress"].rpartition(":")[0].strip("[]") == address)
    ]
    is_any_homeless = any(member["disk"] not in elsewhere for member in cluster["members"])
    if not own and not node and not address and is_any_homeless:
        errors.append(f"{target['host']} does not answer, so its member is unknown: set its basalt_address")
    heirs = [host["host"] for host in sorted(others, key=lambda host: not has_log(host))]
    result.update(
        name=name,
        members=members,
        members_left=len(cluster["members"]) - len(members),
        is_reachable=own is not None,
        heir=heirs[0] if own and own["authority"] and result["authority"] == target["host"] else None,
    )
    return result
