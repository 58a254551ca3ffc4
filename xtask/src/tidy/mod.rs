//! Rules of style and design that a machine can check.

mod arrows;
mod builds;
mod catalogues;
mod citations;
mod dependencies;
mod links;
mod markdown;
mod rooms;
mod sleeps;
mod sources;
mod tree;

use std::fmt;
use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::metadata::Metadata;

/// Breach of a rule.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// File, relative to the root.
    path: PathBuf,
    /// Line from 1, or none for the file as a whole.
    line: Option<usize>,
    message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(out, "{}:{line}: {}", self.path.display(), self.message),
            None => write!(out, "{}: {}", self.path.display(), self.message),
        }
    }
}

/// Checks all rules; prints the findings.
pub(crate) fn run() -> Result<()> {
    let metadata = Metadata::load()?;
    let mut findings = dependencies::judge(&metadata);
    findings.extend(builds::check(&metadata)?);
    findings.extend(sources::check()?);
    let tree = tree::Tree::load()?;
    findings.extend(
        [links::judge, citations::judge, catalogues::judge, rooms::judge]
            .iter()
            .flat_map(|judge| judge(&tree)),
    );
    for finding in &findings {
        println!("{finding}");
    }
    crate::codegen::check_derived_files()?;
    if findings.is_empty() {
        return Ok(());
    }
    bail!("tidy found {} things", findings.len());
}
