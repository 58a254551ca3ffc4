//! Life of the Helm release: upgrades under I/O, going back, and an uninstall that keeps the data.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{BASALT, Pods, TestClaim, Writer, wait_until};
use basalt_kube::{GoProgram, Nodes};
use basalt_wait::pause;
use serde_json::{Value, json};

const CHART: &str = "deploy/helm/basalt";
const PODS: &str = "/api/v1/namespaces/basalt/pods";
/// Longest wait of a host for the restart of its daemon.
const STALL_MAX: Duration = Duration::from_secs(5);

/// Upgrades to another image tag while a host writes.
pub(super) fn in_order(pods: &Pods) -> Result<()> {
    let host = Host::start(pods)?;
    to_tag(pods, "next")?;
    let left = outdated(pods, "next")?;
    ensure!(left.is_empty(), "not upgraded: {left:?}");
    let order = restarts(pods)?;
    // Events are best effort, so a part may be missing.
    let mut wanted = ["member", "daemon", "csi-controller", "csi-node"].into_iter();
    ensure!(order.len() > 2 && order.iter().all(|part| wanted.any(|next| next == part)), "{order:?}");
    host.finish()
}

/// Upgrades to another tag of the same build.
pub(super) fn to_tag(pods: &Pods, version: &str) -> Result<()> {
    pods.tag_images(version)?;
    upgrade(pods, &format!("image.tag={version}"))?;
    wait_until("the upgrade is done", || {
        let status = status(pods)?;
        ensure!(status["phase"] == "Ready" && status["version"] == version, "{status}");
        Ok(())
    })
}

/// Upgrades to another image tag, and bounds the longest pause of a host's writes. The bound holds only on a
/// machine without other load.
pub(super) fn timed(pods: &Pods) -> Result<()> {
    let host = Host::start(pods)?;
    let stall = host.longest_silence(|| {
        to_tag(pods, "timed")?;
        host.next_record()
    })?;
    eprintln!("the host waited {stall:.1?} at most");
    ensure!(stall <= STALL_MAX, "the host waited longer than {STALL_MAX:?}");
    host.finish()
}

/// Rolls out a version with a missing image, then with a broken one, and goes back, while a pod writes.
pub(super) fn paused_and_taken_back(pods: &Pods) -> Result<()> {
    let before = status(pods)?["version"].as_str().context("no version")?.to_owned();
    let writer = Writer::start(pods, &TestClaim::new("upgraded"), &["node-2"])?;
    pods.tag_image("basalt-operator", "basalt-operator:bad")?;
    upgrade(pods, "image.tag=bad")?;
    until_phase(pods, "Paused", "cannot be pulled on")?;
    ensure!(outdated(pods, &before)?.is_empty(), "a pod was stopped without its image");
    // This image answers `--version`, and ends at the driver's flags.
    pods.tag_image("basalt-control", "basalt-csi:bad")?;
    pods.tag_image("basalt-control", "basalt-control:bad")?;
    pods.tag_image("basaltd", "basaltd:bad")?;
    until_phase(pods, "Paused", "worse than before the upgrade: csi-controller")?;
    writer.verify()?;
    pods.helm(&["rollback", "basalt"])?;
    until_phase(pods, "Ready", "")?;
    let left = outdated(pods, &before)?;
    ensure!(left.is_empty(), "not taken back: {left:?}");
    writer.verify()
}

/// Replaces the authority, then a member, as docs/operate/control-plane.md says. Only reloaded certificates
/// let the new member in.
pub(super) fn authority_and_member_replaced(pods: &Pods) -> Result<()> {
    pods.kubectl(&["delete", "secret/basalt-authority", "--namespace=basalt", "--wait=false"])?;
    let members =
        json!([{"id": 1, "node": "node-1"}, {"id": 2, "node": "node-2"}, {"id": 4, "node": "node-3"}]);
    pods.helm(&[
        "upgrade",
        "basalt",
        CHART,
        "--reset-then-reuse-values",
        &format!("--set-json=members={members}"),
    ])?;
    until_phase(pods, "Degraded", "kubectl basalt members remove 3")?;
    let mut cli = format!("BASALT_CONTROL={}:7440", Nodes::address("node-1"));
    for (variable, file) in [("CA", "ca.crt"), ("CERT", "tls.crt"), ("KEY", "tls.key")] {
        let output = format!("--output=go-template={{{{index .data {file:?} | base64decode}}}}");
        fs::write(
            pods.nodes().shared().join(file),
            pods.kubectl(&["get", "secret/basalt-cli", "--namespace=basalt", &output])?,
        )?;
        cli += &format!(" BASALT_TLS_{variable}=/run/shared/{file}");
    }
    let (program, address) =
        (pods.nodes().kubeconfig().with_file_name("bin/kubectl-basalt"), Nodes::address("node-3"));
    for change in ["remove 3", &format!("add 4 --peer-address {address}:7441 --api-address {address}:7440")] {
        wait_until(change, || {
            Ok(pods.nodes().run("node-1", &["sh", "-c", &format!("{cli} {program:?} members {change}")])?)
        })?;
    }
    until_phase(pods, "Ready", "")?;
    Writer::start(pods, &TestClaim::new("replaced"), &["node-3"])?.verify()
}

