"""Hosts that cannot run here, with a folder as their root and a model of their programs."""

import json
import time
from pathlib import Path

import pytest
from ansible_collections.basalt.storage.plugins.filter.preflight_report import preflight_report
from ansible_collections.basalt.storage.plugins.module_utils.host_checks import Checks
from ansible_collections.basalt.storage.plugins.module_utils.host_disks import Disks
from ansible_collections.basalt.storage.plugins.module_utils.host_kernels import check_next_kernel
from ansible_collections.basalt.storage.plugins.module_utils.host_needs import Needs
from ansible_collections.basalt.storage.plugins.module_utils.host_settings import HUGE_PAGES, Preparation
from ansible_collections.basalt.storage.plugins.module_utils.host_system import HostError, System
from ansible_collections.basalt.storage.plugins.modules.basalt_host import ARGUMENTS, prepare

ROCKY = 'ID="rocky"\nID_LIKE="rhel centos fedora"\n'
UBUNTU = "ID=ubuntu\nID_LIKE=debian\n"
MODULES = "nvme-tcp nvme-rdma ib_uverbs rdma_ucm iscsi_tcp dm-multipath scsi_dh_alua vfio-pci fuse loop nfsv4"
METAPACKAGES = {
    "linux-image-aws": "linux-modules-extra-aws",
    "linux-image-azure-lts-24.04": "linux-modules-extra-azure-lts-24.04",
    "linux-image-virtual-hwe-24.04": "linux-image-extra-virtual-hwe-24.04",
}
EVERYTHING = Needs("kubernetes", ["node"], "192.0.2.7", ["tcp", "rdma", "iscsi"], iommu=True)
PLAIN = Needs("kubernetes", ["node"], "192.0.2.7")


