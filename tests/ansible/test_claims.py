"""Claims in the modules' options and messages, against canned answers of kubectl-basalt."""

import json
from types import SimpleNamespace

import pytest
from ansible_collections.basalt.storage.plugins.module_utils.cli import Cli
from ansible_collections.basalt.storage.plugins.modules import basalt_info, kube_maintenance

CLAIM = {"namespace": "shop", "name": "db"}


def answering(output=None, error=""):
    """Returns a program that gives this answer to every command."""

    def fail_json(msg, **_):
        raise RuntimeError(msg)

    answer = (1 if error else 0, json.dumps(output) if output else "", error and f"kubectl-basalt: {error}")
    params = {"executable": "true", "config": None}
    return Cli(SimpleNamespace(params=params, run_command=lambda *_, **__: answer, fail_json=fail_json))


def test_a_claim_selects_all_its_snapshots_its_trash_and_no_node():
    snapshots = [{"name": "monday"}, {"name": "tuesday"}]
    trash = [{"name": "pvc-1", "claim": CLAIM}, {"name": "pvc-2", "claim": None}]
    cli = answering({"snapshots": snapshots, "trash": trash})
    found = [basalt_info.gather(cli, part, "shop/db") for part in ("snapshots", "trash", "nodes")]
    assert found == [snapshots, trash[:1], []]


def test_a_missing_claim_has_no_volume_and_other_errors_fail():
    missing = answering({"error": "gone", "reason": "NotFound"}, error="gone")
    assert basalt_info.gather(missing, "volumes", "shop/db") == []
    with pytest.raises(RuntimeError, match="no cluster is known"):
        basalt_info.gather(answering(error="no cluster is known"), "volumes", "shop/db")


def test_an_obstacle_to_maintenance_names_the_claim():
    states = [{"node": "n", "state": "Online", "inSync": True, "target": True}]
    volume = {"name": "pvc-1", "claim": CLAIM, "phase": "Degraded", "replicas": 2, "replicaStates": states}
    assert kube_maintenance.volume_obstacle(volume, "n").endswith("volume pvc-1 (claim shop/db)")
