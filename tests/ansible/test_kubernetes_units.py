"""Decisions of the role `kubernetes` that need no cluster."""

import io
import json
import tarfile

import pytest
from ansible.errors import AnsibleActionFail
from ansible_collections.basalt.storage.plugins.action.kube_images import read_folder
from ansible_collections.basalt.storage.plugins.module_utils.kube import KubeError, Stuck
from ansible_collections.basalt.storage.plugins.module_utils.kube_health import (
    blames_disk,
    cluster_obstacle,
    node_obstacle,
    operator_obstacle,
    pod_obstacle,
)
from ansible_collections.basalt.storage.plugins.module_utils.kube_members import MOVE, plan_move
from ansible_collections.basalt.storage.plugins.module_utils.kube_spec import grown
from ansible_collections.basalt.storage.plugins.module_utils.pool_names import successor
from ansible_collections.basalt.storage.plugins.modules.kube_release import unnamed


def host(*disks, **fields):
    pools = [{"name": "default", "disks": list(disks)}] if disks else []
    return {"name": "n", "pools": pools, "address": "", "transports": ["tcp"], "spec": {}} | fields


def test_a_spec_grows_and_keeps_what_the_inventory_lacks():
    own = {"name": "default", "disks": ["/a", "/b"], "driver": "vfio"}
    spec = {"unschedulable": True, "pools": [own, {"name": "claimed-1", "disks": ["/c"]}]}
    assert grown(spec, host("/b", "/a")) == (spec, [])
    assert grown(spec, host("/b")) == (spec, ["/a"])
    assert grown(spec, host()) == (spec, ["/a", "/b"])
    assert grown(spec, host("/d", "/a", "/b"))[0]["pools"][0] == own | {"disks": ["/a", "/b", "/d"]}
    assert own["disks"] == ["/a", "/b"]


def test_a_disk_in_place_of_another_is_no_addition():
    pool = {"name": "default", "disks": ["/a", "/b"]}
    with pytest.raises(KubeError, match="names /c in pool default, and lacks its disk /b"):
        grown({"pools": [pool]}, host("/a", "/c"))
    assert successor(pool, "/b", host("/a", "/c")["pools"]) == "/c"
    assert successor(pool, "/b", host("/a", "/b", "/c")["pools"]) is None
    assert successor(pool, "/b", host("/a")["pools"]) is None


def test_settings_become_fields_and_transports_become_listeners():
    pool = {
        "name": "p",
        "disks": ["/a"],
        "allocation_unit": "64Ki",
        "layout": None,
        "labels": {"a": 1, "b": True},
    }
    node = host(pools=[pool], transports=["iscsi"], address="192.0.2.1", spec={"cores": 2})
    spec, _ = grown({}, node)
    assert spec == {
        "address": "192.0.2.1",
        "cores": 2,
        "listeners": [{"name": "tcp", "transport": "tcp"}, {"name": "iscsi", "transport": "iscsi"}],
        "pools": [
            {"name": "p", "disks": ["/a"], "allocationUnit": "64Ki", "labels": {"a": "1", "b": "true"}}
        ],
    }
    assert grown(spec, node)[0] == spec
    with pytest.raises(KubeError, match="basalt_pools"):
        grown({}, host(spec={"pools": []}))


def test_a_cache_keeps_the_settings_that_the_inventory_leaves_out():
    cache = {"disks": ["/c"], "mode": None, "dirty_limit_percent": 5}
    node = host(pools=[{"name": "p", "disks": ["/a"], "cache": cache}])
    spec, _ = grown({}, node)
    assert spec["pools"][0]["cache"] == {"disks": ["/c"], "dirtyLimitPercent": 5}
    spec["pools"][0]["cache"]["mode"] = "WriteThrough"
    assert grown(spec, node)[0] == spec


def test_a_node_is_ready_only_with_its_newest_disk():
    ready = {"type": "Ready", "status": "True"}
    conditions = [{"type": "Synced", "status": "True"}, ready]
    status = {"observedGeneration": 1, "conditions": conditions, "disks": [{"state": "Online"}]}
    spec = {"pools": [{"disks": ["/a", "/b"]}]}
    node = {"metadata": {"name": "n", "generation": 2}, "spec": spec, "status": status}
    assert "has not looked" in node_obstacle(node)
    status["observedGeneration"] = 2
    assert node_obstacle(node) == "n: 1 of 2 disks are online"
    status["disks"] *= 2
    assert node_obstacle(node) is None
    for reason, is_stuck in [("PoolPending", False), ("DiskHoldsForeignData", True)]:
        ready |= {"status": "False", "reason": reason}
        assert isinstance(node_obstacle(node), Stuck) == is_stuck
        assert blames_disk(node) == is_stuck


