//! Kubernetes events, emitted once when a condition changes.

use basalt_crds::Condition;
use basalt_crds::backup::READY_WITH_HOLES;

use crate::ownership_reasons::EARLIER_DATA;
use crate::replicas::{PLACED, REACHED};
use crate::storage_node_status::{DISKS_SOUND, DRAINED};
use crate::volume_status::REFUSED_HOST;
use crate::{drivers, iscsi, rdma, sockets};

/// Kubernetes event about an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Normal, or a warning that somebody should look.
    pub kind: EventKind,
    /// One CamelCase word.
    pub reason: String,
    /// Human-readable message.
    pub note: String,
}

/// Type of an event, as Kubernetes has it: a warning asks somebody to look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Information: all is as it should be.
    Normal,
    /// Not as it should be.
    Warning,
}

/// Reasons with which a condition that is not `True` is nothing to worry about. A rebuild also fills new
/// replicas; if a failure has caused it, that failure has a warning of its own. So has a replica that cannot
/// be placed, in the condition `Placed`. A volume that has an object is `NotServed` only until its node has
/// learnt of the adoption or the revert.
const TRANSIENT: [&str; 16] = [
    "NotServed",
    "ReplicaMissing",
    "Rebuilding",
    "RebuildQueued",
    "FailingOver",
    "Draining",
    "Pending",
    "Creating",
    "Applying",
    "Deleting",
    "Released",
    "InTrash",
    "Returning",
    "NeverConnected",
    "PoolPending",
    "WaitingForPool",
];
/// Reasons that emit no event. The first concerns the whole cluster, and shows in a metric and in readiness.
/// The second is over in a moment. The condition `Redundant` reports the third with its cause.
const QUIET: [&str; 3] = ["ControlPlaneUnreachable", "Applying", "Degraded"];
/// The conditions that people wait for.
const MAIN: [&str; 3] = ["Ready", DRAINED, sockets::READY];
/// Conditions that emit an event only when a problem begins or ends.
const SECONDARY: [&str; 7] =
    ["Synced", DISKS_SOUND, PLACED, REACHED, drivers::READY, rdma::READY, iscsi::READY];
/// The condition of a warning that holds while it is `False`; when it does not, that is the normal case.
const ADVISORY: &str = "AccessRestricted";

/// The events for the step from the conditions `old` to `new`. The same step gives the same events; no step,
/// none.
pub(crate) fn of_transition(old: &[Condition], new: &[Condition]) -> Vec<Event> {
    let mut events: Vec<Event> = Vec::new();
    for condition in new {
        let before = old.iter().find(|old| old.type_ == condition.type_);
        let told =
            events.iter().any(|event| event.reason == condition.reason && event.note == condition.message);
        if told || !needs_event(before, condition) {
            continue;
        }
        let is_impaired = [basalt_model::Reason::OutOfSpace.as_str(), READY_WITH_HOLES]
            .contains(&condition.reason.as_str());
        let expected = holds(condition) && !is_notice(condition) && !is_impaired;
        let fine = expected || is_transient(condition);
        events.push(Event {
            kind: if fine { EventKind::Normal } else { EventKind::Warning },
            reason: condition.reason.clone(),
            note: condition.message.clone(),
        });
    }
    events
}

fn needs_event(before: Option<&Condition>, now: &Condition) -> bool {
    if is_notice(now) {
        return before.is_none_or(|old| old.message != now.message);
    }
    if let Some(old) = before.filter(|old| old.status == now.status && old.reason == now.reason) {
        // A new message for the same reason emits an event only after the spec has changed, because numbers
        // in messages change all the time.
        let answers_a_change = old.observed_generation != now.observed_generation && !holds(now);
        return answers_a_change && old.message != now.message && !QUIET.contains(&now.reason.as_str());
    }
    if QUIET.contains(&now.reason.as_str()) || (holds(now) && now.type_ == ADVISORY) {
        return false;
    }
    let was_wrong = before.is_some_and(|old| !holds(old) && !is_transient(old));
    !holds(now)
        || MAIN.contains(&now.type_.as_str())
        || (SECONDARY.contains(&now.type_.as_str()) && was_wrong)
}

/// A condition that is there only while somebody should read its message, and emits an event whenever that
/// changes.
fn is_notice(condition: &Condition) -> bool {
    [EARLIER_DATA, REFUSED_HOST].contains(&condition.type_.as_str())
}

fn is_transient(condition: &Condition) -> bool {
    TRANSIENT.iter().chain(&crate::backup::NORMAL_REASONS).any(|reason| *reason == condition.reason)
}

fn holds(condition: &Condition) -> bool {
    condition.status == "True"
}

#[cfg(test)]
mod tests {
    use basalt_crds::{Conditions, Status};
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    fn conditions(all: &[(&str, Status, &str)]) -> Vec<Condition> {
        let mut conditions = Conditions::new(&[], 1, Timestamp::UNIX_EPOCH);
        for (type_, status, reason) in all {
            conditions.set(type_, *status, reason, "words");
        }
        conditions.finish()
    }

    fn kinds(old: &[Condition], new: &[Condition]) -> Vec<(EventKind, String)> {
        of_transition(old, new).into_iter().map(|event| (event.kind, event.reason)).collect()
    }

    #[test]
    fn told_once_and_in_the_right_tone() {
        let creating =
            conditions(&[("Synced", Status::True, "Synced"), ("Ready", Status::False, "Creating")]);
        let online = conditions(&[("Synced", Status::True, "Synced"), ("Ready", Status::True, "Online")]);
        let lost =
            conditions(&[("Synced", Status::True, "Synced"), ("Ready", Status::False, "NodeNotConnected")]);
        assert_eq!(kinds(&[], &creating), [(EventKind::Normal, "Creating".to_owned())]);
        assert_eq!(kinds(&creating, &creating), []);
        assert_eq!(kinds(&creating, &online), [(EventKind::Normal, "Online".to_owned())]);
        assert_eq!(kinds(&online, &lost), [(EventKind::Warning, "NodeNotConnected".to_owned())]);
        let returning =
            conditions(&[("Synced", Status::False, "Applying"), ("Ready", Status::False, "Returning")]);
        assert_eq!(kinds(&[], &returning), [(EventKind::Normal, "Returning".to_owned())]);
    }

    #[test]
    fn one_cause_in_two_conditions_is_one_event() {
        let refused = conditions(&[("Synced", Status::False, "NoRoom"), ("Ready", Status::False, "NoRoom")]);
        assert_eq!(kinds(&[], &refused), [(EventKind::Warning, "NoRoom".to_owned())]);
    }

    #[test]
    fn another_refusal_of_another_wish_is_another_event() {
        let refused = |generation, message: &str| {
            let mut conditions = Conditions::new(&[], generation, Timestamp::UNIX_EPOCH);
            conditions.set("Synced", Status::False, "NoRoom", message);
            conditions.finish()
        };
        let first = refused(1, "1 TiB is missing");
        assert_eq!(kinds(&first, &refused(1, "2 TiB are missing")), []);
        assert_eq!(kinds(&first, &refused(2, "1 TiB is missing")), []);
        let told = of_transition(&first, &refused(2, "3 TiB are missing"));
        assert_eq!(told.iter().map(|event| event.note.as_str()).collect::<Vec<_>>(), ["3 TiB are missing"]);
    }

    #[test]
    fn what_concerns_the_whole_cluster_is_not_told_by_every_object() {
        let away = conditions(&[("Ready", Status::Unknown, "ControlPlaneUnreachable")]);
        assert_eq!(kinds(&[], &away), []);
    }
}
