//! Container images of the product's programs, made without a container engine.

mod archive;
mod system;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};

pub(crate) use archive::Image;
use system::System;

use crate::architecture::Architecture;
use crate::programs::{self, Programs};
use crate::progress::Progress;
use crate::workspace;

/// Repository that the chart names by default. No registry has it: its images are imported on the nodes.
pub(crate) const REPOSITORY: &str = "basalt.local";
/// Version of the product.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

const ROOT: u32 = 0;
const NON_ROOT: u32 = 65532;
/// Programs with their users. Those that open disks or mount need root.
const PROGRAMS: [(&str, u32); 6] = [
    ("basalt-operator", NON_ROOT),
    ("basalt-control", NON_ROOT),
    ("kubectl-basalt", NON_ROOT),
    ("basaltd", ROOT),
    ("basalt-csi", ROOT),
    ("basalt-initiator", ROOT),
];

/// Programs that the CSI driver runs: as the node service, and as the server of a share.
const NODE_TOOLS: &[Requirement] = &[
    Requirement { program: "blkid", package: "util-linux" },
    Requirement { program: "fstrim", package: "util-linux" },
    Requirement { program: "nsenter", package: "util-linux" },
    Requirement { program: "mkfs.ext4", package: "e2fsprogs" },
    Requirement { program: "e2fsck", package: "e2fsprogs" },
    Requirement { program: "resize2fs", package: "e2fsprogs" },
    Requirement { program: "dumpe2fs", package: "e2fsprogs" },
    Requirement { program: "mkfs.xfs", package: "xfsprogs" },
    Requirement { program: "xfs_repair", package: "xfsprogs" },
    Requirement { program: "xfs_growfs", package: "xfsprogs" },
    Requirement { program: "modprobe", package: "kmod" },
    Requirement { program: "keyctl", package: "keyutils" },
    Requirement { program: "ganesha.nfsd", package: "nfs-ganesha" },
];
/// Ganesha's backend for local file systems, and the table of transports that its RPC library reads.
const GANESHA_FILES: &[Requirement] = &[
    Requirement { program: "/etc/ganesha/vfs.conf", package: "nfs-ganesha-vfs" },
    Requirement { program: "/etc/netconfig", package: "libtirpc-common" },
];

/// Programs that speak NVMe/RDMA.
const RDMA_PROGRAMS: [&str; 3] = ["basaltd", "basalt-initiator", "kubectl-basalt"];
/// rdma-core's providers, and a tool that depends on its libraries, whose package names differ between
/// releases.
const RDMA_CORE: &[Requirement] = &[
    Requirement { program: "/etc/libibverbs.d/rxe.driver", package: "ibverbs-providers" },
    Requirement { program: "rping", package: "rdmacm-utils" },
];
/// Package that depends on OpenSSL's libraries, whose own package has another name in each release.
const OPENSSL: &[Requirement] =
    &[Requirement { program: "/usr/include/openssl/ssl.h", package: "libssl-dev" }];

/// Programs that reach S3 servers over TLS.
const S3_PROGRAMS: [&str; 2] = ["basaltd", "kubectl-basalt"];
/// Mozilla's root certificates. The system's bundle would bring the build machine's private ones too.
const ROOTS: &str = "/usr/share/ca-certificates/mozilla";
const CA_CERTIFICATES: &[Requirement] =
    &[Requirement { program: "update-ca-certificates", package: "ca-certificates" }];

/// Returns the Debian packages whose files go into the images.
pub(crate) fn requirements() -> Vec<Requirement> {
    [NODE_TOOLS, GANESHA_FILES, transfer::TOOLS, RDMA_CORE, OPENSSL, CA_CERTIFICATES].concat()
}

/// Options of `images`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Take the development build, as `up` runs it, instead of the optimised one
    #[arg(long)]
    dev: bool,
    /// Architectures: linux/amd64, linux/arm64, or both in one archive [default: this machine's]
    #[arg(long, value_delimiter = ',', value_parser = Architecture::of_platform)]
    platform: Vec<Architecture>,
    /// Folder for the archives, PROGRAM.tar
    #[arg(long, value_name = "DIR", default_value = "target/images")]
    out: PathBuf,
    /// First part of each image's name, REPOSITORY/PROGRAM:TAG
    #[arg(long, default_value = REPOSITORY, value_parser = repository)]
    repository: String,
    /// Tag of the images
    #[arg(long, default_value = VERSION, value_parser = tag)]
    tag: String,
    /// Write each image's files into a folder instead of an archive, as the Containerfile does
    #[arg(long)]
    unpacked: bool,
}

