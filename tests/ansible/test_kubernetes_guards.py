"""Checks of the role `kubernetes` that keep data and majorities, against canned answers of its programs."""

import json
import subprocess
from types import SimpleNamespace

import pytest
from ansible_collections.basalt.storage.plugins.module_utils import kube_pods
from ansible_collections.basalt.storage.plugins.module_utils.kube import (
    STORAGE_NODES,
    CommandError,
    Kube,
    KubeError,
)
from ansible_collections.basalt.storage.plugins.module_utils.kube_spec import REMAKE
from ansible_collections.basalt.storage.plugins.modules import (
    kube_maintenance,
    kube_nodes,
    kube_release,
    kube_remove,
    kube_smoke_test,
    kube_uninstall,
)

CLUSTER, POOL, OTHER_POOL = (f"00000000-0000-0000-0000-00000000000{digit}" for digit in "123")


class Canned(Kube):
    """Cluster whose objects and answers the test sets. Waits ask once."""

    def __init__(self, objects, answers=None, installed=None, **params):
        cluster = {"kubeconfig": "", "context": "", "namespace": "basalt", "path": []}
        self.warnings, self.commands = [], []
        params = {"cluster": cluster, "timeout": 0} | params
        super().__init__(SimpleNamespace(params=params, check_mode=False, warn=self.warnings.append))
        self.objects, self.answers, self.installed = objects, answers or {}, installed

    def get(self, kind, name):
        return self.objects.get(kind)

    def by_name(self, kind):
        return {"n": self.objects["node"]}

    def storage_cluster(self):
        return self.installed

    def program(self, name):
        return name

    def basalt(self, *words):
        return self.answers.get(" ".join(words)) or self.answers[words[0]]

    def _run(self, name, context_flag, words, stdin, seconds):
        self.commands.append(" ".join(words))
        return "{}"

    def items(self, kinds: str, *flags: str) -> list[object]:
        return list(self.objects.get(kinds, []))


def machine(ready="True", **metadata):
    status = {"nodeInfo": {"bootID": "one"}, "conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": {"name": "n", **metadata}, "spec": {}, "status": status}


def maintenance(state, objects, boot_id="one", **fields):
    fields = {"drain_arguments": [], "report_after": 0} | fields
    return Canned(objects, node="n", state=state, boot_id=boot_id, **fields)


def test_a_cluster_with_the_same_names_is_neither_wiped_nor_drained():
    wipe = Canned({"node": machine()}, state="wiped", nodes={"n": "two"})
    stop = maintenance("stopped", {"node": machine()}, boot_id="two")
    for module, kube in [(kube_uninstall, wipe), (kube_maintenance, stop)]:
        with pytest.raises(KubeError, match="the Node n is not the inventory's host"):
            module.converge(kube)
        assert kube.commands == []
    kube_uninstall.check_hosts({"n": machine()}, {"n": "one"})
    with pytest.raises(KubeError, match="no host of basalt_nodes"):
        kube_uninstall.check_hosts({"n": machine()}, {})


def test_helms_list_says_whether_the_release_exists(monkeypatch):
    answers = {"list": "[]"}
    kube = Canned({"clusterrole": {"kind": "ClusterRole"}}, installed={"spec": {}})
    monkeypatch.setattr(kube, "helm", lambda verb, *_: answers[verb])
    assert kube_release.read_release(kube) == {}
    with pytest.raises(KubeError, match="remove it as it was installed"):
        kube_uninstall.uninstall(kube)

    release = {"info": {"status": "pending-install"}}
    answers.update(list='[{"name": "basalt"}]', status=json.dumps(release), uninstall="")
    assert kube_release.read_release(kube) == release
    kube_uninstall.uninstall(kube)
    assert [diff["before_header"] for diff in kube.diffs] == ["Helm release basalt"]


def test_polling_is_annotated_only_if_the_inventory_changes_it() -> None:
    item = machine(annotations={kube_nodes.POLLING: "busy", "other": "kept"})
    kube = Canned({})
    for wanted in [{}, {kube_nodes.POLLING: "busy"}, {kube_nodes.POLLING: "sleep"}]:
        kube_nodes.annotate(kube, item, wanted)
    [patch] = kube.commands
    assert '{"annotations": {"basalt.storage/polling": "sleep"}}' in patch


