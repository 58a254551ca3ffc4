"""The test machines themselves."""

from machines import Lab
from waiting import eventually


def restarts(machine):
    """Reboots, cuts the power and reinstalls, and checks what each leaves of the files."""
    first = machine.boot_id()
    machine.run(f"echo root >/root/note; echo disk | dd of={machine.disks[0]} conv=notrunc,fsync")
    machine.run("systemctl reboot", check=False)
    read = "cat /proc/sys/kernel/random/boot_id"
    eventually("it has rebooted", lambda: machine.run(read, check=False).strip() not in ("", first), 600)
    machine.power_off()
    machine.power_on()
    assert machine.run("cat /root/note") == "root\n"
    machine.reinstall()
    assert machine.run(f"ls /root; head -c 5 {machine.disks[0]}") == "disk\n"


def test_a_container_is_kept_from_the_real_machine_and_leaves_nothing():
    with Lab() as lab:
        (a,) = lab.containers("a", disks=1)
        assert a.run("systemctl --failed --no-legend; hostname") == "a\n"
        for path in ("/sys", "/proc/sys"):
            assert a.run(f"findmnt --noheadings --output VFS-OPTIONS {path}").startswith("ro")
        capabilities = a.run("setpriv --dump")
        assert "sys_admin" in capabilities
        assert "sys_time" not in capabilities
        assert "sys_module" not in capabilities
        assert a.run("ls /sys/class/net; find /dev -type b") == "eth0\nlo\n"
        restarts(a)
    assert not lab.folder.exists()
    assert not lab.group.exists()


def test_nightly_a_guest_keeps_its_disks(lab):
    (guest,) = lab.guests("g", disks=1, kernel="6.1")
    assert guest.run("systemctl --failed --no-legend; uname -r").startswith("6.1.")
    restarts(guest)