/// Builds the programs and writes their images.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { dev, platform, out, repository, tag, unpacked } = arguments;
    let mut architectures: BTreeSet<_> = platform.iter().copied().collect();
    if architectures.is_empty() {
        architectures.insert(Architecture::NATIVE);
    }
    ensure!(
        !unpacked || architectures.len() == 1,
        "a folder holds one architecture: give --unpacked one --platform"
    );
    fs::create_dir_all(out)
        .with_context(|| format!("cannot make {}: name another folder with --out", out.display()))?;
    let mut built = BTreeMap::new();
    for architecture in architectures {
        let programs = if *dev {
            Programs::build_for(architecture)?
        } else {
            Programs::shipped(architecture, &programs::PRODUCT, Progress::start())?
        };
        built.insert(architecture, programs);
    }
    for (program, variants) in of_architectures(&built, repository, tag, Progress::start())? {
        let (image, others) = variants.split_first().context("no architecture")?;
        if *unpacked {
            image.unpack(&out.join(program))?;
            println!("{}", out.join(program).display());
        } else {
            let path = out.join(format!("{program}.tar"));
            println!("{}  {}@{}", path.display(), image.name, image.write_with(others, &path)?);
        }
    }
    Ok(())
}

/// Unpacks the development images of an architecture, and starts each program and tool with nothing but its
/// image and an emulator.
pub(crate) fn check_foreign(architecture: Architecture, progress: Progress) -> Result<()> {
    let emulator = Requirement { program: "qemu-aarch64-static", package: "qemu-user-static" };
    packages::ensure(&[emulator], &mut |text| progress.say(text))?;
    let (emulator, programs) =
        (format!("qemu-{}-static", architecture.machine()), Programs::build_for(architecture)?);
    let root = programs.path("unpacked-image");
    for (program, image) in of_product(&programs, architecture, REPOSITORY, VERSION, progress)? {
        if root.exists() {
            fs::remove_dir_all(&root).with_context(|| format!("cannot remove {}", root.display()))?;
        }
        image.unpack(&root)?;
        fs::copy(Path::new("/usr/bin").join(&emulator), root.join(&emulator))
            .context("cannot copy the emulator")?;
        let start = |words: &[&str]| {
            Command::new("chroot").arg(&root).arg(format!("/{emulator}")).args(words).output()
        };
        if let Some(entrypoint) = image.entrypoint.first() {
            let started = start(&[entrypoint, "--version"]).context("cannot run chroot")?;
            let said = String::from_utf8_lossy(&started.stdout);
            ensure!(
                started.status.success() && said.contains(VERSION),
                "{program} does not start: {started:?}"
            );
            println!("{}: {}", image.name, said.trim());
        }
        let tools = match program {
            "basalt-csi" => NODE_TOOLS,
            transfer::NAME => transfer::TOOLS,
            _ => &[],
        };
        for tool in tools {
            // The loader lists the libraries instead of running the tool (ld.so(8)).
            let listed = start(&["-E", "LD_TRACE_LOADED_OBJECTS=1", &format!("/usr/sbin/{}", tool.program)])?;
            let said = String::from_utf8_lossy(&listed.stdout);
            ensure!(
                said.contains("libc.so") && !said.contains("not found"),
                "{} does not load: {listed:?}",
                tool.program
            );
        }
    }
    Ok(())
}

/// Returns each program's images, one for each architecture.
pub(crate) fn of_architectures(
    built: &BTreeMap<Architecture, Programs>,
    repository: &str,
    tag: &str,
    progress: Progress,
) -> Result<BTreeMap<&'static str, Vec<Image>>> {
    let mut images = BTreeMap::<_, Vec<_>>::new();
    for (architecture, programs) in built {
        for (program, image) in of_product(programs, *architecture, repository, tag, progress)? {
            images.entry(program).or_default().push(image);
        }
    }
    Ok(images)
}

