//! Steps and tests that a diff can affect.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::steps::Inputs;
use crate::metadata::{Metadata, Package};
use crate::programs::RELEASED;
use crate::workspace;

/// Places that no crate reads, and that only the steps of the Ansible collection do.
const ANSIBLE: [&str; 3] = ["deploy/ansible", "tests/ansible", "pyproject.toml"];
/// Pages of the docs that are part of a program or of the packages. Only tests read the others.
const SHIPPED_PAGES: [&str; 2] = ["docs/reference/reasons.md", "docs/guide/standalone.md"];
/// Folders that are part of no build.
const UNBUILT: [&str; 2] = ["docs/images", ".github"];

/// Package of the end-to-end tests and their rigs.
const END_TO_END: &str = "basalt-e2e";

/// End-to-end tests in a folder of their own. No suite includes a file of another, but Arm's is a module of
/// the integration tests and may use the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suite {
    Cluster,
    Fabric,
    Pods,
    Arm,
    Integration,
}

impl Suite {
    fn of(file: &Path) -> Option<Self> {
        let folders = [
            ("cluster", Self::Cluster),
            ("fabric", Self::Fabric),
            ("pods", Self::Pods),
            ("integration/arm", Self::Arm),
            ("integration", Self::Integration),
        ];
        let file = file.strip_prefix("tests/e2e/tests").ok()?;
        folders.into_iter().find_map(|(folder, suite)| file.starts_with(folder).then_some(suite))
    }
}

/// Effect of the changed files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Packages whose tests can have another result.
    packages: BTreeSet<String>,
    /// True if the product's programs, or what all suites share, have changed.
    end_to_end: bool,
    /// Suites of which a file has changed, or a file that they read.
    suites: BTreeSet<Suite>,
    /// True if the Ansible collection, a Python script or what checks them has changed.
    ansible: bool,
    /// True if any file has changed.
    any: bool,
}

impl Changes {
    /// Compares the working tree with the commit at which it left `revision`; with an empty one,
    /// `origin/main` or else `main`.
    pub(super) fn since(revision: &str) -> Result<Self> {
        let base_of = |revision| git(&["merge-base", "--end-of-options", "HEAD", revision]);
        let base = match revision {
            "" => base_of("origin/main").or_else(|_| base_of("main")),
            named => base_of(named),
        };
        let base =
            base.context("--changed finds no commit to compare with; name one, as in `--changed HEAD~1`")?;
        Self::after(base.trim())
    }

    /// Compares the working tree with a commit.
    pub(super) fn after(commit: &str) -> Result<Self> {
        let names = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", commit, "--"])?
            + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
        let files: Vec<&Path> = names.split_terminator('\0').map(Path::new).collect();
        Ok(Self::of(&files, &Metadata::load()?, &workspace::files()?))
    }

    pub(super) fn of(changed: &[&Path], metadata: &Metadata, all_files: &[PathBuf]) -> Self {
        let owner = |file: &Path| metadata.members().find(|package| file.starts_with(package.folder()));
        // Changed packages, and sources whose change only tests can notice.
        let (mut built, mut tested): (Vec<&Package>, Vec<&Path>) = (Vec::new(), Vec::new());
        let is_ansible = |file: &&Path| ANSIBLE.iter().any(|place| file.starts_with(place));
        let paths = lines_with_paths(all_files);
        let readers = |part: String| {
            let naming = paths.iter().filter(|(_, line)| line.contains(&part));
            naming.map(|(source, _)| *source).collect::<Vec<_>>()
        };
        for file in changed.iter().filter(|file| !is_ansible(file)) {
            let is_prose = file.extension().is_some_and(|extension| extension == "md")
                && !SHIPPED_PAGES.iter().any(|page| file.starts_with(page));
            let is_unbuilt = is_prose || UNBUILT.iter().any(|folder| file.starts_with(folder));
            match owner(file) {
                _ if is_unbuilt => tested.extend(readers(format!("/{}\"", file.display()))),
                // Other crates include golden files and test modules.
                Some(package) if file.starts_with(package.folder().join("tests")) => {
                    tested.push(file);
                    tested.extend(readers(from_crate(package, "tests/".as_ref())));
                }
                Some(package) if !package.folder().starts_with("xtask") => {
                    built.push(package);
                    // A test may include a module of a crate that it does not depend on.
                    tested.extend(readers(from_crate(
                        package,
                        file.strip_prefix(package.folder()).unwrap_or(file),
                    )));
                }
                // Manifests, settings, the chart and xtask itself can affect anything.
                _ => built.extend(metadata.members()),
            }
        }
        add_dependents(&mut built, metadata);
        let has_program =
            |package: &&Package| package.targets.iter().any(|target| RELEASED.contains(&&*target.name));
        let suites: BTreeSet<Suite> = tested.iter().filter_map(|source| Suite::of(source)).collect();
        let outside_suites = tested.iter().filter(|source| Suite::of(source).is_none());
        let affected = built.iter().copied().chain(outside_suites.filter_map(|source| owner(source)));
        let mut packages: BTreeSet<String> = affected.map(|package| package.name.clone()).collect();
        let end_to_end = built.iter().any(has_program) || packages.contains(END_TO_END);
        packages.extend((!suites.is_empty()).then(|| END_TO_END.to_owned()));
        let is_python = |file: &&Path| file.extension().is_some_and(|extension| extension == "py");
        let ansible = changed.iter().any(|it| is_ansible(it) || is_python(it)) || packages.contains("xtask");
        Self { packages, end_to_end, suites, ansible, any: !changed.is_empty() }
    }