/// Tries to uninstall under a running pod, then uninstalls without it.
pub(super) fn uninstalled(pods: &Pods) -> Result<()> {
    uninstall(pods, &TestClaim::new("uninstalled")).map(drop)
}

/// Uninstalls and installs again: the cluster, its keys and its data are the same.
pub(super) fn reinstalled(pods: &Pods) -> Result<()> {
    let id = status(pods)?["clusterId"].take();
    let writer = uninstall(pods, &TestClaim { class: "encrypted", ..TestClaim::new("reinstalled") })?;
    pods.xtask(&["up", "--pods", "--detach", "--no-example"])?;
    writer.resume()?;
    ensure!(status(pods)?["clusterId"] == id, "another cluster was founded");
    Ok(())
}

fn uninstall<'a>(pods: &'a Pods, claim: &TestClaim) -> Result<Writer<'a>> {
    pods.kubectl(&["delete", "pod/example", "--namespace=default", "--ignore-not-found", "--wait=false"])?;
    let writer = Writer::start(pods, claim, &["node-2"])?;
    let volume = claim.volume(pods)?["metadata"]["name"].as_str().context("no name")?.to_owned();
    wait_until("the operator has seen the attachment", || {
        let guard = pods.get("/api/v1/namespaces/basalt/configmaps", "basalt-uninstall-guard")?;
        ensure!(guard["data"].to_string().contains(&volume), "{guard}");
        Ok(())
    })?;
    let refusal = pods.helm(&["uninstall", "basalt"]).err().context("uninstalled under a pod")?;
    ensure!(format!("{refusal:#}").contains(&volume), "{refusal:#}");
    writer.verify()?;
    writer.stop()?;
    // Wrapping keys outlive their volumes and the release (docs/operate/uninstall.md).
    let secrets = "/api/v1/namespaces/basalt/secrets";
    let mut keys = pods.list(secrets)?;
    keys.retain(|secret| secret["metadata"]["labels"]["basalt.storage/wrapping-key"].is_string());
    wait_until("the release is uninstalled", || pods.helm(&["uninstall", "basalt"]))?;
    for path in [PODS, secrets, &format!("{BASALT}/storageclusters")] {
        wait_until("the operator's objects are gone", || {
            let left = pods.list(path)?.into_iter().filter(|object| !keys.contains(object));
            let left: Vec<_> = left.map(|object| object["metadata"]["name"].to_string()).collect();
            ensure!(left.is_empty(), "{path}: {left:?}");
            Ok(())
        })?;
    }
    ensure!(pods.list(secrets)? == keys, "a wrapping key went with the release");
    ensure!(
        claim.volume(pods)?["metadata"]["deletionTimestamp"].is_null(),
        "the Volume went with the release"
    );
    Ok(writer)
}

fn upgrade(pods: &Pods, values: &str) -> Result<String> {
    pods.helm(&["upgrade", "basalt", CHART, "--reset-then-reuse-values", "--set", values])
}

fn status(pods: &Pods) -> Result<Value> {
    Ok(pods.get(&format!("{BASALT}/storageclusters"), "basalt")?["status"].take())
}

fn until_phase(pods: &Pods, phase: &str, words: &str) -> Result<()> {
    wait_until(&format!("the StorageCluster is {phase}: {words}"), || {
        let status = status(pods)?;
        ensure!(status["phase"] == phase && status["conditions"].to_string().contains(words), "{status}");
        Ok(())
    })
}

/// Returns the members, daemons and node services that have another image tag.
fn outdated(pods: &Pods, version: &str) -> Result<Vec<String>> {
    let is_outdated = |pod: &&Value| {
        matches!(
            pod["metadata"]["labels"]["app.kubernetes.io/component"].as_str(),
            Some("control" | "daemon" | "csi-node")
        ) && !pod["spec"]["containers"][0]["image"].as_str().unwrap_or_default().ends_with(version)
    };
    Ok(pods.list(PODS)?.iter().filter(is_outdated).map(|pod| pod["metadata"]["name"].to_string()).collect())
}

