//! Problems with their severity and remedy.
//!
//! The lines are those of `kubectl basalt status`, and the false conditions of objects. The remedies come
//! from the tables of docs/reference/reasons.md, so the page and the manual cannot disagree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use k8s_openapi::jiff::Timestamp;

use crate::Activity;
use crate::monitor::State;

/// Meaning and remedy of each reason.
static REASONS: LazyLock<BTreeMap<&str, Advice>> =
    LazyLock::new(|| parse_reasons(include_str!("../../../docs/reference/reasons.md")));

/// Reasons of the lines that name none, by a part of their text.
const IMPLIED: [(&str, &str); 4] = [
    ("its daemon is not connected", "NodeNotConnected"),
    ("its daemon has never connected", "NeverConnected"),
    ("its disks were declared lost", "Abandoned"),
    ("being copied to", "Creating"),
];
/// Phases and reasons with which I/O waits, fails or may return wrong data.
const CRITICAL: [&str; 8] = [
    "BlocksLost",
    "ReplicasDiffer",
    "CacheLost",
    "Unavailable",
    "Faulted",
    "Full",
    "OutOfSpace",
    "HostCutOff",
];
/// Reasons of operations that end by themselves.
const PASSING: [&str; 12] = [
    "Deciding",
    "MovingTargets",
    "Evicting",
    "Creating",
    "Deleting",
    "Applying",
    "Attaching",
    "Detaching",
    "Draining",
    "PoolPending",
    "Installing",
    "Upgrading",
];

const WAIT: Advice = Advice { meaning: "An operation is in progress.", remedy: "Wait." };
const MEMBER: Advice = Advice {
    meaning: "A member of the control plane is missing.",
    remedy: "Read its log and bring it back, or replace it. `kubectl basalt members` lists all members.",
};
const OUTAGE: Advice = Advice {
    meaning: "The control plane does not answer.",
    remedy: "Check the connection to the cluster, and that most members run. Served volumes keep their I/O, but \
             nothing fails over.",
};
const OTHER: Advice = Advice {
    meaning: "Something needs attention.",
    remedy: "Follow the message. The runbooks begin in docs/operate/troubleshooting.md.",
};

/// Severity of a finding, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// I/O waits or fails, or nothing can be known.
    Critical,
    /// I/O goes on, with less redundancy or room.
    Warning,
    /// Unfinished operation.
    Progress,
}

/// One problem.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) advice: Advice,
    /// Object with the problem, such as `node n1, pool fast`.
    pub(crate) subject: String,
    pub(crate) message: String,
}

/// Explanation of a reason, in Markdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Advice {
    pub(crate) meaning: &'static str,
    pub(crate) remedy: &'static str,
}

impl Finding {
    /// Returns the kind and name of the object with the problem.
    pub(crate) fn object(&self) -> (&str, &str) {
        let mut words = self.subject.trim_start_matches("drain of ").split([' ', ',']);
        (words.next().unwrap_or_default(), words.next().unwrap_or_default())
    }

    fn parse(line: &str) -> Self {
        if let Some((id, message)) = line.strip_prefix("member ").and_then(|rest| rest.split_once(' ')) {
            let (subject, message) = (format!("member {}", id.trim_end_matches(':')), message.to_owned());
            return Self { severity: Severity::Warning, advice: MEMBER, subject, message };
        }
        let (subject, message) = line.split_once(": ").unwrap_or(("cluster", line));
        let is_reason = |part: &&str| {
            part.starts_with(|first: char| first.is_ascii_uppercase())
                && part.chars().all(|letter| letter.is_ascii_alphanumeric())
        };
        let mut reasons: Vec<&str> = message.split(": ").filter(is_reason).collect();
        if reasons.is_empty() {
            reasons.extend(
                IMPLIED.iter().filter(|(words, _)| message.contains(words)).map(|(_, reason)| reason),
            );
        }
        // A cause after the colon, as in "Creating: waiting for node n1: ...", means that waiting may not
        // help.
        let is_hindered = message.split_once("waiting for node").is_some_and(|(_, rest)| rest.contains(": "))
            || message.contains(" waits: ");
        let (severity, advice) = if subject.starts_with("schedule ") {
            // Further reasons belong to a volume, which has a finding of its own.
            reasons.truncate(1);
            (Severity::Warning, known(&reasons))
        } else if reasons.iter().any(|reason| CRITICAL.contains(reason)) {
            (Severity::Critical, known(&reasons))
        } else if is_hindered {
            (Severity::Warning, OTHER)
        } else if subject == "rebalance" || reasons.first().is_some_and(|reason| PASSING.contains(reason)) {
            (Severity::Progress, WAIT)
        } else {
            (Severity::Warning, known(&reasons))
        };
        Self { severity, advice, subject: subject.to_owned(), message: message.to_owned() }
    }
}

