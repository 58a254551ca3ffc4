"""The life of a cluster on three Kubernetes nodes. Each test goes on where the one before has ended."""

import base64
import gzip
import io
import json
import re
import shutil
import tarfile

import pytest

from kubernetes_nodes import NAMES, PASSWORD, ROOT, started
from waiting import eventually

# A shell, the kubelet or Ansible's run_command would change this name.
FIRST = "/var/lib/basalt/disk $(HOME) $HOME 'a' $$.img"
SECOND, THIRD = "/var/lib/basalt/second.img", "/var/lib/basalt/third.img"
THREE = {name: [FIRST] for name in NAMES}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with started(tmp_path_factory.mktemp("nodes")) as made:
        yield made


@pytest.fixture(scope="module")
def registry(nodes):
    with nodes.registry() as variables:
        yield variables


def refusal(nodes, playbook, inventory, *arguments, **variables):
    """Runs a playbook that must fail, and returns its output on one line."""
    result = nodes.playbook(playbook, inventory, *arguments, variables=variables, check=False)
    assert result.status != 0
    return one_line(result.output)


def one_line(output):
    """Undoes the folding and quoting of Ansible's YAML."""
    return " ".join(output.split()).replace("''", "'")


def state(nodes):
    """Returns all that a run in check mode must leave alone."""
    kinds = "namespaces,crds,storageclasses,nodes,secrets" + (",bsn" if "basalt" in nodes.names("ns") else "")
    items = nodes.get(kinds, "--all-namespaces")["items"]
    return [(it["metadata"]["name"], it["metadata"].get("labels"), it.get("spec")) for it in items]


def predicted(nodes, playbook, inventory, *arguments, **variables):
    """Runs a playbook in check mode, which must announce a change and make none."""
    before = state(nodes)
    result = nodes.playbook(playbook, inventory, "--check", "--diff", *arguments, variables=variables)
    assert result.changed > 0
    assert state(nodes) == before
    return one_line(result.output)


def entry_point(nodes, name):
    role = {"name": "basalt.storage.kubernetes", "tasks_from": name}
    play = {"hosts": "basalt_nodes", "serial": 1, "gather_facts": False, "tasks": [{"include_role": role}]}
    path = nodes.folder / f"{name}.json"
    path.write_text(json.dumps([play]))
    return path


def is_cordoned(nodes, name):
    return nodes.get("node", name)["spec"].get("unschedulable", False)


def drains(nodes, name):
    return nodes.basalt("nodes", name)["nodes"][0]["drains"]


def is_blank(nodes, name, disk):
    with nodes.file(name, disk).open("rb") as file:
        return not any(file.read(1 << 20))


def test_before_the_install_check_mode_is_true_and_mistakes_are_refused(nodes):
    inventory = nodes.hosts(THREE, basalt_smoke_test=True)
    output = predicted(nodes, "install", inventory)
    assert all(
        text in output for text in ("basalt.local/basaltd:", "Helm release basalt", "StorageNode node-3")
    )
    images = nodes.run([*nodes.enter("node-1"), "ctr", "--namespace=k8s.io", "images", "list"]).stdout
    assert "basalt.local" not in images
    assert "has the image basalt.local/basalt-operator:9.9" in refusal(
        nodes, "install", inventory, basalt_version="9.9"
    )


def test_before_the_install_a_node_is_drained_if_it_is_the_inventory_s_host(nodes):
    inventory, stop = nodes.hosts(THREE), entry_point(nodes, "stop_node")
    assert "has no Node other" in refusal(nodes, stop, inventory, "--limit=host-2", basalt_node_name="other")
    with nodes.as_another_machine("node-2"):
        assert "is not the inventory's host" in refusal(nodes, stop, inventory, "--limit=host-2")
    assert not is_cordoned(nodes, "node-2")
    nodes.playbook(stop, inventory, "--limit=host-2")
    assert is_cordoned(nodes, "node-2")
    nodes.playbook(entry_point(nodes, "start_node"), inventory, "--limit=host-2")
    assert not is_cordoned(nodes, "node-2")


