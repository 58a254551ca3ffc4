//! PostgreSQL on Basalt under faults. This module builds the programs and the database's image, and
//! `basalt-soak` of `tests/e2e` does the rest.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, ensure};

use crate::images::Image;
use crate::programs::{PRODUCT, PROGRAMS_ENV, Programs};
use crate::progress::Progress;
use crate::{up, workspace};

const DRIVER: &str = "basalt-soak";
const TOOLS: [&str; 7] = ["initdb", "pg_amcheck", "pg_checksums", "pg_ctl", "pgbench", "postgres", "psql"];
/// Modules that `initdb` and `pg_amcheck` load.
const MODULES: [&str; 3] = ["amcheck", "dict_snowball", "plpgsql"];

/// Options of `soak`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Length of the load; the start of the cluster and the final checks come on top
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=240))]
    minutes: u32,
    /// Seed of the faults [default: the time]
    #[arg(long)]
    seed: Option<u64>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let progress = Progress::start();
    ensure!(rustix::process::geteuid().is_root(), "the nodes of the soak need root");
    let seed = arguments.seed.unwrap_or(UNIX_EPOCH.elapsed()?.as_secs());
    let folder = workspace::cache()?.join("soak");
    fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    postgres(progress)?.write(&folder.join("postgres.tar"))?;
    let product = Programs::for_up(&PRODUCT, Programs::given().is_none(), progress)?;
    let status = Command::new(Programs::for_tests(&[DRIVER])?.path(DRIVER))
        .args([format!("--minutes={}", arguments.minutes), format!("--seed={seed}")])
        .arg(&folder)
        .env(PROGRAMS_ENV, product.folder())
        .env("BASALT_XTASK", std::env::current_exe().context("cannot find this program")?)
        .status()
        .context("cannot run basalt-soak")?;
    ensure!(status.success(), "the soak failed with --seed {seed}");
    Ok(())
}

/// Returns the image of workloads, with this machine's newest PostgreSQL added.
fn postgres(progress: Progress) -> Result<Image> {
    let installed = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let version = installed
        .filter(|entry| entry.path().join("bin/postgres").exists())
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .max()
        .context("install Debian's package postgresql; its service need not run")?;
    basalt_kube::packages::ensure(basalt_kube::Nodes::REQUIREMENTS, &mut |text| progress.say(text))?;
    let mut image = up::busybox(progress)?;
    image.name = "fixture.local/postgres:1".to_owned();
    for tool in TOOLS {
        let path = format!("/usr/lib/postgresql/{version}/bin/{tool}");
        image.add_program(&path, Path::new(&path))?;
        image.add_link(&format!("/bin/{tool}"), &path);
    }
    for module in MODULES {
        let path = format!("/usr/lib/postgresql/{version}/lib/{module}.so");
        image.add_program(&path, Path::new(&path))?;
    }
    for file in basalt_launcher::files_in(Path::new(&format!("/usr/share/postgresql/{version}")))? {
        image.add_file(&file.to_string_lossy(), &file);
    }
    // `initdb` needs a name for its user, and the server a folder of time zones.
    image.add_file("/etc/passwd", Path::new("/usr/share/base-passwd/passwd.master"));
    image.add_file("/usr/share/zoneinfo/UTC", Path::new("/usr/share/zoneinfo/UTC"));
    Ok(image)
}
