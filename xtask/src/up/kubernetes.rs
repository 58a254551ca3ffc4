//! Requests of `up` to the apiserver, through kubectl.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::examples::Example;
use crate::progress::Progress;
use crate::workspace;

const SIZE_POLICY: &str = "deploy/helm/basalt/templates/size-policy.yaml";

/// Command of kubectl with a kubeconfig.
#[derive(Clone, Debug)]
pub(super) struct Kubectl {
    program: PathBuf,
    kubeconfig: PathBuf,
}

/// StorageNode or Volume, with the fields that `up` reads.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Object {
    pub(super) metadata: Metadata,
    #[serde(default)]
    pub(super) spec: Spec,
    #[serde(default)]
    pub(super) status: Status,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Metadata {
    pub(super) name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Spec {
    allowed_hosts: Vec<String>,
    pub(super) read_only: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    pub(super) cluster_id: Option<String>,
    pub(super) phase: Option<String>,
    pub(super) nqn: Option<String>,
    #[serde(default)]
    pub(super) paths: Vec<VolumePath>,
    #[serde(default)]
    pub(super) conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct VolumePath {
    pub(super) address: String,
    pub(super) port: u16,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Condition {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) status: String,
    pub(super) reason: String,
    pub(super) message: String,
}

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

impl Object {
    /// Returns true for a node that is all right, and for a volume that hosts can use: a degraded one too.
    pub(super) fn is_online(&self) -> bool {
        let phase = self.status.phase.as_deref();
        phase == Some("Online") || (phase == Some("Degraded") && self.status.nqn.is_some())
    }

    /// Returns true if any host may connect to the volume.
    pub(super) fn lets_any_host_in(&self) -> bool {
        self.spec.allowed_hosts == ["*"]
    }

    /// Returns qualified name and address of a volume's first path, once it is online.
    pub(super) fn served(&self) -> Option<(&str, String)> {
        let path = self.status.paths.first()?;
        let nqn = self.status.nqn.as_deref().filter(|_| self.is_online())?;
        Some((nqn, format!("{}:{}", path.address, path.port)))
    }
}

impl Kubectl {
    pub(super) fn new(program: &Path, kubeconfig: &Path) -> Self {
        Self { program: program.to_owned(), kubeconfig: kubeconfig.to_owned() }
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    pub(super) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Installs the custom resources and waits until the apiserver serves them.
    pub(super) fn install_resources(&self) -> Result<()> {
        let folder = workspace::root().join("crds/yaml").display().to_string();
        self.run(&["apply", "--server-side", "--force-conflicts", "--filename", &folder], None)?;
        for until in basalt_kube::DEFINITION_WAITS {
            self.run(&["wait", until, "--timeout=30s", "--filename", &folder], None)?;
        }
        Ok(())
    }

    /// Installs the chart's warning for a size without a unit. Its template is plain YAML.
    pub(super) fn install_size_policy(&self) -> Result<()> {
        let file = workspace::root().join(SIZE_POLICY).display().to_string();
        self.run(&["apply", "--server-side", "--force-conflicts", "--filename", &file], None).map(drop)
    }

    /// Creates the examples that do not exist. Existing objects are their user's and stay as they are.
    pub(super) fn create_missing(&self, examples: &[Example], progress: Progress) -> Result<()> {
        let mut kept = Vec::new();
        for Example { kind, name, manifest } in examples {
            let found = self.run(&["get", kind, name, "--ignore-not-found", "--output=name"], None)?;
            if found.trim().is_empty() {
                self.run(&["apply", "--filename", "-"], Some(manifest))?;
            } else {
                kept.push(name.as_str());
            }
        }
        if !kept.is_empty() {
            progress.say(&format!("left as they are: {}", kept.join(", ")));
        }
        Ok(())
    }

    /// Returns all objects of a kind, also those that other users have in an existing cluster.
    pub(super) fn objects(&self, kind: &str) -> Result<Vec<Object>> {
        let text = self.run(&["get", kind, "--output=json"], None)?;
        let list: List<Object> = serde_json::from_str(&text)
            .with_context(|| format!("kubectl's answer is not a list of {kind}"))?;
        Ok(list.items)
    }

    /// Returns true if the apiserver is ready.
    pub(super) fn is_ready(&self) -> bool {
        self.run(&["get", "--raw=/readyz", "--request-timeout=2s"], None).is_ok()
    }

    /// Returns a table for people, or the reason why there is none.
    pub(super) fn table(&self, args: &[&str]) -> String {
        self.run(args, None).unwrap_or_else(|error| format!("{error:#}\n"))
    }

    /// Runs kubectl, and returns its output.
    pub(super) fn run(&self, args: &[&str], input: Option<&str>) -> Result<String> {
        let mut child = Command::new(&self.program)
            // A limit in the arguments comes later and takes precedence.
            .arg("--request-timeout=60s")
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(args)
            .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run {}", self.program.display()))?;
        if let (Some(text), Some(mut stdin)) = (input, child.stdin.take()) {
            stdin.write_all(text.as_bytes()).context("kubectl does not read its input")?;
        }
        let output = child.wait_with_output().context("kubectl cannot be waited for")?;
        if !output.status.success() {
            bail!("kubectl {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        String::from_utf8(output.stdout).context("kubectl's answer is not text")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_size_policy_needs_no_helm() {
        assert!(!fs::read_to_string(workspace::root().join(SIZE_POLICY)).unwrap().contains("{{"));
    }

    #[test]
    fn examples_that_exist_are_not_touched() {
        let dir = tempfile::tempdir().unwrap();
        // A kubectl that knows one object and notes the applied ones.
        let program = dir.path().join("kubectl");
        let applied = dir.path().join("applied");
        let script = format!(
            "#!/bin/sh\ncase \"$*\" in *'get volumes data '*) echo volume/data;; *apply*) cat >> {};; esac\n",
            applied.display()
        );
        let source = dir.path().join("script");
        fs::write(&source, script).unwrap();
        // A copy by another process. Children of other tests may hold our file open for writing, which
        // forbids running it (execve(2)).
        assert!(Command::new("install").args([&source, &program]).status().unwrap().success());
        let example =
            |name: &str| Example { kind: "volumes", name: name.to_owned(), manifest: format!("{name}\n") };
        let kubectl = Kubectl::new(&program, &dir.path().join("kubeconfig"));
        kubectl.create_missing(&[example("data"), example("more")], Progress::start()).unwrap();
        assert_eq!(fs::read_to_string(applied).unwrap(), "more\n");
    }

    #[test]
    fn a_volume_is_served_only_when_it_is_online() {
        let volume = |phase: &str| -> Object {
            serde_json::from_value(serde_json::json!({
                "metadata": {"name": "data"},
                "status": {
                    "phase": phase,
                    "nqn": "nqn.2026-01.storage.basalt:data",
                    "paths": [{"node": "node-1", "address": "127.0.0.1", "port": 4420, "anaState": "optimized"}],
                },
            }))
            .unwrap()
        };
        assert_eq!(
            volume("Online").served(),
            Some(("nqn.2026-01.storage.basalt:data", "127.0.0.1:4420".to_owned()))
        );
        assert_eq!(volume("Unavailable").served(), None);
        let fresh: Object = serde_json::from_value(serde_json::json!({"metadata": {"name": "x"}})).unwrap();
        assert_eq!(fresh.served(), None);
    }
}
