//! Packages that tests need.

use std::path::{Path, PathBuf};
use std::process::Command;

use basalt_kube::CondaEnvironment;
pub use basalt_kube::packages::{Requirement, ensure, unpacked};

/// Requirements for building and booting a guest.
pub const GUEST: &[Requirement] = &[
    Requirement { program: "qemu-system-x86_64", package: "qemu-system-x86" },
    Requirement { program: "mmdebstrap", package: "mmdebstrap" },
    Requirement { program: "mke2fs", package: "e2fsprogs" },
    Requirement { program: "cpio", package: "cpio" },
    Requirement { program: "zstd", package: "zstd" },
    Requirement { program: "xz", package: "xz-utils" },
];

/// Requirements for building and booting an Arm guest.
pub const ARM_GUEST: &[Requirement] = &[
    Requirement { program: "qemu-system-aarch64", package: "qemu-system-arm" },
    Requirement { program: "aarch64-linux-gnu-strip", package: "binutils-aarch64-linux-gnu" },
    Requirement { program: "depmod", package: "kmod" },
    Requirement { program: "mke2fs", package: "e2fsprogs" },
    Requirement { program: "cpio", package: "cpio" },
    Requirement { program: "xz", package: "xz-utils" },
];

/// Requirements for libiscsi's test suite and tools.
pub const LIBISCSI: &[Requirement] = &[Requirement { program: "iscsi-test-cu", package: "libiscsi-bin" }];

/// Requirements for disks that stall or take no writes.
pub const ODD_DISKS: &[Requirement] = &[
    Requirement { program: "losetup", package: "mount" },
    Requirement { program: "mkfs.ext4", package: "e2fsprogs" },
    Requirement { program: "fsfreeze", package: "util-linux" },
];

/// Requirements for network namespaces and faults of their links.
pub const NETWORK: &[Requirement] = &[
    Requirement { program: "ip", package: "iproute2" },
    Requirement { program: "nft", package: "nftables" },
];

/// Requirements for checks of queries and alert rules; one package holds both programs.
pub const PROMETHEUS: &[Requirement] = &[
    Requirement { program: "prometheus", package: "prometheus" },
    Requirement { program: "promtool", package: "prometheus" },
];

/// Requirements for the CSI node service on this machine.
pub const NODE_SERVICE: &[Requirement] = &[
    Requirement { program: "socat", package: "socat" },
    Requirement { program: "pgrep", package: "procps" },
    Requirement { program: "blkid", package: "util-linux" },
    Requirement { program: "mkfs.ext4", package: "e2fsprogs" },
    Requirement { program: "mkfs.xfs", package: "xfsprogs" },
];

/// Requirements for the web page in a browser, and for `top` on a terminal.
pub const SCREENS: &[Requirement] = &[
    Requirement { program: "chromium", package: "chromium" },
    Requirement { program: "tmux", package: "tmux" },
];

/// Requirements for Ansible's import of images into the store of CRI-O.
pub const IMAGE_STORE: &[Requirement] = &[Requirement { program: "skopeo", package: "skopeo" }];

/// Requirements for a TLS client that is not ours.
pub const OPENSSL: &[Requirement] = &[Requirement { program: "openssl", package: "openssl" }];

/// Requirements of all tests but those for Arm.
pub const NATIVE: [&[Requirement]; 9] =
    [GUEST, LIBISCSI, ODD_DISKS, NETWORK, PROMETHEUS, NODE_SERVICE, SCREENS, IMAGE_STORE, OPENSSL];

/// Requirements of the test of `cargo xtask release`.
pub const REGISTRY: &[Requirement] = &[
    Requirement { program: "docker-registry", package: "docker-registry" },
    Requirement { program: "dpkg-shlibdeps", package: "dpkg-dev" },
];

/// Requirements of the long test of `basaltd files`.
pub const ROCKSDB: &[Requirement] = &[Requirement { program: "db_bench", package: "rocksdb-tools" }];

/// Requirements of the long test of shares.
pub const SHARES: &[Requirement] =
    &[Requirement { program: "/etc/ganesha/vfs.conf", package: "nfs-ganesha-vfs" }];

/// Key store of a long test. Debian has no package of it.
pub const VAULT: CondaEnvironment = CondaEnvironment(&["vault=1.21.4"]);

/// Returns a folder with Debian 13's `tlshd`, nvme-cli and `keyctl`. Those of Debian 12 cannot do TLS.
///
/// # Errors
/// As [`unpacked`].
pub fn tls_tools(say: &mut dyn FnMut(&str)) -> Result<PathBuf, basalt_kube::Error> {
    unpacked("amd64", "trixie", &["base-files", "keyutils", "ktls-utils", "nvme-cli"], say)
}

/// Returns a tar archive of the programs of [`tls_tools`], for a guest.
///
/// # Errors
/// As [`unpacked`], or a failure of `tar`.
pub fn tls_archive(say: &mut dyn FnMut(&str)) -> anyhow::Result<tempfile::NamedTempFile> {
    let (archive, mut tar) = (tempfile::NamedTempFile::new()?, Command::new("tar"));
    tar.args(["--create", "--exclude=./usr/share", "--exclude=./var", "--exclude=gconv", "--file"]);
    tar.arg(archive.path()).arg("--directory").arg(tls_tools(say)?).arg(".");
    anyhow::ensure!(tar.status()?.success(), "tar cannot pack the tools for TLS");
    Ok(archive)
}

/// Returns a folder with the QEMU of Debian 13's backports. The client for vfio-user came with QEMU 10.1.
///
/// # Errors
/// As [`unpacked`].
pub fn recent_qemu(say: &mut dyn FnMut(&str)) -> Result<PathBuf, basalt_kube::Error> {
    let packages = ["qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios"]
        .map(|name| format!("{name}/trixie-backports"));
    unpacked("amd64", "trixie", &packages.each_ref().map(String::as_str), say)
}

/// Returns the command for the QEMU in the folder of [`recent_qemu`], with its own libraries and firmware.
pub(crate) fn qemu_in(root: &Path) -> Command {
    let libraries = root.join("usr/lib/x86_64-linux-gnu");
    let mut qemu = Command::new(libraries.join("ld-linux-x86-64.so.2"));
    qemu.arg("--library-path").arg(&libraries).arg(root.join("usr/bin/qemu-system-x86_64"));
    qemu.arg("-L").arg(root.join("usr/share/qemu")).arg("-L").arg(root.join("usr/share/seabios"));
    qemu.env("QEMU_MODULE_DIR", libraries.join("qemu"));
    qemu
}