def test_fields_and_not_messages_say_that_a_release_is_stuck():
    for reason, is_stuck in [("ImagePullBackOff", True), ("ErrImageNeverPull", True), ("Other", False)]:
        waiting = {"reason": reason, "message": "no ImagePullBackOff"}
        status = {"containerStatuses": [{"state": {"waiting": waiting}}]}
        pod = {"metadata": {"name": "p"}, "spec": {}, "status": status}
        assert isinstance(pod_obstacle(pod), Stuck) == is_stuck
    for phase, is_stuck in [("Paused", True), ("Upgrading", False)]:
        status = {"observedGeneration": 1, "phase": phase}
        cluster = {"metadata": {"generation": 1}, "spec": {"image": {"tag": "1"}}, "status": status}
        assert isinstance(cluster_obstacle(cluster, "1"), Stuck) == is_stuck


def test_a_release_is_in_effect_only_once_its_own_operator_leads():
    counts = {"observedGeneration": 2, "replicas": 2, "updatedReplicas": 1, "readyReplicas": 1}
    lease = {
        "holderIdentity": "old",
        "acquireTime": "2026-01-01T00:00:00.1Z",
        "renewTime": "2026-01-01T00:00:09.1Z",
    }
    items = [
        {"kind": "Deployment", "metadata": {"name": "basalt-operator", "generation": 2}, "status": counts},
        {"kind": "Pod", "metadata": {"name": "new", "labels": {"app.kubernetes.io/component": "operator"}}},
        {"kind": "Lease", "spec": lease},
    ]
    assert "not ready" in operator_obstacle(items)
    counts["replicas"] = 1
    assert "taken over" in operator_obstacle(items)
    lease["holderIdentity"] = "new"
    assert operator_obstacle(items) is None
    lease["acquireTime"] = lease["renewTime"]
    assert "taken over" in operator_obstacle(items)


def test_a_member_moves_to_a_free_node_in_the_emptiest_zone():
    def machine(zone, **spec):
        labels = {"basalt.storage/storage": "true", "topology.kubernetes.io/zone": zone}
        conditions = [{"type": "Ready", "status": "True"}]
        return {"metadata": {"labels": labels}, "spec": spec, "status": {"conditions": conditions}}

    members = [{"id": 1, "node": "a"}, {"id": 2, "node": "b"}, {"id": 5, "node": "c"}]
    cluster = {"metadata": {}, "spec": {}, "status": {"members": members}}
    machines = {
        "a": machine("x"),
        "b": machine("y"),
        "c": machine("z"),
        "d": machine("x", unschedulable=True),
    }
    assert plan_move(cluster, machines, "d") is None
    with pytest.raises(KubeError, match="no other storage node is free"):
        plan_move(cluster, machines, "a")
    move = plan_move(cluster, machines | {"e": machine("y"), "f": machine("x")}, "a")
    assert move == {"old": members[0], "new": {"id": 6, "node": "f"}, "staying": members[1:]}
    cluster["spec"]["members"] = members
    with pytest.raises(KubeError, match="the chart value members"):
        plan_move(cluster, machines, "a")
    cluster["metadata"]["annotations"] = {MOVE: json.dumps(move)}
    assert plan_move(cluster, machines, "a") == move
    with pytest.raises(KubeError, match="removal of a was interrupted"):
        plan_move(cluster, machines, "b")


def test_values_that_an_upgrade_would_lose_are_named():
    before = {
        "featureLevel": 20,
        "image": {"tag": "1", "pullPolicy": "Never"},
        "members": [],
        "a": {"b": False},
    }
    assert unnamed(before, {"image": {"tag": "2"}}) == ["featureLevel", "image.pullPolicy", "a.b"]
    assert unnamed(before, {"featureLevel": None, "image": before["image"], "a": None}) == []


def write_archive(path, files):
    with tarfile.open(path, "w") as archive:
        for name, document in files.items():
            member, content = tarfile.TarInfo(name), json.dumps(document).encode()
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def test_archives_of_both_formats_are_read_and_others_are_refused(tmp_path):
    named = {"digest": "sha256:index", "annotations": {"io.containerd.image.name": "r/a:1"}}
    platforms = [{"digest": f"sha256:{name}"} for name in ("amd", "absent", "arm")]
    blobs = {f"blobs/sha256/{name}": {"config": {"digest": f"sha256:c-{name}"}} for name in ("amd", "arm")}
    index = {"index.json": {"manifests": [named]}, "blobs/sha256/index": {"manifests": platforms}}
    write_archive(tmp_path / "a.tar", index | blobs)
    write_archive(tmp_path / "b.tar", {"manifest.json": [{"Config": "c.json", "RepoTags": ["r/b:1"]}]})
    assert [image for _, image in read_folder(tmp_path)] == [
        {"name": "r/a:1", "ids": ["sha256:c-amd", "sha256:c-arm"], "format": "oci-archive"},
        {"name": "r/b:1", "ids": ["sha256:c"], "format": "docker-archive"},
    ]
    write_archive(tmp_path / "c.tar", {"manifest.json": [{"Config": "c.json", "RepoTags": None}]})
    with pytest.raises(AnsibleActionFail, match=r"c\.tar is not the archive of one named image"):
        read_folder(tmp_path)
