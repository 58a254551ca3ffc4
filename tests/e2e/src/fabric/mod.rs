//! Cluster whose storage nodes have a network namespace each, so that their links can fail. Nobody restarts
//! its processes but the test.

mod capture;
mod faults;
mod network;
mod recovery;
mod writers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_identity::{CertificateAuthority, Identity, Role, SubjectName};
use basalt_kube::Fixture;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::mounts::Mount;
use crate::programs::program;
pub use capture::Capture;
pub use faults::Fault;
use network::CONTROL;
pub use network::{LinkFault, Network};
pub use writers::Writers;

/// Time for anything to happen, also on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(180);
/// Names of the raft members' processes.
pub const MEMBERS: [&str; 3] = ["control-1", "control-2", "control-3"];
const CLUSTER: &str = "basalt-fabric";
const DISK_MIB: u32 = 256;

/// Storage node. Its name is also that of its process and its network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node(u8);

impl Node {
    /// All nodes.
    pub const ALL: [Self; 3] = [Self(1), Self(2), Self(3)];

    /// Address of its listener.
    #[must_use]
    pub fn address(self) -> SocketAddr {
        ([198, 18, 0, 10 + self.0], 4420).into()
    }

    /// The node after this one, in a circle.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 % 3 + 1)
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node-{}", self.0)
    }
}

/// Three nodes, three raft members, the operator and an apiserver.
#[derive(Debug)]
pub struct Fabric {
    /// Commands of a user.
    pub cluster: Cluster,
    /// Links of the nodes.
    pub network: Network,
    processes: RefCell<BTreeMap<String, (Command, Child)>>,
    file_systems: Vec<Mount>,
    apiserver: Fixture,
    /// Last, as the other file systems are mounted in it.
    _memory: Option<Mount>,
}

impl Fabric {
    /// Starts a cluster in the empty folder `state`, and waits for its nodes.
    ///
    /// # Errors
    /// The step that failed.
    pub fn up(network: Network, state: &Path) -> Result<Self> {
        Self::up_with(network, state, None, None)
    }

    /// Starts a cluster of this tree, or of the release that `cargo xtask previous-release` has built in a
    /// folder. It keeps `memory`, a file system at `state`, until its end.
    ///
    /// # Errors
    /// The step that failed.
    pub fn up_with(
        network: Network,
        state: &Path,
        release: Option<&Path>,
        memory: Option<Mount>,
    ) -> Result<Self> {
        fs::create_dir(state.join("logs"))?;
        let apiserver = Fixture::start(&state.join("kube"))?;
        let kubeconfig = apiserver.kubeconfig();
        let file_systems =
            Node::ALL.map(|node| Mount::in_memory(&state.join(format!("{node}-disk")), DISK_MIB));
        let fabric = Self {
            cluster: Cluster::at(state, &kubeconfig)?,
            network,
            processes: RefCell::default(),
            file_systems: file_systems.into_iter().collect::<Result<_, _>>()?,
            apiserver,
            _memory: memory,
        };
        fabric.start_all(release)?;
        for node in Node::ALL {
            File::create(fabric.disk(node))?.set_len(u64::from(DISK_MIB) << 20)?;
            let spec = json!({
                "address": node.address().ip(),
                "listeners": [{"name": "tcp", "bind": node.address()}],
                "pools": [{"name": "pool-0", "disks": [fabric.disk(node)]}],
            });
            fabric.apply("StorageNode", &node.to_string(), &spec)?;
        }
        for node in Node::ALL {
            let is_online = |object: &Value| object["status"]["phase"] == "Online";
            fabric.cluster.wait("storagenodes", &node.to_string(), DEADLINE, "online", is_online)?;
        }
        Ok(fabric)
    }

    /// Applies an object.
    ///
    /// # Errors
    /// The refusal of kubectl.
    pub fn apply(&self, kind: &str, name: &str, spec: &Value) -> Result<()> {
        Ok(self.cluster.apply_spec(kind, name, spec)?)
    }

    /// Applies a thin Volume for any host, waits until it is healthy, and returns its NQN.
    ///
    /// # Errors
    /// As [`Fabric::healthy`].
    pub fn volume(&self, name: &str, size: &str, replicas: u8) -> Result<String> {
        let spec = json!({"size": size, "replicas": replicas, "thin": true, "allowedHosts": ["*"], "reclaimPolicy": "Delete"});
        self.apply("Volume", name, &spec)?;
        Ok(self.healthy(name)?["nqn"].as_str().context("no NQN")?.to_owned())
    }

