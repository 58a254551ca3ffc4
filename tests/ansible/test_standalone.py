"""An installation without Kubernetes, in containers."""

import json

from controller import COLLECTION
from standalone import VERIFIER, Cluster

DISCOVER = """
import json, sys, uuid
from connect_paths import discover
(log,) = discover([(sys.argv[1], 4420), (sys.argv[1], 22)], sys.argv[2], uuid.uuid4()).values()
print(json.dumps({nqn: sorted(paths) for nqn, paths in log.items()}))
"""


def test_install_serves_a_volume_and_a_second_run_changes_nothing(lab):
    a, b, c = lab.containers("a", "b", "c", disks=1)
    cluster = Cluster(lab, [a, b, c])
    first = cluster.play("install", "--diff", "-vvv")
    key = a.run("cat /etc/basalt/tls/node/tls.key").splitlines()[1]
    assert key not in first.output
    assert key not in a.run("journalctl")
    assert "PRIVATE KEY" not in first.output
    assert cluster.members() == {"a": 1, "b": 2, "c": 3}
    assert "BOOTSTRAP" not in a.run("cat /etc/basalt/control.env")
    assert [node.run("find /var/lib/basalt /etc/basalt -name ca.key | wc -l") for node in (a, b, c)] == [
        "1\n",
        "0\n",
        "0\n",
    ]
    assert cluster.ask("volumes")["volumes"] == []

    cluster.fill("data", replicas=3)
    processes = cluster.processes()
    cluster.nodes = dict(reversed(cluster.nodes.items()))
    assert cluster.play("install", basalt_smoke_test=False).changed == 0
    assert cluster.processes() == processes
    cluster.check("data")

    # The service of the role connect learns all paths from one node, and only as an allowed host.
    a.put(COLLECTION / "plugins/module_utils/connect_paths.py", "/root/connect_paths.py")
    (volume,) = cluster.ask("volumes")["volumes"]
    paths = [[node.address, 4420] for node in (a, b, c)]
    assert json.loads(a.run(f"python3 - {b.address} {VERIFIER}", input=DISCOVER)) == {volume["nqn"]: paths}
    assert json.loads(a.run(f"python3 - {b.address} nqn.2026-01.example:other", input=DISCOVER)) == {}
