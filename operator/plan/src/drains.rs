//! Decisions about one node's guard against `kubectl drain` (docs/internals/drains.md).

use basalt_model::{Cordon, CordonPhase, CordonRequest, DrainPolicy, ProblemReason};

use crate::{Event, EventKind};

/// State of a guard pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// No pod, or one that has ended.
    Absent,
    /// Pod that was created a moment ago.
    Starting,
    /// Pod that should be running by now.
    Stuck,
    /// Running pod: the only kind that a budget protects.
    Running,
}

/// Removal of a node's machine by an autoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The Node's annotations forbid it.
    Forbidden,
    /// An annotation allows it.
    Allowed,
    /// The Node has an autoscaler's taint.
    Begun,
}

/// State of a node that runs a daemon or a member.
#[derive(Clone, Debug)]
pub struct Observed<'a> {
    /// True if the Node is cordoned.
    pub cordoned: bool,
    /// Removal of its machine.
    pub removal: Removal,
    /// State of its guard.
    pub guard: Guard,
    /// Policy and members for its cordon.
    pub wanted: CordonRequest,
    /// Its cordon in the control plane, or the reason why that does not answer.
    pub known: Result<Option<&'a Cordon>, &'a str>,
    /// Member or daemon that an upgrade has just restarted. A release may still rely on it.
    pub restarting: Option<&'a str>,
}

/// Change of a cordon in the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Begins or changes the cordon.
    Set(CordonRequest),
    /// Ends the cordon.
    End,
}

/// Wanted state of one node. The budget must exist before the guard is created or the request is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// True if a budget is to keep the guard from being evicted.
    pub holds: bool,
    /// True if the guard is to be created.
    pub creates_guard: bool,
    /// Request to the control plane.
    pub request: Option<Request>,
    /// State of the drain, for the Node's events. A warning is also shown to whoever evicts the guard.
    pub event: Option<Event>,
}

/// Decides on the guard, the budget and the cordon of a node.
#[must_use]
pub fn plan(observed: &Observed<'_>) -> Plan {
    let Observed { cordoned, guard, wanted, known, restarting, .. } = observed;
    let is_guarded = *guard == Guard::Running;
    let policy = if is_tightened(observed) { DrainPolicy::Strict } else { wanted.policy };
    let request = match (*known, *cordoned) {
        (Err(_), _) | (Ok(None), false) => None,
        (Ok(known), true) => {
            let is_current = known.is_some_and(|cordon| {
                (cordon.policy, &cordon.members) == (policy, &wanted.members)
                    && cordon.phase != CordonPhase::Returning
                    && (is_guarded || cordon.phase == CordonPhase::Released)
            });
            (!is_current)
                .then(|| Request::Set(CordonRequest { policy, unguarded: !is_guarded, ..wanted.clone() }))
        }
        (Ok(Some(cordon)), false) => match cordon.phase {
            CordonPhase::Waiting | CordonPhase::Stopping => Some(Request::End),
            CordonPhase::Released => is_guarded.then_some(Request::End),
            CordonPhase::Returning => None,
        },
    };
    let may_stop = *cordoned && request.is_none() && matches!(known, Ok(Some(cordon)) if cordon.may_stop());
    let postponed = restarting.filter(|_| may_stop).map(|subject| {
        warning("UpgradeStep", format!("an upgrade of Basalt restarts {subject}: wait for up to a minute"))
    });
    let usual = postponed.clone().or_else(|| event(observed)).filter(|_| request.is_none());
    Plan {
        holds: !may_stop || postponed.is_some(),
        creates_guard: !cordoned && *guard == Guard::Absent,
        event: unguarded_removal(observed, may_stop).or(usual),
        request,
    }
}

/// Returns true if the policy `Standard` acts as `Strict`. A drained node looks empty, so an autoscaler that
/// may choose it deletes it without an eviction (the cluster autoscaler's `deleteAsyncEmpty`). The guard must
/// therefore stay as long as the node has the only copy of anything.
fn is_tightened(observed: &Observed<'_>) -> bool {
    observed.removal == Removal::Allowed && observed.wanted.policy == DrainPolicy::Standard
}

/// Returns the warning about a machine that an autoscaler deletes too early. A new guard would be too late:
/// Karpenter looks for pods right after it sets its taint (`finalize` in its `controllers/node/termination`).
fn unguarded_removal(observed: &Observed<'_>, may_stop: bool) -> Option<Event> {
    let note = "an autoscaler is removing this node, and no guard pod holds it back, so data that has no \
                copy elsewhere will be lost: stop the autoscaler, or keep the machine's disks";
    (observed.removal == Removal::Begun && observed.guard != Guard::Running && !may_stop)
        .then(|| warning("DrainUnguarded", note.to_owned()))
}

fn event(observed: &Observed<'_>) -> Option<Event> {
    let Observed { cordoned, guard, known, .. } = observed;
    match *known {
        _ if !cordoned && *guard == Guard::Stuck => Some(warning(
            "DrainUnguarded",
            "Basalt's guard pod does not run here, so a drain would not wait, and an earlier release does not end: see \
             `kubectl describe pod --all-namespaces --selector app.kubernetes.io/component=guard`"
                .to_owned(),
        )),
        Err(why) => cordoned.then(|| {
            warning("ControlPlaneUnreachable", format!("Basalt's control plane must answer before the node may stop: {why}"))
        }),
        Ok(cordon) => {
            let cordon = cordon.filter(|cordon| *cordoned || cordon.phase == CordonPhase::Returning)?;
            let is_fine = !cordoned || (cordon.may_stop() && cordon.warning.is_none());
            let kind = if is_fine { EventKind::Normal } else { EventKind::Warning };
            let mut summary = cordon.summary();
            if !is_fine && is_tightened(observed) {
                summary.message.push_str(
                    "; an autoscaler may delete it once it is drained, so Standard acts as Strict until the \
                     Node's annotations for autoscalers are \"true\"",
                );
            }
            // The first verdict follows within a second.
            let has_verdict = summary.reason != ProblemReason::Deciding;
            has_verdict.then_some(Event { kind, reason: summary.reason.into(), note: summary.message })
        }
    }
}