def test_without_basalt_a_node_is_drained_and_awaited():
    kube = maintenance("stopped", {"node": machine(), STORAGE_NODES: {"metadata": {"name": "n"}}})
    kube_maintenance.converge(kube)
    assert [command.split()[0] for command in kube.commands] == ["patch", "drain"]
    assert '"unschedulable": true' in kube.commands[0]

    node = machine("False", annotations={kube_maintenance.BEGUN: "cordon"}) | {
        "spec": {"unschedulable": True}
    }
    with pytest.raises(KubeError, match="until the kubelet of n is back"):
        kube_maintenance.converge(maintenance("started", {"node": node}, boot_id="two"))
    kube = maintenance("started", {"node": node})
    with pytest.raises(KubeError, match="its Node is not ready"):
        kube_maintenance.converge(kube)
    assert '"unschedulable": false' in kube.commands[0]


def test_the_files_of_an_empty_dir_are_deleted_only_on_request() -> None:
    def pod(name: str, medium: str = "", phase: str = "Running", **metadata: object) -> object:
        spec = {"volumes": [{"emptyDir": {"medium": medium}}]}
        return {
            "metadata": {"name": name, "namespace": "a", **metadata},
            "spec": spec,
            "status": {"phase": phase},
        }

    harmless = [
        pod("memory", medium="Memory"),
        pod("done", phase="Succeeded"),
        pod("agent", ownerReferences=[{"kind": "DaemonSet"}]),
        pod("csi", labels={"app.kubernetes.io/name": "basalt"}),
    ]
    objects = {"node": machine(), "pods": [*harmless, pod("db")]}
    kube = maintenance("stopped", objects)
    with pytest.raises(KubeError, match="the emptyDir data of a/db: move"):
        kube_maintenance.converge(kube)
    assert kube.commands == []
    for kube in (
        maintenance("stopped", objects, drain_arguments=["--delete-emptydir-data"]),
        maintenance("stopped", {**objects, "pods": harmless}),
    ):
        kube_maintenance.converge(kube)
        assert [command.split()[0] for command in kube.commands] == ["patch", "drain"]


def test_a_node_with_trash_is_not_removed_unasked() -> None:
    item = {"metadata": {"name": "n"}, "spec": {}, "status": {"clusterId": CLUSTER}}
    objects = {"node": machine(), STORAGE_NODES: item}
    answers = {"trash list --lost-with=n": {"trash": [{"kind": "volume", "name": "v"}]}}
    kube = Canned(objects, answers, disks_are_lost=True, destroys_trash=False)
    with pytest.raises(KubeError, match="n holds the trash of volume v, which"):
        kube_remove.remove_node(kube, {"metadata": {}, "spec": {}, "status": {}}, "n")
    assert kube.commands == []


@pytest.mark.parametrize("destroys_trash", [False, True])
@pytest.mark.parametrize("metadata", [{"generation": 4}, {"generation": 5, "deletionTimestamp": "now"}])
def test_the_operator_is_told_to_discard_trash_only_on_request(monkeypatch, metadata, destroys_trash):
    item = {"metadata": {"name": "n", **metadata}, "spec": {}}
    objects = {"node": machine(), STORAGE_NODES: item}
    kube = Canned(objects, disks_are_lost=False, destroys_trash=destroys_trash)
    monkeypatch.setattr(kube, "until", lambda *_: None)
    kube_remove.remove_node(kube, {"metadata": {}, "spec": {"volumeDefaults": {}}, "status": {}}, "n")
    assert kube.commands[-1].startswith("delete")
    assert any(f'"{kube_remove.DISCARD_TRASH}": "5"' in it for it in kube.commands) == destroys_trash


