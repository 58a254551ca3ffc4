"""The uninstall reads each form of a daemon's desired state."""

from pathlib import Path

from ansible_collections.basalt.storage.plugins.modules import standalone_uninstall

GOLDEN = Path(__file__).parents[2] / "dataplane/node/daemon/tests/golden"


def test_the_disks_to_wipe_are_those_of_the_newest_state(tmp_path, monkeypatch):
    monkeypatch.setattr(standalone_uninstall, "DAEMON_STATE", tmp_path)
    assert standalone_uninstall.known_disks() == []
    for name, golden, disk, expected in [
        ("desired", "desired-base", b"/dev/a", "/dev/a"),
        ("desired-delta", "desired-delta", b"/dev/new", "/dev/new"),
        ("desired", "desired-2", b"/dev/whole", "/dev/whole"),
    ]:
        (tmp_path / name).write_bytes((GOLDEN / golden).read_bytes().replace(b"/dev/a", disk))
        assert standalone_uninstall.known_disks() == [expected]
