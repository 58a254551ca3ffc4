//! ReadWriteMany file systems. The kernel may lack NFS, so pods only cause the publishing, and a client in
//! user space runs on their nodes.

use std::fs::{self, File};
use std::io::Write as _;

use anyhow::{Context, Result, anyhow, ensure};
use basalt_crds::share::{Phase, State};
use basalt_e2e::pods::{Pods, TestClaim, wait_until};
use serde_json::{Value, json};

use crate::upgrade;
use crate::volumes::{clone_of, grow, ready_snapshot};

const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/pods/nfs_client.py");
/// Node of the first client. It has the operator, so it never fails here.
const HOME: &str = "node-1";

/// Two nodes see one file, and the third is refused.
pub(super) fn two_nodes(pods: &Pods) -> Result<()> {
    let share = Share::start(pods, TestClaim::new("shared"), &[HOME, "node-2"])?;
    share.retry("node-2", &["put", "note", "hello"])?;
    ensure!(share.ask(HOME, &["get", "note"])? == "hello");
    share.refuses("node-3")?;
    let status: Value = serde_json::from_str(&pods.basalt(&["status", "--output=json"])?)?;
    let shown = &status["shares"][0];
    ensure!(shown["clients"] == json!([HOME, "node-2"]) && shown["node"] == HOME, "{status}");
    ensure!(shown["traffic"].as_str().is_some_and(|text| text.contains("clear text")), "{status}");
    Ok(())
}

/// A pod on a client's node is refused, and so is a node whose last pod has gone.
pub(super) fn strangers(pods: &Pods) -> Result<()> {
    let share = Share::start(pods, TestClaim::new("guarded"), &[HOME, "node-2"])?;
    share.retry("node-2", &["size"])?;
    for node in [HOME, "node-2"] {
        let pod = TestClaim::new(&format!("stranger-{node}")).hold(pods, node)?;
        let line = format!("nc -w 5 {} 2049 -e true || echo closed", share.address);
        ensure!(pods.kubectl(&["exec", &pod, "--", "sh", "-c", &line])?.contains("closed"), "on {node}");
    }
    pods.kubectl(&["delete", "pod", "guarded-on-node-2"])?;
    let state = serving(pods, &share.claim, |state| state.clients.len() == 1)?;
    share.refuses("node-2")?;
    let volume = share.claim.volume(pods)?;
    let (_, page) = pods
        .web_page()?
        .get(&format!("volume?name={}", volume["metadata"]["name"].as_str().context("no name")?))?;
    ensure!(page.contains(&state.pod) && page.contains(&share.address), "{page}");
    pods.kubectl(&["delete", "--namespace=basalt", "service", &state.companion, "--wait=false"])?;
    wait_until("the Service is back", || pods.get("/api/v1/namespaces/basalt/services", &state.companion))?;
    share.retry(HOME, &["size"]).map(drop)
}

/// The file system grows. A clone shows its files as ReadWriteOnce, and a restore as another share.
pub(super) fn grown_and_copied(pods: &Pods) -> Result<()> {
    let share =
        Share::start(pods, TestClaim { class: "xfs", size_mib: 320, ..TestClaim::new("growing") }, &[HOME])?;
    share.retry(HOME, &["put", "note", "kept"])?;
    grow(pods, &TestClaim { size_mib: 640, ..share.claim.clone() })?;
    ensure!(share.ask(HOME, &["size"])?.parse::<u64>()? > 512 << 20);
    pods.apply(&[json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "growing"},
        "spec": {"volumeSnapshotClassName": "basalt", "source": {"persistentVolumeClaimName": "growing"}},
    })])?;
    let copy = |name, source| TestClaim { class: "xfs", size_mib: 640, source, ..TestClaim::new(name) };
    let restored = Share::start(pods, copy("again", ready_snapshot(pods, "growing")?), &[HOME])?;
    ensure!(restored.retry(HOME, &["get", "note"])? == "kept");
    let pod = copy("alone", clone_of("growing")).hold(pods, "node-2")?;
    ensure!(pods.kubectl(&["exec", &pod, "--", "sh", "-c", "ls -A /data; cat /data/note"])? == "note\nkept");
    Ok(())
}

