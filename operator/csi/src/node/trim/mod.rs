//! Trims of staged volumes: periodic ones, and those that a Volume's annotation requests.
//!
//! A node takes a request by writing the report `Running` with compare-and-swap, before it trims. No node
//! takes a request that has a report, so each runs at most once, over restarts and moves too. One task does
//! all trims of a volume. If that task finds its node's `Running`, the trim was therefore interrupted.

mod ranges;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use basalt_crds::Volume;
use basalt_crds::trim::{self, Report, State};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::system::warn;
use super::{Node, Result, connection};

/// Interval between checks of the clock, and between attempts to take a request.
const POLL_SECONDS: u64 = 5;
/// Attempts to report an outcome, a second apart. After the last, the trim counts as interrupted.
const REPORT_ATTEMPTS_MAX: usize = 10;

/// Returns true if this node has a report to write on the volume.
pub(super) fn needs_answer(node: &Node, volume: &Volume) -> bool {
    next_report(&node.name, volume).is_some()
}

/// Does the trims of one volume until the sender of `asked`, the latest [`needs_answer`], is dropped.
pub(super) async fn maintain(node: Arc<Node>, name: String, mut asked: watch::Receiver<bool>) {
    let pause = node.trim_interval_seconds.map_or(POLL_SECONDS, |interval| interval.get().min(POLL_SECONDS));
    let mut before = clock();
    while !matches!(timeout(Duration::from_secs(pause), asked.changed()).await, Ok(Err(_))) {
        if *asked.borrow_and_update() {
            warn("answering a trim request", answer(&node, &name).await);
        }
        let now = clock();
        if is_due(&node, &name, before, now) {
            ranges::trim(&node, &name, node.trim_turn.lock().await).await;
        }
        before = now;
    }
}

/// Returns true if a periodic trim falls between two times. The volume's UUID picks the moment, which spreads
/// the load and needs no state.
fn is_due(node: &Node, name: &str, before: u64, now: u64) -> bool {
    let (Some(interval), Ok(Some(record))) = (node.trim_interval_seconds, node.records.get(name)) else {
        return false;
    };
    let period = |time: u64| time.saturating_add(record.uuid.as_u64_pair().1 % interval) / interval;
    record.thin && !record.raw_block && period(before) != period(now)
}

async fn answer(node: &Arc<Node>, name: &str) -> Result<()> {
    // A stage may be under way, and take longer than a trim waits for the lock.
    drop(node.mount_locks.lock(name).await?);
    // The turn comes first, so that a restart loses none of the requests that wait.
    let turn = node.trim_turn.lock().await;
    let Some(record) = node.records.get(name)? else { return Ok(()) };
    let volume = connection::admitted(node, &record).await?;
    let Some(report) = next_report(&node.name, &volume) else { return Ok(()) };
    node.apiserver.report_trim(&volume, &report).await?;
    if report.state != State::Running {
        return Ok(());
    }
    node.records.step_done(name, "trim-taken");
    let state = ranges::trim(node, name, turn).await;
    let outcome = Report { state, time: timestamp(), ..report };
    for _ in 0..REPORT_ATTEMPTS_MAX {
        if warn("reporting a trim", finish(node, name, &outcome).await).is_some() {
            break;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Reports an outcome, unless another node has taken a later request: that would become pending again.
async fn finish(node: &Node, name: &str, outcome: &Report) -> Result<()> {
    match node.apiserver.volume(name).await? {
        Some(volume) if trim::report(&volume).is_some_and(|report| report.request == outcome.request) => {
            node.apiserver.report_trim(&volume, outcome).await
        }
        _ => Ok(()),
    }
}

/// Returns the report that a node has to write, given that it is not trimming the volume.
fn next_report(node: &str, volume: &Volume) -> Option<Report> {
    let is_attached = |node: &str| volume.spec.attachments.iter().any(|attachment| attachment.node == node);
    if !is_attached(node) {
        return None;
    }
    if let Some(request) = trim::pending(volume) {
        let state = trim::why_skipped(volume).map_or(State::Running, skipped);
        return Some(Report { request: request.to_owned(), node: node.to_owned(), time: timestamp(), state });
    }
    let report = trim::report(volume).filter(|report| report.state == State::Running)?;
    let state = failed("the trim was interrupted, or its outcome was lost: ask again");
    (report.node == node || !is_attached(&report.node)).then_some(Report {
        state,
        time: timestamp(),
        ..report
    })
}

fn skipped(message: &str) -> State {
    State::Skipped { message: message.to_owned() }
}

fn failed(message: &str) -> State {
    State::Failed { message: message.to_owned() }
}

fn clock() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn timestamp() -> Time {
    Time(Timestamp::from_second(crate::signed(clock())).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(nodes: &[&str], request: &str, report: Option<&Report>) -> Volume {
        let attachments: Vec<_> =
            nodes.iter().map(|node| json!({"node": node, "hostNqn": "", "hostId": ""})).collect();
        let annotations =
            json!({trim::REQUEST_ANNOTATION: request, trim::REPORT_ANNOTATION: json!(report).to_string()});
        let spec = json!({"size": "1Gi", "thin": true, "attachments": attachments});
        serde_json::from_str(&json!({"metadata": {"annotations": annotations}, "spec": spec}).to_string())
            .unwrap()
    }

    #[test]
    fn a_request_runs_once_over_restarts_and_moves() {
        assert_eq!(next_report("b", &volume(&["a"], "1", None)), None);
        let taken = next_report("a", &volume(&["a"], "1", None)).unwrap();
        assert_eq!(taken.state, State::Running);
        assert_eq!(next_report("b", &volume(&["a", "b"], "1", Some(&taken))), None);
        for node in ["a", "b"] {
            let ended = next_report(node, &volume(&[node], "1", Some(&taken))).unwrap();
            assert!(matches!(ended.state, State::Failed { .. }) && ended.node == "a", "{ended:?}");
            assert_eq!(next_report(node, &volume(&[node], "1", Some(&ended))), None);
            assert_eq!(next_report(node, &volume(&[node], "2", Some(&ended))).unwrap().state, State::Running);
        }
    }
}