    /// Strikes a node until I/O goes on without it, then waits for full redundancy. Returns the hosts'
    /// longest wait under the fault.
    ///
    /// # Errors
    /// As [`Writers::go_on`] and [`Fabric::healthy`].
    pub fn outage(&self, volume: &str, writers: &mut Writers, fault: Fault, node: Node) -> Result<Duration> {
        writers.go_on()?;
        fault.strike(self, node)?;
        let waited = writers.go_on()?;
        if !matches!(fault, Fault::Link(LinkFault::Lossy | LinkFault::Delayed) | Fault::FullDisk) {
            self.degraded(volume)?;
        }
        fault.heal(self, node)?;
        self.healthy(volume)?;
        writers.go_on()?;
        Ok(waited)
    }

    /// Waits until a Volume says that it lacks a replica.
    ///
    /// # Errors
    /// The last status, at the deadline.
    pub fn degraded(&self, volume: &str) -> Result<()> {
        let is_degraded = |object: &Value| object["status"]["phase"] == "Degraded";
        Ok(self.cluster.wait("volumes", volume, DEADLINE, "degraded", is_degraded).map(drop)?)
    }

    /// Waits until a Volume is served as its spec says, with all replicas in sync. Returns its status.
    ///
    /// # Errors
    /// The last status, at the deadline.
    pub fn healthy(&self, volume: &str) -> Result<Value> {
        let mut object = self.cluster.wait("volumes", volume, DEADLINE, "healthy", |object| {
            let status = &object["status"];
            let replicas = status["replicas"].as_array().map_or(&[][..], Vec::as_slice);
            status["observedGeneration"] == object["metadata"]["generation"]
                && status["phase"] == "Online"
                && object["spec"]["replicas"] == replicas.len()
                && replicas.iter().all(|replica| replica["state"] == "Online")
        })?;
        Ok(object["status"].take())
    }

    /// Waits until a Volume is healthy, and returns its target.
    ///
    /// # Errors
    /// As [`Fabric::healthy`].
    pub fn target(&self, volume: &str) -> Result<Node> {
        let status = self.healthy(volume)?;
        Node::ALL.into_iter().find(|node| status["targetNode"] == node.to_string()).context("no target")
    }

    /// File system under a node's disk.
    #[must_use]
    pub fn file_system(&self, node: Node) -> &Mount {
        &self.file_systems[usize::from(node.0) - 1]
    }

    /// Sparse file that is a node's disk.
    #[must_use]
    pub fn disk(&self, node: Node) -> PathBuf {
        self.file_system(node).path().join("disk.img")
    }

    /// Sends a signal to a running process. After SIGKILL it waits for the end.
    ///
    /// # Errors
    /// The process has ended.
    pub fn signal(&self, process: impl fmt::Display, signal: Signal) -> Result<()> {
        let mut processes = self.processes.borrow_mut();
        let (_, child) = processes.get_mut(&process.to_string()).context("no such process")?;
        anyhow::ensure!(child.try_wait()?.is_none(), "{process} has ended");
        kill_process(Pid::from_child(child), signal)?;
        if signal == Signal::KILL {
            child.wait()?;
        }
        Ok(())
    }

    /// Starts a killed process again.
    ///
    /// # Errors
    /// The reason why the process cannot be started.
    pub fn restart(&self, process: impl fmt::Display) -> Result<()> {
        let mut processes = self.processes.borrow_mut();
        let (command, child) = processes.get_mut(&process.to_string()).context("no such process")?;
        *child = command.env_remove("BASALT_BOOTSTRAP").spawn()?;
        Ok(())
    }

    /// Stops every process that runs, and then starts all with this tree's programs and definitions.
    ///
    /// # Errors
    /// A process that does not end, or the step that failed.
    pub fn stop_and_upgrade(&self) -> Result<()> {
        // The operator goes first and the members last, as in docs/operate/upgrade.md.
        for (name, (_, child)) in self.processes.borrow_mut().iter_mut().rev() {
            if child.try_wait()?.is_none() {
                kill_process(Pid::from_child(child), Signal::TERM)?;
            }
            basalt_wait::until(&format!("{name} has ended"), DEADLINE, || {
                child.try_wait()?.context("it still runs")
            })?;
        }
        self.start_all(None)
    }