/// Returns the parts of Basalt in the order in which events tell of their restarts.
fn restarts(pods: &Pods) -> Result<Vec<String>> {
    let mut events = pods.list("/apis/events.k8s.io/v1/namespaces/default/events")?;
    events.sort_by_key(|event| event["eventTime"].to_string());
    let parts = events
        .iter()
        .filter_map(|event| event["note"].as_str()?.strip_prefix("restarting ")?.split('/').next());
    let mut parts: Vec<_> = parts.map(str::to_owned).collect();
    parts.dedup();
    Ok(parts)
}

/// Writer of records that is let in by `allowedHosts`. Its device is from its node's initiator.
struct Host<'a> {
    pods: &'a Pods,
    /// Command line of `records`, with `$0` for the verb.
    records: String,
    pid: String,
}

impl<'a> Host<'a> {
    const NODE: &'static str = "node-2";
    /// Name of the volume and of the ledger.
    const NAME: &'static str = "plain-host";
    const NQN: &'static str = "nqn.2014-08.org.example:plain-host";

    fn start(pods: &'a Pods) -> Result<Self> {
        // The host knows one path, and its stall is that of a daemon's restart.
        let spec = json!({"size": "128Mi", "replicas": 1, "thin": true, "allowedHosts": [Self::NQN], "reclaimPolicy": "Delete", "trashRetention": 0});
        pods.apply(&[json!({"apiVersion": "basalt.storage/v1alpha1", "kind": "Volume", "metadata": {"name": Self::NAME}, "spec": spec})])?;
        let host_id = uuid::Uuid::new_v4();
        let attached = wait_until("the host has a device", || {
            let status = &pods.get(&format!("{BASALT}/volumes"), Self::NAME)?["status"];
            let path = format!(
                "{}:{}",
                status["paths"][0]["address"].as_str().context("no path")?,
                status["paths"][0]["port"]
            );
            Self::ask_initiator(
                pods,
                json!({
                    "call": "attach", "method": "fuse", "nqn": status["nqn"], "uuid": status["uuid"],
                    "hostNqn": Self::NQN, "hostId": host_id, "paths": [path], "readOnly": false,
                }),
            )
        })?;
        TestClaim::new(Self::NAME).open_ledger(pods)?;
        let program = GoProgram::RECORDS.ensure(&mut |line| eprintln!("{line}"))?;
        let records = format!("{program:?} $0 {} /run/shared/{}", attached["device"], Self::NAME);
        let pid = pods
            .nodes()
            .run(Self::NODE, &["sh", "-c", &format!("{records} >/dev/null 2>&1 & echo $!"), "write"])?;
        let host = Self { pods, records, pid };
        host.next_record()?;
        Ok(host)
    }

    /// Returns the longest time without an acknowledged write while `work` runs.
    fn longest_silence(&self, work: impl FnOnce() -> Result<()> + Send) -> Result<Duration> {
        std::thread::scope(|scope| {
            let (work, mut longest) = (scope.spawn(work), Duration::ZERO);
            while !work.is_finished() {
                longest = longest.max(self.ledger()?.modified()?.elapsed().unwrap_or_default());
                pause("the pace of the samples", Duration::from_millis(20));
            }
            work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(longest)
        })
    }

    /// Checks that the writer, which ends at its first error, still writes, and that no record is lost. Then
    /// removes the volume.
    fn finish(self) -> Result<()> {
        self.next_record()?;
        self.pods.nodes().run(
            Self::NODE,
            &["sh", "-c", &format!("kill {} && {}", self.pid.trim(), self.records), "check"],
        )?;
        Self::ask_initiator(self.pods, json!({"call": "detach"}))?;
        self.pods.kubectl(&["delete", "bv", Self::NAME]).map(drop)
    }

    fn ledger(&self) -> Result<fs::Metadata> {
        Ok(fs::metadata(self.pods.nodes().shared().join(Self::NAME))?)
    }

    fn next_record(&self) -> Result<()> {
        let known = self.ledger()?.len();
        wait_until("the host writes", || {
            let errors =
                fs::read_to_string(self.pods.nodes().shared().join(Self::NAME).with_extension("errors"))?;
            ensure!(self.ledger()?.len() > known, "its errors: {errors:?}");
            Ok(())
        })
    }

    fn ask_initiator(pods: &Pods, mut request: Value) -> Result<Value> {
        (request["version"], request["volume"]) = (json!(1), json!(Self::NAME));
        // The folder's own path may be too long for a socket's address.
        let folder = fs::File::open(pods.nodes().folder(Self::NODE).join("run"))?;
        let mut stream = UnixStream::connect(format!(
            "/proc/self/fd/{}/initiator.sock",
            std::os::fd::AsRawFd::as_raw_fd(&folder)
        ))?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        writeln!(stream, "{request}")?;
        let reply: Value = serde_json::from_reader(stream)?;
        reply.get("ok").cloned().with_context(|| reply.to_string())
    }
}