fn warning(reason: &str, note: String) -> Event {
    Event { kind: EventKind::Warning, reason: reason.to_owned(), note }
}

#[cfg(test)]
mod tests {
    use basalt_model::Problem;

    use super::*;

    /// Returns every combination of phase, obstacle and policy.
    fn cordons() -> Vec<Cordon> {
        let phases =
            [CordonPhase::Waiting, CordonPhase::Stopping, CordonPhase::Released, CordonPhase::Returning];
        let problem = Problem { reason: "LastReplica".into(), message: "m".into() };
        let mut all = Vec::new();
        for (phase, policy) in
            phases.into_iter().flat_map(|it| [(it, DrainPolicy::Standard), (it, DrainPolicy::Strict)])
        {
            for obstacle in [None, Some(problem.clone())] {
                all.push(Cordon { policy, members: [].into(), phase, obstacle, warning: None });
            }
        }
        all
    }

    #[test]
    fn a_drained_node_that_an_autoscaler_can_take_is_warned_of() {
        let warns = |removal, guard, policy, cordon: &Cordon| {
            let wanted = CordonRequest { policy, ..CordonRequest::default() };
            let known = Ok(Some(cordon));
            let event =
                plan(&Observed { cordoned: true, removal, guard, wanted, known, restarting: None }).event;
            event.is_some_and(|it| it.kind == EventKind::Warning && it.note.contains("autoscaler"))
        };
        let (standard, evict) = (DrainPolicy::Standard, DrainPolicy::Evict);
        let mut cordon = Cordon {
            policy: standard,
            members: [].into(),
            phase: CordonPhase::Released,
            obstacle: None,
            warning: Some("it has the only copy".to_owned()),
        };
        assert!(!warns(Removal::Forbidden, Guard::Absent, standard, &cordon));
        assert!(warns(Removal::Begun, Guard::Absent, evict, &cordon), "before the next verdict");
        (cordon.policy, cordon.warning) = (evict, None);
        assert!(!warns(Removal::Begun, Guard::Absent, evict, &cordon), "the node is empty");
        cordon.obstacle = Some(Problem { reason: "Evicting".into(), message: "m".into() });
        assert!(warns(Removal::Begun, Guard::Absent, evict, &cordon));
        assert!(!warns(Removal::Begun, Guard::Running, evict, &cordon));
    }

    #[test]
    fn a_node_that_an_autoscaler_may_choose_keeps_its_guard_for_single_copies() {
        for cordon in cordons() {
            let Plan { holds, request, event, .. } = plan(&Observed {
                cordoned: true,
                removal: Removal::Allowed,
                guard: Guard::Running,
                wanted: CordonRequest::default(),
                known: Ok(Some(&cordon)),
                restarting: None,
            });
            assert_eq!(!holds, cordon.policy == DrainPolicy::Strict && cordon.may_stop(), "{cordon:?}");
            if cordon.policy == DrainPolicy::Standard {
                let strict = CordonRequest { policy: DrainPolicy::Strict, ..CordonRequest::default() };
                assert_eq!(request, Some(Request::Set(strict)));
            } else if cordon.phase == CordonPhase::Waiting && cordon.obstacle.is_some() {
                assert!(event.is_some_and(|it| it.note.contains("autoscaler")));
            }
        }
    }

    #[test]
    fn a_node_is_either_guarded_or_counts_as_down() {
        let cordons = cordons();
        for known in cordons.iter().map(|cordon| Ok(Some(cordon))).chain([Ok(None), Err("no answer")]) {
            let is_released = matches!(known, Ok(Some(cordon)) if cordon.phase == CordonPhase::Released);
            for guard in [Guard::Absent, Guard::Starting, Guard::Stuck, Guard::Running] {
                let [open, cordoned] = [false, true].map(|cordoned| {
                    plan(&Observed {
                        cordoned,
                        removal: Removal::Forbidden,
                        guard,
                        wanted: CordonRequest::default(),
                        known,
                        restarting: None,
                    })
                });
                let case = format!("{known:?} {guard:?}");
                assert!(open.holds && !cordoned.creates_guard, "{case}");
                assert_eq!(open.creates_guard, guard == Guard::Absent, "{case}");
                let may_stop =
                    matches!(known, Ok(Some(it)) if it.may_stop() && it.policy == DrainPolicy::Standard);
                assert_eq!(cordoned.holds, !may_stop, "{case}");
                if is_released {
                    assert_eq!(open.request.is_some(), guard == Guard::Running, "{case}");
                } else if known.is_ok() && guard != Guard::Running {
                    let forced = CordonRequest { unguarded: true, ..CordonRequest::default() };
                    assert_eq!(cordoned.request, Some(Request::Set(forced)), "{case}");
                }
                assert!(cordoned.request.is_some() || cordoned.event.is_some(), "{case}");
            }
        }
    }

    #[test]
    fn a_node_is_called_unguarded_until_its_guard_runs() {
        let reason = |guard| {
            let (removal, wanted, known) = (Removal::Forbidden, CordonRequest::default(), Ok(None));
            let observed = Observed { cordoned: false, removal, guard, wanted, known, restarting: None };
            plan(&observed).event.map(|event| event.reason)
        };
        assert_eq!(reason(Guard::Stuck).as_deref(), Some("DrainUnguarded"));
        assert_eq!(reason(Guard::Running), None);
    }
}
