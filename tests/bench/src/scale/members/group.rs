//! Processes of the members, with their peak memory and their longest turns.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use tempfile::TempDir;

use super::CLUSTER;
use crate::lines::Line;
use crate::peers::Process;
use crate::pool::large::memory_mib_of;
use crate::spdk::start_listening;

pub(super) const MEMBERS: usize = 3;
const MEMORY_LINES: [&str; MEMBERS] = [
    "members: peak memory of member 1",
    "members: peak memory of member 2",
    "members: peak memory of member 3",
];
/// Lines of each member's log that are shown after a failure.
const LOG_TAIL_LINES: usize = 10;

/// Raft group on loopback. Its processes and files are gone when it is dropped.
pub(crate) struct Group {
    members: Vec<Member>,
    folder: TempDir,
}

struct Member {
    id: u64,
    api: SocketAddr,
    metrics: SocketAddr,
    process: Option<Process>,
    peak_mib: f64,
    longest_turn_seconds: f64,
}

impl Group {
    pub(crate) fn start(control: &Path, parent: &Path) -> Result<Self> {
        let folder = tempfile::tempdir_in(parent)
            .with_context(|| format!("cannot make a folder in {}", parent.display()))?;
        // Each port stays bound until its member starts, so that no other socket gets it.
        let (mut ports, mut api_peers, mut peers) = (Vec::new(), Vec::new(), Vec::new());
        for id in (1_u64..).take(MEMBERS) {
            let bind = || TcpListener::bind("127.0.0.1:0");
            let bound = [bind()?, bind()?, bind()?];
            let (api, peer, metrics) =
                (bound[0].local_addr()?, bound[1].local_addr()?, bound[2].local_addr()?);
            api_peers.push(format!("{id}={api}"));
            peers.push(format!("{id}={peer}"));
            ports.push((id, api, peer, metrics, bound));
        }
        let mut members = Vec::new();
        for (id, api, peer, metrics, bound) in ports {
            let data = folder.path().join(id.to_string());
            let mut command = Command::new(control);
            command.args(["--insecure-plaintext=true", "--cluster-name", CLUSTER, "--data-dir"]).arg(&data);
            command.args([format!("--member-id={id}"), format!("--bootstrap={}", id == 1)]);
            command.args([format!("--api-listen={api}"), format!("--api-peers={}", api_peers.join(","))]);
            command.args([format!("--peer-listen={peer}"), format!("--peers={}", peers.join(","))]);
            command.arg(format!("--metrics-listen={metrics}"));
            drop(bound);
            let process = Some(start_listening(&mut command, &data.with_extension("log"), api)?);
            members.push(Member { id, api, metrics, process, peak_mib: 0.0, longest_turn_seconds: 0.0 });
        }
        Ok(Self { members, folder })
    }

    /// Addresses for clients and daemons.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.api.to_string()).collect()
    }

    /// Ends a member with SIGKILL. Its last sample stays.
    pub(super) fn kill(&mut self, id: u64) {
        self.members.iter_mut().filter(|member| member.id == id).for_each(|member| member.process = None);
    }

    /// Reads the peak memory and the longest turn of each running member.
    pub(super) fn sample(&mut self) -> Result<()> {
        for member in &mut self.members {
            let Some(process) = &member.process else { continue };
            let (_, metrics) = basalt_http::get(member.metrics, "/metrics")?;
            member.longest_turn_seconds = longest_turn(&metrics).context("a member shows no turns")?;
            member.peak_mib = memory_mib_of(&process.0.id().to_string(), "VmHWM:")?;
        }
        Ok(())
    }

    /// Lines of the samples. A member without a sample has no line.
    pub(super) fn lines(&self) -> Vec<Line> {
        let sampled = || self.members.iter().zip(MEMORY_LINES).filter(|(member, _)| member.peak_mib > 0.0);
        let longest = sampled().map(|(member, _)| member.longest_turn_seconds).reduce(f64::max);
        let turn = longest.map(|value| {
            let each = sampled().map(|(it, _)| format!("{:.0}", it.longest_turn_seconds * 1e3));
            let detail = format!("by member: {} ms", Vec::from_iter(each).join(", "));
            Line::below("members: CPU time of the longest turn", 100.0, value * 1e3, "ms", detail)
        });
        let memory = sampled().map(|(it, name)| Line::below(name, 2048.0, it.peak_mib, "MiB", String::new()));
        turn.into_iter().chain(memory).collect()
    }

    /// Last lines of the members' logs.
    pub(super) fn log_tails(&self) -> String {
        let mut tails = Vec::new();
        for Member { id, .. } in &self.members {
            let log =
                std::fs::read_to_string(self.folder.path().join(format!("{id}.log"))).unwrap_or_default();
            let skipped = log.lines().count().saturating_sub(LOG_TAIL_LINES);
            tails.extend(log.lines().skip(skipped).map(|line| format!("member {id}: {line}\n")));
        }
        tails.concat()
    }
}

/// Returns the CPU time of a member's longest turn, in seconds.
fn longest_turn(metrics: &str) -> Option<f64> {
    let mut lines = metrics.lines();
    lines.find_map(|line| line.strip_prefix("basalt_control_longest_turn_cpu_seconds ")?.parse().ok())
}
