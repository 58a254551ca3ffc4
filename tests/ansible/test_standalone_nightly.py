"""Day two of a cluster without Kubernetes, in containers."""

import tarfile

import pytest

from standalone import PREVIOUS_LEVEL, PREVIOUS_VERSION, Cluster, packages
from waiting import eventually

FILES = "find /etc/basalt /var/lib/basalt /var/cache/basalt -type f 2>/dev/null | sort"
CORDONS = "ls /var/lib/basalt/ansible/cordons 2>/dev/null || true"


def kill_modules(machine):
    """Ends the modules that an interrupted playbook has left on a machine, as a lost connection may."""
    machine.run("kill -9 $(pgrep -x python3; pgrep -x kubectl-basalt)", check=False)


def test_check_mode_bad_input_and_uninstall(lab):
    (a,) = lab.containers("a", disks=3)
    odd = '/var/lib/basalt/disks/it\'s $(touch x) `a` "b" %n;.img'
    a.run(f'ln {a.disks[0]} "$(cat)"', input=odd)
    a.run(f"echo precious | dd of={a.disks[1]} conv=notrunc")
    text = "/run/basalt/a b'$HOME\"`x`\\%n#;"
    cluster = Cluster(lab, [a], basalt_node_settings={"no_pin": True, "vhost-dir": text})
    files = a.run(FILES)

    cluster.nodes[a] = {"basalt_disks": [a.disks[1]], "basalt_node_name": "A; reboot"}
    assert "may have only lower-case" in " ".join(cluster.refused("install", "holds data").output.split())
    cluster.nodes[a] = {"basalt_disks": [odd]}
    assert '+BASALT_MEMBER_ID="1"' in cluster.play("install", "--check", "--diff").output
    assert a.run(FILES) == files

    cluster.play("install")
    environment = a.run("cat /proc/$(systemctl show --value --property=MainPID basalt-node)/environ")
    assert f"BASALT_VHOST_DIR={text}" in environment.split("\0")
    assert cluster.play("install", "--check").changed == 0
    cluster.fill("data", "--replicas=1")
    identity = cluster.ask("status")["cluster"]["id"]

    cluster.play("support_bundle", basalt_bundle_dir=f"{lab.folder}/bundle")
    with tarfile.open(lab.folder / "bundle/a.tar.gz") as archive:
        parts = {part.name: archive.extractfile(part).read() for part in archive if part.isfile()}
    assert b"member runs" in parts["./control/journal.log"]
    assert b"basalt_pool" in parts["./node/metrics.txt"]
    assert parts["./cluster.tar.gz"]
    assert not any(b"PRIVATE KEY" in content for content in parts.values())

    cluster.refused("uninstall", "Hosts may use the volumes data")
    cluster.refused("uninstall", "must be the cluster's name", basalt_confirm_wipe="yes")
    cluster.variables["basalt_force_uninstall"] = True
    assert cluster.play("uninstall", "--check", basalt_confirm_wipe="basalt").changed > 0
    cluster.check("data")
    cluster.play("uninstall")
    assert a.run("ls /usr/bin/*basalt*; pgrep basalt", check=False) == ""
    assert cluster.play("uninstall").changed == 0
    cluster.play("install")
    assert cluster.ask("status")["cluster"]["id"] == identity
    cluster.check("data")

    # The only member's log is lost: the nodes' data must not get a second cluster.
    a.run("systemctl stop basalt-control && rm -r /var/lib/basalt/control/log")
    cluster.refused("install", "no new cluster is founded")
    cluster.refused("uninstall", "Daemons run and may serve hosts", basalt_force_uninstall=False)
    cluster.nodes[a] = {"basalt_disks": a.disks[1:]}
    cluster.play("uninstall", basalt_confirm_wipe="basalt")
    assert a.run(FILES) == files
    assert a.run(f"head -c 1M {a.disks[0]} | tr -d '\\0'; head -c 9 {a.disks[1]}") == "precious\n"


