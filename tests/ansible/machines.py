"""Test machines: Debian 12 with systemd and sshd, on a network of the test's own.

A container runs at native speed on this machine's kernel, and has files as disks. A guest is emulated. It has
a boot loader, a kernel with modules, and NVMe disks.
"""

import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import uuid
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Self, TypeVar

import machine_image
from controller import Controller
from machine_image import SCRIPTS
from waiting import eventually

BOOT_SECONDS_MAX = 600
# Debian 12's QEMU sometimes ends with a segmentation fault while the machine starts.
STARTS_MAX = 3
# In the order of GRUB's menu.
KERNELS = ("6.12", "6.1")
# QEMU translates code anew for each address that it runs at, so norandmaps saves most of a program's start.
KERNEL_ARGUMENTS = (
    "console=ttyS0 quiet no_timer_check panic=-1 mitigations=off random.trust_cpu=on net.ifnames=0 "
    "norandmaps nokaslr init_on_alloc=0 audit=0 apparmor=0 selinux=0 nowatchdog cryptomgr.notests"
)
# The default key exchange takes seconds in a guest. A connection to a machine that lost power must end.
SSH_CONFIGURATION = """\
User root
IdentityFile {folder}/key
IdentitiesOnly yes
IdentityAgent none
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
KexAlgorithms curve25519-sha256
ServerAliveInterval 5
ServerAliveCountMax 24
"""
NETWORK_UNIT = """\
[Unit]
Before=network.target network-online.target ssh.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add {address}/24 dev eth0
ExecStart=ip link set eth0 up
ExecStart=ip route add default via 192.0.2.1
"""
# Guests do without these units, the sandboxes of systemd's services and most device events, to boot sooner.
GUEST_MASKS = (
    "dev-hugepages.mount dev-mqueue.mount sys-fs-fuse-connections.mount sys-kernel-config.mount "
    "uuidd.socket modprobe@.service systemd-sysusers.service systemd-random-seed.service "
    "systemd-update-utmp.service systemd-update-utmp-runlevel.service systemd-repart.service "
    "nvmefc-boot-connections.service"
)
NO_SANDBOX = """\
[Service]
SystemCallFilter=
SystemCallArchitectures=
RestrictAddressFamilies=
IPAddressDeny=
RestrictNamespaces=no
RestrictRealtime=no
RestrictSUIDSGID=no
LockPersonality=no
MemoryDenyWriteExecute=no
WatchdogSec=0
"""
FEW_DEVICE_EVENTS = """\
[Service]
ExecStart=
ExecStart=udevadm trigger --action=add --subsystem-match=block --subsystem-match=pci
"""


class Machine(ABC):
    """One machine. Its name resolves in the lab's SSH configuration, and is its name in inventories."""

    def __init__(self, lab: "Lab", name: str, disks: int, disk_mib: int) -> None:
        self.lab = lab
        self.name = name
        self.number = 11 + len(lab.machines)
        self.address = f"192.0.2.{self.number}"
        self.folder = lab.folder / "machines" / name
        self.folder.mkdir(parents=True)
        self.disks = [self._disk_path(index) for index in range(disks)]
        # The same disks, as files of the real machine.
        self.disk_files = [self.folder / f"disk-{index}.img" for index in range(disks)]
        for file in self.disk_files:
            file.touch()
            os.truncate(file, disk_mib << 20)
        self._process: subprocess.Popen[bytes] | None = None
        lab.machines.append(self)
        with (lab.folder / "ssh_config").open("a") as configuration:
            configuration.write(f"Host {name}\nHostName {self.address}\n")

    def __str__(self) -> str:
        return self.name

    def run(self, line: str, check: bool = True, input: str | None = None) -> str:
        """Runs a shell line as root, and returns its output."""
        return self.lab.run([*self._ssh(), line], check, input).stdout

    def put(self, local: Path, remote: str) -> None:
        """Copies a file to the machine."""
        self.run(f"mkdir -p {shlex.quote(os.path.dirname(remote))}")
        self.lab.run(["scp", "-p", "-F", self.lab.folder / "ssh_config", local, f"{self.name}:{remote}"])

    def boot_id(self) -> str:
        return self.run("cat /proc/sys/kernel/random/boot_id").strip()

    def power_off(self) -> None:
        """Ends the machine at once."""
        assert self._process, f"{self.name} is off"
        self._kill(self._process)
        self._process.wait()
        self._process = None
        # Ansible's shared connections would wait for the machine until they time out.
        for socket in (self.lab.folder / "control").glob("*"):
            self.lab.run(["ssh", "-F", "none", "-S", socket, "-O", "stop", "any"], check=False)

    def power_on(self) -> None:
        """Starts the machine, and waits until it has booted."""
        self._start()
        self.wait_until_up()

    def reinstall(self) -> None:
        """Gives the machine a fresh root. Its other disks stay as they are."""
        if self._process:
            self.power_off()
        self._install()
        self.power_on()

    def wait_until_up(self) -> None:
        starts = 1

        def is_up() -> bool:
            nonlocal starts
            assert self._process, f"{self.name} is off"
            if self._process.poll() is not None:
                assert starts < STARTS_MAX, f"{self.name} ended while it booted:\n{self.console()}"
                starts += 1
                self._start()
            return self.run("systemctl is-system-running --wait", check=False) in ("running\n", "degraded\n")

        eventually(f"{self.name} has booted", is_up, BOOT_SECONDS_MAX)

    def console(self) -> str:
        return "".join(log.read_text(errors="replace")[-3000:] for log in sorted(self.folder.glob("*.log")))

    def _ssh(self) -> list[str | Path]:
        return ["ssh", "-F", self.lab.folder / "ssh_config", "-o", "ConnectTimeout=60", self.name]

    def _start(self) -> None:
        with (self.folder / "machine.log").open("a") as log:
            self._process = self.lab.spawn(self._command(), log.fileno())

    def _own_files(self) -> dict[str, str]:
        """Files that differ between machines."""
        host_id = uuid.uuid4()
        return {
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n{self.address} {self.name}\n",
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
            "etc/nvme/hostid": f"{host_id}\n",
            "etc/nvme/hostnqn": f"nqn.2014-08.org.nvmexpress:uuid:{host_id}\n",
            "etc/ssh/lab_keys": (self.lab.folder / "key.pub").read_text(),
            "etc/ssh/sshd_config.d/lab.conf": "AuthorizedKeysFile /etc/ssh/lab_keys\n",
            "etc/systemd/system/lab-network.service": NETWORK_UNIT.format(address=self.address),
            "etc/systemd/system/ssh.service.d/lab.conf": "[Unit]\nWants=lab-network.service\n",
        }

    @abstractmethod
    def _disk_path(self, index: int) -> str: ...

    @abstractmethod
    def _install(self) -> None: ...

    @abstractmethod
    def _command(self) -> Sequence[str | Path]: ...

    @abstractmethod
    def _kill(self, process: "subprocess.Popen[bytes]") -> None: ...