    pub(super) fn affect(&self, inputs: Inputs) -> bool {
        match inputs {
            Inputs::None => false,
            Inputs::AnyFile => self.any,
            Inputs::AnyPackage => !self.packages.is_empty(),
            Inputs::Crates => self.packages.iter().any(|name| name != END_TO_END),
            Inputs::Packages(names) => names.iter().any(|name| self.packages.contains(*name)),
            Inputs::Programs => self.end_to_end,
            Inputs::Suites(suites) => {
                self.end_to_end || suites.iter().any(|suite| self.suites.contains(suite))
            }
            Inputs::Arm => {
                self.affect(Inputs::Crates) || self.affect(Inputs::Suites(&[Suite::Arm, Suite::Integration]))
            }
            Inputs::Ansible => self.ansible,
            Inputs::AnsibleOrPrograms => self.ansible || self.end_to_end,
        }
    }

    /// Returns the affected packages in nextest's language of filters.
    pub(super) fn filterset(&self) -> String {
        self.packages.iter().fold("none()".to_owned(), |set, name| format!("{set} | package(={name})"))
    }
}

pub(super) fn git(arguments: &[&str]) -> Result<String> {
    workspace::output(workspace::command("git")?.args(arguments))
}

/// Returns the lines of Rust files that have a slash in a string, but xtask's, which only name paths.
fn lines_with_paths(all_files: &[PathBuf]) -> Vec<(&Path, String)> {
    let is_source = |path: &&PathBuf| path.extension().is_some_and(|extension| extension == "rs");
    let mut lines = Vec::new();
    for path in all_files.iter().filter(is_source).filter(|path| !path.starts_with("xtask")) {
        let text = fs::read_to_string(workspace::root().join(path)).unwrap_or_default();
        let has_path = |line: &&str| line.split_once('"').is_some_and(|(_, string)| string.contains('/'));
        lines.extend(text.lines().filter(has_path).map(|line| (path.as_path(), line.to_owned())));
    }
    lines
}

/// Returns the end of every path by which another crate can name something in a package.
fn from_crate(package: &Package, within: &Path) -> String {
    format!("/{}/{}", package.folder().file_name().unwrap_or_default().display(), within.display())
}

