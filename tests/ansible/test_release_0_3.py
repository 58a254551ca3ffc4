"""The collection, against canned answers of the programs of release 0.3.0."""

import json
import uuid
from unittest.mock import Mock

import pytest
from ansible_collections.basalt.storage.plugins.module_utils import kube_pods, standalone, standalone_drain
from ansible_collections.basalt.storage.plugins.module_utils.kube import KubeError
from ansible_collections.basalt.storage.plugins.modules import (
    basalt_info,
    basalt_volume,
    kube_remove,
    standalone_smoke_test,
)

from test_claims import answering

CLUSTER, POOL = (str(uuid.UUID(int=number)) for number in (1, 2))
OWNED = f"basaltd: /d is a disk of the pool {POOL} of cluster {CLUSTER}; if all of that may be lost: ..."
CACHE = "basaltd: /d holds the cache of a Basalt pool; if that may be lost, wipe it: ..."
IN_USE = "basaltd: /d: the disk is in use: by another process or another pool of this process"
A, B = "nqn.2026-01.example:a", "nqn.2026-01.example:b"


def unknown(flag):
    return f"error: unexpected argument '{flag}' found\n\nUsage: ...\n"


@pytest.mark.parametrize(
    ("part", "name", "error"),
    [
        ("nodes", "n", "there is no node n"),
        ("volumes", "v", "there is no volume v in the control plane; `kubectl basalt volumes` lists all"),
        ("volumes", "v", "volume v is released and is not served; a Volume object with spec.volumeId: ..."),
        ("snapshots", "s", "there is no snapshot s; `kubectl basalt snapshots` lists them"),
        ("volumes", "shop/db", "there is no claim shop/db; `kubectl get pvc -A` lists them"),
        ("volumes", "shop/db", "claim shop/db is not bound; `kubectl -n shop describe pvc db` says why"),
    ],
)
def test_a_missing_object_is_no_failure(part, name, error):
    assert basalt_info.gather(answering(error=error), part, name) == []


@pytest.mark.parametrize(
    ("logs", "owner", "flags", "warns"),
    [
        ([IN_USE, OWNED], CLUSTER, [f"--destroy-pool={POOL}"], False),
        ([OWNED], "another", [], True),
        ([CACHE], CLUSTER, ["--force=/d"], False),
        (["/d is blank\n"], CLUSTER, [], False),
        (["basaltd: /d holds a LUKS volume; if that may be lost, wipe it: ..."], CLUSTER, [], True),
    ],
)
def test_a_pod_wipes_only_its_own_disk(monkeypatch, logs, owner, flags, warns):
    answers, used = iter(logs), []

    def run_pod(_, pod):
        given = pod["spec"]["containers"][0]["command"][3:-2]
        if "--json" in given:
            return False, unknown("--json"), "n"
        used.extend(given)
        log = "/d is blank\n" if given else next(answers)
        return not log.startswith("basaltd:"), log, "n"

    def until(_goal, obstacle, _seconds):
        while obstacle():
            pass

    kube = Mock(until=until)
    monkeypatch.setattr(kube_pods, "run_pod", run_pod)
    kube_pods.wipe(kube, {"repository": "r", "tag": "1"}, "n", "/d", owner, owner)
    assert (used, kube.warn.called) == (flags, warns)


def test_a_disk_under_vfio_is_identified_without_a_wipe(monkeypatch):
    answers = {
        ("wipe", "--json"): Mock(stdout="", stderr=unknown("--json")),
        ("inspect",): Mock(stdout=f"pool p ({POOL}) of cluster {CLUSTER}\n", stderr=""),
    }
    monkeypatch.setattr(standalone_drain, "examine", lambda _: {"content": "unknown"})
    monkeypatch.setattr(standalone_drain, "attempt", lambda *words: answers[words[2:-2]])
    assert standalone_drain.pool_on("serial:S1") == (CLUSTER, POOL)