def test_an_interrupted_install_ends_with_a_tested_class_and_is_idempotent(nodes):
    inventory = nodes.hosts(THREE)
    first = nodes.start_playbook("install", inventory, "-vvv", "--diff")
    first.wait_for("Install the chart")
    eventually("Helm has begun", lambda: nodes.names("secrets", "-nbasalt", "-lowner=helm"), 300)
    outputs = first.interrupt().output
    outputs += nodes.playbook(
        "install", inventory, "-vvv", "--diff", variables={"basalt_smoke_test": True}
    ).output
    reader, writer = re.search(
        r"A pod on (\S+) has read what a pod on (\S+) wrote", one_line(outputs)
    ).groups()
    assert reader != writer
    auth = base64.b64encode(f"user:{PASSWORD}".encode()).decode()
    secret = nodes.get("secret", "basalt-registry", "-nbasalt")["data"][".dockerconfigjson"]
    assert json.loads(base64.b64decode(secret)) == {"auths": {"basalt.local": {"auth": auth}}}
    assert not any(text in outputs for text in ("word $HOME", auth, secret))

    assert [nodes.pools(name) for name in NAMES] == [{"default": [FIRST]}] * 3
    assert nodes.names("storageclasses") == ["basalt"]
    assert nodes.names("pv,pvc,bv", "--all-namespaces") == nodes.basalt("trash")["trash"] == []
    assert "basalt-smoke-test" not in nodes.names("pods,configmaps", "-nbasalt")
    revision = nodes.revision()
    assert nodes.playbook("install", inventory).changed == 0
    assert nodes.playbook("install", inventory, "--check").changed == 0
    assert nodes.revision() == revision
    nodes.start_workload()
    assert [volume["replicas"] for volume in nodes.basalt("volumes")["volumes"]] == [3]


def test_a_killed_helm_and_a_deleted_class_are_repaired_and_values_by_hand_are_not_lost(nodes):
    name = f"sh.helm.release.v1.basalt.v{nodes.revision()}"
    secret = nodes.get("secret", name, "-nbasalt")
    release = json.loads(gzip.decompress(base64.b64decode(base64.b64decode(secret["data"]["release"]))))
    release["version"] += 1
    release["info"] |= {"status": "pending-upgrade", "last_deployed": "2020-01-01T00:00:00Z"}
    labels = secret["metadata"]["labels"] | {"status": "pending-upgrade", "version": str(release["version"])}
    secret["metadata"] = {"name": f"sh.helm.release.v1.basalt.v{release['version']}", "labels": labels}
    packed = base64.b64encode(base64.b64encode(gzip.compress(json.dumps(release).encode())))
    nodes.kubectl(
        "create", "-nbasalt", "-f-", input=json.dumps(secret | {"data": {"release": packed.decode()}})
    )
    inventory = nodes.hosts(THREE, basalt_image_archives="")
    nodes.playbook("install", inventory)

    nodes.kubectl("delete", "storageclass", "basalt")
    assert "1 objects are missing" in predicted(nodes, "install", inventory)

    by_hand = ["upgrade", "basalt", str(ROOT / "deploy/helm/basalt"), "-nbasalt", "--reuse-values"]
    nodes.program("helm", *by_hand, "--set=priorityQuota=true")
    assert "the inventory lacks: priorityQuota" in refusal(nodes, "install", inventory)
    storage_class = {"create": True, "parameters": {"attach": "fuse", "thin": "true"}}
    values = {"priorityQuota": True, "storageClass": storage_class}
    nodes.playbook("install", nodes.hosts(THREE, basalt_helm_values=values))
    assert nodes.get("storageclass", "basalt")["parameters"] == storage_class["parameters"]


def test_a_disk_with_data_is_never_taken_and_an_unlisted_one_is_never_dropped(nodes):
    with nodes.file("node-2", nodes.disk("node-2", THIRD)).open("r+b") as file:
        file.write(b"precious" * 512)
    inventory = nodes.hosts(
        THREE | {"node-2": [FIRST, THIRD], "node-3": [FIRST, SECOND]}, basalt_image_archives=""
    )
    assert f"{THIRD} is not added: disk {THIRD} holds unknown data" in refusal(nodes, "install", inventory)
    nodes.playbook(
        "remove_disk", inventory, variables={"basalt_remove_node": "host-2", "basalt_remove_disk": THIRD}
    )
    assert nodes.pools("node-2") == {"default": [FIRST]}
    with nodes.file("node-2", THIRD).open("rb") as file:
        assert file.read(1 << 20) == (b"precious" * 512).ljust(1 << 20, b"\0")

    result = nodes.playbook("install", nodes.hosts(THREE, basalt_image_archives=""))
    assert result.changed == 0
    assert "node-3 keeps disks" in result.output
    assert nodes.pools("node-3") == {"default": [FIRST, SECOND]}


