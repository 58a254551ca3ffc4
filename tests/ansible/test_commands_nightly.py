"""The commands of kubectl-basalt for a cluster without Kubernetes, against three members and daemons."""

import socket
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loopback import Loopback
from waiting import eventually

TOOL = "nqn.2026-01.storage.basalt:host:kubectl-basalt@anywhere"


@pytest.fixture(scope="module")
def cluster(programs):
    with tempfile.TemporaryDirectory() as folder, Loopback(programs, Path(folder), 3, 3) as made:
        with ThreadPoolExecutor() as pool:
            list(pool.map(made.register, (1, 2, 3)))
        yield made


def result(answer):
    return answer["results"][0]


def check(cluster, volume, *flags):
    cluster.ask("verify", volume, "--size=1MiB", "--transport=tcp", *flags)


def reboot(cluster, machine, other):
    """Stops a machine as the guide says, while another one asks to stop too."""
    name, processes = f"n{machine}", (f"node-n{machine}", f"member-{machine}")
    cluster.ask("volume", "move", "kept", f"--to={name}")
    planned = cluster.ask("cordon", name, "--dry-run")
    assert planned["changed"] and not planned["mayStop"]
    assert cluster.ask("cordon", name, "--wait")["mayStop"]
    assert not cluster.ask("cordon", name)["changed"]
    assert cluster.ask("volumes", "kept")["volumes"][0]["node"] != name
    assert f"node {name}" in cluster.refusal("cordon", f"n{other}", "--wait", "--timeout=3s")
    assert cluster.ask("uncordon", f"n{other}", "--wait")["changed"]
    for process in processes:
        cluster.stop(process)
    check(cluster, "kept", "--overwrite", f"--seed={machine}")
    assert cluster.ask("uncordon", name)["phase"] == "Returning"
    for process in processes:
        cluster.start(process)
    assert cluster.ask("uncordon", name, "--wait")["phase"] is None
    cluster.ask("status", "--wait")
    check(cluster, "kept", "--check-only", f"--seed={machine}")


def test_one_machine_at_a_time_may_stop(cluster):
    cluster.ask("create", "volume", "kept", "--size=4Mi", "--replicas=3", f"--allow-host={TOOL}", "--wait")
    reboot(cluster, 1, 2)
    assert not cluster.ask("members", "raise-level")["changed"]


def test_data_survives_a_snapshot_a_deletion_and_a_release(cluster):
    flags = ("--size=4Mi", "--replicas=2", "--thin", f"--allow-host={TOOL}", "--wait")
    volume = result(cluster.ask("create", "volume", "first", *flags))["object"]
    assert len(volume["paths"]) == 2
    assert "exists already" in cluster.refusal("create", "volume", "first", *flags)
    check(cluster, "first", "--overwrite", "--seed=7")
    cluster.ask("create", "snapshot", "before", "--volume=first", "--wait")
    check(cluster, "first", "--overwrite", "--seed=8")
    cluster.ask("create", "volume", "copy", "--from-snapshot=before", *flags[1:])
    check(cluster, "copy", "--check-only", "--seed=7")
    for policy, action in (("Delete", "deleted"), ("Retain", "released")):
        cluster.ask("change", "volume", "first", f"--spec={{reclaimPolicy: {policy}}}")
        assert result(cluster.ask("delete", "volume", "first", "--wait"))["action"] == action
        assert "there is no volume" in cluster.refusal("delete", "volume", "first")
        cluster.ask("create", "volume", "first", f"--adopt={volume['id']}", *flags[3:])
        check(cluster, "first", "--check-only", "--seed=8")


def test_a_file_is_checked_whole_before_anything_is_created(cluster):
    def document(kind, name, spec):
        start = "---\napiVersion: basalt.storage/v1alpha1\n"
        return f"{start}kind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n"

    text = document("Volume", "a", "{size: 1Mi}") + document("Snapshot", "s", "{volume: a}")
    text += document("Volume", "b", "{size: 2Mi, source: {snapshot: s}}")
    assert "volume c: spec.size" in cluster.refusal(
        "apply", "-f-", input=text + document("Volume", "c", "{}")
    )
    assert "there is no volume" in cluster.refusal("volumes", "a")
    actions = [
        {one["action"] for one in cluster.ask("apply", "-f-", flag, input=text)["results"]}
        for flag in ("--dry-run", "--wait", "--wait")
    ]
    assert actions == [{"created"}, {"created"}, {"unchanged"}]


def test_hosts_are_added_at_once_and_lose_access_although_growth_is_refused(cluster):
    def hosts():
        return cluster.ask("volumes", "shared")["volumes"][0]["hosts"]

    names = [f"nqn.2014-08.org.example:{number}" for number in range(4)]
    cluster.ask("create", "volume", "shared", "--size=1Mi", "--wait")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: cluster.ask("change", "volume", "shared", f"--allow-host={name}"), names))
    assert hosts() == names
    said = cluster.refusal("change", "volume", "shared", "--size=1Ti", f"--deny-host={names[0]}")
    assert "volume shared" in said
    assert hosts() == names[1:]


def test_a_volume_is_not_deleted_under_a_virtual_machine(cluster):
    def sockets():
        return cluster.ask("volumes", "vm")["volumes"][0]["sockets"]

    cluster.ask(
        "create", "volume", "vm", "--size=1Mi", "--transport=vhost", "--spec={topology: {node: n1}}", "--wait"
    )
    assert [one["node"] for one in sockets()] == ["n1"]
    cluster.ask("change", "volume", "vm", "--spec={vhost: {nodes: [n2]}}", "--wait")
    (moved,) = sockets()
    assert moved["node"] == "n2"
    with socket.socket(socket.AF_UNIX) as guest:
        guest.connect(moved["path"])
        eventually("the socket is in use", lambda: sockets()[0]["connected"])
        assert "virtual machine on node n2" in cluster.refusal("delete", "volume", "vm")
    eventually("the socket is free", lambda: not sockets()[0]["connected"])
    assert result(cluster.ask("delete", "volume", "vm", "--wait"))["object"] is None


def test_a_disk_with_data_is_left_alone_and_a_pool_goes_only_when_it_is_empty(cluster):
    used = Path(cluster.disk("used.img"))
    with used.open("r+b") as file:
        file.write(b"somebody's data" * 1000)
    said = cluster.refusal("change", "node", "n3", "--pool=more", f"--disk={used}", "--wait", "--timeout=60s")
    assert "DiskHoldsForeignData" in said and "timed out" not in said
    blank = (f"--disk={cluster.disk('blank.img')}", f"--remove-disk={used}")
    cluster.ask("change", "node", "n3", "--pool=more", *blank, "--wait")
    assert used.read_bytes().startswith(b"somebody's data")
    cluster.ask("create", "volume", "there", "--size=1Mi", "--spec={topology: {pool: more}}", "--wait")
    assert "drain n3 --pool more" in cluster.refusal(
        "change", "node", "n3", "--remove-pool=more", "--dry-run"
    )
    assert "still holds" in cluster.refusal("delete", "node", "n3")
    cluster.ask("delete", "volume", "there")
    removal = ("change", "node", "n3", "--remove-pool=more", "--wait")
    assert "holds the trash of there" in cluster.refusal(*removal)
    pools = result(cluster.ask(*removal, "--discard-trash"))["object"]["pools"]
    assert [pool["name"] for pool in pools] == ["default"]
