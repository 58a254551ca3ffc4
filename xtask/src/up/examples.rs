//! Example objects of `crds/examples`, made to fit this state folder.

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use super::state::{Ports, State};
use super::{NODES, VOLUMES};
use crate::progress::Progress;
use crate::workspace;

/// Size of a file that stands for a disk; it is sparse. The daemon preallocates the pool's metadata, which
/// grows with this size: 145 MiB (docs/internals/disk-format.md, "A disk").
const DISK_BYTES: u64 = 32 << 30;
/// Variable that stands for the state folder in the examples.
const STATE_VARIABLE: &str = "${BASALT_STATE}";
/// Start of the line in which an example names the port of a node.
const BIND: &str = "bind: 127.0.0.1:";

/// Example objects, ready to be applied.
#[derive(Debug)]
pub(super) struct Examples {
    /// Names of the StorageNodes, in order.
    pub(super) nodes: Vec<String>,
    /// Names of the Volumes, in order.
    pub(super) volumes: Vec<String>,
    /// Objects, with the word for their kind in kubectl.
    pub(super) objects: Vec<Example>,
    disks: Vec<PathBuf>,
}

/// Object, ready to be applied.
#[derive(Clone, Debug)]
pub(super) struct Example {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) manifest: String,
}

impl Examples {
    /// Reads the examples, with the state folder in place of its variable and a free port in place of one
    /// that is taken.
    pub(super) fn load(state: &State, ports: &mut Ports) -> Result<Self> {
        let folder = workspace::root().join("crds/examples");
        let mut paths: Vec<PathBuf> = fs::read_dir(&folder)
            .with_context(|| format!("cannot list {}", folder.display()))?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<_, _>>()?;
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "yaml"));
        paths.sort();
        let mut examples = Self { nodes: vec![], volumes: vec![], objects: vec![], disks: vec![] };
        for path in paths {
            let text =
                fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            examples.add(&text, state, ports).with_context(|| format!("in {}", path.display()))?;
        }
        Ok(examples)
    }

    fn add(&mut self, text: &str, state: &State, ports: &mut Ports) -> Result<()> {
        let name = field(text, "  name: ").context("an example without metadata.name")?.to_owned();
        let (kind, names) = match field(text, "kind: ") {
            Some("StorageNode") => (NODES, &mut self.nodes),
            Some("Volume") => (VOLUMES, &mut self.volumes),
            other => bail!("an example of unknown kind {other:?}"),
        };
        names.push(name.clone());
        let mut manifest = String::new();
        for line in text.lines() {
            let mut line = line.replace(STATE_VARIABLE, &state.disks().display().to_string());
            if let Some((before, port)) = line.split_once(BIND) {
                let preferred = port.trim().parse().ok();
                let port = ports.get(&format!("{name} nvme"), preferred)?;
                line = format!("{before}{BIND}{port}");
            } else if let Some(disk) = line.trim().strip_prefix("- /") {
                self.disks.push(PathBuf::from(format!("/{disk}")));
            }
            manifest.push_str(&line);
            manifest.push('\n');
        }
        self.objects.push(Example { kind, name, manifest });
        Ok(())
    }

    /// Makes the files that stand for disks, where they do not exist. A smaller one is not enlarged, because
    /// its pool would keep its small metadata area.
    pub(super) fn make_disks(&self, progress: Progress) -> Result<()> {
        if self.disks.iter().any(|disk| fs::metadata(disk).is_ok_and(|file| file.len() < DISK_BYTES)) {
            progress.say("this folder keeps its small disks; the guides' examples need a new --state-dir");
        }
        for disk in &self.disks {
            if disk.exists() {
                continue;
            }
            let folder = disk.parent().context("a disk without a folder")?;
            fs::create_dir_all(folder)
                .and_then(|()| File::create(disk))
                .and_then(|file| file.set_len(DISK_BYTES))
                .with_context(|| format!("cannot make the disk {}", disk.display()))?;
        }
        Ok(())
    }
}

/// Value of the first line that begins with `key`.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_fit_the_state_folder() {
        let dir = tempfile::tempdir().unwrap();
        let state = State::create(Some(dir.path())).unwrap();
        let mut ports = Ports::load(&state).unwrap();
        let examples = Examples::load(&state, &mut ports).unwrap();
        assert_eq!(examples.nodes, ["node-1", "node-2", "node-3"]);
        assert_eq!(examples.volumes, ["data"]);
        let manifests: String = examples.objects.iter().map(|object| object.manifest.as_str()).collect();
        assert!(!manifests.contains("- ${"), "{manifests}");
        assert_eq!(manifests.matches(BIND).count(), 3);
        examples.make_disks(Progress::start()).unwrap();
        assert_eq!(examples.disks.len(), 3);
        for disk in &examples.disks {
            assert!(disk.starts_with(state.disks()));
            assert_eq!(fs::metadata(disk).unwrap().len(), DISK_BYTES);
        }
        fs::write(&examples.disks[0], "a pool").unwrap();
        examples.make_disks(Progress::start()).unwrap();
        assert_eq!(fs::metadata(&examples.disks[0]).unwrap().len(), 6, "an existing disk stays as it is");
    }
}
