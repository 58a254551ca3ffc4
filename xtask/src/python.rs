//! Python environment with Ansible, pytest and the linters, made once from a list of pinned packages.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use basalt_kube::packages::{self, Requirement};
use sha2::{Digest, Sha256};

use crate::progress::Progress;
use crate::workspace;

const REQUIREMENTS: &str = "tests/ansible/requirements.txt";
/// Debian's own Python: another on the PATH may be too old, or may go away.
const PYTHON: &str = "/usr/bin/python3";

/// Options of `python`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Program, such as pytest or ansible-playbook; it runs at the root of the source tree
    program: OsString,
    /// Its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process by the program.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let progress = Progress::start();
    let mut path = ensure(&mut |text| progress.say(text))?.into_os_string();
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    path.push(":/usr/sbin:/sbin");
    let mut command = workspace::command(&arguments.program)?;
    command.args(&arguments.arguments).env("PATH", path);
    Err(command.exec()).with_context(|| format!("cannot run {}", arguments.program.display()))
}

/// Returns the folder of the environment's programs, and makes the environment first if need be.
pub(crate) fn ensure(say: &mut dyn FnMut(&str)) -> Result<PathBuf> {
    packages::ensure(&[Requirement { program: PYTHON, package: "python3" }], say)?;
    let requirements = workspace::root().join(REQUIREMENTS);
    let pins = fs::read(&requirements).with_context(|| format!("cannot read {REQUIREMENTS}"))?;
    // An environment works only with the version of Python that made it.
    let version = fs::canonicalize(PYTHON).with_context(|| format!("cannot find {PYTHON}"))?;
    let hash = Sha256::new_with_prefix(pins).chain_update(version.as_os_str().as_encoded_bytes()).finalize();
    let parent = workspace::cache()?.join("python");
    let folder = parent.join(hex::encode(&hash[..8]));
    let lock = fs::create_dir_all(&parent).and_then(|()| File::create(folder.with_extension("lock")));
    let _lock = lock
        .and_then(|lock| lock.lock().map(|()| lock))
        .with_context(|| format!("cannot lock {}", folder.display()))?;
    let mark = folder.join("complete");
    if !mark.is_file() {
        // Debian keeps this module in a package of its own, at a path that depends on the version.
        if workspace::output(workspace::command(PYTHON)?.args(["-c", "import ensurepip"])).is_err() {
            packages::ensure(&[Requirement { program: "ensurepip", package: "python3-venv" }], say)?;
        }
        say("installing Ansible, pytest and their linters from PyPI (once; a minute)");
        workspace::output(workspace::command(PYTHON)?.args(["-m", "venv", "--clear"]).arg(&folder))?;
        let mut pip = workspace::command(folder.join("bin/pip"))?;
        workspace::output(pip.args(["install", "--quiet", "--no-deps", "--requirement"]).arg(&requirements))?;
        File::create(&mark).with_context(|| format!("cannot write {}", mark.display()))?;
    }
    Ok(folder.join("bin"))
}