/// Returns each program's name and image.
pub(crate) fn of_product(
    programs: &Programs,
    architecture: Architecture,
    repository: &str,
    tag: &str,
    progress: Progress,
) -> Result<Vec<(&'static str, Image)>> {
    let system = System::with(architecture, &requirements(), &mut |text| progress.say(text))?;
    let commit = commit();
    let image = |(program, user): (&'static str, u32)| {
        let path = format!("/usr/local/bin/{program}");
        let mut image = Image::new(&format!("{repository}/{program}:{tag}"), &[&path]);
        image.user = user;
        image.system = system.clone();
        let labels = [("title", program), ("version", VERSION), ("revision", &commit)];
        image.labels =
            labels.map(|(key, value)| (format!("org.opencontainers.image.{key}"), value.to_owned())).into();
        add_copyright(&mut image, "libc6");
        if program == transfer::NAME {
            image.entrypoint.clear();
            add_tools(&mut image, transfer::TOOLS)?;
            return Ok((program, image));
        }
        image.add_program(&path, &stripped(programs, architecture, program)?)?;
        image.add_file("/usr/share/doc/basalt/LICENSE", &workspace::root().join("LICENSE"));
        if system.libraries(&programs.path(program))?.iter().any(|(path, _)| path.contains("/libcrypto.")) {
            add_copyright(&mut image, "libssl-dev");
        }
        if program == "basalt-csi" {
            add_node_tools(&mut image)?;
        }
        if RDMA_PROGRAMS.contains(&program) {
            add_rdma_core(&mut image)?;
        }
        if S3_PROGRAMS.contains(&program) {
            add_roots(&mut image)?;
        }
        Ok((program, image))
    };
    PROGRAMS.into_iter().chain([(transfer::NAME, ROOT)]).map(image).collect()
}

/// Adds programs of Debian packages, with their libraries.
pub(crate) fn add_tools(image: &mut Image, tools: &[Requirement]) -> Result<()> {
    for Requirement { program, package } in tools {
        let found =
            archive::PATH.split(':').find_map(|folder| image.system.find(&format!("{folder}/{program}")));
        let found = found.with_context(|| format!("{program} is missing: install the package {package}"))?;
        image.add_program(&format!("/usr/sbin/{program}"), &found)?;
        add_copyright(image, package);
    }
    Ok(())
}

fn add_node_tools(image: &mut Image) -> Result<()> {
    add_tools(image, NODE_TOOLS)?;
    // Debian 13's kmod opens these when it meets a compressed module, so ldd does not list them.
    for library in ["liblzma.so.5", "libzstd.so.1"] {
        let path = format!("/lib/{}/{library}", image.system.architecture.triplet());
        if let Some(found) = image.system.find(&path) {
            image.add_program(&path, &found)?;
        }
    }
    let system = image.system.clone();
    let find =
        |path: &str| system.find(path).with_context(|| format!("{path} is missing: install nfs-ganesha-vfs"));
    let backend = format!("/usr/lib/{}/ganesha/libfsalvfs.so", system.architecture.triplet());
    image.add_program(&backend, &find(&backend)?)?;
    image.add_file("/etc/netconfig", &find("/etc/netconfig")?);
    // e2fsck, resize2fs and Ganesha look here whether a device is mounted.
    image.add_link("/etc/mtab", "/proc/self/mounts");
    Ok(())
}

/// Adds rdma-core, which the programs open at run time. libibverbs in turn opens the providers that
/// `/etc/libibverbs.d` names.
fn add_rdma_core(image: &mut Image) -> Result<()> {
    let (system, libraries) = (image.system.clone(), format!("/lib/{}", image.system.architecture.triplet()));
    let find = |path: &str| {
        system
            .find(path)
            .with_context(|| format!("{path} is missing: install ibverbs-providers and rdmacm-utils"))
    };
    // This library brings libibverbs and libnl.
    let connection_manager = format!("{libraries}/librdmacm.so.1");
    image.add_program(&connection_manager, &find(&connection_manager)?)?;
    for folder in ["/etc/libibverbs.d", &format!("/usr{libraries}/libibverbs")] {
        for entry in fs::read_dir(find(folder)?).with_context(|| format!("cannot list {folder}"))? {
            let path = format!("{folder}/{}", entry?.file_name().display());
            image.add_file(&path, &find(&path)?);
        }
    }
    add_copyright(image, "libibverbs1");
    add_copyright(image, "libnl-3-200");
    Ok(())
}

