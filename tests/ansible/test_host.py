"""The playbooks preflight, prepare and reboot on real machines."""

import shutil
import uuid

import pytest
import yaml

from controller import COLLECTION
from waiting import eventually

CLUSTER = uuid.UUID(int=7)
FILES = "find /etc /var/lib/basalt /var/lib/dpkg -type f -printf '%p %T@\\n' | sort"


def record_platform(lab):
    """Replaces the role `standalone` by one that logs its calls, and fails a call if a file has its name."""
    collection = lab.folder / "collections/ansible_collections/basalt/storage"
    collection.unlink()
    shutil.copytree(COLLECTION, collection, ignore=shutil.ignore_patterns("standalone"))
    tasks = collection / "roles/standalone/tasks"
    tasks.mkdir(parents=True)
    log = lab.folder / "calls"
    log.touch()
    for entry in ("stop_node", "start_node"):
        call = entry + "-{{ inventory_hostname }}"
        task = {"raw": f"test ! -e {lab.folder}/{call} && echo {call} >>{log}", "delegate_to": "localhost"}
        (tasks / f"{entry}.yml").write_text(yaml.safe_dump([{**task, "become": False}]))

    def calls():
        lines = log.read_text().split()
        log.write_text("")
        return lines

    return calls


def words(result):
    return " ".join(result.output.split())


def write_pool(file, cluster):
    with file.open("r+b") as disk:
        disk.write(b"BASALT-POOL-DISK" + bytes(32) + cluster.bytes)


def test_preflight_lists_all_problems_of_all_hosts_and_changes_nothing(lab):
    a, b = lab.containers("a", "b", disks=3, disk_mib=16)
    odd = "/var/lib/basalt/it's $(reboot) gone"
    a.run(
        f"mkfs.ext4 -q {a.disks[0]} && systemd-run -p Type=exec -p StandardInput=file:{a.disks[1]} "
        "tail -f /dev/null"
    )
    a.run("systemd-run --socket-property=ListenStream=4420 true")
    b.run(
        "mkdir /var/lib/basalt/daemon && cat >/var/lib/basalt/daemon/identity",
        input=f'{{"cluster_id": "{CLUSTER}"}}',
    )
    write_pool(a.disk_files[2], CLUSTER)
    write_pool(b.disk_files[0], uuid.UUID(int=8))
    nodes = {
        a: {"basalt_disks": a.disks},
        b: {
            "basalt_disks": [*b.disks, odd, "/dev/sdb"],
            "basalt_address": a.address,
            "basalt_node_name": "B",
        },
        "dead": {"ansible_host": a.address, "ansible_port": 23},
    }
    before = [machine.run(FILES) for machine in (a, b)]
    inventory = lab.inventory({"basalt_nodes": nodes}, basalt_platform="standalone", ansible_user="admin")
    result = lab.playbook("install", inventory, check=False)
    for problem in (
        f"a: the disk {a.disks[0]} holds data (ext4)",
        f"a: the disk {a.disks[1]} is open in process",
        "a: systemd listens on port 4420",
        f"b: the disk {b.disks[0]} holds a pool of another cluster",
        "$(reboot) gone does not exist",
        "b: the disk /dev/sdb may be another disk after a reboot",
        f"b: {a.address} is not an address of this host",
        "set basalt_node_name",
        f"a, b share the address {a.address}",
        "dead: it cannot be reached",
    ):
        assert problem in words(result)
    assert f"a: the disk {a.disks[2]}" not in words(result)
    assert f"b: the disk {b.disks[1]}" not in words(result)
    assert "PLAY [Prepare the hosts]" not in result.output
    assert (result.status, result.changed) == (2, 0)
    assert [machine.run(FILES) for machine in (a, b)] == before


def test_nightly_a_rolling_reboot_waits_for_basalt_and_resumes(lab):
    a, b, client = machines = lab.containers("a", "b", "client")
    calls = record_platform(lab)
    inventory = lab.inventory(
        {"basalt_nodes": [a, b], "basalt_clients": [client]}, basalt_platform="standalone"
    )

    def reboot(*arguments, **variables):
        before = [machine.boot_id() for machine in machines]
        variables = {"basalt_allow_reboot": True, **variables}
        result = lab.playbook("reboot", inventory, *arguments, variables=variables, check=False)
        rebooted = [
            machine for machine, old in zip(machines, before, strict=True) if machine.boot_id() != old
        ]
        return result.status == 0, rebooted, " ".join(calls())

    assert reboot(basalt_allow_reboot=False) == (False, [], "")
    assert reboot("--check", "--diff") == (True, [], "")
    (lab.folder / "stop_node-a").touch()
    assert reboot() == (False, [], "")
    (lab.folder / "stop_node-a").rename(lab.folder / "start_node-b")
    assert reboot() == (False, [a, b], "start_node-a stop_node-a start_node-a stop_node-b")
    (lab.folder / "start_node-b").unlink()
    a.run("touch /run/reboot-required")
    assert reboot(basalt_reboot_only_if_needed=True) == (True, [a], "start_node-b stop_node-a start_node-a")
    assert reboot(basalt_reboot_only_if_needed=True) == (True, [], "")

    # The first part of install gives back a host that it does not manage, too.
    (lab.folder / "stop_node-a").touch()
    assert reboot() == (False, [], "")
    lab.playbook("prepare", inventory, variables={"basalt_manage_hosts": False})
    assert calls() == ["start_node-a"]


