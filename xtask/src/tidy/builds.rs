//! Rule that keeps builds short: one test program for each package.

use super::Finding;
use crate::metadata::Metadata;
use crate::test::SCENARIO_PROGRAMS;

pub(super) fn check(metadata: &Metadata) -> Vec<Finding> {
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
    findings
}
