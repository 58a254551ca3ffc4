//! The firewall between pods and the listeners.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{BASALT, Claim, Pods, wait_until};
use serde_json::{Value, json};

const NODE: &str = "node-2";
/// Addresses of that node, and of another.
const ADDRESSES: [&str; 2] = ["10.77.0.12", "10.77.0.13"];

/// A root pod that has a volume opens no connection to a listener, and its node has proved a key.
pub(super) fn keeps_pods_out(pods: &Pods) -> Result<()> {
    let claim = Claim::new("walled");
    let pod = claim.hold(pods, NODE)?;
    let attachment = claim.volume(pods)?["status"]["attachments"][0].take();
    ensure!(attachment["authentication"] == "DhChap", "{attachment}");
    until_listeners_are(pods, &pod, false, "Firewalled")
}

pub(super) fn follows_its_settings(pods: &Pods) -> Result<()> {
    let pod = Claim::new("exempt").hold(pods, NODE)?;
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
