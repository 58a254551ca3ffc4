//! `cargo xtask release`: pushes the images and the chart to a registry, and writes the files to download.
//!
//! Everything is built before anything is pushed, and the chart is pushed last. So a release exists once its
//! chart does. Such a release is never replaced, and a run that failed earlier can be repeated.

mod files;
mod registry;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use registry::Registry;

use crate::architecture::Architecture;
use crate::images::{self, VERSION};
use crate::programs::{PROGRAMS_ENV, Programs, RELEASED};
use crate::progress::Progress;
use crate::{package, workspace};

/// Options of `release`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Git tag: the product's version after a `v`
    #[arg(long, value_parser = tag)]
    tag: String,
    /// Registry and path for the images, REPOSITORY/PROGRAM, and the chart, REPOSITORY/charts/basalt
    #[arg(long, value_parser = images::repository)]
    repository: String,
    /// Address under which the files will be served, for the krew manifest
    #[arg(long, value_name = "URL", value_parser = url)]
    download_url: String,
    /// New or empty folder for the files
    #[arg(long, value_name = "DIR", default_value = "target/dist")]
    out: PathBuf,
    /// Release only this machine's architecture, with the programs in $BASALT_PROGRAMS if that is set
    #[arg(long)]
    native: bool,
    /// Reach the registry without TLS
    #[arg(long)]
    plain_http: bool,
}

/// Checks the input, and makes the release.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let progress = Progress::start();
    let out = std::path::absolute(&arguments.out)?;
    ensure!(
        arguments.repository.split('/').next() != Some(images::REPOSITORY),
        "{} is no registry: name yours with --repository",
        images::REPOSITORY
    );
    match Programs::given() {
        Some(programs) => check_given(&programs, arguments.native)?,
        None => check_tree(&arguments.tag)?,
    }
    let registry = Registry::new(&arguments.repository, arguments.plain_http, progress)?;
    registry.check_unreleased()?;
    let entries = fs::create_dir_all(&out).and_then(|()| fs::read_dir(&out));
    let mut entries =
        entries.with_context(|| format!("cannot make {}: name another folder with --out", out.display()))?;
    ensure!(
        entries.next().is_none(),
        "{} is not empty: remove it, or name another with --out",
        out.display()
    );
    let staging = out.join("staging");
    fs::create_dir(&staging).with_context(|| format!("cannot write to {}", out.display()))?;
    let published = publish(arguments, &registry, &staging, &out, progress);
    let removed =
        fs::remove_dir_all(&staging).with_context(|| format!("cannot remove {}", staging.display()));
    published.and(removed)?;
    println!("chart: oci://{}\nfiles: {}", registry.chart(), out.display());
    Ok(())
}

fn publish(
    arguments: &Arguments,
    registry: &Registry,
    staging: &Path,
    out: &Path,
    progress: Progress,
) -> Result<()> {
    let helm = basalt_kube::helm(&mut |text| progress.say(text))?;
    progress.say("packing the chart and the Ansible collection");
    let chart = files::chart(&helm, &arguments.repository, staging, out)?;
    files::collection(out, progress)?;
    let programs = build(arguments.native, progress)?;
    progress.say("writing the Debian packages and the plugin");
    package::write_release(&programs, Programs::given().is_some(), staging, out)?;
    files::plugin(programs.keys().copied(), &arguments.download_url, staging, out)?;
    progress.say("writing the images");
    let mut archives = Vec::new();
    for (program, variants) in images::of_architectures(&programs, &arguments.repository, VERSION, progress)?
    {
        let (image, others) = variants.split_first().context("no architecture")?;
        let archive = staging.join(format!("{program}.tar"));
        image.write_with(others, &archive)?;
        archives.push((image.name.clone(), archive));
    }
    // The builds take long, and another run may have finished meanwhile.
    registry.check_unreleased()?;
    let mut pushed = String::new();
    for (name, archive) in archives {
        progress.say(&format!("pushing {name}"));
        pushed += &format!("{name}@{}\n", registry.push_image(&archive, &name)?);
    }
    files::write(&out.join("images.txt"), &pushed)?;
    files::checksums(out)?;
    progress.say(&format!("pushing {}", registry.chart()));
    registry.push_chart(&helm, &chart)
}

/// Returns the given programs, or else builds the shipped ones.
fn build(only_native: bool, progress: Progress) -> Result<BTreeMap<Architecture, Programs>> {
    if let Some(programs) = Programs::given() {
        return Ok([(Architecture::NATIVE, programs)].into());
    }
    [Architecture::Amd64, Architecture::Arm64]
        .into_iter()
        .filter(|architecture| !only_native || *architecture == Architecture::NATIVE)
        .map(|architecture| Ok((architecture, Programs::shipped(architecture, &RELEASED, progress)?)))
        .collect()
}

fn check_given(programs: &Programs, only_native: bool) -> Result<()> {
    ensure!(only_native, "{PROGRAMS_ENV} has programs of one architecture: unset it, or add --native");
    for path in RELEASED.map(|name| programs.path(name)) {
        let said = workspace::output(Command::new(&path).arg("--version"))
            .with_context(|| format!("{PROGRAMS_ENV} lacks a working program"))?;
        let has_version = said.split_whitespace().any(|word| word == VERSION);
        ensure!(has_version, "{} is not of version {VERSION}: it says {:?}", path.display(), said.trim());
    }
    Ok(())
}

/// Checks that the sources are those of the tag.
fn check_tree(tag: &str) -> Result<()> {
    let git = |words: &[&str]| workspace::output(workspace::command("git")?.args(words));
    let is_tagged = git(&["tag", "--points-at=HEAD"])?.lines().any(|line| line == tag);
    ensure!(is_tagged, "this commit does not have the tag {tag}: check the tag out, or create it");
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "these files differ from the tag {tag}:\n{}", changes.trim_end());
    Ok(())
}

fn tag(text: &str) -> Result<String, String> {
    if text.contains('-') {
        // deb-version(7) takes what follows a dash for a revision.
        return Err("a pre-release is not supported: dpkg would rank it above its release".to_owned());
    }
    match text.strip_prefix('v') {
        Some(VERSION) => Ok(text.to_owned()),
        _ => Err(format!("Cargo.toml has the version {VERSION}, so the tag must be v{VERSION}")),
    }
}

fn url(text: &str) -> Result<String, &'static str> {
    let text = text.trim_end_matches('/');
    let is_plain = text.chars().all(|letter| letter.is_ascii_graphic() && !"?#".contains(letter));
    match is_plain && matches!(text.split_once("://"), Some(("http" | "https", _))) {
        true => Ok(text.to_owned()),
        false => Err("write the address of a folder, without a query: https://example.com/basalt/v1.2.3"),
    }
}
