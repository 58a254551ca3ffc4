//! The CSI driver over the development cluster. Its processes run beside the cluster's, and the tests call it
//! as the sidecars would.

pub(crate) mod attachments;
pub(crate) mod backups;
pub(crate) mod controller;
pub(crate) mod groups;
pub(crate) mod metadata;
pub(crate) mod provisioning;
pub(crate) mod revert;
pub(crate) mod sanity;
pub(crate) mod slow_nodes;

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use basalt_e2e::cluster::Cluster;
use basalt_e2e::process::succeeded;
use basalt_e2e::programs::program;
use basalt_wait::until;

use crate::ONLINE_DEADLINE;

/// Process that serves a unix socket, in a mount namespace of its own. Killed when dropped.
struct Service<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    socket: PathBuf,
    child: Child,
}

impl<'a> Service<'a> {
    /// Starts a program and waits until it listens. The last argument is the flag that takes the socket.
    fn start(cluster: &'a Cluster, name: &'static str, binary: &str, arguments: &[&str]) -> Self {
        let socket = cluster.state().join(format!("{name}.sock"));
        let log = File::create(cluster.state().join(format!("logs/{name}.log"))).unwrap();
        let mut command = Command::new("unshare");
        command.arg("--mount").arg(program(binary).unwrap()).args(arguments).arg(&socket);
        command
            .arg("--metrics-listen=127.0.0.1:0")
            .env("BASALT_KUBECONFIG", cluster.state().join("kube/kubeconfig"));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let mut service = Self { cluster, name, socket, child: command.spawn().unwrap() };
        until(&format!("{name} listens"), ONLINE_DEADLINE, || {
            assert_eq!(service.child.try_wait().unwrap(), None, "{name} has ended");
            UnixStream::connect(&service.socket).map(drop)
        })
        .unwrap();
        service
    }

    fn controller(cluster: &'a Cluster) -> Self {
        Self::start(cluster, "csi-controller", "basalt-csi", &["controller", "--endpoint"])
    }

    fn url(&self) -> String {
        format!("unix://{}", self.socket.display())
    }
}

impl Drop for Service<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("{} cannot be ended: {error}", self.name);
        }
        if std::thread::panicking() {
            eprintln!("--- the end of {}'s log\n{}", self.name, self.cluster.log_tail(self.name, 15));
        }
    }
}

/// Runs kubectl with arguments that hold no blanks.
fn kubectl(cluster: &Cluster, arguments: &str) -> String {
    let output = cluster.kubectl(&Vec::from_iter(arguments.split(' ')), "").unwrap();
    succeeded(arguments, &output).unwrap()
}

/// Returns the names of all Volumes and Snapshots.
fn objects(cluster: &Cluster) -> String {
    kubectl(cluster, "get bv,bsnap --output=name")
}

/// Creates the Nodes `a` and `b` if they are missing.
fn add_nodes(cluster: &Cluster) {
    let node = |name| format!("---\napiVersion: v1\nkind: Node\nmetadata: {{name: {name}}}\n");
    cluster.apply(&["a", "b"].map(node).concat()).unwrap();
}
