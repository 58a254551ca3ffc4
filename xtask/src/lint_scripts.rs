//! Linters of all that is not Rust: shell scripts, workflows, Go and C.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::{tools, workspace};

/// Runs every linter, also after one has failed.
pub(crate) fn run() -> Result<()> {
    let files = workspace::files()?;
    let mut shellcheck = workspace::command("shellcheck")?;
    shellcheck.arg("--external-sources").args(files.iter().filter(|path| is_shell(path)));
    let mut actionlint = workspace::command(tools::path("actionlint")?)?;
    actionlint.args(files.iter().filter(|path| path.starts_with(".github/workflows")));
    let mut compiler = workspace::command("cc")?;
    compiler.args(["-Wall", "-Wextra", "-Werror", "-fsyntax-only"]);
    compiler.args(files.iter().filter(|path| path.extension().is_some_and(|it| it == "c")));
    let mut failed = Vec::new();
    for (name, mut linter) in [("shellcheck", shellcheck), ("actionlint", actionlint), ("cc", compiler)] {
        if !linter.status().with_context(|| format!("cannot run {name}"))?.success() {
            failed.push(name);
        }
    }
    let unformatted = workspace::output(workspace::command("gofmt")?.args(["-d", "tests/kube/go"]));
    if !unformatted.as_ref().is_ok_and(String::is_empty) {
        println!("{}", unformatted.unwrap_or_else(|error| format!("{error:#}")));
        failed.push("gofmt");
    }
    ensure!(failed.is_empty(), "{} found faults", failed.join(" and "));
    Ok(())
}

/// Returns true for a shell script, by its extension or its first line.
pub(crate) fn is_shell(path: &Path) -> bool {
    let mut start = [0; 11];
    let is_read = |start: &mut [u8]| {
        File::open(workspace::root().join(path)).and_then(|mut file| file.read_exact(start))
    };
    match path.extension() {
        Some(extension) => extension == "sh",
        None => is_read(&mut start).is_ok() && &start == b"#!/bin/bash",
    }
}
