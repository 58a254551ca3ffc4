"""The pure decisions of the roles standalone and connect."""

import random
from itertools import count
from pathlib import Path

import pytest
from ansible_collections.basalt.storage.plugins.module_utils import connect_mounts, connect_paths
from ansible_collections.basalt.storage.plugins.module_utils.standalone import BasaltError
from ansible_collections.basalt.storage.plugins.module_utils.standalone_plan import plan, removal, turns


class Model:
    """Hosts and a control plane with Basalt's rules for members. Its assertions are the invariants."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.numbers = count(1)
        self.hosts = {}
        self.listed, self.retired = {}, set()
        for _ in range(self.random.randint(1, 5)):
            self.grow()

    def grow(self):
        n = next(self.numbers)
        self.hosts[f"h{n}"] = {"address": f"fd00::{n}", "member": None, "daemon": None}

    def is_sound(self, host):
        own = host["member"]
        return bool(own and own["has_log"] and self.listed.get(own["member"], {}).get("disk") == own["disk"])

    def has_majority(self):
        voters = [member for member in self.listed.values() if member["disk"]]
        return 2 * sum(map(self.is_sound, self.hosts.values())) > len(voters)

    def surveys(self, answers):
        cluster = {"members": [dict(one) for one in self.listed.values()], "nodes": []} if answers else None
        highest = max([0, *self.listed, *self.retired])
        return [
            {
                **survey(name, address=host["address"], member=host["member"], daemon_cluster=host["daemon"]),
                "highest_member_id": highest if self.is_sound(host) else 0,
                "cluster": cluster,
            }
            for name, host in self.hosts.items()
        ]

    def install(self, answers, is_interrupted):
        inventory = {"nodes": list(self.hosts), "members": [], "new_authority": False}
        made = plan(self.surveys(answers and self.has_majority()), inventory)
        if made["errors"]:
            assert not self.has_majority()
            return
        if made["founder"]:
            assert not any(host["daemon"] or self.is_sound(host) for host in self.hosts.values())
            self.listed, self.retired = {}, set()
            for member in made["members"].values():
                self.listed[member["id"]] = {"id": member["id"], "disk": None, **addresses(member)}
        for name, host in self.hosts.items():
            if self.is_sound(host):
                kept = made["members"][name]
                assert (kept["id"], kept["is_new"]) == (host["member"]["member"], False)
        for name, member in [] if made["blind"] else made["members"].items():
            self.start(self.hosts[name], member, is_interrupted and name != made["founder"])
        if not made["blind"] and not is_interrupted:
            assert len(self.listed) == sum(map(self.is_sound, self.hosts.values()))
            assert len(self.listed) >= (3 if len(self.hosts) >= 3 else 1)
            assert len(self.listed) <= 3
            for host in self.hosts.values():
                host["daemon"] = "cluster"

    def start(self, host, member, may_stop):
        def stops():
            return may_stop and self.random.random() < 0.4

        if stops():
            return
        if member["is_new"]:
            assert member["id"] not in self.retired
            assert not self.listed.get(member["id"], {}).get("disk"), "an empty directory under a voter's id"
            host["member"] = {
                "member": member["id"],
                "disk": next(self.numbers),
                "cluster": "cluster",
                "has_log": False,
            }
        if stops():
            return
        if member["joins"]:
            if member["replaces"]:
                self.retire(member["replaces"])
            assert all(other["peerAddress"] != member["peer"] for other in self.listed.values())
            self.listed[member["id"]] = {"id": member["id"], "disk": None, **addresses(member)}
        if not stops():
            self.listed[member["id"]]["disk"], host["member"]["has_log"] = host["member"]["disk"], True

    def retire(self, member):
        del self.listed[member]
        self.retired.add(member)

    def step(self):
        name, action = self.random.choice(list(self.hosts)), self.random.randrange(7)
        if action == 0:
            self.grow()
        elif action == 1:
            self.hosts = dict(self.random.sample(list(self.hosts.items()), len(self.hosts)))
        elif action == 2 and any(host["daemon"] for other, host in self.hosts.items() if other != name):
            self.hosts[name].update(member=None, daemon=None)
        elif action == 3 and self.has_majority() and sum(map(self.is_sound, self.hosts.values())) > 2:
            address = self.hosts.pop(name)["address"]
            target = {"host": name, "name": name, "address": address, "in_inventory": True}
            for member in removal(self.surveys(True), target)["members"]:
                self.retire(member)
        else:
            self.install(answers=self.random.random() < 0.8, is_interrupted=self.random.random() < 0.4)


def addresses(member):
    return {"peerAddress": member["peer"], "apiAddress": member["api"]}


def survey(name, **fields):
    empty = dict.fromkeys(("member", "daemon_cluster", "configured_name", "authority", "cluster", "silence"))
    base = {
        "host": name,
        "name": name,
        "address": "192.0.2.1",
        "pools": [],
        "disks": {},
        "highest_member_id": 0,
    }
    return {**empty, **base, "has_certificates": False, **fields}


def test_no_history_founds_twice_reuses_an_id_or_changes_a_sound_member():
    retired = 0
    for seed in range(100):
        print("seed", seed)
        model = Model(seed)
        for _ in range(25):
            model.step()
        retired += len(model.retired)
    assert retired > 100


def with_disk(**disk):
    return {"pools": [{"name": "p", "disks": ["/d"]}], "disks": {"/d": disk}}


@pytest.mark.parametrize(
    ("fields", "nodes", "words"),
    [
        ({}, ["a", "left-out"], "--limit needs a running cluster"),
        ({"daemon_cluster": "x"}, ["a"], "no new cluster is founded"),
        ({"address": ""}, ["a"], "set basalt_address"),
        ({"name": "b", "configured_name": "a", "daemon_cluster": "x"}, ["a"], "cannot be renamed"),
        (with_disk(content="data"), ["a"], "holds data"),
        (with_disk(content="pool", cluster="x", pool="y"), ["a"], "holds pool y of cluster x"),
    ],
)
def test_no_cluster_is_founded_in_doubt(fields, nodes, words):
    made = plan([{**survey("a"), **fields}], {"nodes": nodes, "members": [], "new_authority": False})
    assert words in " ".join(made["errors"])
    assert "founder" not in made


def running(**first):
    """Surveys of the nodes a and b, which each have a member."""
    hosts, cluster = [], {"members": [], "nodes": []}
    for n, name in enumerate("ab", start=1):
        address, member = f"192.0.2.{n}", {"member": n, "disk": name, "cluster": "x", "has_log": True}
        own = {"address": address, "member": member, "configured_name": name, "daemon_cluster": "x"}
        hosts.append(survey(name, cluster=cluster, **own))
        peer = {"peer": f"{address}:7441", "api": f"{address}:7440"}
        cluster["members"].append({"id": n, "disk": name, **addresses(peer)})
        cluster["nodes"].append({"name": name, "address": address, "pools": []})
    return [{**hosts[0], **first}, hosts[1]]


def test_a_node_is_not_removed_under_another_name():
    target = {"host": "a", "name": "a.example", "address": "192.0.2.1", "in_inventory": True}
    assert removal(running(), {**target, "name": "a"})["errors"] == []
    for hosts in (running(name="a.example"), running(name="a.example", configured_name=None), running()[1:]):
        (error,) = removal(hosts, target)["errors"]
        assert "node a" in error and "basalt_node_name" in error


def test_a_dead_host_that_is_gone_needs_no_address():
    target = {"host": "c", "name": "c", "address": "", "in_inventory": True}
    assert removal(running(), target)["errors"] == []
    assert "set its basalt_address" in removal(running()[1:], target)["errors"][0]


def test_replacing_a_disk_takes_no_pool_away():
    hosts = running()
    hosts[0]["cluster"]["nodes"][0]["pools"] = [{"name": "p", "disks": ["/a"]}]
    inventory = {"nodes": ["a", "b"], "members": [], "new_authority": False, "replaces_disks": True}
    assert "lacks its pool p" in plan(hosts, inventory)["errors"][0]


def test_listed_disks_get_pools_and_the_pools_of_a_rule_stay():
    hosts = running(pools=[{"disks": ["/new", "/a"]}], disks={"/new": {"content": "blank"}})
    present = [{"name": "claimed-1", "disks": ["/c"]}, {"name": "default", "disks": ["/a"]}]
    hosts[0]["cluster"]["nodes"][0]["pools"] = [pool | {"id": pool["name"]} for pool in present]
    inventory = {"nodes": ["a", "b"], "members": [], "new_authority": False, "replaces_disks": True}
    new = {"name": "disk-2", "disks": ["/new"]}
    assert plan(hosts, inventory)["pools"] == {"a": [new, present[1], present[0]], "b": []}


def test_a_member_keeps_its_address():
    inventory = {"nodes": ["a", "b"], "members": [], "new_authority": False}
    assert plan(running(), inventory)["errors"] == []
    (error,) = plan(running(address="198.51.100.1"), inventory)["errors"]
    assert "a: its member is at 192.0.2.1:7441" in error


def test_restarts_begin_with_what_is_down_and_take_the_leader_after_the_other_members():
    def turn(service, member, runs=True, is_held=False):
        return {"service": service, "member": member, "runs": runs, "is_held": is_held}

    order = [
        turn("node", 2, runs=False),
        turn("node", 3, is_held=True),
        turn("control", 2),
        turn("control", 1),
        turn("node", 1),
    ]
    assert turns(order[::-1], leader=1) == order


def test_a_path_goes_only_when_it_is_down_unlisted_and_another_works():
    old, new = ("192.0.2.1", 4420), ("192.0.2.2", 4420)
    logs = {new: {"v": {new}}}

    def controller(address, is_live):
        return connect_paths.Controller(Path(), address, is_live, True)

    down = controller(old, False)
    assert connect_paths.decide("v", [down], logs, True) == ([new], [])
    assert connect_paths.decide("v", [down], logs, False) == ([], [])
    assert connect_paths.decide("v", [down, controller(new, True)], logs, True) == ([], [down])
    assert connect_paths.decide("v", [down, controller(new, False)], logs, True) == ([], [])
    assert connect_paths.decide("v", [down, controller(new, True)], {}, True) == ([], [])
    assert connect_paths.decide("v", [controller(old, True), controller(new, True)], logs, True) == ([], [])
    assert connect_paths.decide("v", [], {new: {"v": {old, new}}}, True) == ([new], [])


def test_one_byte_anywhere_keeps_a_device_from_being_formatted(tmp_path):
    device = tmp_path / "device"
    device.write_bytes(bytes(5 << 20))
    assert connect_mounts.needs_format(device, "ext4", is_unwritten=False)
    device.write_bytes(bytes(3 << 20) + b"x" + bytes(2 << 20))
    with pytest.raises(BasaltError, match="data without a file system"):
        connect_mounts.needs_format(device, "ext4", is_unwritten=False)
