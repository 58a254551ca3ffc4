//! Rules of builds: few test programs, one set of features in development, and no test code in a release.

use std::collections::BTreeSet;

use anyhow::Result;

use super::Finding;
use crate::metadata::Metadata;
use crate::programs::SHIPPED;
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
    let (programs, tests) =
        (features(&["--workspace"], "normal,build")?, features(&["--workspace"], "normal,build,dev")?);
    findings.extend(programs.difference(&tests).map(|line| Finding {
        path: "Cargo.toml".into(),
        line: None,
        message: format!("tests add features to {line}, so it and its dependents are built twice: enable them for the programs too"),
    }));
    let for_tests =
        metadata.members().filter(|it| ["tests", "xtask"].iter().any(|top| it.folder().starts_with(top)));
    let for_tests: Vec<&str> = for_tests.map(|package| &*package.name).collect();
    let shipped = features(&SHIPPED, "normal,build")?;
    findings.extend(shipped.iter().filter(|line| is_test_code(line, &for_tests)).map(|line| Finding {
        path: "Cargo.toml".into(),
        line: None,
        message: format!("a shipped program gets the test code of {line}: move that dependency or feature to [dev-dependencies]"),
    }));
    Ok(findings)
}

/// Returns true if a line of [`features`] names one of the crates for tests, or the feature `testing`.
fn is_test_code(line: &str, for_tests: &[&str]) -> bool {
    let name = line.split(' ').next().unwrap_or_default();
    let features = line.rsplit('[').next().unwrap_or_default();
    for_tests.contains(&name) || features.split([',', ']']).any(|feature| feature == "testing")
}

/// Returns each package of a build with its features.
fn features(packages: &[&str], edges: &str) -> Result<BTreeSet<String>> {
    let mut tree = workspace::cargo(&["tree", "--locked", "--prefix=none", "--format={p} [{f}]"])?;
    // Without a target, cargo merges the copy of a package for build scripts with that for programs if their
    // features are equal, and shows the dependencies of only one.
    let text = workspace::output(tree.args(packages).args(["--target=host-tuple", "--edges", edges]))?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feature_and_the_crates_of_tests_are_found() {
        let is_found = |line| is_test_code(line, &["basalt-wait"]);
        assert!(is_found("basalt-clock v0.3.0 (/clock) [default,testing]"));
        assert!(is_found("basalt-wait v0.3.0 (/wait) []"));
        assert!(!is_found("basalt-clock v0.3.0 (/testing/clock) [default]"));
    }
}
