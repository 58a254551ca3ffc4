//! The firewall between pods and the listeners.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use basalt_e2e::pods::{BASALT, Pods, TestClaim, wait_until};
use basalt_e2e::process::run;
use basalt_model::Login;
use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_nvmf_transport::{HostId, Nqn};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};

use crate::shares::Share;

const NODE: &str = "node-2";
/// Addresses of that node, and of another.
const ADDRESSES: [&str; 2] = ["10.77.0.12", "10.77.0.13"];
/// Rules with which packets pass the firewall unseen, as with a network plugin that routes by eBPF. They have
/// another port while the firewall's chain runs.
const BYPASS: &str = "table inet bypass {
    chain before { type filter hook prerouting priority -91; tcp dport 4420 tcp dport set 14420; }
    chain after { type filter hook prerouting priority -89; tcp dport 14420 tcp dport set 4420; }
}";

/// A root pod that has a volume opens no connection to a listener, not even with its node's names and key.
pub(super) fn keeps_pods_out(pods: &Pods) -> Result<()> {
    let claim = TestClaim::new("walled");
    let pod = claim.hold(pods, NODE)?;
    let volume = claim.volume(pods)?;
    ensure!(volume["status"]["attachments"][0]["authentication"] == "Tls", "{}", volume["status"]);
    until_listeners_are(pods, &pod, false, "Firewalled")?;
    let (host, [in_pod, on_node]) = (host_of_node(pods, &volume)?, processes(pods, &pod)?);
    connect_as(on_node, &host).context("the copy of the node's login does not work on the node")?;
    let refusal = connect_as(in_pod, &host).err().context("a pod got in with its node's login")?;
    ensure!(format!("{refusal:#}").contains("refused"), "{refusal:#}");
    Ok(())
}

/// Returns all that a pod can learn of a kernel's connection. These nodes attach by FUSE, so it is taken from
/// the record of the node service.
fn host_of_node(pods: &Pods, volume: &Value) -> Result<TcpHostOptions> {
    let text = |value: &Value| value.as_str().map(str::to_owned).context("a field is missing");
    let mut record = record_of(pods, volume)?;
    let login: Login = serde_json::from_value(record["login"]["login"].take())?;
    let id = HostId(text(&record["hostId"])?.parse::<uuid::Uuid>()?.into_bytes());
    let host = HostOptions {
        tls: Some(Arc::new(SharedKey(&login.keys[0].0).for_tls_login(None))),
        ..HostOptions::new(Nqn::new(&text(&record["nqn"])?)?, Nqn::new(&text(&record["hostNqn"])?)?, id)
    };
    Ok(TcpHostOptions {
        address: text(&volume["status"]["endpoint"])?.parse()?,
        host,
        digests: Default::default(),
    })
}

fn record_of(pods: &Pods, volume: &Value) -> Result<Value> {
    let path = format!("run/csi/{}.json", volume["metadata"]["name"].as_str().context("no name")?);
    Ok(serde_json::from_slice(&fs::read(pods.nodes().folder(NODE).join(path))?)?)
}

/// Returns a process of the pod, and its parent, which runs on the node.
fn processes(pods: &Pods, pod: &str) -> Result<[u32; 2]> {
    let uid = pods.kubectl(&["get", "pod", pod, "--output=jsonpath={.metadata.uid}"])?;
    let read = |pid: u32, file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let is_in_pod = |pid| read(pid, "cgroup").is_some_and(|groups| groups.contains(uid.trim()));
    let parent =
        |pid| read(pid, "status")?.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let mut pairs = all.filter(|pid| is_in_pod(*pid)).filter_map(|pid| Some([pid, parent(pid)?]));
    pairs.find(|[_, parent]| !is_in_pod(*parent)).context("the pod has no process")
}

/// Connects from the network namespace of a process.
fn connect_as(pid: u32, host: &TcpHostOptions) -> Result<()> {
    let connect = || {
        let network = File::open(format!("/proc/{pid}/ns/net"))?;
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(Session::connect(host).map(drop)?)
    };
    std::thread::scope(|scope| scope.spawn(connect).join()).map_err(|_| anyhow!("the host panicked"))?
}

