//! Development cluster, as `cargo xtask up` makes it, and a user's commands for it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::Context as _;
use basalt_client::{Client, ClientConfig};
use basalt_identity::{CertificateFiles, Credentials, Security};
use basalt_kube::Kubernetes;
use basalt_wait::until;
use serde_json::{Value, json};

use crate::Error;
use crate::mounts::Mount;
use crate::process::{run, succeeded};
use crate::programs::{PROGRAMS_ENV, program};

/// Environment variable with the path of `cargo xtask`'s program; `cargo xtask test` sets it.
pub const XTASK_ENV: &str = "BASALT_XTASK";
/// File by which `up` knows its folder (`MARKER` in xtask/src/up/state.rs).
const MARKER: &str = "basalt-development-cluster";
/// Programs that `up` runs (`CLUSTER` in xtask/src/programs.rs).
const PROGRAMS: [&str; 5] =
    ["basalt-control", "basaltd", "basalt-operator", "kubectl-basalt", "basalt-certificates"];

/// Running cluster; stopped and removed when dropped.
#[derive(Debug)]
pub struct Cluster {
    state: PathBuf,
    kubeconfig: PathBuf,
    kubectl: PathBuf,
    origin: Origin,
    /// Lines that `up` wrote on its standard output.
    announced: Vec<String>,
    /// File system of the programs and their files, if they are in memory.
    memory: Option<Mount>,
}

/// Starter of a cluster's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// `up`, for all of them.
    Up,
    /// `up`, for all but the apiserver.
    UpOnApiserver,
    /// The test, which also ends them.
    Test,
}

impl Cluster {
    /// Brings a cluster up in `state`, with its data if it was there before.
    ///
    /// # Errors
    /// [`Error::Failed`] with the output of `up`.
    pub fn up(state: &Path) -> Result<Self, Error> {
        Self::new(state, &state.join("kube/kubeconfig"), Origin::Up, None)
    }

    /// Brings a new cluster up whose programs, data directories and logs are in memory; the pools stay on the
    /// disk. A build there can hold each sync, log line and page fault up for seconds, and raft then has no
    /// leader.
    ///
    /// # Errors
    /// As [`Cluster::up`] and [`Mount::in_memory`].
    pub fn up_in_memory(state: &Path) -> Result<Self, Error> {
        let memory = Mount::in_memory(&state.with_extension("memory"), 3072)?;
        let link = |name| {
            fs::create_dir(memory.path().join(name))?;
            std::os::unix::fs::symlink(memory.path().join(name), state.join(name))
        };
        fs::create_dir(state)
            .and_then(|()| fs::write(state.join(MARKER), ""))
            .and_then(|()| ["data", "logs"].into_iter().try_for_each(link))
            .map_err(Error::file("making", state))?;
        for name in PROGRAMS {
            let built = program(name)?;
            fs::copy(&built, memory.path().join(name)).map_err(Error::file("copying", &built))?;
        }
        Self::new(state, &state.join("kube/kubeconfig"), Origin::Up, Some(memory))
    }

    /// Brings a cluster up on an apiserver that runs already.
    ///
    /// # Errors
    /// As [`Cluster::up`].
    pub fn up_on(state: &Path, kubeconfig: &Path) -> Result<Self, Error> {
        Self::new(state, kubeconfig, Origin::UpOnApiserver, None)
    }

    /// Returns the commands for a cluster whose processes the test runs itself.
    pub(crate) fn at(state: &Path, kubeconfig: &Path) -> Result<Self, Error> {
        let kubectl = Kubernetes::ensure(&mut |_| ())?.kubectl();
        let (state, kubeconfig) = (state.to_owned(), kubeconfig.to_owned());
        Ok(Self { state, kubeconfig, kubectl, origin: Origin::Test, announced: Vec::new(), memory: None })
    }

    fn new(state: &Path, kubeconfig: &Path, origin: Origin, memory: Option<Mount>) -> Result<Self, Error> {
        let mut cluster = Self::at(state, kubeconfig)?;
        (cluster.origin, cluster.memory) = (origin, memory);
        let output = cluster.start()?;
        cluster.announced = String::from_utf8_lossy(&output).lines().map(str::to_owned).collect();
        Ok(cluster)
    }

    fn start(&self) -> Result<Vec<u8>, Error> {
        let kubeconfig = format!("--kubeconfig={}", self.kubeconfig.display());
        let mut args = vec!["up", "--detach"];
        if self.origin == Origin::UpOnApiserver {
            args.push(&kubeconfig);
        }
        self.xtask(&args)
    }

    /// Brings the cluster up again after [`Cluster::down`].
    ///
    /// # Errors
    /// [`Error::Failed`] with the output of `up`.
    pub fn up_again(&self) -> Result<(), Error> {
        self.start().map(|_| ())
    }

