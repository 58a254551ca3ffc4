//! Entries of `status`, each under the check that it belongs to.

use std::cmp::Reverse;

use basalt_model::Problem;
use basalt_problems::{Finding, Object, Observed, Source, Subject, plain};
use serde_json::json;

use super::storage::with_claim;
use super::{Facts, Findings, Severity};

/// Reasons with which a pool still serves.
const SERVING: [&str; 6] =
    ["CacheOffline", "DiskNotAdded", "Evacuated", "Evacuating", "EvacuationBlocked", "EvacuationHeld"];

/// Returns the entries, without work in progress.
pub(super) fn of(facts: &Facts) -> Vec<Finding> {
    let objects = facts.objects.iter().flatten().filter(|_| !facts.is_before_install);
    let objects: Vec<_> = objects.map(|(kind, object)| Object::of(kind, &json!(object))).collect();
    let observed = Observed {
        records: facts.control.as_ref().map(|control| control.records()),
        space: facts.control.iter().flat_map(|control| &control.space).collect(),
        objects: objects.iter().collect(),
        has_targets: facts.has_targets,
        claims: facts.claims.pairs().filter(|_| facts.has_volumes).collect(),
        lease: facts.operator_lease,
        stuck_since: facts.stuck_since,
        ..Observed::now()
    };
    observed.findings().into_iter().filter(|it| it.severity != basalt_problems::Severity::Progress).collect()
}

/// Adds the entries of one check. Returns true if the check has run thereby.
pub(super) fn add(facts: &Facts, entries: &[Finding], name: &str, findings: &mut Findings) -> bool {
    for entry in entries.iter().filter(|entry| check(entry) == name) {
        let (subject, message) = match entry.object().0 {
            "member" => ("the control plane".to_owned(), entry.line()),
            "cluster" => ("the StorageCluster".to_owned(), entry.message.clone()),
            _ => (with_claim(facts, &entry.subject), entry.message.clone()),
        };
        let remedy = if entry.advice.remedy.is_empty() { entry.advice.meaning } else { entry.advice.remedy };
        let key = (Reverse(severity(entry)), message, plain(remedy));
        let effects = entry.affects.iter().map(|effect| with_claim(facts, &effect.subject));
        findings.affects.entry(key.clone()).or_default().extend(effects);
        findings.subjects.entry(key).or_default().insert(subject);
    }
    let is_covered = facts.control.is_some() && ["health", "modules", "work", "zones"].contains(&name);
    is_covered || !findings.subjects.is_empty()
}

fn check(entry: &Finding) -> &'static str {
    match &*entry.reason {
        "Full" | "NearFull" | "NoPoolFits" | "OutOfSpace" => "room",
        "MountFailed" => "health",
        "NodeShared" | "NotLocal" | "ZoneShared" => "zones",
        "ListenFailed" | "Incomplete" => "ports",
        "DrainBlocked" | "KeyStuck" | "ReplacementBlocked" => "work",
        "NoRecord" | "OperatorDown" | "ScrubOverdue" | "ShareDown" | "ShareImpaired" | "VolumeGone" => {
            "health"
        }
        _ if is_about_rdma(entry) => "modules",
        _ if entry.object().0 == "cluster" => "health",
        _ if matches!(entry.subject, Subject::Drain(_)) => "work",
        _ if entry.is_stuck() || entry.source != Source::Records => "work",
        _ => "health",
    }
}

fn is_about_rdma(entry: &Finding) -> bool {
    Problem { reason: entry.reason.as_str().into(), message: String::new() }.is_about_rdma()
}

/// A part of the cluster that is out of service is an error, even while all volumes are served.
fn severity(entry: &Finding) -> Severity {
    let is_part = matches!(entry.object().0, "cluster" | "member" | "node") && check(entry) == "health";
    let serves = SERVING.contains(&entry.reason.as_str());
    let is_critical = entry.severity == basalt_problems::Severity::Critical || entry.reason == "ListenFailed";
    if is_critical || (is_part && !serves) { Severity::Error } else { Severity::Warning }
}
