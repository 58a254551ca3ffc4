"""A cluster without Kubernetes in guests: a node on real disks, and Linux's NVMe host.

The host's storage nodes are containers, because emulated ones would miss the deadlines of replication.
"""

from standalone import PREVIOUS_VERSION, Cluster, packages
from waiting import eventually

# Writes numbered blocks past the page cache, reads each back, and checks all of them before it ends.
WRITER = """
import mmap, os, time
file = os.open("/srv/my data/blocks", os.O_CREAT | os.O_RDWR | os.O_DIRECT | os.O_DSYNC)
buffer, count = mmap.mmap(-1, 4096), 0
def check(number):
    os.preadv(file, [buffer], number % 2048 * 4096)
    assert buffer[:] == number.to_bytes(8, "big") * 512, number
while not os.path.exists("/run/stop"):
    buffer[:] = count.to_bytes(8, "big") * 512
    os.pwrite(file, buffer, count % 2048 * 4096)
    check(count)
    check(max(0, count - 1000))
    count += 1
    os.symlink(str(count), "/run/count.new")
    os.rename("/run/count.new", "/run/count")
    # The pace leaves the emulated machines some of the processor.
    time.sleep(0.2)
for number in range(max(0, count - 2048), count):
    check(number)
open("/run/verified", "w").close()
"""
HOST = "nqn.2014-08.org.example:host"
PATHS = """cd /sys/class/nvme; for c in nvme*; do [ "$(cat $c/transport)" != tcp ] ||
echo $(sed 's/,.*//; s/.*=//' $c/address) $(cat $c/state $c/ctrl_loss_tmo $c/kato); done 2>/dev/null | sort"""


def wait_for_paths(host, nodes):
    wanted = sorted(f"{node.address} live off 5" for node in nodes)
    eventually(f"the paths are {wanted}", lambda: host.run(PATHS).splitlines() == wanted, 120)


def wait_for_writes(host):
    def count():
        assert host.run("systemctl is-active writer || journalctl -u writer") == "active\n"
        return int(host.run("readlink /run/count || echo 0"))

    before = count()
    eventually("the host writes", lambda: count() > before, 120)


def connect(cluster, host, nodes):
    """Connects a volume with a mount and one without, and checks the guards of both."""
    data, raw = {"name": "data", "mount": "/srv/my data"}, {"name": "raw"}
    # The previous release gives a volume one replica by default.
    cluster.ask("create", "volume", "data", "--size=32Mi", "--thin", "--replicas=3", "--wait")
    cluster.fill("raw", "--replicas=1")
    # The previous release admits hosts only by name. Such a host keeps its volumes.
    host.run(f"mkdir -p /etc/nvme && echo {HOST} >/etc/nvme/hostnqn")
    for name in ("data", "raw"):
        cluster.ask("change", "volume", name, f"--allow-host={HOST}")
    cluster.groups["basalt_clients"] = [host]
    cluster.variables["basalt_connect_timeout"] = 600
    assert cluster.play("connect", "--check", basalt_volumes=[data]).changed > 0
    assert host.run(PATHS) == ""

    cluster.refused("connect", "is not formatted", basalt_volumes=[data, {**raw, "mount": "/srv/raw"}])
    cluster.check("raw")
    cluster.play("connect", basalt_volumes=[data, {**raw, "state": "disconnected"}])
    assert cluster.play("connect", basalt_volumes=[data, {**raw, "state": "disconnected"}]).changed == 0
    wait_for_paths(host, nodes)

    host.run("echo kept >'/srv/my data/note'")
    boot = host.boot_id()
    host.run("systemctl reboot", check=False)
    read = "cat /proc/sys/kernel/random/boot_id '/srv/my data/note'"
    eventually(
        "it is mounted again",
        lambda: (said := host.run(read, check=False)).endswith("kept\n") and boot not in said,
        600,
    )
    wait_for_paths(host, nodes)


def disconnect(cluster, host):
    cluster.play("connect", basalt_volumes=[{"name": "data", "state": "disconnected"}])
    assert host.run(PATHS) == ""
    assert cluster.ask("volumes", "data")["volumes"][0]["hosts"] == []


def test_a_host_writes_through_an_upgrade_and_a_rolling_reboot(lab):
    a, b, c = lab.containers("a", "b", "c", disks=1)
    (host,) = lab.guests("host")
    cluster = Cluster(lab, [a, b, c], basalt_package_dir=packages(previous=True), basalt_smoke_test=False)
    cluster.play("install", basalt_version=PREVIOUS_VERSION)
    connect(cluster, host, [a, b, c])
    host.run("cat >/run/writer.py; systemd-run --unit=writer python3 /run/writer.py", input=WRITER)
    wait_for_writes(host)

    cluster.play("upgrade", basalt_raise_feature_level=True)
    assert PREVIOUS_VERSION not in {node["version"] for node in cluster.ask("nodes")["nodes"]}
    wait_for_writes(host)
    boots = {node.boot_id() for node in (a, b, c)}
    cluster.play("reboot", basalt_allow_reboot=True)
    assert not boots & {node.boot_id() for node in (a, b, c)}
    wait_for_writes(host)

    # The paths follow a replica to a node that the host was never told of.
    (d,) = lab.containers("d", disks=1)
    cluster.nodes[d] = {"basalt_disks": d.disks}
    cluster.play("install")
    cluster.ask("delete", "volume", "raw", "--wait")
    cluster.play("remove_node", basalt_remove_node="c")
    del cluster.nodes[c]
    c.power_off()
    wait_for_paths(host, [a, b, d])
    wait_for_writes(host)

    cluster.refused(
        "connect", "cannot be unmounted", basalt_volumes=[{"name": "data", "state": "disconnected"}]
    )
    host.run("touch /run/stop")
    eventually(
        "the writer ends", lambda: host.run("systemctl is-active writer", check=False) != "active\n", 600
    )
    assert host.run("ls /run/verified || journalctl -u writer") == "/run/verified\n"
    disconnect(cluster, host)

    cluster.play("connect", basalt_volumes=[{"name": "data", "mount": "/srv/my data"}])
    (volume,) = cluster.ask("volumes", "data")["volumes"]
    assert (volume["allowedHosts"], volume["hosts"]) == ([], [HOST])
    assert host.run("cat /sys/class/nvme/*/dhchap_secret | grep -c DHHC-1") == "3\n"
    assert host.run("cat '/srv/my data/note'") == "kept\n"
    disconnect(cluster, host)


def test_a_node_serves_its_disk_after_a_reboot(lab):
    (node,) = lab.guests("node", disks=1)
    cluster = Cluster(lab, [node])
    cluster.play("install")
    cluster.fill("data", "--replicas=1")
    boot = node.boot_id()
    cluster.play("reboot", basalt_allow_reboot=True)
    assert node.boot_id() != boot
    cluster.check("data")
