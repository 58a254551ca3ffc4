//! The nftables table that keeps this node's pods away from the listeners (docs/internals/firewall.md).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::firewall::{ANNOTATION, EXEMPT, IN_PLACE, LISTENERS, RECEIPT};
use futures::StreamExt as _;
use ipnet::IpNet;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::time::sleep;
use tonic::Status;

use super::system::{cannot, on_thread, output_of, warn};
use super::{Node, Result};

/// Interval at which the table is written again, since other programs may flush all tables.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Longest reason in the Node's annotation, in bytes.
const REASON_BYTES_MAX: usize = 512;

/// Keeps the table as the operator's ConfigMap says. Only a driver in a pod does.
pub(super) async fn maintain(node: &Arc<Node>) {
    if node.pod.is_none() {
        return std::future::pending().await;
    }
    let mut changes = pin!(node.apiserver.watch_firewall());
    let (mut settings, mut logged) = (None, None);
    loop {
        tokio::select! {
            Some(changed) = changes.next() => settings = Some(changed),
            () = sleep(REFRESH_INTERVAL) => (),
        }
        // Until the apiserver has answered, the table of the last process stays.
        let Some(settings) = settings.clone() else { continue };
        let receipt = settings.get(RECEIPT).map_or(IN_PLACE, String::as_str).to_owned();
        let applied = on_thread(async move { apply(&script(&settings)?) }).await;
        let failure = applied.err().map(|error| error.message().to_owned());
        if let Some(reason) = failure.as_ref().filter(|_| failure != logged) {
            tracing::warn!(reason, "the firewall cannot be set");
        }
        logged.clone_from(&failure);
        let mut state = failure.unwrap_or(receipt);
        state.truncate(state.floor_char_boundary(REASON_BYTES_MAX));
        warn("reporting the firewall", node.apiserver.annotate(ANNOTATION, &state).await);
    }
}

/// Returns the commands that replace the table in one transaction, or remove it if nothing listens.
fn script(settings: &BTreeMap<String, String>) -> Result<String> {
    let (listeners, exempt): (Vec<SocketAddr>, Vec<IpNet>) =
        (parsed(settings, LISTENERS)?, parsed(settings, EXEMPT)?);
    // Only a table that exists can be deleted.
    let mut script = "add table inet basalt\ndelete table inet basalt\n".to_owned();
    if listeners.is_empty() {
        return Ok(script);
    }
    script += include_str!("firewall.nft");
    let version = |is_v4: bool| if is_v4 { 4 } else { 6 };
    let listeners = listeners.iter().map(|listener| {
        let address = listener.ip().to_canonical();
        format!("listeners{} {{ {address} . {} }}", version(address.is_ipv4()), listener.port())
    });
    let exempt = exempt.iter().map(|net| format!("exempt{} {{ {net} }}", version(net.addr().is_ipv4())));
    script.extend(listeners.chain(exempt).map(|element| format!("add element inet basalt {element}\n")));
    Ok(script)
}

/// Parses each line of a setting, so that no foreign text reaches nft.
fn parsed<T: FromStr>(settings: &BTreeMap<String, String>, key: &str) -> Result<Vec<T>> {
    let wrong = |line: &str| Status::invalid_argument(format!("the firewall's {key} have the line {line:?}"));
    let lines = settings.get(key).into_iter().flat_map(|text| text.lines());
    lines.map(|line| line.parse().map_err(|_| wrong(line))).collect()
}

fn apply(script: &str) -> Result<()> {
    let input = Path::new("/proc/self/fd/0");
    let mut file = File::from(memfd_create("nft", MemfdFlags::CLOEXEC).map_err(cannot("make", input))?);
    file.write_all(script.as_bytes()).map_err(cannot("write", input))?;
    output_of("nft", Command::new("nft").arg("--file").arg(input).stdin(file), &[]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(listeners: &str, exempt: &str) -> Result<String> {
        script(
            &[(LISTENERS, listeners), (EXEMPT, exempt)].map(|(key, text)| (key.into(), text.into())).into(),
        )
    }

    #[test]
    fn addresses_go_into_the_set_of_their_family() {
        let script = rendered("10.0.0.1:4420\n[fd00::1]:3260\n[::ffff:10.0.0.2]:1\n", "fd01::/64\n").unwrap();
        let elements: Vec<_> =
            script.lines().filter_map(|line| line.strip_prefix("add element inet basalt ")).collect();
        let expected = [
            "listeners4 { 10.0.0.1 . 4420 }",
            "listeners6 { fd00::1 . 3260 }",
            "listeners4 { 10.0.0.2 . 1 }",
            "exempt6 { fd01::/64 }",
        ];
        assert_eq!(elements, expected);
    }

    #[test]
    fn without_listeners_the_table_is_removed() {
        assert!(script(&BTreeMap::new()).unwrap().ends_with("delete table inet basalt\n"));
    }

    #[test]
    fn text_that_is_no_address_is_refused() {
        assert!(rendered("10.0.0.1:4420 }; flush ruleset", "").is_err());
        assert!(rendered("10.0.0.1:4420", "10.0.0.0/8 }; flush ruleset").is_err());
    }
}