class Container(Machine):
    def _disk_path(self, index: int) -> str:
        return f"/var/lib/basalt/disks/{index}.img"

    def _own_files(self) -> dict[str, str]:
        # An empty file masks this unit, which would load a module.
        return {**super()._own_files(), "etc/systemd/system/nvmf-autoconnect.service": ""}

    def _install(self) -> None:
        upper = self.folder / "upper"
        if upper.exists():
            shutil.rmtree(upper)
        for name, text in self._own_files().items():
            (upper / name).parent.mkdir(parents=True, exist_ok=True)
            (upper / name).write_text(text)
        for file, path in zip(self.disk_files, self.disks, strict=True):
            inside = upper / path.lstrip("/")
            inside.parent.mkdir(parents=True, exist_ok=True)
            inside.hardlink_to(file)

    def _command(self) -> Sequence[str | Path]:
        script, group = SCRIPTS / "container.sh", self.lab.group / self.name
        return ["bash", script, self.lab.image / "root", self.folder, group, f"port{self.number}"]

    def _kill(self, process: "subprocess.Popen[bytes]") -> None:
        group = self.lab.group / self.name
        (group / "cgroup.kill").write_text("1")
        eventually(f"{self.name} has ended", lambda: "populated 0" in (group / "cgroup.events").read_text())


