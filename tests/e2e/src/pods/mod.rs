//! Cluster of three nodes, as `cargo xtask up --pods` makes it, and a user's commands for it.
#![allow(
    clippy::missing_errors_doc,
    reason = "every error is a failed command or a missed deadline, and ends its test"
)]

mod containers;
mod inventory;
pub mod releases;
mod workload;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_kube::Nodes;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

pub use workload::{TestClaim, Writer, until_running};

use crate::cluster::XTASK_ENV;
use crate::process::{run, succeeded};

/// Environment variable with the state folder of a running cluster. That cluster is used instead of a new
/// one, and stays.
pub const STATE_ENV: &str = "BASALT_PODS_STATE";
/// API path of the tests' pods and claims.
pub const TESTS: &str = "/api/v1/namespaces/tests";
/// API path of Basalt's resources.
pub const BASALT: &str = "/apis/basalt.storage/v1alpha1";
/// Taint by which an administrator says that a node is off.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

/// Time in which a condition must come true. Kubernetes waits up to two minutes before it repeats a failed
/// operation on a volume.
const DEADLINE: Duration = Duration::from_secs(300);

/// Running cluster; stopped and removed when dropped.
pub struct Pods {
    state: State,
    nodes: Nodes,
    /// Client for polling: each run of kubectl takes a tenth of a second from the cluster's cores.
    client: kube::Client,
    runtime: Runtime,
}

impl Pods {
    /// Runs `xtask up --pods` with `flags`, and adds the namespace `tests` and the classes of `classes.yaml`.
    pub fn up(state: &Path, flags: &[&str]) -> Result<Self> {
        let given = std::env::var_os(STATE_ENV);
        let state =
            State { is_own: given.is_none(), dir: given.map_or_else(|| state.to_owned(), PathBuf::from) };
        if state.is_own {
            state.xtask(&[&["up", "--pods", "--detach"], flags].concat())?;
        }
        basalt_identity::install_provider();
        let (nodes, runtime) = (Nodes::at(&state.dir.join("pods")), Runtime::new()?);
        let client = runtime.block_on(async {
            let file = Kubeconfig::read_from(nodes.kubeconfig())?;
            let mut config =
                kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
            config.proxy_url = None;
            config.read_timeout = Some(DEADLINE);
            anyhow::Ok(kube::Client::try_from(config)?)
        })?;
        let pods = Self { state, nodes, client, runtime };
        pods.apply_classes()?;
        Ok(pods)
    }

    /// Applies the namespace `tests` and the classes.
    pub fn apply_classes(&self) -> Result<()> {
        self.run("kubectl", &["apply", "--filename=-"], include_str!("classes.yaml")).map(drop)
    }

    /// Machines of the cluster.
    #[must_use]
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Runs xtask on the cluster's state folder.
    pub fn xtask(&self, args: &[&str]) -> Result<()> {
        self.state.xtask(args)
    }

    /// Runs kubectl in the namespace `tests`, unless the arguments name another.
    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        self.run("kubectl", &[&["--namespace=tests"], args].concat(), "")
    }

    /// Runs Helm in the release's namespace, at the root of the source tree.
    pub fn helm(&self, args: &[&str]) -> Result<String> {
        self.run("helm", &[&["--namespace=basalt"], args].concat(), "")
    }

    /// Runs kubectl-basalt with the cluster's kubeconfig alone.
    pub fn basalt(&self, args: &[&str]) -> Result<String> {
        self.run("kubectl-basalt", args, "")
    }

    /// Returns the web page that `up` has started.
    pub fn web_page(&self) -> Result<crate::http::WebPage> {
        Ok(crate::http::WebPage::of(&self.state.dir)?)
    }

    /// Applies objects in the namespace `tests`.
    pub fn apply(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
        let args = ["apply", "--namespace=tests", "--server-side", "--force-conflicts", "--filename=-"];
        self.run("kubectl", &args, &list).map(drop)
    }

    /// Returns the objects under an API path, such as `/api/v1/nodes`.
    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        let request = kube::core::Request::new(path).list(&kube::api::ListParams::default())?;
        let mut list: Value = self.runtime.block_on(self.client.request(request))?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Returns one of the objects under an API path.
    pub fn get(&self, path: &str, name: &str) -> Result<Value> {
        let request = kube::core::Request::new(path).get(name, &kube::api::GetParams::default())?;
        Ok(self.runtime.block_on(self.client.request(request))?)
    }

    /// Applies `count` claims at once, and returns their names when all are bound.
    pub fn bind_claims(&self, count: usize) -> Result<Vec<String>> {
        let names: Vec<_> = (0..count).map(|index| format!("many-{index}")).collect();
        let claims = names
            .iter()
            .map(|name| TestClaim { size_mib: 16, class: "anywhere", ..TestClaim::new(name) }.manifest());
        self.apply(&claims.collect::<Vec<_>>())?;
        for name in &names {
            wait_until("the claims are bound", || {
                let claim = self.get(&format!("{TESTS}/persistentvolumeclaims"), name)?;
                ensure!(claim["status"]["phase"] == "Bound", "{claim}");
                Ok(())
            })?;
        }
        Ok(names)
    }

    /// Returns objects, warnings and the ends of Basalt's logs, for the report of a failed test.
    #[must_use]
    pub fn diagnosis(&self) -> String {
        let commands: [&[&str]; 3] = [
            &["get", "nodes,bsc,bsn,bv,pvc,volumeattachments,pods", "--all-namespaces"],
            &["events", "--types=Warning"],
            &[
                "logs",
                "--namespace=basalt",
                "--selector=app.kubernetes.io/name=basalt",
                "--all-containers",
                "--prefix",
                "--ignore-errors",
                "--request-timeout=10s",
            ],
        ];
        commands.map(|args| self.kubectl(args).unwrap_or_else(|error| format!("{error:#}"))).join("\n")
    }

    fn run(&self, program: &str, args: &[&str], input: &str) -> Result<String> {
        let mut command = Command::new(self.state.dir.join("pods/bin").join(program));
        command
            .arg("--kubeconfig")
            .arg(self.nodes.kubeconfig())
            .args(args)
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        Ok(succeeded(&format!("{program} {}", args.join(" ")), &run(command, input)?)?)
    }
}

impl std::fmt::Debug for Pods {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.nodes.fmt(formatter)
    }
}

/// Repeats `attempt` until it succeeds. The error at the deadline is that of the last attempt.
pub fn wait_until<T>(goal: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(basalt_wait::until(goal, DEADLINE, attempt)?)
}

/// State folder; a cluster that was started for it goes with it.
struct State {
    dir: PathBuf,
    is_own: bool,
}

impl State {
    fn xtask(&self, args: &[&str]) -> Result<()> {
        let mut command =
            Command::new(std::env::var_os(XTASK_ENV).with_context(|| format!("{XTASK_ENV} is not set"))?);
        // Its progress goes to the log of the test.
        let status =
            command.args(args).arg("--state-dir").arg(&self.dir).stdout(std::io::stderr()).status()?;
        ensure!(status.success(), "xtask {} failed", args.join(" "));
        Ok(())
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if self.is_own
            && let Err(error) = self.xtask(&["down", "--wipe"])
        {
            eprintln!("the cluster cannot be stopped: {error}");
        }
    }
}