/// Backs a share up while it serves. Returns the check of its restore in another cluster.
pub(super) fn back_up(pods: &Pods) -> Result<impl FnOnce(&Pods) -> Result<()> + use<>> {
    const CLAIM: &str = concat!("tests", "/common");
    let claim = TestClaim { class: "replicated", ..TestClaim::new("common") };
    Share::start(pods, claim.clone(), &[HOME])?.retry(HOME, &["put", "note", "saved"])?;
    pods.basalt(&["backup", "create", CLAIM, "--wait", "--timeout=5m"])?;
    Ok(move |pods: &Pods| -> Result<()> {
        pods.basalt(&["backup", "restore", CLAIM, "--claim", CLAIM, "--class=replicated"])?;
        ensure!(Share::start(pods, claim, &[HOME])?.retry(HOME, &["get", "note"])? == "saved");
        Ok(())
    })
}

pub(super) fn crashed_and_drained(pods: &Pods) -> Result<()> {
    away_from_home(pods, "moved", |share| {
        share.outlives("a crash of Ganesha", |old| {
            // The node has a PID namespace of its own.
            pods.nodes().run(&old.node, &["sh", "-c", "kill -KILL $(pidof ganesha.nfsd)"])?;
            share.retry(HOME, &["put", "note", "back"]).map(drop)
        })?;
        share.outlives("a deleted pod", |old| {
            pods.kubectl(&["delete", "--namespace=basalt", "pod", &old.pod, "--wait=false"])?;
            share.replaced(old).map(drop)
        })?;
        share.outlives("a drain", |old| {
            let servers = "--pod-selector=app.kubernetes.io/component=share";
            pods.kubectl(&["drain", &old.node, servers, "--timeout=300s"])?;
            ensure!(share.replaced(old)?.node != old.node);
            pods.kubectl(&["uncordon", &old.node]).map(drop)
        })
    })
}

pub(super) fn cut_off_and_killed(pods: &Pods) -> Result<()> {
    away_from_home(pods, "orphaned", |share| {
        share.outlives("a cut", |old| {
            pods.nodes().cut_off(&old.node)?;
            let replaced = share.replaced(old);
            pods.nodes().reconnect(&old.node)?;
            replaced.map(drop)
        })?;
        share.outlives("the loss of a node", |old| {
            pods.nodes().kill(&old.node)?;
            let replaced = share.replaced(old);
            pods.nodes().boot(&old.node)?;
            replaced.map(drop)
        })
    })
}

pub(super) fn upgraded(pods: &Pods) -> Result<()> {
    let share = Share::start(pods, TestClaim { class: "encrypted", ..TestClaim::new("upgraded") }, &[HOME])?;
    share.outlives("an upgrade", |old| {
        upgrade::to_tag(pods, "shared")?;
        let pod = pods.get("/api/v1/namespaces/basalt/pods", &share.replaced(old)?.pod)?;
        ensure!(pod["spec"]["containers"][0]["image"] == "basalt.local/basalt-csi:shared", "{pod}");
        Ok(())
    })
}

/// Runs a scenario on a share with three replicas whose server avoids the client's node.
fn away_from_home(pods: &Pods, name: &str, scenario: impl Fn(&Share<'_>) -> Result<()>) -> Result<()> {
    pods.kubectl(&["label", "node", HOME, "basalt.storage/share-server=false"])?;
    let claim = TestClaim { class: "replicated", ..TestClaim::new(name) };
    let outcome = Share::start(pods, claim, &[HOME]).and_then(|share| scenario(&share));
    pods.kubectl(&["label", "node", HOME, "basalt.storage/share-server-"]).and(outcome)
}

fn serving(pods: &Pods, claim: &TestClaim, is_right: impl Fn(&State) -> bool) -> Result<State> {
    wait_until("the share serves", || {
        let state = State::of(&serde_json::from_value(claim.volume(pods)?)?).context("it has no state")?;
        let is_settled = state.phase == Phase::Serving && state.confirmed == state.revision;
        ensure!(is_settled && is_right(&state), "{state:?}");
        Ok(state)
    })
}

pub(super) struct Share<'a> {
    pods: &'a Pods,
    claim: TestClaim,
    /// Address that the nodes were told.
    address: String,
}