pub(super) fn follows_its_settings(pods: &Pods) -> Result<()> {
    let pod = TestClaim::new("exempt").hold(pods, NODE)?;
    let own = pods.kubectl(&["get", "pod", &pod, "--output=jsonpath={.status.podIP}"])?;
    let set = |firewall: Value, open: bool, reason: &str| {
        let patch = format!("--patch={}", json!({"spec": {"firewall": firewall}}));
        pods.kubectl(&["patch", "storagecluster", "basalt", "--type=merge", &patch])?;
        until_listeners_are(pods, &pod, open, reason)
    };
    set(json!({"exempt": [own.trim()]}), true, "Firewalled")?;
    set(json!({"exempt": ["10.244.3.0/24"]}), false, "Firewalled")?;
    set(json!({"exempt": [], "enabled": false}), true, "Disabled")?;
    set(json!({"enabled": true}), false, "Firewalled")
}

/// The test finds rules that are set and have no effect. The node then hides its keys, and only shares that
/// exist or accept the exposure are served.
pub(super) fn is_bypassed(pods: &Pods) -> Result<()> {
    let old = TestClaim::new("old-share");
    Share::start(pods, old.clone(), &["node-1"])?.retry("node-1", &["put", "note", "kept"])?;
    let change_rules = |rules: &str| -> Result<()> {
        pods.nodes().run(NODE, &["nft", rules])?;
        pods.kubectl(&["annotate", "node", NODE, "basalt.storage/firewall-test-"]).map(drop)
    };
    change_rules(BYPASS)?;
    let checked = while_bypassed(pods, &old);
    change_rules("delete table inet bypass")?;
    until_listeners_are(pods, &checked?, false, "Firewalled")?;
    wait_until("the refused claim is bound", || TestClaim::new("new-share").volume(pods)).map(drop)
}

/// Returns the name of a pod on the node.
fn while_bypassed(pods: &Pods, old: &TestClaim) -> Result<String> {
    let claim = TestClaim { class: "any-method", ..TestClaim::new("hidden") };
    let pod = claim.hold(pods, NODE)?;
    until_listeners_are(pods, &pod, true, "Bypassed")?;
    let record = record_of(pods, &claim.volume(pods)?)?;
    ensure!(record["method"] == "fuse" || record["method"] == "ublk", "{}", record["method"]);

    let refused = TestClaim { access: "ReadWriteMany", ..TestClaim::new("new-share") };
    pods.apply(&[refused.manifest()])?;
    wait_until("the new share is refused", || {
        let events = pods.kubectl(&["events", "--for=pvc/new-share"])?;
        ensure!(events.contains("any pod of node node-2") && events.contains("exposeToPods"), "{events}");
        Ok(())
    })?;
    let accepted = TestClaim { class: "exposed", ..TestClaim::new("accepted") };
    Share::start(pods, accepted, &[NODE])?.retry(NODE, &["size"])?;
    ensure!(Share::start(pods, old.clone(), &["node-1", NODE])?.retry(NODE, &["get", "note"])? == "kept");
    ensure!(refused.volume(pods).is_err());

    let name = old.volume(pods)?["metadata"]["name"].as_str().context("no name")?.to_owned();
    for command in ["status", "doctor"] {
        // Both may end with a status that says that there are problems.
        let mut plugin = Command::new(pods.nodes().kubeconfig().with_file_name("bin/kubectl-basalt"));
        plugin.env("KUBECONFIG", pods.nodes().kubeconfig()).arg(command);
        let said = String::from_utf8(run(plugin, "")?.stdout)?;
        let exposed: Vec<_> = said.lines().filter(|line| line.contains("ShareExposed")).collect();
        ensure!(said.contains("Bypassed") && exposed.len() == 1, "{said}");
        ensure!(said.contains(&name) || said.contains(&old.name), "{said}");
    }
    Ok(pod)
}

/// Waits until the listeners are `open` to a pod or not, and the condition has this reason.
fn until_listeners_are(pods: &Pods, pod: &str, open: bool, reason: &str) -> Result<()> {
    let reaches = |address: &str, port: u16| -> Result<bool> {
        let line = format!("if nc -w 5 {address} {port} -e true; then echo open; fi");
        Ok(pods.kubectl(&["exec", pod, "--", "sh", "-c", &line])?.contains("open"))
    };
    wait_until(&format!("the listeners are {}", if open { "open" } else { "closed" }), || {
        let cluster = pods.get(&format!("{BASALT}/storageclusters"), "basalt")?;
        ensure!(cluster["status"]["conditions"][1]["reason"] == reason, "{}", cluster["status"]);
        for address in ADDRESSES {
            ensure!(reaches(address, 4420)? == open, "that of {address} is not");
            ensure!(reaches(address, 9466)?, "the metrics of {address} are closed");
        }
        Ok(())
    })
}
