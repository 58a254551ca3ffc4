"""Refusals of the modules of the roles standalone and connect, with a model of the host."""

import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from ansible_collections.basalt.storage.plugins.module_utils import standalone, standalone_drain
from ansible_collections.basalt.storage.plugins.module_utils.standalone import BasaltError
from ansible_collections.basalt.storage.plugins.modules import (
    connect_access,
    connect_volumes,
    standalone_cordon,
    standalone_packages,
    standalone_remove_disk,
    standalone_remove_node,
)


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    """Folder with the settings of a host on which the daemon of node a runs."""
    monkeypatch.setattr(standalone.Service, "pid", lambda service: int(service is standalone.NODE))
    monkeypatch.setattr(standalone.NODE, "settings", tmp_path / "node.env")
    monkeypatch.setattr(standalone, "MEMBER_LOG", tmp_path / "log")
    monkeypatch.setattr(standalone_cordon, "CLI_CONFIG", tmp_path / "cli.toml")
    (tmp_path / "node.env").write_text('#BASALT_NODE=\nBASALT_NODE="a"\n')
    (tmp_path / "cli.toml").touch()
    return tmp_path


def test_a_host_does_not_stop_under_another_name(daemon):
    assert standalone_cordon.converge({"state": "released", "name": "a"}, True)["changed"]
    with pytest.raises(BasaltError, match="set basalt_node_name to a"):
        standalone_cordon.converge({"state": "released", "name": "a.example"}, True)


def test_a_host_that_cannot_ask_stops_only_if_nothing_runs(daemon, monkeypatch):
    (daemon / "cli.toml").unlink()
    with pytest.raises(BasaltError, match="cannot be asked"):
        standalone_cordon.converge({"state": "released", "name": "a"}, True)
    monkeypatch.setattr(standalone.Service, "pid", lambda _: 0)
    assert not standalone_cordon.converge({"state": "released", "name": "a"}, True)["changed"]


def test_a_shared_volume_is_mounted_only_if_it_is_read_only():
    entry = {"name": "v", "shared": True, "mount": "/srv", "fstype": "ext4"}
    volume = {"allowedHosts": [], "readOnly": False}
    with pytest.raises(BasaltError, match="two hosts that mount ext4"):
        connect_access.check(entry, volume, "nqn.a")
    connect_access.check({**entry, "mount": None}, volume, "nqn.a")
    connect_access.check(entry, {**volume, "readOnly": True}, "nqn.a")


def test_a_volume_that_two_hosts_may_write_is_mounted_by_neither():
    entry = {"name": "v", "shared": False, "mount": "/srv", "fstype": "ext4"}
    volume = {"allowedHosts": ["nqn.a", "nqn.b"], "readOnly": False}
    with pytest.raises(BasaltError, match="two writers"):
        connect_access.check(entry, volume, "nqn.a")
    connect_access.check(entry, {**volume, "allowedHosts": ["nqn.a"]}, "nqn.a")


def test_a_volume_that_was_connected_by_hand_is_not_cut_off(tmp_path, monkeypatch):
    monkeypatch.setattr(connect_volumes, "VOLUMES", tmp_path)
    monkeypatch.setattr(connect_volumes, "device_of", {"here": Path("/dev/nvme1n1")}.get)

    def disconnect(known):
        volumes = [{"name": "v", "state": "disconnected"}]
        return connect_volumes.converge({"volumes": volumes, "known": known, "timeout": 1}, True)

    with pytest.raises(BasaltError, match="has not connected"):
        disconnect({"v": {"uuid": "here", "nqn": "nqn.v"}})
    assert not disconnect({"v": {"uuid": "elsewhere", "nqn": "nqn.v"}})["changed"]
    assert not disconnect({})["changed"]


