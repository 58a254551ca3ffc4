//! Check of all that `up` needs from the machine, before anything is built.

use std::os::unix::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, bail};
use basalt_kube::packages::{self, is_on_path};
use basalt_kube::{Nodes, Source};
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::UpArguments;
use super::state::State;
use crate::programs::{self, Programs};
use crate::{images, workspace};

/// Free space for the first build, with Kubernetes from either source.
const BUILD_GIB: u64 = 4;

/// Returns the state folder, or fails with one message that names every missing thing.
pub(super) fn check(arguments: &UpArguments) -> Result<State> {
    let mut missing = Vec::from_iter(io_uring());
    missing.extend(writable_cache(&workspace::cache()?));
    let state = State::create(arguments.state_dir.as_deref())
        .inspect_err(|error| missing.push(format!("a state folder, which --state-dir chooses: {error:#}")));
    missing.extend(state.as_ref().ok().and_then(room_for_socket));
    match Programs::given().filter(|_| !arguments.release) {
        Some(given) => {
            let needed = if arguments.pods { &programs::PRODUCT[..] } else { &programs::CLUSTER };
            let absent: Vec<_> = needed.iter().copied().filter(|name| !given.path(name).is_file()).collect();
            let (folder, variable) = (given.folder().display(), programs::PROGRAMS_ENV);
            let line = format!("{} in {folder}: correct {variable}, or unset it", absent.join(", "));
            missing.extend((!absent.is_empty()).then_some(line));
        }
        None => {
            missing.extend(room_to_build(&workspace::target_dir()?, arguments.release));
            let packages = packages::check_installable(programs::BUILD_REQUIREMENTS);
            missing.extend(packages.err().map(|error| error.to_string()));
        }
    }
    let source = match &state {
        Ok(state) if arguments.pods => state.nodes().source(),
        Ok(state) => Source::of_cluster(&state.kube()),
        Err(_) => Source::preferred(),
    };
    let source = source.inspect_err(|error| missing.push(error.to_string())).ok();
    if arguments.pods {
        missing.extend(for_pods(source));
    } else if arguments.kubeconfig.is_none() {
        missing.extend(source.and_then(Source::missing));
    } else if !is_on_path("kubectl") {
        missing.push("kubectl, for --kubeconfig: put it on the PATH".to_owned());
    }
    if !missing.is_empty() {
        bail!("this machine lacks what `up` needs:\n  - {}", missing.join("\n  - "));
    }
    state
}

fn writable_cache(cache: &Path) -> Option<String> {
    let probe = || accessat(CWD, cache, Access::WRITE_OK, AtFlags::EACCESS).map_err(Into::into);
    let error = std::fs::create_dir_all(cache).and_then(|()| probe()).err()?;
    let (folder, variable) = (cache.display(), basalt_kube::CACHE_ENV);
    Some(format!("the right to write to {folder} ({error}): set {variable} to another folder"))
}

fn for_pods(source: Option<Source>) -> Vec<String> {
    let is_root = rustix::process::geteuid().is_root();
    let root = (!is_root)
        .then(|| "root, for the namespaces and mounts of --pods: use sudo, or leave --pods out".to_owned());
    let packages = packages::check_installable(&[Nodes::REQUIREMENTS, &images::requirements()].concat());
    // The CSI sidecars are built from Go modules with either source.
    let go = basalt_kube::missing_toolchain();
    let kubernetes = source.filter(|source| *source == Source::Conda).and_then(Source::missing);
    [root, packages.err().map(|error| error.to_string()), go, kubernetes].into_iter().flatten().collect()
}

/// Tries a ring: Linux's switch can leave io_uring to root and one group
/// (Documentation/admin-guide/sysctl/kernel.rst), and a seccomp profile can forbid it.
fn io_uring() -> Option<String> {
    let error = io_uring::IoUring::new(1).err()?;
    Some(format!(
        "io_uring ({error}): run `sysctl kernel.io_uring_disabled=0`, or allow it in the container's seccomp profile"
    ))
}

/// The path of a socket has at most 107 bytes (unix(7)).
fn room_for_socket(state: &State) -> Option<String> {
    let socket = state.socket();
    SocketAddr::from_pathname(&socket).is_err().then(|| {
        format!(
            "a shorter path in --state-dir: {} is too long for a socket, which has 107 bytes",
            socket.display()
        )
    })
}

fn room_to_build(target: &Path, release: bool) -> Option<String> {
    let is_first_build = !target.join(if release { "product" } else { "debug/basaltd" }).exists();
    let space = rustix::fs::statvfs(target).ok().filter(|_| is_first_build)?;
    let free_gib = (space.f_bavail * space.f_frsize) >> 30;
    (free_gib < BUILD_GIB).then(|| {
        let (folder, variable) = (target.display(), basalt_kube::CACHE_ENV);
        format!("{BUILD_GIB} GiB of free space in {folder}, which has {free_gib}: make room, or set {variable} to another folder")
    })
}