class Host(System):
    """Fresh Intel server with firewalld. `fails` is the start of a command line that fails once."""

    def __init__(self, root, release, modules=MODULES):
        super().__init__(root, self.answer)
        self.packages, self.enabled, self.active = set(), set(), set()
        self.ports, self.wide = {False: set(), True: set()}, ""
        self.boot_arguments, self.fails = ["ro"], None
        self.write("/etc/os-release", release)
        self.write("/proc/sys/kernel/osrelease", "6.12.0\n")
        self.write("/proc/sys/kernel/io_uring_disabled", "2\n")
        self.write("/proc/meminfo", "MemTotal:  4000000 kB\n")
        self.write("/sys/firmware/acpi/tables/DMAR", "")
        self.write("/boot/grub/grub.cfg", "linux /vmlinuz ro\n")
        self.write(HUGE_PAGES, "0\n")
        self.offer(modules)
        self.boot()

    def write(self, name, text):
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def offer(self, modules: str, kernel: str = "6.12.0") -> None:
        index = "".join(f"a/{name}.ko.xz: b.ko\n" for name in modules.split())
        self.write(f"/lib/modules/{kernel}/modules.dep", index)
        self.write(f"/boot/vmlinuz-{kernel}", "")

    def boot(self):
        self.write("/proc/cmdline", " ".join(self.boot_arguments))
        switch = "Y" if "nvme_core.multipath=Y" in self.boot_arguments else "N"
        self.write("/sys/module/nvme_core/parameters/multipath", switch)
        if "intel_iommu=on" in self.boot_arguments:
            self.write("/sys/class/iommu/dmar0", "")

    def answer(self, argv):
        if self.fails and " ".join(argv).startswith(self.fails):
            self.fails = None
            return 1, "", "interrupted"
        match argv:
            case ["rpm", "-q", "--whatprovides", name]:
                return int(name not in self.packages), "", ""
            case ["dpkg-query", *_]:
                return 0, "".join(f"installed {name}t64 {name} (= 1)\n" for name in self.packages), ""
            case ["dnf", "install", "--assumeyes", *names] | ["apt-get", _, _, "install", _, _, *names]:
                self.packages |= set(names)
                for name in names:
                    if name.startswith("linux-modules-extra-6"):
                        self.offer(MODULES, name.removeprefix("linux-modules-extra-"))
            case ["apt-cache", "show", name]:
                return (0, f"Package: {name}\n", "") if name in METAPACKAGES.values() else (100, "", "")
            case ["modprobe", "--all", "--", *names]:
                for name in names:
                    self.write(f"/sys/module/{name}/refcnt", "0")
            case ["grubby", "--info=DEFAULT"]:
                return 0, f'index=0\nargs="{" ".join(self.boot_arguments)}"\n', ""
            case ["grubby", "--update-kernel=ALL", arguments]:
                self.boot_arguments += arguments.removeprefix("--args=").split()
            case ["update-grub"]:
                self.boot_arguments += self.read("/etc/default/grub.d/basalt.cfg").split('"')[1].split()[1:]
                self.write("/boot/grub/grub.cfg", " ".join(self.boot_arguments))
            case ["systemctl", "show", _, *units]:
                return 0, "\n".join(map(self.unit, units)), ""
            case ["systemctl", "enable" | "start" as verb, unit]:
                (self.enabled if verb == "enable" else self.active).add(unit)
            case ["ip", "-json", "address"]:
                return 0, json.dumps([{"ifname": "ens2", "addr_info": [{"local": "192.0.2.7"}]}]), ""
            case ["firewall-cmd", "--get-zone-of-interface=ens2"]:
                return 0, "storage\n", ""
            case ["firewall-cmd", "--zone=storage", *rest]:
                ports = self.ports["--permanent" in rest]
                ports |= {word.partition("=")[2] for word in rest if word.startswith("--add-rich-rule=")}
                return 0, self.wide if "--list-ports" in rest else "\n".join(ports), ""
            case ["ufw", "status"]:
                return 127, "", ""
            case _:
                assert argv in (["firewall-cmd", "--state"], ["apt-get", "update"])
        return 0, "", ""

    def unit(self, name):
        active = "active" if name in self.active else "inactive"
        return (
            f"LoadState=not-found\nActiveState={active}\nUnitFileState={'enabled' * (name in self.enabled)}\n"
        )

    def prepared(self, needs=EVERYTHING, check_mode=False, **parameters):
        run = Preparation(self, needs, check_mode)
        defaults = {name: argument["default"] for name, argument in ARGUMENTS.items()}
        defaults |= {"firewall_sources": ["192.0.2.8"], "pod_networks": ["10.244.0.0/16"]}
        prepare(run, {**defaults, "multipath_settings": "devices {}\n", **parameters})
        return run

    def files(self):
        return {path: path.read_text() for path in self.root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("release", [ROCKY, UBUNTU], ids=["rhel", "ubuntu"])
def test_check_mode_foretells_the_first_run_and_the_second_changes_nothing(tmp_path, release):
    host = Host(tmp_path, release)
    before = host.files()
    foretold = host.prepared(check_mode=True, hugepages_mib=64).changes
    assert (host.files(), host.packages, host.enabled, host.ports[True]) == (before, set(), set(), set())
    assert host.prepared(hugepages_mib=64).changes == foretold
    second = host.prepared(hugepages_mib=64)
    assert (second.changes, second.reboot_reasons) == (
        [],
        ["native NVMe multipath is off", "the IOMMU is off"],
    )
    host.boot()
    third = host.prepared(hugepages_mib=64)
    assert (third.changes, third.reboot_reasons) == ([], [])


def test_ports_are_opened_to_the_inventory_only(tmp_path: Path) -> None:
    def ports(source: str) -> set[str]:
        return {rule.split('"')[5] for rule in host.ports[True] if f'address="{source}"' in rule}

    host = Host(tmp_path, ROCKY)
    with pytest.raises(HostError, match="set basalt_pod_networks"):
        host.prepared(pod_networks=[])
    assert host.prepared().warnings == []
    assert ports("10.244.0.0/16") == {"7440", "9465", "9466", "9467", "9468"}
    assert ports("192.0.2.8") == ports("10.244.0.0/16") | {"4420", "3260", "7441", "4791"}
    assert len(host.ports[True]) == 14 and host.ports[True] == host.ports[False]
    host.wide = "22/tcp 4420/tcp"
    assert "open 4420/tcp to all sources" in host.prepared().warnings[0]


def test_the_rhel_family_gets_its_own_packages_and_settings(tmp_path):
    host = Host(tmp_path, ROCKY)
    host.prepared()
    assert {"iscsi-initiator-utils", "device-mapper-multipath", "librdmacm", "chrony"} <= host.packages
    assert host.active == host.enabled == {"iscsid.service", "multipathd.service", "chronyd.service"}
    assert host.boot_arguments == ["ro", "nvme_core.multipath=Y", "intel_iommu=on", "iommu=pt"]
    assert "find_multipaths yes" in host.read("/etc/multipath.conf")
    assert host.read("/proc/sys/kernel/io_uring_disabled") == "1\n"
    assert "ublk_drv" not in host.read("/etc/modules-load.d/basalt.conf")


@pytest.mark.parametrize("command", ["apt-get -o", "modprobe", "update-grub", "systemctl start"])
def test_the_next_run_completes_an_interrupted_one(tmp_path, command):
    whole, host = Host(tmp_path / "whole", UBUNTU), Host(tmp_path / "cut", UBUNTU)
    host.fails = command
    with pytest.raises(HostError, match="interrupted"):
        host.prepared()
    assert host.prepared().reboot_reasons == whole.prepared().reboot_reasons
    assert (host.boot_arguments, host.active) == (whole.boot_arguments, whole.active)


def test_a_later_need_keeps_the_earlier_kernel_arguments(tmp_path):
    host = Host(tmp_path, UBUNTU)
    host.prepared(PLAIN)
    host.boot()
    host.prepared()
    assert "nvme_core.multipath=Y intel_iommu=on" in host.read("/etc/default/grub.d/basalt.cfg")


def test_only_ubuntu_has_a_package_of_further_modules(tmp_path):
    changes = Host(tmp_path / "a", UBUNTU, "fuse loop").prepared(PLAIN).changes
    assert "load nvme_tcp, fuse, loop, nfsv4" in changes
    with pytest.raises(HostError, match="lacks ib_uverbs"):
        Host(tmp_path / "b", ROCKY, "fuse loop").prepared()


@pytest.mark.parametrize("image", [*METAPACKAGES, "linux-image-generic"])
@pytest.mark.parametrize("was_prepared", [False, True])
def test_future_kernels_of_ubuntu_get_the_modules(tmp_path: Path, image: str, was_prepared: bool) -> None:
    host, own = Host(tmp_path, UBUNTU, MODULES if was_prepared else "fuse loop"), "linux-modules-extra-6.12.0"
    host.packages = {image, "linux-image-6.12.0", *[own] * was_prepared}
    host.prepared(PLAIN)
    assert {name for name in host.packages if "extra" in name} == {own, METAPACKAGES.get(image, own)}
    assert host.prepared(PLAIN).changes == []


def test_no_host_reboots_into_a_kernel_without_its_modules(tmp_path: Path) -> None:
    host = Host(tmp_path, UBUNTU, "fuse loop")
    host.prepared(PLAIN)
    host.offer("fuse loop", "6.8.0-99-aws")
    check_next_kernel(host)
    for kernel in ("6.14.0-9-aws", "6.14.0-10-aws"):
        host.offer("fuse loop", kernel)
    with pytest.raises(HostError, match="0-10-aws, which lacks nfsv4, nvme_tcp: run the playbook"):
        check_next_kernel(host)
    assert host.prepared(PLAIN).changes == ["install linux-modules-extra-6.14.0-10-aws"]
    check_next_kernel(host)


def test_an_iommu_that_stays_off_asks_for_no_second_reboot(tmp_path):
    host = Host(tmp_path, ROCKY)
    host.write("/proc/cmdline", "intel_iommu=on")
    with pytest.raises(HostError, match="firmware"):
        host.prepared()


def test_huge_pages_of_others_stay(tmp_path):
    host = Host(tmp_path, ROCKY)
    host.write(HUGE_PAGES, "500\n")
    host.prepared(hugepages_mib=64)
    assert host.read(HUGE_PAGES) == "500\n"


def test_only_our_own_huge_pages_are_lowered(tmp_path):
    host = Host(tmp_path, ROCKY)
    host.prepared(hugepages_mib=64)
    host.prepared(hugepages_mib=32)
    assert host.read(HUGE_PAGES) == "16\n"
    host.write(HUGE_PAGES, "500\n")
    assert host.prepared(hugepages_mib=32).changes == []
    assert host.read(HUGE_PAGES) == "500\n"


@pytest.mark.parametrize(
    "wrong",
    [{"hugepages_mib": 3900}, {"firewall_ports": ["--panic-on"]}, {"firewall_sources": ["any"]}],
    ids=str,
)
def test_wrong_values_name_their_variable(tmp_path, wrong):
    with pytest.raises(HostError, match=f"basalt_{next(iter(wrong))}"):
        Host(tmp_path, ROCKY).prepared(**wrong)


def test_preflight_names_each_obstacle_of_an_old_system(tmp_path):
    host = Host(tmp_path, ROCKY)
    host.write("/proc/sys/kernel/osrelease", "5.14.0-427.el9\n")
    checks = Checks(host, Needs("standalone", ["node"], iommu=True))
    checks.operating_system()
    checks.kernel(may_reboot=False)
    expected = ["only Debian packages", "systemd", "older than 6.1", "lacks vfio_pci", "basalt_allow_reboot"]
    for problem, words in zip(checks.problems, expected, strict=True):
        assert words in problem


def test_the_modules_of_shares_are_loaded_or_missed(tmp_path: Path) -> None:
    host = Host(tmp_path, ROCKY, f"{MODULES} nft_ct nft_fib_inet nft_reject_inet nft_chain_nat")
    host.prepared(PLAIN)
    assert "nft_chain_nat" in host.read("/etc/modules-load.d/basalt.conf")
    checks = Checks(host, Needs("kubernetes", ["node"]))
    checks.kernel(may_reboot=False)
    assert any("without nft_nat:" in warning for warning in checks.warnings)


def test_nvme_disks_are_found_by_serial_number_and_address(tmp_path):
    host = Host(tmp_path, ROCKY)
    for name, text in {"serial": "S1   \n", "address": "0000:5e:00.0\n", "nvme3c0n1/nsid": "2\n"}.items():
        host.write(f"/sys/class/nvme/nvme0/{name}", text)
    host.write("/dev/nvme3n1", "\0" * (8 << 20))
    disks = Disks(host)
    assert disks.judge("serial:S1/2", False).problem == ""
    assert disks.judge("5E:00.0/2", False).problem == "is the same disk as serial:S1/2"
    assert disks.judge("serial:S1", True).problem == "does not exist"
    host.write("/sys/bus/pci/drivers/vfio-pci/0000:5f:00.0", "")
    assert disks.judge("serial:S2", True).problem == ""


def report(**hosts):
    def record(name, findings):
        empty = {"problems": [], "warnings": [], "pool_disks": {}, "cluster": "", "time": time.time()}
        settings = {
            "platform": "standalone",
            "cluster_name": "c",
            "groups": ["node"],
            "zone": "",
            "has_pools": True,
        }
        return {**settings, "name": name, "address": name, "result": {"findings": {**empty, **findings}}}

    return preflight_report({name: record(name, findings) for name, findings in hosts.items()}, time.time())


def test_a_reinstalled_host_may_have_disks_of_this_cluster_only():
    assert report(a={"cluster": "1"}, b={"pool_disks": {"/d": "1"}}) == {"problems": [], "warnings": []}
    assert "another cluster" in report(a={"cluster": "1"}, b={"pool_disks": {"/d": "2"}})["problems"][0]
    assert "different clusters" in report(a={"cluster": "1"}, b={"cluster": "2"})["problems"][0]
    assert "no host says" in report(b={"pool_disks": {"/d": "2"}})["warnings"][0]


def test_a_wrong_clock_is_a_warning():
    assert "clock" in report(a={"time": 0})["warnings"][0]