def test_a_pool_is_found_on_a_disk_that_is_named_by_its_serial_number(tmp_path):
    cluster, pool = uuid.UUID(int=1), uuid.UUID(int=2)
    files = {
        "sys/class/nvme/nvme0/serial": b"S1\n",
        "sys/class/nvme/nvme0/nvme0n1/nsid": b"1\n",
        "dev/nvme0n1": b"BASALT-POOL-DISK" + bytes(32) + cluster.bytes + pool.bytes + bytes(4096),
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    found = standalone.examine("serial:S1", tmp_path)
    assert found == {"content": "pool", "cluster": str(cluster), "pool": str(pool)}
    assert standalone.examine("serial:S2", tmp_path) == {"content": "unknown"}


def test_the_trash_of_a_pool_goes_only_with_the_typed_name(monkeypatch):
    lost = {"--lost-with=a/p": [{"name": "kept"}], "--lost-with=a/q": []}
    monkeypatch.setattr(standalone_drain, "ask", lambda *words: {"trash": lost[words[-1]]})

    def check(pool, destroys_trash):
        params = {"name": "a", "destroys_trash": destroys_trash}
        standalone_drain.check_trash({"name": pool, "health": "Online"}, params)

    with pytest.raises(BasaltError, match="the trash of kept,"):
        check("p", False)
    check("p", True)
    check("q", False)

    node = {"name": "a", "status": "Online", "pools": [{"name": "p", "health": "Online"}]}
    monkeypatch.setattr(standalone_remove_node, "ask", lambda *_: {"nodes": [node]})
    params = {"name": "a", "members": [], "member_only": False, "disks_are_lost": False}
    with pytest.raises(BasaltError, match="the trash of kept,"):
        standalone_remove_node.converge({**params, "destroys_trash": False}, True)
    assert standalone_remove_node.converge({**params, "destroys_trash": True}, True)["changed"]


@pytest.mark.parametrize(
    ("level", "disk", "listed", "expected"),
    [
        (21, "/b", ["/a", "/b"], "disk remove --dry-run -- n /b"),
        (21, "/a", ["/c", "/b"], "disk replace --dry-run -- n /a /c"),
        (21, "/a", ["/b"], ""),
        (20, "/b", ["/a"], ""),
    ],
)
def test_only_a_disk_that_cannot_leave_alone_has_its_pool_made_again(
    monkeypatch, level, disk, listed, expected
):
    monkeypatch.setattr(standalone_remove_disk, "ask", lambda *_: {"cluster": {"featureLevel": level}})
    pool = {"name": "default", "id": "1", "health": "Online", "disks": [{"path": "/a"}, {"path": "/b"}]}
    params = {"disk": disk, "new_disk": None, "pools": [{"disks": listed}], "drain_timeout": 1}

    def words(recreate):
        asked = params | {"recreate_pool": recreate}
        return standalone_remove_disk.departure({"name": "n", "pools": [pool]}, pool, asked, True)

    assert " ".join(words(False) or []) == expected
    if "replace" in expected:
        pool["health"] = "Faulted"
        assert "--recreate-pool" in words(True)
        with pytest.raises(BasaltError, match="basalt_recreate_pool=true"):
            words(False)


def test_a_pulled_disk_is_a_warning_and_another_name_of_a_disk_an_error(tmp_path):
    node = {"name": "a", "pools": [{"disks": [{"path": str(tmp_path / "disk")}]}]}
    (tmp_path / "link").symlink_to("disk")
    assert "has no disk" in standalone_remove_disk.check_spelling(str(tmp_path / "pulled"), node)[0]
    with pytest.raises(BasaltError, match="has no disk"):
        standalone_remove_disk.check_spelling(str(tmp_path / "link"), node)


def test_a_host_is_disconnected_from_a_cluster_that_is_not_upgraded_yet(monkeypatch, tmp_path):
    sent = []

    def ask(*words):
        sent.append(words)
        return {"volumes": [{"name": "data", "phase": "Online", "allowedHosts": ["nqn.a", "nqn.b"]}]}

    monkeypatch.setattr(connect_access, "CLI_CONFIG", tmp_path)
    monkeypatch.setattr(connect_access, "ask", ask)
    monkeypatch.setattr(connect_access, "describe", dict)
    params = {"nqn": "nqn.a", "allow": False, "volumes": [{"name": "data", "state": "disconnected"}]}
    assert connect_access.converge(params, False)["diff"]["after"] == {"data": ["nqn.b"]}
    assert sent[-1] == ("change", "volume", "data", "--deny-host=nqn.a")


def test_packages_are_installed_only_under_the_lock_of_dpkg(tmp_path, monkeypatch):
    lock, package = tmp_path / "lock-frontend", tmp_path / "basalt.deb"
    package.touch()
    take = f"import fcntl; file = open({str(lock)!r}, 'w'); fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    was_locked = []

    def dpkg(*_):
        other = subprocess.run([sys.executable, "-c", take], capture_output=True, check=False)
        was_locked.append(other.returncode != 0)

    monkeypatch.setattr(standalone_packages, "FRONTEND_LOCK", str(lock))
    monkeypatch.setattr(standalone_packages, "LOCK_TIMEOUT_S", 0)
    monkeypatch.setattr(standalone_packages, "run", dpkg)
    hold = [sys.executable, "-c", f"{take}; print(flush=True); open(0).read()"]
    with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        with pytest.raises(BasaltError, match="until dpkg is free"):
            standalone_packages.install_files([str(package)])
    standalone_packages.install_files([str(package)])
    assert was_locked == [True]
    assert not package.exists()
