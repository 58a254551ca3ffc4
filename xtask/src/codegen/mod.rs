//! Generated files that are committed.

mod chart;
mod resources;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

use crate::workspace;

/// Folders whose JSON and YAML files the chart has copies of, each with its place there. Flux drops symbolic
/// links that leave a chart.
const CHART_FILES: [(&str, &str); 3] = [
    ("crds/yaml", "deploy/helm/basalt/files/crds"),
    ("dashboards", "deploy/helm/basalt/files/dashboards"),
    ("dashboards/rules", "deploy/helm/basalt/files/dashboards/rules"),
];

/// Options of `codegen`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Write nothing; fail when a committed file is out of date
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    if arguments.check {
        check_manifests()?;
        return check_derived_files();
    }
    write_manifests()?;
    for (source, copy) in CHART_FILES {
        let folder = workspace::root().join(copy);
        files_in(copy)?.keys().try_for_each(|name| fs::remove_file(folder.join(name)))?;
        files_in(source)?.iter().try_for_each(|(name, bytes)| fs::write(folder.join(name), bytes))?;
    }
    chart::copy(workspace::root()).context("cannot copy the chart into the Ansible collection")?;
    fs::write(workspace::root().join(resources::PAGE), resources_page()?)
        .context("cannot write the page of resources")
}

/// Fails unless the chart's copies, the copy of the chart and the page of resources follow from their
/// sources.
pub(crate) fn check_derived_files() -> Result<()> {
    let page = fs::read_to_string(workspace::root().join(resources::PAGE)).unwrap_or_default();
    ensure!(
        page == resources_page()?,
        "{} is out of date; run `cargo xtask codegen` and commit the result",
        resources::PAGE
    );
    for (source, copy) in CHART_FILES {
        let is_link = workspace::root().join(copy).is_symlink();
        ensure!(
            !is_link && files_in(source)? == files_in(copy)?,
            "{copy} is no copy of {source}; run `cargo xtask codegen` and commit the result"
        );
    }
    chart::check(workspace::root())
}

fn resources_page() -> Result<String> {
    resources::render(files_in("crds/yaml")?.values().map(Vec::as_slice))
}

/// Returns the JSON and YAML files of a folder, by name.
fn files_in(folder: &str) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in
        fs::read_dir(workspace::root().join(folder)).with_context(|| format!("cannot list {folder}"))?
    {
        let entry = entry?;
        let is_data = entry.path().extension().is_some_and(|kind| kind == "json" || kind == "yaml");
        if is_data && entry.file_type()?.is_file() {
            files.insert(entry.file_name().into(), fs::read(entry.path())?);
        }
    }
    Ok(files)
}

/// Writes `crds/yaml` from the types in `crds/`.
fn write_manifests() -> Result<()> {
    let status = workspace::cargo(&["run", "--quiet", "--package", "basalt-crds", "--bin", "generate-crds"])?
        .status()
        .context("cannot run cargo")?;
    if !status.success() {
        bail!("the generator of the custom resources failed");
    }
    Ok(())
}

/// Checks for drift; the check lives with the types, as a test.
fn check_manifests() -> Result<()> {
    let status = workspace::cargo(&["test", "--quiet", "--package", "basalt-crds"])?
        .status()
        .context("cannot run cargo")?;
    if !status.success() {
        bail!("crds/yaml is not what the types say; run `cargo xtask codegen` and commit the result");
    }
    Ok(())
}
