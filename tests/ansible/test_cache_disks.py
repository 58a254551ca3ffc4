"""The preflight and the uninstall tell a pool's own cache from other disks."""

import uuid
from pathlib import Path
from unittest.mock import Mock

import pytest
from ansible_collections.basalt.storage.plugins.module_utils import kube_pods, standalone_drain
from ansible_collections.basalt.storage.plugins.module_utils.host_checks import Checks
from ansible_collections.basalt.storage.plugins.module_utils.host_needs import Needs
from ansible_collections.basalt.storage.plugins.module_utils.host_system import System
from ansible_collections.basalt.storage.plugins.modules import standalone_uninstall

CLUSTER, POOL, OTHER = (uuid.UUID(int=number) for number in (1, 2, 3))
SLOW = b"BASALT-POOL-DISK" + bytes(32) + CLUSTER.bytes + POOL.bytes


def cache(owner, dirty=1):
    return bytes(8) + b"BASALT-CACHE-LOG" + bytes(24) + owner.bytes + bytes(48) + bytes([dirty])


def disk(path: Path, start, mib=16):
    with path.open("wb") as file:
        file.write(start)
        file.truncate(mib << 20)
    return str(path)


@pytest.mark.parametrize(
    ("start", "mib", "problem"),
    [
        (b"", 16, None),
        (cache(POOL), 16, None),
        (cache(OTHER, dirty=0), 16, None),
        (cache(OTHER), 16, f"the cache of the pool {OTHER}"),
        (SLOW, 16, "holds the pool"),
        (b"XFSB", 16, "holds data"),
        (b"", 8, "16 MiB"),
    ],
)
def test_preflight_judges_a_cache_disk(tmp_path, start, mib, problem):
    disk(tmp_path / "slow", SLOW)
    disk(tmp_path / "fast", start, mib)
    checks = Checks(System(tmp_path, lambda _: (2, "", "")), Needs("standalone", ["node"]))
    checks.pools([{"name": "p", "disks": ["/slow"], "cache": {"disks": ["/fast"]}}])
    assert problem in checks.problems[0] if problem else not checks.problems
    assert ("/fast" in checks.pool_disks) == (start == cache(POOL))


def test_a_host_wipes_only_its_own_cache_and_that_first(tmp_path, monkeypatch):
    flags = []
    monkeypatch.setattr(standalone_uninstall, "DAEMON_STATE", tmp_path)
    monkeypatch.setattr(standalone_drain, "run", lambda *words: flags.append(words[3]))
    disks = [disk(tmp_path / str(at), start) for at, start in enumerate([SLOW, cache(POOL), cache(OTHER)])]
    standalone_uninstall.wipe_disks(disks, str(OTHER), False)
    standalone_uninstall.wipe_disks(disks, str(CLUSTER), True)
    standalone_uninstall.wipe_disks(disks, str(CLUSTER), False)
    assert flags == [f"--force={disks[1]}", f"--destroy-pool={POOL}"]


@pytest.mark.parametrize("found", ["ours", "theirs", ""])
def test_a_pod_wipes_only_a_cache_that_its_host_knows(monkeypatch, found):
    kube = Mock(until=lambda _goal, obstacle, _seconds: obstacle())
    run_pod = Mock(
        side_effect=[(False, 'basaltd: no\n{"error": "no", "reason": "Cache"}', "n"), (True, "", "n")]
    )
    monkeypatch.setattr(kube_pods, "run_pod", run_pod)
    kube_pods.wipe(kube, {"repository": "r", "tag": "1"}, "n", "/c", "ours", found)
    assert ("--force=/c" in str(run_pod.call_args)) == (found == "ours") != kube.warn.called


def test_a_pod_without_a_reason_wipes_nothing(monkeypatch):
    kube = Mock(until=lambda _goal, obstacle, _seconds: obstacle())
    run_pod = Mock(return_value=(False, f"/c is a disk of the pool {POOL} of cluster {CLUSTER};", "n"))
    monkeypatch.setattr(kube_pods, "run_pod", run_pod)
    kube_pods.wipe(kube, {"repository": "r", "tag": "1"}, "n", "/c", str(POOL))
    assert run_pod.call_count == kube.warn.call_count == 1


@pytest.mark.parametrize(
    ("output", "ids"),
    [
        ('{"reason": "Pool", "cluster": "c", "pool": "p"}', ("c", "p")),
        ('{"reason": "InUse"}', None),
        ("", None),
    ],
)
def test_a_disk_under_vfio_is_identified_by_the_fields_of_a_refusal(monkeypatch, output, ids):
    monkeypatch.setattr(standalone_drain, "examine", lambda _: {"content": "unknown"})
    monkeypatch.setattr(standalone_drain, "attempt", lambda *_: Mock(stdout=output, stderr=""))
    assert standalone_drain.pool_on("serial:S1") == ids


def test_a_wipe_that_makes_progress_outlasts_the_timeout(monkeypatch):
    monkeypatch.setattr(kube_pods, "PROGRESS_SECONDS", 0)
    phases = ["Running"] * 3 + ["Succeeded"]
    kube, lines = Mock(), (f"zeroed {count}" for count in range(9))
    kube.get.side_effect = [{"status": {"phase": it}, "spec": {"nodeName": "n"}} for it in phases]
    kube.kubectl.side_effect = lambda *words, **_: next(lines) if words[0] == "logs" else ""
    # Without any time to wait, an obstacle is a timeout.
    kube.until.side_effect = lambda _, obstacle: obstacle() and pytest.fail("it has timed out")
    assert kube_pods.run_pod(kube, {"metadata": {"name": "wipe"}})[0]
