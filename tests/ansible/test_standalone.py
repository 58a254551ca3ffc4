"""An installation without Kubernetes, in containers."""

import json

import pytest

from controller import COLLECTION
from standalone import VERIFIER, Cluster

DISCOVER = """
import json, sys, uuid
from connect_paths import discover
(log,) = discover([(sys.argv[1], 4420), (sys.argv[1], 22)], sys.argv[2], uuid.uuid4()).values()
print(json.dumps({nqn: sorted(paths) for nqn, paths in log.items()}))
"""


@pytest.mark.parametrize("names", ["a", "abc"], ids=["one-node", "nightly-three-nodes"])
def test_install_serves_a_volume_and_a_second_run_changes_nothing(lab, names):
    nodes = lab.containers(*names, disks=1)
    a, last = nodes[0], nodes[-1]
    cluster = Cluster(lab, nodes)
    first = cluster.play("install", "--diff", "-vvv")
    key = a.run("cat /etc/basalt/tls/node/tls.key").splitlines()[1]
    assert key not in first.output
    assert key not in a.run("journalctl")
    assert "PRIVATE KEY" not in first.output
    assert cluster.members() == {name: number for number, name in enumerate(names, start=1)}
    assert "BOOTSTRAP" not in a.run("cat /etc/basalt/control.env")
    assert [node for node in nodes if node.run("find /var/lib/basalt /etc/basalt -name ca.key")] == [a]
    assert cluster.ask("volumes")["volumes"] == []

    cluster.fill("data")
    processes = cluster.processes()
    cluster.nodes = dict(reversed(cluster.nodes.items()))
    assert cluster.play("install", basalt_smoke_test=False).changed == 0
    assert cluster.processes() == processes
    cluster.check("data")

    # The service of the role connect learns all paths from one node, and only as an allowed host.
    a.put(COLLECTION / "plugins/module_utils/connect_paths.py", "/root/connect_paths.py")
    (volume,) = cluster.ask("volumes")["volumes"]
    paths = [[node.address, 4420] for node in nodes]
    assert json.loads(a.run(f"python3 - {last.address} {VERIFIER}", input=DISCOVER)) == {volume["nqn"]: paths}
    assert json.loads(a.run(f"python3 - {last.address} nqn.2026-01.example:other", input=DISCOVER)) == {}