def test_growth_reinstallation_and_removal(lab):
    a, b, c, d = lab.containers("a", "b", "c", "d", disks=2)
    cluster = Cluster(lab, [a], basalt_smoke_test=False)
    cluster.play("install")

    # The new hosts come first in the inventory, and the run is interrupted while their members join.
    cluster.nodes = {node: {"basalt_disks": node.disks[:1]} for node in (c, b, a)}
    cluster.nodes[b] = {"basalt_pools": [{"name": "default", "disks": b.disks}]}
    running = cluster.start("install")
    running.wait_for("Join the members")
    running.interrupt()
    for node in (a, b, c):
        kill_modules(node)
    cluster.play("install")
    members = cluster.members()
    assert (members["a"], len(members)) == (1, 3)
    cluster.fill("data")

    cluster.refused("remove_node", "cannot move", basalt_remove_node="a", basalt_drain_timeout=10)
    assert cluster.members() == members

    # A reinstalled host gets a new member and its old disks; a new node gets no member.
    c.reinstall()
    cluster.nodes = {d: {"basalt_disks": d.disks[:1]}, **cluster.nodes}
    cluster.nodes[c] = {"basalt_disks": c.disks}
    cluster.play("install")
    assert cluster.members() == {**members, "c": max(members.values()) + 1}
    assert [pool["name"] for pool in cluster.ask("nodes", "c")["nodes"][0]["pools"]] == ["default", "disk-2"]
    cluster.check("data")

    disk = {"basalt_remove_node": "b", "basalt_remove_disk": b.disks[0]}
    on_b = ("--replicas=1", "--spec={topology: {node: b}}")
    cluster.ask("create", "volume", "deleted", "--size=1Mi", *on_b, "--wait")
    cluster.ask("delete", "volume", "deleted", "--retention=1h", "--wait")
    cluster.refused("remove_disk", "holds the trash of deleted", **disk)
    cluster.play("remove_disk", **disk, basalt_confirm_wipe="basalt")
    assert cluster.play("remove_disk", **disk).changed == 0
    (pool,) = cluster.ask("nodes", "b")["nodes"][0]["pools"]
    assert ([one["path"] for one in pool["disks"]], pool["health"]) == (b.disks[1:], "Online")
    cluster.nodes[b] = {"basalt_disks": b.disks[1:]}

    # This host has the first member and the authority.
    authority = a.run("cat /var/lib/basalt/authority/ca.crt")
    assert cluster.play("remove_node", "--check", basalt_remove_node="a").changed > 0
    assert "a" in cluster.members()
    cluster.play("remove_node", basalt_remove_node="a")
    assert a.run(FILES).split() == a.disks
    assert cluster.play("remove_node", basalt_remove_node="a").changed == 0
    del cluster.nodes[a]
    cluster.play("install")
    assert sorted(cluster.members()) == ["b", "c", "d"]
    assert d.run("cat /etc/basalt/tls/control/ca.crt") == authority
    cluster.check("data")

    # A dead host, which has the authority by now.
    cluster.ask("change", "volume", "data", "--replicas=2", "--wait")
    c.power_off()
    eventually("c is offline", lambda: cluster.ask("nodes", "c")["nodes"][0]["status"] == "Offline")
    cluster.play("remove_node", basalt_remove_node="c", basalt_disks_are_lost=True)
    assert cluster.play("remove_node", basalt_remove_node="c", basalt_disks_are_lost=True).changed == 0
    del cluster.nodes[c]
    assert sorted(cluster.members()) == ["b", "d"]
    cluster.refused("install", "no host has the certificate authority")
    cluster.play("install", basalt_new_authority=True)
    assert d.run("cat /etc/basalt/tls/control/ca.crt") != authority
    cluster.check("data")


def test_clones_with_one_nqn_are_refused(lab):
    idle, x, y = lab.containers("idle", "x", "y")
    y.run("cat >/etc/nvme/hostnqn", input=(nqn := x.run("cat /etc/nvme/hostnqn")))
    leaving = {"basalt_volumes": [{"name": "data", "state": "disconnected"}]}
    inventory = lab.inventory({"basalt_nodes": [idle], "basalt_clients": {idle: {}, x: leaving, y: leaving}})
    result = lab.playbook("connect", inventory, check=False)
    assert result.status != 0
    assert f"Several hosts have the NQN {nqn.strip()}" in " ".join(result.output.split())
    assert "Allow the host" not in result.output


@pytest.fixture
def old(lab):
    """A cluster of the release before, with a volume."""
    nodes = lab.containers("a", "b", "c", disks=1)
    cluster = Cluster(lab, nodes, basalt_package_dir=packages(previous=True), basalt_smoke_test=False)
    cluster.play("install", basalt_version=PREVIOUS_VERSION)
    cluster.fill("data", "--replicas=3")
    return cluster


def test_upgrade_settings_certificates_and_reboots(old):
    cluster, (a, b, c) = old, old.nodes
    processes = cluster.processes()
    cluster.refused("install", "Run the playbook upgrade first")
    assert cluster.play("upgrade", "--check").changed > 0
    assert cluster.processes() == processes

    running = cluster.start("upgrade")
    eventually("the first daemon is cordoned", lambda: "a" in a.run(CORDONS).split(), 600)
    running.interrupt()
    kill_modules(a)
    assert {member["version"] for member in cluster.ask("members")["members"]} != {PREVIOUS_VERSION}
    assert cluster.processes()["c"][1] == processes["c"][1]
    cluster.play("upgrade")
    assert PREVIOUS_VERSION not in {node["version"] for node in cluster.ask("nodes")["nodes"]}
    assert cluster.ask("status")["cluster"]["featureLevel"] == PREVIOUS_LEVEL
    assert cluster.play("upgrade", basalt_raise_feature_level=True).changed == 1
    assert cluster.ask("status")["cluster"]["featureLevel"] > PREVIOUS_LEVEL
    cluster.check("data")

    # A wrong setting stops one daemon, and reaches no other host.
    processes = cluster.processes()
    cluster.refused("install", "has ended", basalt_node_settings={"member-deadline-seconds": 999})
    assert {name: cluster.processes()[name] for name in "bc"} == {name: processes[name] for name in "bc"}
    assert "999" not in b.run("cat /etc/basalt/node.env")
    cluster.play("install")
    assert {name: cluster.processes()[name] for name in "bc"} == {name: processes[name] for name in "bc"}
    cluster.check("data")

    a.run("systemctl stop basalt-control")
    boot = b.boot_id()
    cluster.refused("reboot", "no majority", "--limit=b", basalt_allow_reboot=True, basalt_timeout=10)
    assert (b.boot_id(), b.run(CORDONS)) == (boot, "")
    a.run("systemctl start basalt-control")

    processes, certificate = cluster.processes(), c.run("cat /etc/basalt/tls/control/tls.crt")
    renewal = {"basalt_certificate_days": 800, "basalt_certificate_renew_days": 400}
    cluster.play("renew_certificates", **renewal)
    assert c.run("cat /etc/basalt/tls/control/tls.crt") != certificate
    assert cluster.play("renew_certificates", **renewal).changed == 0
    assert cluster.processes() == processes
    cluster.check("data")

    cluster.refused(
        "upgrade", "does not support the cluster's feature level", basalt_version=PREVIOUS_VERSION
    )
    assert cluster.processes() == processes