    /// Stops every process; the data stays.
    ///
    /// # Errors
    /// [`Error::Failed`] with the output of `down`.
    pub fn down(&self) -> Result<(), Error> {
        self.xtask(&["down"]).map(|_| ())
    }

    /// Lines that `up` wrote on its standard output, for scripts.
    #[must_use]
    pub fn announced(&self) -> &[String] {
        &self.announced
    }

    /// State folder.
    #[must_use]
    pub fn state(&self) -> &Path {
        &self.state
    }

    /// Runs kubectl.
    ///
    /// # Errors
    /// [`Error::Run`] when it cannot be run; its errors are in the output.
    pub fn kubectl(&self, args: &[&str], input: &str) -> Result<Output, Error> {
        let mut command = Command::new(&self.kubectl);
        command.arg("--kubeconfig").arg(&self.kubeconfig).args(args);
        run(command, input)
    }

    /// Applies a manifest.
    ///
    /// # Errors
    /// [`Error::Failed`] with kubectl's refusal.
    pub fn apply(&self, manifest: &str) -> Result<(), Error> {
        let output = self.kubectl(&["apply", "--filename=-"], manifest)?;
        succeeded("kubectl apply", &output).map(|_| ())
    }

    /// Applies one of Basalt's objects.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn apply_spec(&self, kind: &str, name: &str, spec: &Value) -> Result<(), Error> {
        let object = json!({"apiVersion": "basalt.storage/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        self.apply(&object.to_string())
    }

    /// Applies the custom resource definitions, and waits until they are served.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn define_resources(&self) -> Result<(), Error> {
        self.define_resources_of(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")))
    }

    /// Does the same with the definitions of a source tree.
    pub(crate) fn define_resources_of(&self, source: &Path) -> Result<(), Error> {
        let definitions = &format!("--filename={}/crds/yaml", source.display());
        succeeded("kubectl", &self.kubectl(&["apply", "--server-side", definitions], "")?)?;
        for until in basalt_kube::DEFINITION_WAITS {
            succeeded("kubectl", &self.kubectl(&["wait", until, definitions], "")?)?;
        }
        Ok(())
    }

    /// Returns an object by kind and name; none when it does not exist or the apiserver does not answer.
    ///
    /// # Errors
    /// [`Error::Run`] when kubectl cannot be run.
    pub fn get(&self, kind: &str, name: &str) -> Result<Option<Value>, Error> {
        let kind = format!("{kind}.basalt.storage");
        let args = ["get", &kind, name, "--ignore-not-found", "--output=json", "--request-timeout=5s"];
        let output = self.kubectl(&args, "")?;
        Ok(serde_json::from_slice(&output.stdout).ok())
    }

    /// Waits until an object satisfies a condition, and returns it. The error at the deadline has the
    /// object's last state.
    ///
    /// # Errors
    /// [`Error::Failed`] at the deadline.
    pub fn wait(
        &self,
        kind: &str,
        name: &str,
        deadline: Duration,
        what: &str,
        mut holds: impl FnMut(&Value) -> bool,
    ) -> Result<Value, Error> {
        until(&format!("it is {what}"), deadline, || match self.get(kind, name) {
            Ok(Some(object)) if holds(&object) => Ok(Ok(object)),
            Ok(Some(object)) => Err(object["status"].to_string()),
            Ok(None) => Err("it does not exist".to_owned()),
            Err(error) => Ok(Err(error)),
        })
        .map_err(|timed_out| Error::Failed {
            program: format!("{kind} {name}"),
            message: timed_out.to_string(),
        })?
    }

    /// Deletes the Basalt objects that kubectl selects by the words of `objects`, and waits until each is
    /// gone. kubectl's own timeout would ignore the machine's load.
    ///
    /// # Errors
    /// [`Error::Failed`] with the refusal of kubectl, or at the deadline.
    pub fn delete(&self, objects: &str, deadline: Duration) -> Result<(), Error> {
        let args = ["delete", "--wait=false", "--output=name"].into_iter().chain(objects.split(' '));
        let deleted = succeeded("kubectl delete", &self.kubectl(&Vec::from_iter(args), "")?)?;
        let mut objects = deleted.lines().filter_map(|line| line.split_once(".basalt.storage/"));
        objects.try_for_each(|(kind, name)| self.wait_gone(kind, name, deadline))
    }

    /// Waits until an object is gone.
    ///
    /// # Errors
    /// [`Error::Failed`] at the deadline.
    pub fn wait_gone(&self, kind: &str, name: &str, deadline: Duration) -> Result<(), Error> {
        let object = format!("{kind}.basalt.storage/{name}");
        let args = ["get", &object, "--ignore-not-found", "--output=name"];
        until("it is gone", deadline, || {
            match self.kubectl(&args, "").and_then(|output| succeeded("kubectl get", &output)) {
                Ok(found) if !found.is_empty() => Err("it exists"),
                outcome => Ok(outcome.map(drop)),
            }
        })
        .map_err(|timed_out| Error::Failed {
            program: format!("{kind} {name}"),
            message: timed_out.to_string(),
        })?
    }

    /// Runs kubectl-basalt against the cluster.
    ///
    /// # Errors
    /// [`Error::Failed`] with its standard error.
    pub fn basalt(&self, args: &[&str]) -> Result<String, Error> {
        let mut command = Command::new(program("kubectl-basalt")?);
        command.arg("--config").arg(self.state.join("kubectl-basalt.toml")).args(args);
        let output = run(command, "")?;
        succeeded(&format!("kubectl-basalt {}", args.join(" ")), &output)
    }

    /// Names of all supervised processes that run.
    ///
    /// # Errors
    /// [`Error::File`] when the state folder cannot be read.
    pub fn processes(&self) -> Result<Vec<String>, Error> {
        let folder = self.state.join("run");
        let mut names = Vec::new();
        for entry in fs::read_dir(&folder).map_err(Error::file("listing", &folder))? {
            let path = entry.map_err(Error::file("listing", &folder))?.path();
            if path.extension().is_some_and(|extension| extension == "pid") {
                names.extend(path.file_stem().and_then(|stem| stem.to_str()).map(str::to_owned));
            }
        }
        names.sort();
        Ok(names)
    }

    /// Process id of a supervised process; none when it has none yet.
    ///
    /// # Errors
    /// [`Error::File`] when the process is not supervised.
    pub fn pid(&self, name: &str) -> Result<Option<i32>, Error> {
        let path = self.state.join("run").join(format!("{name}.pid"));
        let text = fs::read_to_string(&path).map_err(Error::file("reading", &path))?;
        Ok(text.split_whitespace().next().and_then(|word| word.parse().ok()))
    }

    /// Program and arguments of a running process.
    ///
    /// # Errors
    /// [`Error::File`] when it does not run.
    pub fn command_line(&self, name: &str) -> Result<Vec<String>, Error> {
        let pid = self.pid(name)?.unwrap_or_default();
        let path = PathBuf::from(format!("/proc/{pid}/cmdline"));
        let bytes = fs::read(&path).map_err(Error::file("reading", &path))?;
        let words = bytes.split(|byte| *byte == 0).filter(|word| !word.is_empty());
        Ok(words.map(|word| String::from_utf8_lossy(word).into_owned()).collect())
    }

    /// Client of the control plane, with the administrator's certificate. It needs a runtime of tokio.
    ///
    /// # Errors
    /// The operator does not run, or the certificate cannot be read.
    pub fn client(&self) -> anyhow::Result<Client> {
        let pki = self.state().join("pki");
        let credentials = Credentials::load(&CertificateFiles {
            ca: pki.join("ca.crt"),
            certificate: pki.join("cli-admin.crt"),
            key: pki.join("cli-admin.key"),
        })?;
        let line = self.command_line("operator")?;
        let control = line.iter().find_map(|word| word.strip_prefix("--control=")).context("no --control")?;
        let endpoints = control.split(',').map(str::to_owned).collect();
        Ok(Client::new(ClientConfig::new(endpoints, Security::Tls(credentials)))?)
    }

    /// End of a process's log, for the message of a test that failed.
    #[must_use]
    pub fn log_tail(&self, name: &str, lines: usize) -> String {
        let bytes = fs::read(self.state.join("logs").join(format!("{name}.log"))).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let all: Vec<&str> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// File with the process names and the addresses of their metrics.
    ///
    /// # Errors
    /// [`Error::File`] when `up` did not write them.
    pub fn metrics_targets(&self) -> Result<PathBuf, Error> {
        let path = self.state.join("metrics-targets.json");
        fs::metadata(&path).map_err(Error::file("reading", &path))?;
        Ok(path)
    }

    fn xtask(&self, args: &[&str]) -> Result<Vec<u8>, Error> {
        let program = std::env::var_os(XTASK_ENV).ok_or(Error::NoPrograms)?;
        let mut command = Command::new(program);
        command.args(args).arg("--state-dir").arg(&self.state);
        command.envs(self.memory.as_ref().map(|memory| (PROGRAMS_ENV, memory.path())));
        if self.origin == Origin::UpOnApiserver {
            // An existing cluster comes with its kubectl.
            let ours = self.kubectl.parent().map(Path::to_owned);
            let path = std::env::var_os("PATH").unwrap_or_default();
            let folders: Vec<PathBuf> = ours.into_iter().chain(std::env::split_paths(&path)).collect();
            // A folder of the build cache has no colon in its name.
            command.env("PATH", std::env::join_paths(folders).unwrap_or(path));
        }
        let output = run(command, "")?;
        // The progress of `up` goes to the log of the test.
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        succeeded(&format!("xtask {}", args.join(" ")), &output).map(String::into_bytes)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.origin != Origin::Test
            && let Err(error) = self.xtask(&["down", "--wipe"])
        {
            eprintln!("the cluster cannot be stopped: {error}");
        }
    }
}