def test_one_node_stops_at_a_time_and_a_cordon_of_the_user_stays(nodes):
    inventory, stop, start = (
        nodes.hosts(THREE),
        entry_point(nodes, "stop_node"),
        entry_point(nodes, "start_node"),
    )
    predicted(nodes, stop, inventory, "--limit=host-2")
    nodes.playbook(stop, inventory, "--limit=host-2")
    assert is_cordoned(nodes, "node-2")
    assert "basalt-guard-node-2" not in nodes.names("pods", "-nbasalt")
    assert nodes.playbook(stop, inventory, "--limit=host-2").changed == 0

    output = refusal(nodes, stop, inventory, "--limit=host-3", basalt_drain_timeout=15)
    assert "MajorityNeeded" in output.partition("Wait until Basalt can spare")[0]
    assert not is_cordoned(nodes, "node-3")
    nodes.playbook(start, inventory, "--limit=host-2")
    assert not is_cordoned(nodes, "node-2")
    assert not [line for line in nodes.basalt("status")["problems"] if "node-2" in line]

    nodes.kubectl("cordon", "node-3")
    nodes.playbook(stop, inventory, "--limit=host-3")
    assert "stays cordoned" in nodes.playbook(start, inventory, "--limit=host-3").output
    assert is_cordoned(nodes, "node-3")
    nodes.kubectl("uncordon", "node-3")
    assert nodes.playbook(start, inventory).changed == 0
    nodes.checksum()


def next_release(nodes):
    """Returns the variables of a release with another tag, whose CRD of volumes has another short name."""
    chart, archives = nodes.folder / "chart", nodes.folder / "archives"
    shutil.copytree(ROOT / "deploy/helm/basalt", chart)
    definition = chart / "files/crds/basalt.storage_volumes.yaml"
    definition.write_text(definition.read_text().replace("- bv\n", "- bv\n    - nextvolume\n", 1))
    archives.mkdir()
    for path in nodes.archives.iterdir():
        with tarfile.open(path) as old, tarfile.open(archives / path.name, "w") as new:
            for member in old:
                content = old.extractfile(member).read()
                if member.name == "index.json":
                    index = json.loads(content)
                    notes = index["manifests"][0]["annotations"]
                    notes |= {key: name.rpartition(":")[0] + ":next" for key, name in notes.items()}
                    content = json.dumps(index).encode()
                member.size = len(content)
                new.addfile(member, io.BytesIO(content))
    return {"basalt_chart": chart, "basalt_image_archives": archives, "basalt_version": "next"}


def test_only_the_playbook_upgrade_upgrades_and_it_can_be_interrupted(nodes):
    inventory = nodes.hosts(THREE, **next_release(nodes), basalt_helm_values={"drainPolicy": "Unguarded"})
    checksum = nodes.checksum()
    assert "run the playbook upgrade" in refusal(nodes, "install", inventory, "--check")
    assert "nextvolume" in predicted(nodes, "upgrade", inventory)
    first = nodes.start_playbook("upgrade", inventory)
    eventually(
        "the upgrade has begun", lambda: nodes.get("bsc", "basalt")["status"]["phase"] == "Upgrading", 300
    )
    first.interrupt()
    assert nodes.playbook("upgrade", inventory).changed == 0
    status = nodes.get("bsc", "basalt")["status"]
    assert (status["phase"], status["version"]) == ("Ready", "next")
    assert "nextvolume" in nodes.get("crd", "volumes.basalt.storage")["spec"]["names"]["shortNames"]
    assert nodes.checksum() == checksum


def test_without_guards_targets_are_moved_and_a_stop_upgrades_the_initiator(nodes):
    inventory = nodes.hosts(THREE)
    nodes.basalt("volume", "move", "default/example", "--to=node-2")
    nodes.playbook(entry_point(nodes, "stop_node"), inventory, "--limit=host-2")
    (volume,) = nodes.basalt("volumes")["volumes"]
    assert [it["node"] for it in volume["replicaStates"] if it["target"]] in (["node-1"], ["node-3"])
    assert drains(nodes, "node-2")
    nodes.playbook(entry_point(nodes, "start_node"), inventory, "--limit=host-2")
    assert not drains(nodes, "node-2") and not is_cordoned(nodes, "node-2")
    nodes.checksum()

    def initiators():
        pods = nodes.get("pods", "-nbasalt", "-lapp.kubernetes.io/component=initiator")["items"]
        return [
            pod["spec"]["nodeName"] for pod in pods if pod["spec"]["containers"][0]["image"].endswith(":next")
        ]

    assert eventually("an initiator is upgraded", initiators) == ["node-2"]


