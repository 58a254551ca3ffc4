//! Problems of a cluster: the one source of `status`, `doctor`, the web page and the alert
//! (docs/operate/diagnosis.md).
//!
//! The control plane's [`Records`] and Kubernetes' [`Object`]s each give findings, and either may be absent.
//! A finding that another one explains becomes an effect of that one. The remedies are read from
//! docs/reference/reasons.md. The crate changes nothing, and takes objects as JSON, so it needs no client of
//! Kubernetes.
//!
//! Begin with [`Observed::findings`].

mod conditions;
mod data;
mod fillers;
mod finding;
mod manual;
mod nodes;
mod object;
mod operations;
mod owners;
mod records;
mod references;
mod share;
mod subject;
#[cfg(test)]
mod tests;
mod words;

use std::collections::{BTreeMap, HashMap, HashSet};

use basalt_model::{RunningTime, SpaceUse};
use basalt_telemetry::Exposition;
use jiff::Timestamp;

pub use finding::{Finding, Severity, Source};
pub use manual::Advice;
pub use nodes::node_phase;
pub use object::{KINDS, LEASE_LABEL, Lease, Object};
pub use operations::{of_cordon, of_key, of_rebalance, read_members, read_operations};
pub use owners::{Owner, Owners};
pub use records::Records;
pub use share::Share;
pub use subject::Subject;
pub use words::{by_cause, checksum_state, phase, plain, printable, relative, scrub_schedule, some_of};

/// Default age at which unfinished work counts as stuck.
pub const STUCK_AFTER: RunningTime = RunningTime(5 * 60_000);

/// All that is known of a cluster.
#[derive(Debug)]
pub struct Observed<'a> {
    /// State of the control plane; `None` if it was not read.
    pub records: Option<Records<'a>>,
    /// Measurements of space, from which a full pool names who fills it; may be empty.
    pub space: Vec<&'a SpaceUse>,
    /// Error of the last request to the control plane.
    pub outage: Option<&'a str>,
    /// Objects of the [`KINDS`].
    pub objects: Vec<&'a Object>,
    /// True if `objects` has all BackupTargets, so that a missing one is a finding.
    pub has_targets: bool,
    /// Bound claims, as the name of the volume and `NAMESPACE/CLAIM`. Empty unless `objects` has all Volumes.
    pub claims: Vec<(&'a str, &'a str)>,
    /// Lease of the operator; `None` if it is not known.
    pub lease: Option<Lease>,
    /// Wall clock.
    pub now: Timestamp,
    /// Work that began at this time or earlier is stuck.
    pub stuck_since: Timestamp,
}

/// Numbers of problems by severity and reason.
#[derive(Debug)]
pub struct Counts(BTreeMap<(Severity, String), u32>);

impl Observed<'_> {
    /// Returns an empty observation with this machine's time.
    pub fn now() -> Self {
        let elapsed = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self::at(Timestamp::from_millisecond(elapsed.as_millis().try_into().unwrap_or(0)).unwrap_or_default())
    }

    /// Returns an empty observation at this time.
    pub fn at(now: Timestamp) -> Self {
        let since = now.as_millisecond().saturating_sub_unsigned(STUCK_AFTER.0);
        let stuck_since = Timestamp::from_millisecond(since).unwrap_or_default();
        let (objects, claims) = (Vec::new(), Vec::new());
        Self {
            records: None,
            space: Vec::new(),
            outage: None,
            objects,
            claims,
            has_targets: false,
            lease: None,
            now,
            stuck_since,
        }
    }

    /// Returns one entry for each cause, the worst first. Those with the same advice are neighbours.
    pub fn findings(&self) -> Vec<Finding> {
        fold(self.unfolded())
    }

    /// Returns causes and effects side by side.
    pub fn unfolded(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        if let Some(records) = &self.records {
            all.extend(records.findings());
            fillers::name(records, &self.space, &mut all);
            all.extend(data::overdue_scrubs(records, self.now));
        }
        all.extend(self.outage.map(|error| {
            Finding::new(&conditions::CONTROL_PLANE, conditions::UNREACHABLE, error).of(Source::Other)
        }));
        all.extend(self.lease.and_then(|lease| lease.finding(self.now)));
        conditions::add(self, &mut all);
        all.extend(references::claims_without_volumes(self));
        references::add_missing_causes(self, &mut all);
        for finding in all.iter_mut().filter(|it| it.since.is_some_and(|since| since <= self.stuck_since)) {
            finding.mark_stuck();
        }
        all
    }
}

impl Counts {
    /// Counts the entries that are not work in progress.
    pub fn of(findings: &[Finding]) -> Self {
        // A healthy cluster has the metric too.
        let mut counts = BTreeMap::from([((Severity::Warning, String::new()), 0)]);
        for finding in findings.iter().filter(|it| it.severity != Severity::Progress) {
            *counts.entry((finding.severity, finding.reason.clone())).or_default() += 1;
        }
        Self(counts)
    }

    /// Adds the metric of the alert.
    pub fn expose(&self, exposition: &mut Exposition) {
        let mut family = exposition.family("basalt_problems", "Problems by severity and reason");
        for ((severity, reason), count) in &self.0 {
            family.sample(&[("severity", severity.as_str()), ("reason", reason)], (*count).into());
        }
    }
}

/// Moves each finding below those that cause it, directly or through one other. A cause is as severe as its
/// worst effect. A finding without such a cause stays an entry.
fn fold(all: Vec<Finding>) -> Vec<Finding> {
    let present: HashSet<_> = all.iter().map(Finding::id).collect();
    let (effects, mut entries): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| it.causes.iter().any(|cause| present.contains(cause)));
    let index: HashMap<_, _> = entries.iter().enumerate().rev().map(|(at, it)| (it.id(), at)).collect();
    let deeper: HashMap<_, _> = effects.iter().map(|it| (it.id(), it.causes.clone())).collect();
    for effect in effects {
        let indirect = effect.causes.iter().filter_map(|cause| deeper.get(cause)).flatten();
        let causes: HashSet<_> =
            effect.causes.iter().chain(indirect).filter_map(|cause| index.get(cause)).collect();
        for at in &causes {
            let cause = &mut entries[**at];
            cause.severity = cause.severity.min(effect.severity);
            cause.affects.push(effect.clone());
        }
        entries.extend(causes.is_empty().then_some(effect));
    }
    for entry in &mut entries {
        entry.affects.sort();
        entry.affects.sort_by_key(|effect| effect.object().0 != "volume");
    }
    entries.sort();
    entries
}