@pytest.mark.parametrize(("field", "names_host"), [("allowedHosts", True), ("hosts", False)])
def test_the_smoke_test_replaces_its_volume_and_is_admitted_to_it(monkeypatch, field, names_host):
    smoke, run = standalone_smoke_test, Mock()
    volume = {"name": smoke.VOLUME, field: [smoke.HOST], "replicaStates": [{}]}
    node = {"status": "Online", "unschedulable": False, "drains": [], "pools": [{"health": "Online"}]}
    monkeypatch.setattr(smoke, "ask", lambda *_: {"volumes": [volume], "nodes": [node]})
    monkeypatch.setattr(smoke, "run", run)
    smoke.converge({"timeout": 1}, False)
    assert (f"--host-nqn={smoke.HOST}" in run.call_args.args) == names_host


def test_a_removal_finds_the_trash_and_discards_it_on_request(monkeypatch):
    entry = {"kind": "volume", "node": "n", "pool": "p", "purging": False}
    others = [{"pool": "q"}, {"node": "m"}, {"purging": True}]
    answer = {"trash": [entry | {"name": "here"}, *(entry | {"name": "other"} | it for it in others)]}

    def attempt(*words, text):
        for flag in ("--lost-with", "--discard-trash"):
            if any(word.startswith(flag) for word in words):
                return Mock(returncode=2, stdout="", stderr=unknown(flag))
        return Mock(returncode=0, stdout=json.dumps(answer), stderr="")

    monkeypatch.setattr(standalone, "attempt", attempt)
    params = {"name": "n", "destroys_trash": False}
    with pytest.raises(standalone.BasaltError, match="the trash of here, which"):
        standalone_drain.check_trash({"name": "p", "health": "Online"}, params)
    kube = Mock(params=params, basalt=Mock(side_effect=[KubeError(unknown("--lost-with")), answer]))
    with pytest.raises(KubeError, match="the trash of volume here, which"):
        kube_remove.check_trash(kube, "n", "p")
    assert standalone.ask("delete", "node", "n", "--discard-trash") == answer


def cli_with_volume(hosts, exists=True):
    """Returns a program whose volume `v` has these hosts. Its results have no `hosts` of their own."""
    volume, spec = {"name": "v", "allowedHosts": hosts}, {"allowedHosts": hosts}
    result = {"before": spec if exists else None, "after": spec, "object": volume}
    cli = Mock(module=Mock(check_mode=False, fail_json=Mock(side_effect=RuntimeError)))
    cli.find.return_value = volume if exists else None
    cli.apply.return_value = {"changed": not exists, "results": [dict(result)]}
    cli.on_object.return_value = {"changed": False, "results": [dict(result)]}
    return cli


def set_hosts(cli, hosts, mode):
    options = {"name": "v", "allowed_hosts": hosts, "allowed_hosts_mode": mode, "allow_removal": True}
    return basalt_volume.converge(cli, dict.fromkeys(basalt_volume.ARGUMENTS) | options)


@pytest.mark.parametrize(
    ("hosts", "mode", "flags", "after"),
    [
        ([A, B], "exact", [f"--allow-host={A}", f"--allow-host={B}"], [A, B]),
        ([A], "exact", [f"--allow-host={A}", f"--deny-host={B}"], [A]),
        ([A], "add", [f"--allow-host={A}"], [A, B]),
        ([A], "remove", [f"--deny-host={A}"], [B]),
    ],
)
def test_a_volume_keeps_and_loses_its_hosts(hosts, mode, flags, after):
    cli = cli_with_volume([A, B])
    diff = set_hosts(cli, hosts, mode)["results"][0]["diff"]
    cli.on_object.assert_called_once_with("change", "volume", "--spec={}", *flags)
    assert diff == {"before": {"hosts": [A, B]}, "after": {"hosts": after}}


@pytest.mark.parametrize(("entry", "exists"), [(B, True), (f"{A}@192.0.2.1", True), (B, False)])
def test_no_host_is_admitted_without_its_key_or_address(entry, exists):
    cli = cli_with_volume([A] if exists else [], exists)
    with pytest.raises(RuntimeError):
        set_hosts(cli, [entry], "add")
    failure = cli.module.fail_json.call_args.kwargs
    assert failure["msg"].startswith(f"{entry} got no access") and "upgrade the cluster" in failure["msg"]
    assert (failure["changed"], cli.on_object.called) == (not exists, False)
