//! Reader of the guides: a home folder, a terminal with `cargo xtask up`, and another one for commands.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use basalt_e2e::process;
use basalt_wait::until;
use serde_json::Value;
use tempfile::TempDir;

use super::blocks;

/// Time for one block, and again for its objects to get ready.
const DEADLINE: Duration = Duration::from_secs(120);
/// Start of every script. Exported variables outlast it, as in one terminal. `cargo xtask` is the built
/// program, and [`DEADLINE`] replaces the timeout of `kubectl wait`, which ignores the machine's load.
const PRELUDE: &str = r#"set -euo pipefail
. ~/exported
trap 'export -p >~/exported' EXIT
cargo() { [ "$1" = xtask ] && "$BASALT_XTASK" "${@:2}" --state-dir ~/.cache/basalt/up; }
kubectl() { if [ "$1" = wait ]; then set -- "$@" --timeout=1h; fi; command kubectl "$@"; }
"#;

/// User with a local cluster, which is wiped at the drop.
pub(super) struct Reader {
    home: TempDir,
    up: Child,
}

impl Reader {
    /// Starts `cargo xtask up`, and waits until it has printed `words`.
    pub(super) fn start(words: &str) -> Self {
        // An installation needs the settings in the real home folder.
        basalt_kube::Kubernetes::ensure(&mut |text| eprintln!("{text}")).unwrap();
        let home = tempfile::tempdir().unwrap();
        let crds = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crds");
        std::os::unix::fs::symlink(crds, home.path().join("crds")).unwrap();
        File::create(home.path().join("exported")).unwrap();
        let log = File::create(home.path().join("up.log")).unwrap();
        let mut up = shell(home.path(), "trap - EXIT; cargo xtask up");
        let up = up.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let mut reader = Self { home, up };
        until(&format!("`up` says {words:?}"), process::LIMIT, || {
            assert!(reader.up.try_wait().unwrap().is_none(), "`up` has ended:\n{}", reader.up_said());
            reader.up_said().contains(words).then_some(()).ok_or_else(|| reader.up_said())
        })
        .unwrap();
        reader
    }

    /// Runs the blocks of a page, whose path is relative to this crate.
    pub(super) fn follow(&self, path: &str) {
        let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
        let blocks = blocks::of(&page);
        assert!(!blocks.is_empty(), "{path} has no block to run");
        for block in blocks {
            println!("== {path}:{}", block.line);
            let started = Instant::now();
            // docs/guide/local-cluster.md tells its readers to do this.
            let mut script = block.script.replace("-n basalt ", "-n kube-system ");
            if let Some((word, value)) = block.placeholder {
                assert!(script.contains(word), "the block has no {word}");
                script = script.replace(word, &self.run(&format!("value={value}; printf %s \"$value\"")));
            }
            print!("{}", self.run(&script));
            self.wait_until_ready();
            println!("({:.1} s)", started.elapsed().as_secs_f64());
        }
    }

    /// Runs commands that must all succeed, and returns their output.
    pub(super) fn run(&self, script: &str) -> String {
        let output = process::run_within(DEADLINE, shell(self.home.path(), script), "");
        let output = output.unwrap_or_else(|error| panic!("{script}\n{error}"));
        let [said, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success(), "{script}\n{}\n{said}{errors}", output.status);
        said.into_owned()
    }

    /// Waits until every object has what it asks for. `kubectl apply` also succeeds for one that never will.
    pub(super) fn wait_until_ready(&self) {
        until("every object is ready", DEADLINE, || {
            let all = self.run("kubectl get bsn,bv,bsnap,bgsnap,bbt,bbk,bsched -o json");
            let all: Value = all.parse().unwrap();
            match all["items"].as_array().unwrap().iter().find(|object| !is_ready(object)) {
                Some(it) => Err(format!("{} {}: {}", it["kind"], it["metadata"]["name"], it["status"])),
                None => Ok(()),
            }
        })
        .unwrap();
    }

    /// Runs `cargo xtask down`, after which the `up` in the first terminal must end without an error.
    pub(super) fn down(&mut self, flags: &str) {
        self.run(&format!("cargo xtask down {flags}"));
        let status = process::wait(&mut self.up, "xtask up", DEADLINE).unwrap();
        let said = self.up_said();
        assert!(status.success() && said.ends_with("has stopped the cluster\n"), "{status}\n{said}");
    }

    fn up_said(&self) -> String {
        fs::read_to_string(self.home.path().join("up.log")).unwrap()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let down = process::run(shell(self.home.path(), "cargo xtask down --wipe"), "");
        if let Err(error) = down.and_then(|_| process::wait(&mut self.up, "xtask up", DEADLINE)) {
            eprintln!("the cluster cannot be stopped: {error}");
        }
    }
}

fn shell(home: &Path, script: &str) -> Command {
    let mut bash = Command::new("bash");
    bash.arg("-c").arg(format!("{PRELUDE}{script}")).current_dir(home);
    bash.env("HOME", home).env(basalt_kube::CACHE_ENV, basalt_kube::cache_root().unwrap());
    bash.env_remove("KUBECONFIG");
    bash
}

fn is_ready(object: &Value) -> bool {
    let status = &object["status"];
    if object["spec"]["restore"]["standby"] == true {
        return status["restore"]["takenAt"].is_string();
    }
    let conditions = status["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let holds = |kind: &str| {
        let condition = conditions.iter().find(|condition| condition["type"] == kind)?;
        let is_current = condition["observedGeneration"] == object["metadata"]["generation"];
        Some(is_current && condition["status"] == "True")
    };
    holds("Ready") == Some(true) && holds("Synced") != Some(false) && status["phase"] != "Degraded"
}
