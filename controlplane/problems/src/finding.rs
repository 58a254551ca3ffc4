//! One problem, with its severity and remedy.

use std::collections::BTreeSet;

use basalt_model::Problem;
use jiff::Timestamp;

use crate::Subject;
use crate::manual::{self, Advice};
use crate::words::{joined, printable};

/// Reasons with which I/O waits, fails or may return wrong data, or with which no request is carried out.
const CRITICAL: [&str; 16] = [
    "BelowMinInSync",
    "BlocksLost",
    "CacheLost",
    "ControlPlaneUnreachable",
    "Full",
    "HostCutOff",
    "KeyUnavailable",
    "MountFailed",
    "NoRecord",
    "NotRestored",
    "OperatorDown",
    "OutOfSpace",
    "ReleasedNodeNeeded",
    "ReplicasDiffer",
    "ShareDown",
    "VolumeGone",
];
/// Reasons of operations that end within moments, and so can be stuck.
const BRIEF: [&str; 8] =
    ["Applying", "Attaching", "Creating", "Deleting", "Detaching", "Pending", "PoolPending", "Returning"];
/// Reasons of operations that take as long as their data or their pods need.
const LONG: [&str; 13] = [
    "Copying",
    "Deciding",
    "Draining",
    "Evicting",
    "MovingTargets",
    "Promoting",
    "Queued",
    "Rebalancing",
    "Restored",
    "Restoring",
    "Sending",
    "UpgradeStep",
    "Upgrading",
];

/// Severity of a finding, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// I/O waits or fails, data is at risk, or nothing is carried out.
    Critical,
    /// I/O goes on, and something does not get what it asks for.
    Warning,
    /// Unfinished operation.
    Progress,
}

/// Origin of a finding. The JSON of `status` has a list of lines for each of the first three.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// State of the control plane. Maintenance waits until none is left.
    Records,
    /// Schedule.
    Schedule,
    /// BackupTarget, Backup, restore or GroupSnapshot.
    Backup,
    /// Any other.
    Other,
}

/// One problem or unfinished operation. Its texts have no control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Severity, which includes that of its effects.
    pub severity: Severity,
    /// Meaning and remedy.
    pub advice: Advice,
    /// Thing with the problem, such as `node n1, pool fast`.
    pub subject: Subject,
    /// Details, which mostly begin with the reason.
    pub message: String,
    /// Word of docs/reference/reasons.md.
    pub reason: String,
    /// Origin.
    pub source: Source,
    /// Findings that this one causes: those of volumes, then the others, each with the worst first.
    pub affects: Vec<Finding>,
    /// Ids of the findings that explain this one, if they exist.
    pub(crate) causes: BTreeSet<String>,
    /// Start of a brief operation.
    pub(crate) since: Option<Timestamp>,
}

impl Severity {
    /// Returns its word in JSON and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Progress => "progress",
        }
    }
}

impl Finding {
    /// Returns a finding of the control plane whose message is `REASON: DETAILS`.
    pub fn new(subject: &Subject, reason: &str, details: &str) -> Self {
        Self::worded(subject, reason, &format!("{reason}: {details}"))
    }

    /// Returns the kind and name of the object with the problem.
    pub fn object(&self) -> (&str, &str) {
        self.subject.object()
    }

    /// Returns true if it is about this object, or affects it. A restore is a part of its volume.
    pub fn concerns(&self, kind: &str, name: &str) -> bool {
        self.object() == (kind, name)
            || (kind == "volume" && self.object() == ("restore", name))
            || self.affects.iter().any(|effect| effect.concerns(kind, name))
    }

    /// Returns its line in `status`. Scripts read these lines.
    pub fn line(&self) -> String {
        format!("{}{}", self.subject, self.predicate())
    }

    /// Returns the lines of these findings. Those with the same message share one, except for members.
    pub fn lines(all: &[&Self]) -> Vec<String> {
        // The message of a member has a verb in the singular.
        joined(all.iter().map(|it| match it.object().0 {
            "member" => (String::new(), it.line()),
            _ => (it.subject.to_string(), it.predicate()),
        }))
    }

    /// Returns true for an operation that should have ended, or that is held up.
    pub fn is_stuck(&self) -> bool {
        self.advice == manual::STUCK
    }

    pub(crate) fn reported(subject: &Subject, problem: &Problem) -> Self {
        Self::new(subject, problem.reason.as_str(), &problem.message)
    }

    pub(crate) fn worded(subject: &Subject, reason: &str, message: &str) -> Self {
        let (severity, advice) = match reason {
            _ if is_progress(reason) => (Severity::Progress, manual::WAIT),
            _ if CRITICAL.contains(&reason) => (Severity::Critical, manual::advice(subject, reason)),
            _ => (Severity::Warning, manual::advice(subject, reason)),
        };
        // The reason becomes the label of a metric.
        let is_word = !reason.is_empty() && reason.chars().all(|letter| letter.is_ascii_alphanumeric());
        Self {
            severity,
            advice,
            subject: subject.clone(),
            message: printable(message),
            reason: if is_word { reason } else { "Problem" }.to_owned(),
            source: Source::Records,
            affects: Vec::new(),
            causes: BTreeSet::new(),
            since: None,
        }
    }

    pub(crate) fn of(self, source: Source) -> Self {
        Self { source, ..self }
    }

    pub(crate) fn because(mut self, causes: impl IntoIterator<Item = String>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub(crate) fn begun_at(self, at: Option<Timestamp>) -> Self {
        Self { since: at.filter(|_| BRIEF.contains(&&*self.reason)), ..self }
    }

    pub(crate) fn stuck_if(mut self, is_stuck: bool) -> Self {
        if is_stuck {
            self.mark_stuck();
        }
        self
    }

    pub(crate) fn mark_stuck(&mut self) {
        (self.severity, self.advice) = (self.severity.min(Severity::Warning), manual::STUCK);
    }

    /// Returns the name by which effects refer to it. Volumes know their pool, and not its disks.
    pub(crate) fn id(&self) -> String {
        match &self.subject {
            Subject::Disk { node, pool, .. } => id(&Subject::pool(node, pool), &self.reason),
            subject => id(subject, &self.reason),
        }
    }

    /// Returns the part of its line that follows the subject.
    fn predicate(&self) -> String {
        let colon = if self.object().0 == "member" { "" } else { ":" };
        format!("{colon} {}", self.message)
    }
}

pub(crate) fn id(subject: &Subject, reason: &str) -> String {
    format!("{subject}: {reason}")
}

pub(crate) fn is_progress(reason: &str) -> bool {
    BRIEF.contains(&reason) || LONG.contains(&reason)
}