impl<'a> Share<'a> {
    pub(super) fn start(pods: &'a Pods, claim: TestClaim, nodes: &[&str]) -> Result<Self> {
        let claim = TestClaim { access: "ReadWriteMany", ..claim };
        nodes.iter().try_for_each(|node| claim.ask_for(pods, node).map(drop))?;
        let address = wait_until("the claim is published", || {
            let volume = claim.volume(pods)?;
            let mut all = pods.list("/apis/storage.k8s.io/v1/volumeattachments")?;
            all.retain(|it| it["spec"]["source"]["persistentVolumeName"] == volume["metadata"]["name"]);
            let told =
                all.iter().filter_map(|it| it["status"]["attachmentMetadata"]["shareAddress"].as_str());
            let told: Vec<_> = told.collect();
            ensure!(told.len() == nodes.len(), "{}", volume["metadata"]["annotations"]);
            Ok(told[0].to_owned())
        })?;
        Ok(Self { pods, claim, address })
    }

    fn ask(&self, node: &str, args: &[&str]) -> Result<String> {
        let command = [&["python3", CLIENT, &self.address], args].concat();
        let said = self.pods.nodes().run(node, &command)?;
        Ok(said.trim().to_owned())
    }

    /// Asks until kube-proxy has the endpoint, and the server's grace period is over.
    pub(super) fn retry(&self, node: &str, args: &[&str]) -> Result<String> {
        wait_until("the server answers", || self.ask(node, args))
    }

    fn refuses(&self, node: &str) -> Result<()> {
        let answer = self.ask(node, &["size"]);
        ensure!(format!("{answer:?}").contains("ConnectionRefusedError"), "{node}: {answer:?}");
        Ok(())
    }

    fn replaced(&self, old: &State) -> Result<State> {
        let state = serving(self.pods, &self.claim, |state| state.term > old.term)?;
        self.retry(HOME, &["put", "note", "back"]).map(|_| state)
    }

    /// Causes a fault under a client that writes. The client must keep its handle, its lock and its data.
    fn outlives(&self, what: &str, fault: impl FnOnce(&State) -> Result<()>) -> Result<()> {
        wait_until("all replicas are in sync", || self.pods.basalt(&["status", "--wait", "--timeout=20s"]))?;
        self.retry(HOME, &["put", "note", "ready"])?;
        let state = serving(self.pods, &self.claim, |_| true)?;
        let fifo = self.pods.nodes().shared().join("appending");
        let said = std::thread::scope(|scope| {
            let client = scope.spawn(|| self.ask(HOME, &["append", what, "/run/shared/appending"]));
            wait_until("the client writes", || {
                (fifo.exists() || client.is_finished()).then_some(()).context("no FIFO")
            })?;
            let outcome = fault(&state);
            let stop = File::options().read(true).write(true).open(&fifo);
            let stopped =
                stop.and_then(|mut stop| stop.write_all(b".")).and_then(|()| fs::remove_file(&fifo));
            let said = client.join().map_err(|_| anyhow!("the client panicked"))??;
            stopped?;
            outcome.map(|()| said)
        })?;
        let (reclaims, pause) = said.split_once(' ').context("no figures")?;
        eprintln!("{what}: writes have paused for {pause} s");
        ensure!(reclaims != "0", "the client has not noticed {what}");
        Ok(())
    }
}
