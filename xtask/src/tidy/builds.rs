//! Rules that keep builds short: few test programs, and one set of features.

use std::collections::BTreeSet;

use anyhow::Result;

use super::Finding;
use crate::metadata::Metadata;
use crate::test::SCENARIO_PROGRAMS;
use crate::workspace;

pub(super) fn check(metadata: &Metadata) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for package in metadata.members() {
        let tests = package.targets.iter().filter(|target| target.kind == ["test"]);
        let names: Vec<&str> =
            tests.map(|target| &*target.name).filter(|name| !SCENARIO_PROGRAMS.contains(name)).collect();
        if names.len() > 1 {
            let message =
                format!("each test program is linked by itself: make {} modules of one", names.join(", "));
            findings.push(Finding { path: package.manifest().to_owned(), line: None, message });
        }
    }
    let (programs, tests) = (features("normal,build")?, features("normal,build,dev")?);
    findings.extend(programs.difference(&tests).map(|line| Finding {
        path: "Cargo.toml".into(),
        line: None,
        message: format!("tests add features to {line}, so it and its dependents are built twice: enable them for the programs too"),
    }));
    Ok(findings)
}

/// Returns each package of a build with its features.
fn features(edges: &str) -> Result<BTreeSet<String>> {
    let mut tree =
        workspace::cargo(&["tree", "--locked", "--workspace", "--prefix=none", "--format={p} [{f}]"])?;
    // Without a target, cargo merges the copy of a package for build scripts with that for programs if their
    // features are equal, and shows the dependencies of only one.
    let text = workspace::output(tree.args(["--target=host-tuple", "--edges", edges]))?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
