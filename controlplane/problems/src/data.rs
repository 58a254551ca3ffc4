//! Findings of the control plane's volumes and snapshots.

use std::collections::HashSet;

use basalt_model::{
    Integrity, Placement, ProblemReason, Reason, Replication, Snapshot, Volume, VolumeHealth, VolumeState,
};
use jiff::Timestamp;

use crate::conditions::CONTROL_PLANE;
use crate::finding::id;
use crate::{Finding, Records, Severity, Source, Subject, nodes, phase};

/// Reasons that need a remedy of their own, even if a node or pool of the volume is away too.
static OWN: [ProblemReason; 5] = [
    ProblemReason::Daemon(Reason::Expended),
    ProblemReason::Daemon(Reason::Locked),
    ProblemReason::InSyncReplicasLost,
    ProblemReason::Purged,
    ProblemReason::SetUnverified,
];

/// Parts that a volume and a snapshot share.
struct Data<'a> {
    records: &'a Records<'a>,
    subject: Subject,
    state: &'a VolumeState,
    placement: &'a Placement,
    set: Option<&'a Replication>,
    created_at: basalt_model::Timestamp,
}

pub(crate) fn findings(records: &Records<'_>) -> Vec<Finding> {
    let mut all = Vec::new();
    for volume @ Volume { name, state, placement, replication, .. } in records.volumes {
        let (subject, set) = (Subject::new("volume", name), replication.as_ref());
        let data = Data { records, subject, state, placement, set, created_at: volume.created_at };
        all.extend(data.of_volume(volume));
        all.extend(data.damage(volume.integrity.as_ref()));
    }
    let volumes: HashSet<_> = records.volumes.iter().map(|volume| volume.id).collect();
    for snapshot @ Snapshot { name, state, placement, replication, .. } in records.snapshots {
        let (subject, set) = (Subject::new("snapshot", name), replication.as_ref());
        let data = Data { records, subject, state, placement, set, created_at: snapshot.created_at };
        all.extend(data.of_snapshot(snapshot));
        // The damage of a volume covers its snapshots.
        if !snapshot.is_going() && !volumes.contains(&snapshot.source) {
            all.extend(data.damage(snapshot.integrity.as_ref()));
        }
    }
    all.extend(delayed_replacements(records));
    all
}

/// Returns one finding for all replacements that an outage delays. The findings of the volumes are listed
/// below their nodes, whose remedy does not tell of the delay.
fn delayed_replacements(records: &Records<'_>) -> Option<Finding> {
    let volumes = records.volumes.iter().map(|volume| &volume.replication);
    let sets = volumes.chain(records.snapshots.iter().map(|snapshot| &snapshot.replication));
    let mut problems = sets.filter_map(|set| set.as_ref()?.misplaced.as_ref());
    Some(Finding::reported(
        &CONTROL_PLANE,
        problems.find(|problem| problem.reason == ProblemReason::ReplacementDelayed)?,
    ))
}

pub(crate) fn overdue_scrubs(records: &Records<'_>, now: Timestamp) -> Vec<Finding> {
    let now = basalt_model::Timestamp(u64::try_from(now.as_millisecond()).unwrap_or(0));
    let late = records.volumes.iter().filter(|it| it.integrity.as_ref().is_some_and(|it| it.is_overdue(now)));
    let message = "no scrub has ended for two intervals";
    late.map(|it| {
        Finding::worded(&Subject::new("volume", &it.name), "ScrubOverdue", message).of(Source::Other)
    })
    .collect()
}