class Guest(Machine):
    memory_mib = 1024
    iommu = False
    kernel = "6.12"

    def _disk_path(self, index: int) -> str:
        return f"/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_disk{self.number}x{index}"

    def _own_files(self) -> dict[str, str]:
        (kernel,) = (self.lab.image / "root/boot").glob(f"vmlinuz-{self.kernel}.*")
        version = kernel.name.removeprefix("vmlinuz-")
        # Debian's kernels switch an IOMMU on by default, which others do not.
        arguments = KERNEL_ARGUMENTS + " intel_iommu=off" * self.iommu
        services = ("journald", "udevd", "logind", "timesyncd")
        return {
            **super()._own_files(),
            **{f"etc/systemd/system/{unit}": "" for unit in GUEST_MASKS.split()},
            **{f"etc/systemd/system/systemd-{name}.service.d/lab.conf": NO_SANDBOX for name in services},
            "etc/systemd/system/systemd-udev-trigger.service.d/lab.conf": FEW_DEVICE_EVENTS,
            "etc/systemd/system.conf.d/lab.conf": "[Manager]\nDefaultTimeoutStartSec=10min\nShowStatus=no\n",
            "etc/default/grub": (
                f'GRUB_TIMEOUT=0\nGRUB_TERMINAL=console\nGRUB_CMDLINE_LINUX="{arguments}"\n'
                f"GRUB_DISABLE_RECOVERY=true\nGRUB_DISABLE_SUBMENU=y\n"
                f"GRUB_DEFAULT={KERNELS.index(self.kernel)}\n"
            ),
            # update-grub replaces this.
            "boot/grub/grub.cfg": (
                f"linux /boot/{kernel.name} {arguments}\ninitrd /boot/initrd.img-{version}\nboot\n"
            ),
        }

    def _install(self) -> None:
        disk = self.folder / "root.img"
        subprocess.run(["cp", "--reflink=auto", self.lab.image / "root.ext4", disk], check=True)
        commands = []
        for index, (name, text) in enumerate(self._own_files().items()):
            (self.folder / f"file-{index}").write_text(text)
            folder, file = os.path.split(name)
            # mkdir of an existing folder would leave a lost inode.
            commands += [] if (self.lab.image / "root" / folder).exists() else [f"mkdir /{folder}"]
            commands += [f"cd /{folder}", f"rm {file}", f"write file-{index} {file}"]
        subprocess.run(
            ["debugfs", "-w", "-f", "-", disk],
            input="\n".join(commands).encode(),
            cwd=self.folder,
            capture_output=True,
            check=True,
        )

    def _command(self) -> Sequence[str | Path]:
        port = f"port{self.number}"
        if self.lab.run(["ip", "link", "show", port], check=False).returncode != 0:
            self.lab.run(["ip", "tuntap", "add", port, "mode", "tap"])
            self.lab.run(["ip", "link", "set", port, "master", "lab", "up"])
        # One processor: emulating two costs more, and their kernel may crash while it patches its code.
        words = "qemu-system-x86_64 -nodefaults -no-user-config -display none -machine q35 -smp 1"
        # With ERMS, memory is copied byte by byte.
        words += f" -accel tcg,tb-size=512 -cpu max,la57=off,erms=off,fsrm=off -m {self.memory_mib}"
        if self.iommu:
            words += " -device intel-iommu,intremap=on,aw-bits=48"
        words += f" -netdev tap,id=net,ifname={port},script=no,downscript=no"
        words += f" -device virtio-net-pci,netdev=net,mac=52:54:00:00:00:{self.number:02x},romfile="
        command = [*words.split(), "-kernel", str(self.lab.image / "grub.img")]
        command += ["-serial", f"file:{self.folder}/console.log"]
        command += ["-drive", f"if=none,id=root,format=raw,cache=unsafe,file={self.folder}/root.img"]
        command += ["-device", "virtio-blk-pci,drive=root,bootindex=1"]
        for index, file in enumerate(self.disk_files):
            command += ["-drive", f"if=none,id=disk{index},format=raw,cache=unsafe,file={file}"]
            command += ["-device", f"nvme,drive=disk{index},serial=disk{self.number}x{index},max_ioqpairs=4"]
        return command

    def _kill(self, process: "subprocess.Popen[bytes]") -> None:
        # QEMU is the child of nsenter, which ends after it.
        for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)


M = TypeVar("M", bound=Machine)


class Lab(Controller):
    """Machines and their controller. All processes and files go when it is closed, or when the test dies."""

    def __init__(self) -> None:
        self.image = machine_image.ensure()
        self.machines: list[Machine] = []
        self._processes: list[subprocess.Popen[bytes]] = []
        # The path is short, because it holds SSH's sockets.
        folder = Path(tempfile.mkdtemp(prefix="basalt-lab-"))
        self._holder = subprocess.Popen(
            ["bash", SCRIPTS / "lab.sh", folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self._holder.stdout
        first_process, _, group = self._holder.stdout.readline().strip().partition(" ")
        assert group, "the lab's namespaces cannot be made"
        self.group = Path(group)
        super().__init__(folder)
        self._prefix = ["nsenter", "--target", first_process, "--net", "--pid", "--mount", f"--wdns={folder}"]
        (folder / "ssh_config").write_text(SSH_CONFIGURATION.format(folder=folder))
        self.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._holder.communicate()
        for process in self._processes:
            process.wait()

    def containers(self, *names: str, disks: int = 0, disk_mib: int = 256) -> list[Container]:
        """Adds containers, and waits until they have booted."""
        return self._boot([Container(self, name, disks, disk_mib) for name in names])

    def guests(
        self,
        *names: str,
        disks: int = 0,
        disk_mib: int = 256,
        memory_mib: int = 1024,
        iommu: bool = False,
        kernel: str = "6.12",
    ) -> list[Guest]:
        """Adds guests with Linux 6.12 or 6.1, and waits until they have booted."""
        machine_image.install(machine_image.GUEST_TOOLS)
        guests = [Guest(self, name, disks, disk_mib) for name in names]
        for guest in guests:
            guest.memory_mib, guest.iommu, guest.kernel = memory_mib, iommu, kernel
        return self._boot(guests)

    def spawn(self, command: Sequence[str | Path], output: int) -> "subprocess.Popen[bytes]":
        """Starts a program that ends with the lab at the latest."""
        process = subprocess.Popen(
            [*self._prefix, *command], stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
        self._processes.append(process)
        return process

    def _boot(self, machines: list[M]) -> list[M]:
        for machine in machines:
            machine._install()
            machine._start()
        for machine in machines:
            machine.wait_until_up()
        return machines