    /// Ends of all logs, for a test that failed.
    #[must_use]
    pub fn diagnosis(&self) -> String {
        let tail = |name: &String| format!("--- {name}\n{}\n", self.cluster.log_tail(name, 25));
        self.processes.borrow().keys().map(tail).collect()
    }

    /// Deletes an object, and waits until it is gone.
    ///
    /// # Errors
    /// The message of kubectl, or the deadline.
    pub fn delete(&self, kind: &str, name: &str) -> Result<()> {
        Ok(self.cluster.delete(&format!("{kind}.basalt.storage {name}"), DEADLINE)?)
    }

    fn start_all(&self, release: Option<&Path>) -> Result<()> {
        match release {
            Some(folder) => self.cluster.define_resources_of(&folder.join("source"))?,
            None => self.cluster.define_resources()?,
        }
        let program = |name: &str| match release {
            Some(folder) => Ok(folder.join("target/debug").join(name)),
            None => program(name),
        };
        let is_new = self.processes.borrow().is_empty();
        let state = self.cluster.state();
        let apis = [1, 2, 3].map(|id| format!("{CONTROL}:700{id}"));
        let control = format!("--control={}", apis.join(","));
        let by_id = |port: u16| [1, 2, 3].map(|id| format!("{id}={CONTROL}:{}", port + id)).join(",");
        for (id, name) in (1..).zip(MEMBERS) {
            let mut command = Command::new(program("basalt-control")?);
            command.arg("--data-dir").arg(state.join(name)).args([
                format!("--member-id={id}"),
                format!("--cluster-name={CLUSTER}"),
                format!("--api-listen={CONTROL}:700{id}"),
                format!("--peer-listen={CONTROL}:710{id}"),
                format!("--api-peers={}", by_id(7000)),
                format!("--peers={}", by_id(7100)),
            ]);
            if id == 1 && is_new {
                command.env("BASALT_BOOTSTRAP", "true");
            }
            self.start(name, command, self.issue(Role::Member, &id.to_string())?)?;
        }
        for name in Node::ALL.map(|node| node.to_string()) {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", &name]).arg(program("basaltd")?);
            command.args(["node", "--no-pin", "--cores=0,1", &control, "--node", &name]);
            command.arg("--data-dir").arg(state.join(&name));
            self.start(&name, command, self.issue(Role::Node, &name)?)?;
        }
        let mut command = Command::new(program("basalt-operator")?);
        command.arg(&control).arg("--kubeconfig").arg(self.apiserver.kubeconfig());
        self.start("operator", command, self.issue(Role::Operator, "operator")?)?;
        let tls = self.issue(Role::Cli, "admin")?.map(|(name, path)| format!("{name} = {path:?}\n"));
        Ok(fs::write(state.join("kubectl-basalt.toml"), format!("control = {apis:?}\n{}", tls.concat()))?)
    }

    /// Issues a certificate, and returns the settings that name its files.
    fn issue(&self, role: Role, name: &str) -> Result<[(&'static str, PathBuf); 3]> {
        let authority = CertificateAuthority::create_or_load(&self.cluster.state().join("pki"), CLUSTER)?;
        let files =
            authority.issue(&Identity::new(CLUSTER, role, name)?, &[SubjectName::Ip(CONTROL.into())])?;
        Ok([("tls-ca", files.ca), ("tls-cert", files.certificate), ("tls-key", files.key)])
    }

    fn start(&self, name: &str, mut command: Command, tls: [(&str, PathBuf); 3]) -> Result<()> {
        let log = File::create(self.cluster.state().join(format!("logs/{name}.log")))?;
        command.args(tls.map(|(flag, path)| format!("--{flag}={}", path.display())));
        command.arg("--metrics-listen=127.0.0.1:0").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        self.processes.borrow_mut().insert(name.to_owned(), (command, child));
        Ok(())
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        for (name, (_, child)) in self.processes.get_mut() {
            if let Err(error) = child.kill().and_then(|()| child.wait()) {
                eprintln!("{name} cannot be ended: {error}");
            }
        }
    }
}