impl Data<'_> {
    fn of_volume(&self, volume: &Volume) -> Vec<Finding> {
        let unapplied = volume.shortfall().map(|problem| {
            let pools =
                volume.placements().filter(|at| self.hindrance(at).is_none() || *at == self.placement);
            Finding::reported(&self.subject, problem)
                .because(pools.filter_map(|at| self.cause(at, problem.reason.as_str())))
        });
        match self.state {
            VolumeState::Degraded { .. } => self.of_state().into_iter().chain(unapplied).collect(),
            VolumeState::Released => Vec::from_iter(self.misplaced()),
            VolumeState::Online => {
                let cut = self.set.and_then(|set| set.cut_link.as_ref());
                let cut = cut.map(|problem| Finding::reported(&self.subject, problem));
                let all: Vec<_> = [unapplied, cut, self.misplaced()].into_iter().flatten().collect();
                let mut all = if all.is_empty() { Vec::from_iter(self.change(volume)) } else { all };
                all.extend(volume.node_problem.iter().map(|it| Finding::reported(&self.subject, it)));
                all
            }
            _ => Vec::from_iter(self.of_state()),
        }
    }

    fn of_snapshot(&self, snapshot: &Snapshot) -> Option<Finding> {
        // A standby fills imports all the time, and its Volume reports on them.
        if snapshot.import.is_some() && *self.state == VolumeState::Creating {
            return None;
        }
        let copying = || {
            let finding = Finding::worded(&self.subject, "Copying", &snapshot.copy_progress()?);
            Some(finding.stuck_if(self.set?.obstacle().is_some()).because(self.causes("")))
        };
        self.of_state().or_else(copying).or_else(|| self.misplaced())
    }

    fn of_state(&self) -> Option<Finding> {
        let phase = phase(self.state);
        match self.state {
            VolumeState::Online | VolumeState::Released => None,
            VolumeState::Creating | VolumeState::Deleting => {
                let why = self.hindrance(self.placement).map(|why| format!(": {why}")).unwrap_or_default();
                let details = format!("waiting for node {}{why}", self.placement.node);
                let created_at = Timestamp::from_millisecond(self.created_at.0.cast_signed()).ok();
                let finding = Finding::new(&self.subject, phase, &details).stuck_if(!why.is_empty());
                let since = created_at.filter(|_| *self.state == VolumeState::Creating);
                Some(finding.begun_at(since).because(self.causes(phase)))
            }
            VolumeState::Degraded { reason, message }
            | VolumeState::Unavailable { reason, message }
            | VolumeState::Faulted { reason, message } => {
                let mut finding =
                    Finding::worded(&self.subject, reason.as_str(), &format!("{phase}: {reason}: {message}"));
                if !self.state.is_served() && *reason != Reason::Expended {
                    finding.severity = Severity::Critical;
                }
                Some(if OWN.contains(reason) {
                    finding
                } else {
                    finding.because(self.causes(reason.as_str()))
                })
            }
        }
    }

    /// Describes a change of a served volume that is not in effect yet.
    fn change(&self, volume: &Volume) -> Option<Finding> {
        let (seen, subject) = (volume.observed.as_ref()?, &self.subject);
        let socket = volume.sockets.iter().find_map(|(node, socket)| Some((node, socket.problem.as_ref()?)));
        if let Some((node, problem)) = socket {
            let message = format!("socket on node {node}: {}: {}", problem.reason, problem.message);
            let cause = id(&Subject::new("node", node), problem.reason.as_str());
            Some(Finding::worded(subject, problem.reason.as_str(), &message).because([cause]))
        } else if let Some(attachment) = volume.attachments.detaching.first() {
            Some(Finding::new(subject, "Detaching", &format!("node {} still has access", attachment.node)))
        } else if let Some(attachment) = volume.attachments.attaching.first() {
            Some(Finding::new(subject, "Attaching", &format!("node {} has no access yet", attachment.node)))
        } else {
            let is_behind = seen.size < volume.size || seen.generation < volume.generation;
            is_behind.then(|| Finding::new(subject, "Applying", "its last change is not in effect yet"))
        }
    }

    /// Describes blocks that are bad, lost or in conflict.
    fn damage(&self, integrity: Option<&Integrity>) -> Option<Finding> {
        Some(Finding::reported(&self.subject, &integrity?.problem()?))
    }

    /// Describes replicas that are not where they should be.
    fn misplaced(&self) -> Option<Finding> {
        let problem = self.set?.misplaced.as_ref();
        let finding = match problem {
            Some(problem) => Finding::reported(&self.subject, problem),
            None => Finding::worded(&self.subject, "ReplicaUnavailable", &self.set?.obstacle()?),
        };
        let lacks_pool = problem.is_some_and(|problem| problem.reason == ProblemReason::NoPoolFits);
        let drains = if lacks_pool { self.blocked_drains() } else { Vec::new() };
        Some(finding.because(self.causes("")).because(drains))
    }

    /// Returns the ids of the findings of the drains that wait for one of its replicas to move.
    fn blocked_drains(&self) -> Vec<String> {
        let is_drained =
            |at: &&Placement| self.records.node(&at.node).is_some_and(|node| node.is_drained(&at.pool));
        let placements = self.set.into_iter().flat_map(|set| &set.replicas).map(|it| &it.placement);
        placements.filter(is_drained).map(|at| id(&Subject::new("node", &at.node), "DrainBlocked")).collect()
    }

    /// Returns the possible causes of the replicas that do not serve. `reason` is that of a single one.
    fn causes(&self, reason: &str) -> Vec<String> {
        let Some(set) = self.set else { return Vec::from_iter(self.cause(self.placement, reason)) };
        let causes = set.replicas.iter().filter_map(|replica| match &replica.health {
            VolumeHealth::Unavailable { reason, .. } | VolumeHealth::Faulted { reason, .. } => {
                self.cause(&replica.placement, reason.as_str())
            }
            VolumeHealth::Creating | VolumeHealth::Online => None,
        });
        causes.collect()
    }

    fn cause(&self, at: &Placement, reason: &str) -> Option<String> {
        Some(nodes::cause(self.records.node(&at.node)?, &at.pool, reason))
    }

    fn hindrance(&self, at: &Placement) -> Option<String> {
        self.records.node(&at.node)?.hindrance(&at.pool)
    }
}