def test_nightly_packages_are_installed_once_and_not_in_check_mode(lab):
    (a,) = lab.containers("a")
    inventory = lab.inventory({"basalt_nodes": [a]}, basalt_transports=["rdma", "iscsi"])
    before = a.run(FILES)
    foretold = lab.playbook("prepare", inventory, "--check", "--diff").output
    assert "open-iscsi, multipath-tools" in foretold
    assert "+root - memlock unlimited" in foretold
    assert a.run(FILES) == before
    assert lab.playbook("prepare", inventory).changed == 1
    assert a.run("systemctl is-enabled iscsid multipathd").split() == ["enabled", "enabled"]
    assert "^Basalt" in a.run("cat /etc/multipath/conf.d/basalt.conf")
    assert lab.playbook("prepare", inventory).changed == 0


@pytest.mark.parametrize("firewall", ["firewalld", "ufw"])
def test_nightly_the_firewall_lets_basalt_through(lab, firewall):
    a, b = lab.containers("a", "b")
    # firewalld ends without /etc/protocols, and does not depend on its package.
    a.run(f"apt-get -qq update && apt-get -qq install --yes netbase {firewall}")
    a.run(
        "systemctl start firewalld" if firewall == "firewalld" else "ufw allow 22/tcp && ufw --force enable"
    )
    # firewalld loads its rules after its unit has started.
    state = "firewall-cmd --state" if firewall == "firewalld" else "ufw status"
    eventually("it filters", lambda: a.run(state, check=False).startswith(("running", "Status: active")))

    def answers(port, address=a.address):
        """A port that nobody listens on refuses a connection only if the firewall lets that through."""
        attempt = lab.run(["timeout", "3", "bash", "-c", f": </dev/tcp/{address}/{port}"], check=False)
        return "refused" in attempt.stderr

    assert not answers(4420)
    groups = {"basalt_nodes": [a], "basalt_clients": [b]}
    assert (
        lab.playbook("prepare", lab.inventory(groups, basalt_platform="standalone"), "--limit=a").changed == 1
    )
    assert "refused" in b.run(f"timeout 3 bash -c ': </dev/tcp/{a.address}/4420' 2>&1", check=False)
    assert not answers(4420)
    inventory = lab.inventory(
        {"basalt_nodes": [a]}, basalt_platform="standalone", basalt_firewall_sources=["192.0.2.1"]
    )
    assert lab.playbook("prepare", inventory).changed == 1
    assert [answers(port) for port in (4420, 7441, 3260)] == [True, True, False]
    if firewall == "ufw":
        a.run("ip address add 192.0.2.200/24 dev eth0")
        assert not answers(4420, "192.0.2.200")
    a.power_off()
    a.power_on()
    assert lab.playbook("prepare", inventory).changed == 0
    assert answers(4420)


def test_nightly_a_guest_is_prepared_and_reboots_only_when_allowed(lab):
    (guest,) = lab.guests("g", disks=3, disk_mib=16, iommu=True, kernel="6.1")
    calls = record_platform(lab)
    # The iSCSI packages would spend many minutes on replacing the guest's own initial RAM disk.
    guest.run(
        "dpkg-divert --no-rename /usr/sbin/update-initramfs && ln -s /bin/true /usr/sbin/update-initramfs"
    )
    # Debian's kernels have native multipath on.
    guest.run("echo options nvme_core multipath=N >/etc/modprobe.d/off.conf")
    guest.run("modprobe -r nvme nvme_fabrics nvme_core && modprobe nvme")
    guest.run(f"udevadm wait {' '.join(guest.disks)}")
    guest.run(f"mkfs.ext4 -q {guest.disks[1]} && mount {guest.disks[1]} /mnt")
    guest.run(f"mkswap {guest.disks[2]} && swapon {guest.disks[2]}")
    inventory = lab.inventory(
        {"basalt_nodes": [guest], "basalt_clients": [guest]},
        basalt_platform="standalone",
        basalt_transports=["tcp", "rdma", "iscsi"],
        basalt_hugepages_mib=32,
        basalt_pools=[{"name": "fast", "driver": "vfio", "disks": [f"serial:disk{guest.number}x0"]}],
    )
    refused = lab.playbook(
        "preflight",
        inventory,
        variables={"basalt_pools": [{"name": "a", "disks": guest.disks}], "basalt_iommu": True},
        check=False,
    )
    for problem in ("is mounted at /mnt", "is in use, as swap", "the IOMMU is off until a reboot"):
        assert problem in words(refused)

    first_boot = guest.boot_id()
    assert "A reboot is due" in lab.playbook("prepare", inventory, variables={"basalt_iommu": False}).output
    assert (guest.boot_id(), calls()) == (first_boot, [])

    allowed = {"basalt_allow_reboot": True}
    lab.playbook("prepare", inventory, variables=allowed)
    assert calls() == ["stop_node-g", "start_node-g"]
    assert guest.boot_id() != first_boot
    assert guest.run("cat /sys/module/nvme_core/parameters/multipath /proc/sys/vm/nr_hugepages") == "Y\n16\n"
    assert guest.run("ls /sys/class/iommu; ulimit -l") == "dmar0\nunlimited\n"
    assert guest.run("systemctl is-active iscsid multipathd") == "active\nactive\n"
    assert "^Basalt" in guest.run("multipathd show config")
    assert {"nvme_tcp", "nvme_rdma", "vfio_pci", "iscsi_tcp"} <= set(guest.run("ls /sys/module").split())
    assert lab.playbook("prepare", inventory, variables=allowed).changed == 0