@pytest.mark.parametrize(
    ("health", "disks_are_lost", "destroys_trash", "values"),
    [
        ("Online", False, False, []),
        ("Online", True, False, []),
        ("Online", False, True, [{}, "5"]),
        ("Faulted", False, False, []),
        ("Faulted", True, False, [{}, "5"]),
    ],
)
def test_the_edit_that_removes_a_pool_gives_up_its_trash_only_on_request(
    monkeypatch, health, disks_are_lost, destroys_trash, values
):
    item = {"metadata": {"name": "n", "generation": 4}, "spec": {"pools": [{"name": "p", "disks": ["/a"]}]}}
    known = {"name": "p", "id": POOL, "provisionedBytes": 0, "health": health, "disks": []}
    answers = {
        "nodes": {"nodes": [{"pools": [known]}]},
        "drain": {"blocked": [], "singleCopies": [], "leftToMove": []},
        "trash": {"trash": []},
    }
    params = {"disks_are_lost": disks_are_lost, "destroys_trash": destroys_trash}
    kube, edits = Canned({STORAGE_NODES: item}, answers, pools=[], **params), []
    kube.edit = lambda _, operations: edits.append(operations)
    monkeypatch.setattr(kube_remove, "until_settled", lambda *_: None)
    kube_remove.remove_disk(kube, {}, "n", "/a")
    ((removal, *notes),) = edits
    assert (removal["value"], [it["value"] for it in notes]) == ([], values)
    assert not notes or notes[-1]["path"] == "/metadata/annotations/basalt.storage~1discard-trash"


def test_a_start_outlasts_an_api_server_that_has_rebooted_too(monkeypatch):
    kube, errors = maintenance("started", {"node": machine()}, timeout=60), [CommandError("refused")]

    def get(kind, name):
        if errors:
            raise errors.pop()
        return machine()

    kube.get = get
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    kube_maintenance.converge(kube)
    assert not errors


def members(*active):
    return [{"id": index + 1, "role": "Voter", "active": it} for index, it in enumerate(active)]


def test_without_guards_a_member_that_fails_during_the_drain_holds_the_node_back():
    installed = {"spec": {"drainPolicy": "Unguarded"}, "status": {"members": [{"id": 1, "node": "n"}]}}
    answers = {"status": {"problems": []}, "members": {"members": members(True, True, True)}}
    kube = maintenance("stopped", {"node": machine()}, answers=answers, installed=installed)
    record = kube._run

    def run(name, context_flag, words, stdin, seconds):
        if words[0] == "drain":
            answers["members"]["members"] = members(True, True, False)
        return record(name, context_flag, words, stdin, seconds)

    kube._run = run
    with pytest.raises(KubeError, match="only 1 of the control plane's 3 members"):
        kube_maintenance.converge(kube)
    assert [command.split()[0] for command in kube.commands] == ["patch", "drain", "patch"]
    assert '"unschedulable": false' in kube.commands[-1]


def test_a_node_that_autoscalers_may_remove_is_guarded_by_its_hold() -> None:
    holds = {"hold.basalt.storage/another": "true"}
    status = {"members": [{"id": 1, "node": "n"}]}
    installed = {"metadata": {"annotations": holds}, "spec": {}, "status": status}
    released = {"subject": "drain of node n", "reason": "NodeReleased", "message": "", "affects": []}
    answers = {"status": {"findings": [released]}}
    kube = maintenance("stopped", {"node": machine()}, answers=answers, installed=installed)
    guard = {"kind": "Pod", "metadata": {"name": "guard"}, "spec": {"nodeName": "n"}}
    kube.items = lambda *words: [guard | {"status": {"phase": "Running"}}]
    with pytest.raises(KubeError, match="until n is guarded"):
        kube_maintenance.converge(kube)
    holds["hold.basalt.storage/guard"] = "true"
    kube_maintenance.converge(kube)
    assert [command.split()[0] for command in kube.commands] == ["patch", "drain"]


def test_a_cordon_is_judged_by_its_own_reason_also_below_its_cause() -> None:
    cordon = {"subject": "drain of node n", "reason": "NodeReturning", "message": "NodeReleased: not yet"}
    other = {"subject": "drain of node n2", "reason": "NodeReleased", "message": "", "affects": []}
    cause = {"subject": "node n", "reason": "NodeNotConnected", "message": "", "affects": [cordon]}
    kube = Canned({STORAGE_NODES: machine()}, {"status": {"findings": [other, cause]}})
    installed = {"spec": {}, "status": {"featureLevel": 20}}
    assert kube_maintenance.Maintenance(kube, machine(), installed).release_obstacle() == cordon["message"]


