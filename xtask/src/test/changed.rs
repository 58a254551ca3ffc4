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

/// Effect of the changed files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Packages whose tests can have another result.
    packages: BTreeSet<String>,
    /// True if the product's programs or what drives them have changed.
    end_to_end: bool,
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
        // Changed packages, and those of which only the tests can notice.
        let (mut built, mut tested): (Vec<&Package>, Vec<&Package>) = (Vec::new(), Vec::new());
        let is_ansible = |file: &&Path| ANSIBLE.iter().any(|place| file.starts_with(place));
        let paths = lines_with_paths(all_files);
        let readers = |part: String| {
            let naming = paths.iter().filter(|(_, line)| line.contains(&part));
            naming.filter_map(|(source, _)| owner(source)).collect::<Vec<_>>()
        };
        for file in changed.iter().filter(|file| !is_ansible(file)) {
            let is_prose = file.extension().is_some_and(|extension| extension == "md")
                && !SHIPPED_PAGES.iter().any(|page| file.starts_with(page));
            let is_unbuilt = is_prose || UNBUILT.iter().any(|folder| file.starts_with(folder));
            match owner(file) {
                _ if is_unbuilt => tested.extend(readers(format!("/{}\"", file.display()))),
                // Other crates include golden files and test modules.
                Some(package) if file.starts_with(package.folder().join("tests")) => {
                    tested.push(package);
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
        let packages: BTreeSet<String> =
            built.iter().chain(&tested).map(|package| package.name.clone()).collect();
        let end_to_end = built.iter().any(has_program) || packages.contains("basalt-e2e");
        let is_python = |file: &&Path| file.extension().is_some_and(|extension| extension == "py");
        let ansible = changed.iter().any(|it| is_ansible(it) || is_python(it)) || packages.contains("xtask");
        Self { packages, end_to_end, ansible, any: !changed.is_empty() }
    }

    pub(super) fn affect(&self, inputs: Inputs) -> bool {
        match inputs {
            Inputs::None => false,
            Inputs::AnyFile => self.any,
            Inputs::AnyPackage => !self.packages.is_empty(),
            Inputs::Package(name) => self.packages.contains(name),
            Inputs::Programs => self.end_to_end,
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
        let (simulator, lvol) = (Inputs::Package("basalt-simulator"), Inputs::Package("basalt-lvol"));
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
        assert!(of("docs/guide/volumes.md").affect(Inputs::Programs));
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
}