/// Returns all findings, the worst first. Those with the same advice are neighbours.
pub(crate) fn of(state: &State) -> Vec<Finding> {
    let (records, members) = (&state.records, state.summary.as_ref().map_or(&[][..], |it| &it.members));
    let lines =
        (state.diagnosis.problems)(members, &records.nodes, &records.volumes.items, &records.snapshots.items);
    let refusals = state.objects.refusals.iter().flat_map(|index| index.all());
    let operations = state.summary.iter().flat_map(|summary| &summary.operations);
    let mut findings: BTreeSet<Finding> =
        lines.iter().chain(operations).map(|line| Finding::parse(line)).collect();
    // A condition may repeat what the control plane has said.
    let said: BTreeSet<_> = findings.iter().map(|finding| (finding.object(), finding.advice)).collect();
    let refusals = refusals.map(|line| Finding::parse(line));
    let refusals: Vec<_> = refusals.filter(|it| !said.contains(&(it.object(), it.advice))).collect();
    findings.extend(refusals);
    let schedules = state.objects.schedules.all().flat_map(|schedule| schedule.problems(Timestamp::now()));
    findings.extend(schedules.map(|line| Finding::parse(&line)));
    let activities: Vec<_> = state.objects.activities.iter().flat_map(|index| index.all()).collect();
    let activities = Activity::problems(&activities, Timestamp::now());
    findings.extend(
        activities.iter().map(|line| Finding { severity: Severity::Warning, ..Finding::parse(line) }),
    );
    findings.extend(state.outage.iter().map(|error| Finding {
        severity: Severity::Critical,
        advice: OUTAGE,
        subject: "cluster".to_owned(),
        message: error.clone(),
    }));
    findings.into_iter().collect()
}

/// Returns the advice for the most specific reason that has one.
fn known(reasons: &[&str]) -> Advice {
    reasons.iter().rev().find_map(|reason| REASONS.get(reason).copied()).unwrap_or(OTHER)
}

/// Reads the rows that have reasons, a meaning and a remedy. The first row of a reason counts.
fn parse_reasons(page: &'static str) -> BTreeMap<&'static str, Advice> {
    let mut reasons = BTreeMap::new();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        if let [names, meaning, remedy] = cells[..] {
            for name in names.split(", ") {
                reasons.entry(name.trim_matches('`')).or_insert(Advice { meaning, remedy });
            }
        }
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gets_a_severity_and_the_remedy_of_the_manual() {
        use Severity::{Critical, Progress, Warning};
        for (line, severity, remedy, object) in [
            ("node n1: its daemon is not connected", Warning, "Bring it back", ("node", "n1")),
            ("node n1, pool p: NearFull: 87% is used", Warning, "add a disk", ("node", "n1")),
            ("node n1, pool p: Full: 95% is used", Critical, "add a disk", ("node", "n1")),
            ("node n1, pool p: CacheLost: gone", Critical, "abandon the pool", ("node", "n1")),
            ("volume v: Degraded: RebuildQueued: 1 of 2", Warning, "rebuildsPerNode", ("volume", "v")),
            ("volume v: Faulted: InSyncReplicasLost: gone", Critical, "volume recover", ("volume", "v")),
            ("volume v: Creating: waiting for node n1", Progress, "Wait", ("volume", "v")),
            ("volume v: Creating: waiting for node n1: it is away", Warning, "Follow", ("volume", "v")),
            ("member 2 does not answer the leader at a:1", Warning, "basalt members", ("member", "2")),
            ("drain of node n1: MovingTargets: 2 left", Progress, "Wait", ("node", "n1")),
            ("rebalance: Running: 1 of 2 moves done", Progress, "Wait", ("rebalance", "")),
            ("volume v: BlocksLost: 1 block", Critical, "backup", ("volume", "v")),
            ("something new", Warning, "Follow the message", ("cluster", "")),
        ] {
            let finding = Finding::parse(line);
            assert_eq!((finding.severity, finding.object()), (severity, object), "{line}");
            assert!(finding.advice.remedy.contains(remedy), "{line}: {finding:?}");
        }
    }
}