/// Adds the root certificates. They are numbered, because their names may be too long for an archive.
fn add_roots(image: &mut Image) -> Result<()> {
    let folder =
        image.system.find(ROOTS).context("no root certificates: install the package ca-certificates")?;
    let entries = fs::read_dir(folder).with_context(|| format!("cannot list {ROOTS}"))?;
    let files = entries.map(|entry| Ok(entry?.path())).collect::<Result<BTreeSet<_>>>()?;
    for (number, file) in files.iter().enumerate() {
        image.add_file(&format!("/etc/ssl/certs/{number}.pem"), file);
    }
    add_copyright(image, "ca-certificates");
    Ok(())
}

/// Adds the notice of a Debian package, where the system keeps it.
fn add_copyright(image: &mut Image, package: &str) {
    let path = format!("/usr/share/doc/{package}/copyright");
    if let Some(found) = image.system.find(&path) {
        image.add_file(&path, &found);
    }
}

/// Makes a copy of a program without debug information. Symbols stay, for backtraces and profiles.
fn stripped(programs: &Programs, architecture: Architecture, program: &str) -> Result<PathBuf> {
    let copy = programs.path(&format!("{program}.stripped"));
    let status = Command::new(architecture.tool("strip"))
        .args(["--strip-debug", "--remove-section=.note.gnu.build-id", "-o"])
        .args([&copy, &programs.path(program)])
        .status()
        .context("cannot run strip: install the package binutils")?;
    ensure!(status.success(), "strip failed on {program}");
    Ok(copy)
}

/// Commit of the source tree, with `-dirty` after changes.
fn commit() -> String {
    let described = Command::new("git")
        .args(["describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"])
        .current_dir(workspace::root())
        .output();
    match described {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        _ => "unknown".to_owned(),
    }
}

/// Checks a repository (OCI distribution specification, "Pulling manifests"). It begins with a host, as
/// containerd adds none at an import.
pub(crate) fn repository(text: &str) -> Result<String, &'static str> {
    let text = text.trim_end_matches('/');
    let plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_part = |part: &str| {
        part.starts_with(plain)
            && part.ends_with(plain)
            && part.chars().all(|letter| plain(letter) || "._-".contains(letter))
    };
    let mut parts = text.split('/');
    let first = parts.next().unwrap_or_default();
    let is_host = match first.split_once(':') {
        Some((host, port)) => is_part(host) && port.parse::<u16>().is_ok(),
        None => is_part(first) && (first.contains('.') || first == "localhost"),
    };
    match is_host && parts.all(is_part) && text.len() <= 200 {
        true => Ok(text.to_owned()),
        false => Err(
            "write a registry's host and a path in lower case, without scheme and tag: registry.example.com/basalt",
        ),
    }
}

/// Checks a tag (OCI distribution specification, "Pulling manifests").
fn tag(text: &str) -> Result<String, &'static str> {
    let letters = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
    match letters && (1..=128).contains(&text.len()) && !text.starts_with(['.', '-']) {
        true => Ok(text.to_owned()),
        false => Err(
            "write at most 128 letters, digits, dots, dashes and underscores, with no dot or dash first: 0.3.0-rc.1",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_no_runtime_takes_are_refused() {
        for good in [REPOSITORY, "localhost:5000", "registry.example.com/team/basalt"] {
            assert_eq!(repository(&format!("{good}/")).as_deref(), Ok(good));
        }
        for bad in
            ["", "basalt", "https://example.com", "example.com/Basalt", "example.com/a:1", "example.com//a"]
        {
            assert!(repository(bad).is_err(), "{bad}");
        }
        assert!(tag("v0.3.0-RC_1").is_ok());
        for bad in ["", "-a", "1+2", "a/b", &"a".repeat(129)] {
            assert!(tag(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_containerfile_has_the_same_images() {
        let file = fs::read_to_string(workspace::root().join("Containerfile")).unwrap();
        assert!(file.contains(&format!("image.version={VERSION} ")));
        assert!(file.contains(&format!("ENV PATH={}\n", archive::PATH)));
        assert_eq!(file.matches("ENTRYPOINT").count(), PROGRAMS.len());
        assert!(file.contains(&format!("COPY --from=build /images/{}/ /\n", transfer::NAME)));
        for (program, user) in PROGRAMS {
            let stage = format!(
                "FROM empty AS {program}\nLABEL org.opencontainers.image.title={program}\nCOPY --from=build /images/{program}/ /\n\
                 USER {user}:{user}\nENTRYPOINT [\"/usr/local/bin/{program}\"]\n"
            );
            assert!(file.contains(&stage), "missing:\n{stage}");
        }
    }
}