fn add_dependents<'a>(packages: &mut Vec<&'a Package>, metadata: &'a Metadata) {
    let mut at = 0;
    while let Some(used) = packages.get(at).copied() {
        let users =
            metadata.resolve.nodes.iter().filter(|node| node.deps.iter().any(|edge| edge.pkg == used.id));
        for user in users.filter_map(|node| metadata.members().find(|package| package.id == node.id)) {
            if packages.iter().all(|known| known.id != user.id) {
                packages.push(user);
            }
        }
        at += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_its_crate_and_all_that_is_built_on_it() {
        let (metadata, files) = (Metadata::load().unwrap(), workspace::files().unwrap());
        let of = |file: &str| Changes::of(&[Path::new(file)], &metadata, &files);
        let (simulator, lvol) = (Inputs::Packages(&["basalt-simulator"]), Inputs::Packages(&["basalt-lvol"]));
        let steps = |changes: Changes| {
            [Inputs::AnyFile, lvol, simulator, Inputs::Programs].map(|inputs| changes.affect(inputs))
        };
        assert_eq!(steps(of("Cargo.lock")), [true; 4]);
        assert_eq!(steps(of("dataplane/bdev/src/lib.rs")), [true; 4]);
        assert_eq!(steps(of("operator/csi/src/lib.rs")), [true, false, false, true]);
        assert_eq!(steps(of("tests/simulator/src/lib.rs")), [true, false, true, false]);
        assert!(of("dataplane/node/agent/src/pools/cache/anchor.rs").affect(lvol));
        assert!(!of("dataplane/node/agent/src/lib.rs").affect(lvol));
        let of_pool_tests = of("dataplane/block/lvol/tests/integration/support/mod.rs").packages;
        assert_eq!(
            Vec::from_iter(of_pool_tests),
            ["basalt-agent", "basalt-cache", "basalt-files", "basalt-lvol", "basalt-replica", "basalt-zoned"]
        );
        assert_eq!(of("docs/guide/claims.md").filterset(), "none() | package(=basalt-csi)");
        assert!(of("docs/guide/volumes.md").affect(Inputs::Suites(&[Suite::Integration])));
        for file in ["docs/develop/arm.md", "docs/images/overview.png", ".github/workflows/weekly.yaml"] {
            assert_eq!(steps(of(file)), [true, false, false, false], "{file}");
        }
        assert!(of("docs/reference/reasons.md").affect(Inputs::Programs));
        let ansible =
            |file| [Inputs::Ansible, Inputs::AnsibleOrPrograms].map(|inputs| of(file).affect(inputs));
        assert_eq!(steps(of("deploy/ansible/galaxy.yml")), [true, false, false, false]);
        assert_eq!(ansible("deploy/ansible/galaxy.yml"), [true; 2]);
        assert_eq!(ansible("operator/csi/src/lib.rs"), [false, true]);
        assert_eq!(ansible("docs/develop/arm.md"), [false; 2]);
        assert!(of("docs/guide/standalone.md").affect(Inputs::AnsibleOrPrograms));
        assert_eq!(steps(Changes::of(&[], &metadata, &files)), [false; 4]);
    }

    #[test]
    fn a_change_in_one_suite_affects_only_the_long_steps_that_run_it() {
        let (metadata, files) = (Metadata::load().unwrap(), workspace::files().unwrap());
        let steps = super::super::steps::all().unwrap();
        let long_steps = |file: &str| {
            let changes = Changes::of(&[Path::new(file)], &metadata, &files);
            assert!(files.iter().any(|known| known == Path::new(file)), "{file}");
            assert!(changes.affect(Inputs::Packages(&[END_TO_END])));
            let long = steps.iter().filter(|step| step.tier == super::super::steps::Tier::Long);
            long.filter(|step| changes.affect(step.inputs))
                .map(|step| step.name)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(long_steps("tests/e2e/tests/cluster/main.rs"), "cluster");
        assert_eq!(long_steps("tests/e2e/tests/fabric/rot.rs"), "replication upgrade io-uring");
        assert_eq!(long_steps("tests/e2e/tests/pods/upgrade.rs"), "pods upgrade restore");
        assert_eq!(long_steps("tests/e2e/tests/integration/arm/mod.rs"), "arm");
        assert_eq!(
            long_steps("tests/e2e/tests/integration/main.rs"),
            "doors linux-host initiator up io-uring arm"
        );
        for shared in ["tests/e2e/tests/guest/volume.sh", "tests/e2e/src/lib.rs"] {
            let steps = long_steps(shared);
            assert!(steps.starts_with("pods cluster doors replication") && steps.ends_with("arm"), "{steps}");
        }
    }

    #[test]
    fn no_suite_names_a_file_of_another() {
        let files = workspace::files().unwrap();
        for (source, line) in
            lines_with_paths(&files).iter().filter(|(source, _)| Suite::of(source).is_some())
        {
            for folder in ["cluster", "fabric", "pods", "integration"] {
                assert!(!line.contains(&format!("../{folder}/")), "{}: {line}", source.display());
            }
        }
    }
}