def test_only_voters_that_answer_count_and_a_lone_member_passes():
    obstacle = kube_maintenance.majority_obstacle
    assert obstacle(members(True), [1]) is None
    assert obstacle(members(False, True, True), [1]) is None
    assert obstacle(members(True, True), [1])
    assert obstacle(members(True, True, None), [1])
    assert obstacle([*members(True, True, False), {"id": 4, "role": "Learner", "active": True}], [1])


def test_without_guards_the_last_replica_and_a_target_hold_the_node_back():
    here = {"node": "n", "state": "Online", "inSync": True, "target": False}
    there = here | {"node": "m", "target": True}

    def obstacle(*states):
        volume = {"name": "v", "phase": "Online", "replicas": len(states), "replicaStates": states}
        return kube_maintenance.volume_obstacle(volume, "n")

    assert obstacle(here, there) is obstacle(here | {"target": True}) is None
    assert "last usable" in obstacle(here, there | {"state": "Unknown"})
    assert "has not moved" in obstacle(here | {"target": True}, there | {"target": False})


def test_without_guards_a_vfio_user_guest_holds_a_running_node_back() -> None:
    def obstacle(status: str = "Online", **changes: object) -> object:
        socket = {"node": "n", "path": "/run/v.nvme", "connected": True} | changes
        volume = {"name": "v", "replicas": 1, "replicaStates": [], "sockets": [socket]}
        answers = {"volumes": {"volumes": [volume]}, "nodes": {"nodes": [{"status": status}]}}
        kube = Canned({STORAGE_NODES: machine()}, answers)
        installed = {"spec": {"drainPolicy": "Unguarded"}, "status": {}}
        return kube_maintenance.Maintenance(kube, machine(), installed).release_obstacle()

    assert obstacle() == "the vfio-user guests of the volumes v would lose their disks: stop them"
    assert obstacle(connected=False) is obstacle(node="m") is obstacle(path="/run/v.sock") is None
    assert obstacle("Offline") is None


@pytest.mark.parametrize(
    ("named", "new", "words"),
    [
        (["/a", "/b"], None, "disk remove --wait --timeout=0s -- n /b"),
        (["/a", "/b"], "/c", "disk replace --wait --timeout=0s -- n /b /c"),
        (["/b", "/a"], "/c", "disk replace --wait --timeout=0s -- n /b /c"),
        (["/a"], None, "disk remove --wait --timeout=0s -- n /b"),
    ],
)
def test_a_later_disk_leaves_without_a_drain_and_a_second_run_waits_for_it(named, new, words):
    item = {"metadata": {"name": "n"}, "spec": {"pools": [{"name": "p", "disks": named}]}}
    known = {"name": "p", "id": POOL, "provisionedBytes": 1, "health": "Online"}
    known |= {"disks": [{"path": it} for it in named], "problem": {"reason": "DiskLeaving"}}
    kube, asked = Canned({STORAGE_NODES: item}, pools=[], new_disk=new), []
    kube.basalt = lambda *words, **_: asked.append(" ".join(words)) or {"nodes": [{"pools": [known]}]}
    kube_remove.remove_disk(kube, {"status": {"featureLevel": 21}}, "n", "/b")
    assert (asked, kube.commands, kube.warnings) == (["nodes n", words], [], [])


def test_a_replacement_reformats_no_other_disk_unasked():
    item = {"metadata": {"name": "n"}, "spec": {"pools": [{"name": "p", "disks": ["/a", "/b"]}]}}
    known = {"name": "p", "id": POOL, "provisionedBytes": 1, "health": "Faulted", "disks": []}
    kube = Canned({STORAGE_NODES: item}, {"nodes": {"nodes": [{"pools": [known]}]}}, pools=[], new_disk="/c")
    with pytest.raises(KubeError, match="basalt_recreate_pool=true"):
        kube_remove.remove_disk(kube, {"status": {"featureLevel": 21}}, "n", "/a")
    assert kube.commands == []