def test_a_support_bundle_reaches_the_controller(nodes, tmp_path):
    nodes.playbook("support_bundle", nodes.hosts(THREE, basalt_bundle_dir=tmp_path))
    (bundle,) = tmp_path.iterdir()
    with tarfile.open(bundle) as archive:
        assert any(name.endswith("doctor.json") for name in archive.getnames())


def test_an_uninstall_keeps_the_data_unless_the_name_is_typed(nodes):
    inventory, checksum = nodes.hosts(THREE), nodes.checksum()
    assert "while volumes are attached" in refusal(
        nodes, "uninstall", inventory, basalt_confirm_wipe="basalt"
    )
    nodes.stop_workload()
    assert "not the cluster's name" in refusal(nodes, "uninstall", inventory, basalt_confirm_wipe="yes")
    with nodes.as_another_machine("node-2"):
        assert "is not the inventory's host" in refusal(
            nodes, "uninstall", inventory, basalt_confirm_wipe="basalt"
        )
    assert "leaves out" in refusal(
        nodes, "uninstall", inventory, "--limit=host-1", basalt_confirm_wipe="basalt"
    )
    predicted(nodes, "uninstall", inventory, basalt_confirm_wipe="basalt")
    nodes.playbook("uninstall", inventory)
    assert nodes.names("pods", "-nbasalt") == []
    assert nodes.playbook("uninstall", inventory).changed == 0
    nodes.playbook("install", inventory)
    nodes.start_workload()
    assert nodes.checksum() == checksum


def test_a_wipe_leaves_blank_disks_and_spares_foreign_data(nodes):
    inventory = nodes.hosts(THREE)
    nodes.stop_workload()
    addition = [{"op": "add", "path": "/spec/pools/-", "value": {"name": "foreign", "disks": [THIRD]}}]
    nodes.kubectl("patch", "bsn", "node-2", "--type=json", f"--patch={json.dumps(addition)}")
    output = nodes.playbook("uninstall", inventory, variables={"basalt_confirm_wipe": "basalt"}).output
    assert "of node-2 is not wiped" in output
    assert not is_blank(nodes, "node-2", THIRD)
    assert all(is_blank(nodes, name, FIRST) for name in NAMES)
    assert is_blank(nodes, "node-3", SECOND)
    assert not [
        path for name in NAMES for path in nodes.file(name, "/var/lib/basalt").iterdir() if path.is_dir()
    ]
    assert not [name for name in nodes.names("crds") if "basalt" in name]
    assert nodes.names("pv,pvc") == nodes.names("nodes", "-lbasalt.storage/storage") == []
    assert nodes.playbook("uninstall", inventory, variables={"basalt_confirm_wipe": "basalt"}).changed == 0


# SECOND is the first disk of its pool, so its removal makes the pool again.
GROWN = {"node-1": [FIRST], "node-2": [FIRST], "node-3": [SECOND, FIRST]}


def test_images_come_from_a_registry_with_a_login_and_a_node_is_added(nodes, registry):
    two = nodes.hosts({name: GROWN[name] for name in NAMES[1:]}, **registry)
    nodes.playbook("install", two)
    pods = nodes.get("pods", "-nbasalt", "-lapp.kubernetes.io/component=daemon")["items"]
    assert {pod["spec"]["containers"][0]["image"].rpartition("/")[0] for pod in pods} == {
        registry["basalt_image_repository"]
    }
    nodes.start_workload()
    assert nodes.names("bsn") == NAMES[1:]
    assert "has 1 of 3 members" in one_line(nodes.playbook("install", nodes.hosts(GROWN, **registry)).output)
    assert [item["status"]["phase"] for item in nodes.get("bsn")["items"]] == ["Online"] * 3


def annotations(nodes, *words):
    return " ".join(nodes.get(*words)["metadata"].get("annotations", {}))