def test_a_disk_s_removal_wipes_only_the_pool_that_it_has_emptied_and_no_trash_unasked(monkeypatch):
    pool = {"name": "p", "disks": ["/a", "/moved", "/leaving"]}
    item = {"metadata": {"name": "n", "generation": 1, "annotations": {}}, "spec": {"pools": [pool]}}
    known = {"name": "p", "id": POOL, "provisionedBytes": 0, "health": "Online", "disks": []}
    answers = {
        "nodes": {"nodes": [{"pools": [known]}]},
        "drain": {"blocked": [], "singleCopies": [], "leftToMove": []},
        "trash list --lost-with=n/p": {"trash": [{"kind": "volume", "name": "here"}]},
    }
    kube, wiped = Canned({STORAGE_NODES: item}, answers, pools=[], destroys_trash=False), []

    def edit(item, operations):
        item["spec"]["pools"] = operations[0]["value"]
        item["metadata"]["annotations"][REMAKE] = next(
            it.get("value") for it in operations if it["path"].endswith(REMAKE.replace("/", "~1"))
        )
        answers["nodes"]["nodes"][0]["pools"] = []

    def run_pod(kube, pod):
        *_, flag, _, disk = pod["spec"]["containers"][0]["command"]
        if flag.startswith("--destroy-pool"):
            wiped.append((disk, flag))
            return True, "", "n"
        owner = OTHER_POOL if disk == "/moved" else POOL
        return False, json.dumps({"error": "no", "reason": "Pool", "pool": owner, "cluster": CLUSTER}), "n"

    kube.edit = edit
    monkeypatch.setattr(kube_pods, "run_pod", run_pod)
    monkeypatch.setattr(kube_remove, "until_settled", lambda *_: None)
    cluster = {"spec": {"image": {"repository": "r", "tag": "1"}}, "status": {"clusterId": CLUSTER}}
    with pytest.raises(KubeError, match="pool p of n holds the trash of volume here, which"):
        kube_remove.remove_disk(kube, cluster, "n", "/leaving")
    assert item["spec"]["pools"] == [pool]
    kube.params["destroys_trash"] = True
    kube_remove.remove_disk(kube, cluster, "n", "/leaving")
    assert wiped == [("/a", f"--destroy-pool={POOL}")]
    (spared,) = kube.warnings
    assert spared.startswith("/moved of n is not wiped")


def test_redundancy_that_follows_the_inventory_s_length_is_named():
    def warnings(replicas, member_count, values):
        cluster = {
            "spec": {"volumeDefaults": {"replicas": replicas}},
            "status": {"members": [{}] * member_count},
        }
        return json.dumps(kube_release.redundancy_warnings(cluster, values))

    three = {"volumeDefaults": {"replicas": 3}, "memberCount": 3}
    assert kube_release.redundancy_warnings(None, three) == []
    assert warnings(3, 3, three) == warnings(2, 3, three) == warnings(3, 0, three) == "[]"
    assert "fall from 3 to 2" in warnings(3, 3, {"volumeDefaults": {"replicas": 2}, "memberCount": 1})
    assert "has 1 of 3 members" in warnings(2, 1, three)


def test_the_smoke_test_notices_a_wrong_bit_in_any_part_of_its_sample(tmp_path):
    source, file, pieces = tmp_path / "source", tmp_path / "file", kube_smoke_test.sample()
    source.mkdir()
    for name, data in pieces.items():
        (source / name).write_bytes(data)
    subprocess.run(kube_smoke_test.write_command(str(source), str(file)), check=True)
    written = file.read_bytes()

    def passes(content):
        file.write_bytes(content)
        command = kube_smoke_test.read_command(str(file))
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    assert passes(written)
    assert not passes(bytes(len(written)))
    for data in list(pieces.values())[::40]:
        inode = written.index(data[:16]) // 4096 * 4096
        assert not passes(written[:inode] + bytes(4096) + written[inode + 4096 :])
        for start in (0, 2000, len(data) - 16):
            damaged = bytearray(written)
            damaged[written.index(data[start : start + 16]) + 15] ^= 1
            assert not passes(damaged)