def test_a_disk_leaves_its_pool_also_after_an_interruption(nodes):
    inventory, checksum = nodes.hosts(GROWN), nodes.checksum()
    variables = {"basalt_remove_node": "host-3", "basalt_remove_disk": SECOND}
    assert "leaves out the host" in refusal(nodes, "remove_disk", inventory, "--limit=host-1", **variables)
    predicted(nodes, "remove_disk", inventory, **variables)
    first = nodes.start_playbook("remove_disk", inventory, variables=variables)
    eventually("the pool is taken out", lambda: "remake" in annotations(nodes, "bsn", "node-3"), 300)
    first.interrupt()
    assert "finish that with the playbook remove_disk" in refusal(nodes, "install", inventory)
    nodes.playbook("remove_disk", inventory, variables=variables)
    assert nodes.pools("node-3") == {"default": [FIRST]}
    assert nodes.get("bsn", "node-3")["status"]["phase"] == "Online"
    assert nodes.playbook("remove_disk", inventory, variables=variables).changed == 0
    assert nodes.checksum() == checksum


def test_a_node_leaves_with_its_replicas_and_its_member_also_after_an_interruption(nodes):
    inventory, checksum, variables = nodes.hosts(GROWN), nodes.checksum(), {"basalt_remove_node": "host-2"}
    output = predicted(nodes, "remove_node", inventory, **variables)
    assert "members of the control plane" in output
    first = nodes.start_playbook("remove_node", inventory, variables=variables)
    eventually("the member moves", lambda: "move-member" in annotations(nodes, "bsc", "basalt"), 300)
    first.interrupt()
    nodes.playbook("remove_node", inventory, variables=variables)
    assert nodes.names("bsn") == nodes.names("nodes", "-lbasalt.storage/storage") == ["node-1", "node-3"]
    cluster = nodes.get("bsc", "basalt")
    assert not cluster["spec"].get("members")
    assert [(member["id"], member["node"]) for member in cluster["status"]["members"]] == [(2, "node-1")]
    assert nodes.playbook("remove_node", inventory, variables=variables).changed == 0
    assert nodes.checksum() == checksum


def test_new_claims_follow_the_shorter_inventory_with_a_warning(nodes, registry):
    inventory = nodes.hosts({"node-1": [FIRST], "node-3": [FIRST]}, **registry)
    assert "fall from 3 to 2" in one_line(nodes.playbook("install", inventory).output)
    nodes.playbook("smoke_test", inventory)


def test_a_live_disk_is_replaced_by_the_one_in_its_place(nodes):
    inventory = nodes.hosts({"node-1": [FIRST], "node-3": [THIRD]})
    assert "To replace it, run the playbook remove_disk" in refusal(nodes, "install", inventory)
    nodes.stop_workload()
    nodes.kubectl("delete", "pvc/example")
    spec = {"size": "1Mi", "replicas": 1, "topology": {"node": "node-1"}, "reclaimPolicy": "Delete"}
    lone = {"apiVersion": "basalt.storage/v1alpha1", "kind": "Volume", "metadata": {"name": "lone"}}
    nodes.kubectl("apply", "--filename=-", input=json.dumps(lone | {"spec": spec}))
    nodes.kubectl("wait", "--for=condition=Ready", "--timeout=120s", "bv/lone")
    nodes.kubectl("delete", "bv/lone")
    variables = {"basalt_remove_node": "host-1", "basalt_remove_disk": FIRST}
    said = one_line(refusal(nodes, "remove_disk", nodes.hosts(GROWN), **variables))
    assert re.search("holds the trash of .*volume lone", said), said
    nodes.playbook(
        "remove_disk", inventory, variables={"basalt_remove_node": "host-3", "basalt_remove_disk": FIRST}
    )
    assert nodes.pools("node-3") == {"default": [THIRD]}
    assert not is_blank(nodes, "node-3", THIRD)
    assert not drains(nodes, "node-3")


def test_a_wipe_pulls_its_image_with_the_login(nodes, registry):
    variables = registry | {"basalt_helm_values": {"image": {"pullPolicy": "Always"}}}
    inventory = nodes.hosts({"node-1": [FIRST], "node-3": [THIRD]}, **variables)
    nodes.playbook("uninstall", inventory, variables={"basalt_confirm_wipe": "basalt"})
    assert is_blank(nodes, "node-1", FIRST) and is_blank(nodes, "node-3", THIRD)


def test_archives_reach_the_store_of_cri_o(nodes):
    inventory, images = (
        nodes.hosts({"node-2": []}, basalt_container_runtime="crio"),
        entry_point(nodes, "images"),
    )
    assert nodes.playbook(images, inventory).changed == 1
    assert nodes.playbook(images, inventory).changed == 0
    assert "basalt.local/basaltd" in "".join(
        path.read_text()
        for path in nodes.file("node-2", "/var/lib/containers/storage").glob("*-images/images.json")
    )
