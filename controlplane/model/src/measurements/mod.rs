//! Pacing of measurements: the leader's filter between a node's news and its proposal
//! (docs/internals/measurements.md).
//!
//! A report mixes facts with measurements, which change steadily under load. Facts and crossed thresholds
//! pass at once. A measurement is *due* once it is a step away from its committed value, or has stopped
//! changing. Nodes take turns to commit their due measurements, at one pace for the whole cluster.
//!
//! The filter only leaves entries out. It stores no report and alters no value, so it cannot commit a stale
//! fact, and `apply` knows nothing of it.

mod figures;

use crate::command::ReportNode;
use crate::ids::{NodeName, VolumeId};
use crate::nodes::NodeObserved;
use crate::state::State;
use basalt_clock::Instant;
use figures::{Difference, Figure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Number of volumes up to which every measurement is committed at once.
const SMALL_CLUSTER_VOLUMES: usize = 128;
/// Time without a change after which a measurement is due. It spans two of a daemon's samples.
const QUIET: Duration = Duration::from_secs(40);
/// Share of the cluster's budget that one subject takes. Each may cause a write to Kubernetes.
const SUBJECT_TIME: Duration = Duration::from_millis(50);
/// Least time between two turns. Each turn is one command.
const TURN_TIME_MIN: Duration = Duration::from_millis(500);
/// Most subjects in one turn. The others wait for the node's next turn.
const TURN_SUBJECTS_MAX: u32 = 100;

/// Object whose measurements are committed together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The node with its pools, caches and disks.
    Node,
    /// The node's replica of a volume or snapshot, also in the trash.
    Replica(VolumeId),
}

/// Field of a [`ReportNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Observed,
    Volumes,
    Space,
    Trash,
}

/// Measurement that differs from its committed value.
#[derive(Debug, Clone, Copy)]
struct Deferred {
    value: u64,
    due_at: Instant,
}

/// Deferred measurements of one node.
#[derive(Debug, Default)]
struct Backlog {
    /// Measurements by subject, part, and position among the figures of that part.
    figures: BTreeMap<(Subject, Part, usize), Deferred>,
    /// Time from which the node wants a turn; `None` from the start of a turn until its next news.
    due_at: Option<Instant>,
}

/// The leader's budget for measurements. A new leader starts with an empty one.
#[derive(Debug, Default)]
pub struct MeasurementPacer {
    backlogs: BTreeMap<NodeName, Backlog>,
    /// Node that may commit its due measurements.
    turn: Option<NodeName>,
    next_turn_at: Option<Instant>,
}

impl MeasurementPacer {
    /// Starts the turn of the node that has waited longest, if the budget allows one. The caller then passes
    /// that node's news to [`Self::admit`].
    pub fn next_turn(&mut self, state: &State, now: Instant) -> Option<NodeName> {
        if self.next_turn_at.is_some_and(|at| now < at) {
            return None;
        }
        let backlogs = self.backlogs.iter_mut().filter(|(_, it)| it.due_at.is_some_and(|at| at <= now));
        let (node, backlog) = backlogs.min_by_key(|(_, it)| it.due_at)?;
        backlog.due_at = None;
        self.turn = Some(node.clone());
        self.next_turn_at = Some(now + TURN_TIME_MIN);
        self.backlogs.retain(|node, _| state.nodes().contains_key(node));
        self.turn.clone()
    }

    /// Returns true if the next news of a node must hold its deferred measurements.
    pub fn wants_deferred(&self, state: &State, node: &NodeName) -> bool {
        self.turn.as_ref() == Some(node) || state.volumes().len() <= SMALL_CLUSTER_VOLUMES
    }

    /// Returns the part of a node's news that is to be proposed now, and adds the replicas whose measurements
    /// it leaves out to `deferred`.
    ///
    /// `news` comes from [`State::report_to_propose`]. It must hold all that the state lacks, except about
    /// the replicas in `deferred`: any other measurement that it leaves out counts as committed.
    pub fn admit(
        &mut self,
        state: &State,
        now: Instant,
        node: &NodeName,
        news: Option<ReportNode>,
        deferred: &mut BTreeSet<VolumeId>,
    ) -> Option<ReportNode> {
        let mut backlog = self.backlogs.remove(node).unwrap_or_default();
        let is_compared = |(subject, part, _): &(Subject, Part, usize), _: &mut Deferred| {
            *part == Part::Trash || !matches!(subject, Subject::Replica(id) if deferred.contains(id))
        };
        let before = Backlog { figures: backlog.figures.extract_if(.., is_compared).collect(), due_at: None };
        let has_turn = self.turn.take_if(|turn| *turn == *node).is_some();
        if state.volumes().len() <= SMALL_CLUSTER_VOLUMES {
            return news;
        }
        let mut admitted = BTreeSet::new();
        for (subject, part, difference) in news.iter().flat_map(|news| differences(state, news)) {
            match difference {
                Difference::Fact => {
                    admitted.insert(subject);
                }
                Difference::Measurements(figures) => backlog.note(&before, now, subject, part, &figures),
            }
        }
        if has_turn && news.is_some() {
            let subjects = backlog.admit_due(now, &mut admitted);
            self.next_turn_at = Some(now + TURN_TIME_MIN.max(SUBJECT_TIME * subjects));
        }
        let is_proposed = !admitted.is_empty() || news.as_ref().is_some_and(|news| !news.newer.is_empty());
        if is_proposed {
            // The room of a pool relates its use to its replicas, so its use is never the older of the two.
            admitted.insert(Subject::Node);
        }
        backlog.figures.retain(|(subject, ..), _| !admitted.contains(subject));
        backlog.due_at = backlog.figures.values().map(|figure| figure.due_at).min();
        if backlog.due_at.is_some() {
            self.backlogs.insert(node.clone(), backlog);
        }
        let is_admitted = |id: &VolumeId| admitted.contains(&Subject::Replica(*id));
        let mut news = news?;
        deferred.extend(news.volumes.keys().chain(news.space.keys()).filter(|id| !is_admitted(id)));
        news.volumes.retain(|id, _| is_admitted(id));
        news.space.retain(|id, _| is_admitted(id));
        news.trash.retain(|id, _| is_admitted(id));
        is_proposed.then_some(news)
    }
}

impl Backlog {
    /// Records the figures of one entry, each a pair of the committed and the reported one.
    fn note(&mut self, before: &Self, now: Instant, subject: Subject, part: Part, all: &[(Figure, Figure)]) {
        for (position, (known, seen)) in all.iter().enumerate() {
            let (key, value) = ((subject, part, position), seen.value);
            let earlier = before.figures.get(&key);
            let due_at = if known.value.abs_diff(value) >= known.step {
                earlier.map_or(now, |earlier| earlier.due_at.min(now))
            } else if known.value != value && known.settles {
                earlier.filter(|earlier| earlier.value == value).map_or(now + QUIET, |earlier| earlier.due_at)
            } else {
                continue;
            };
            self.figures.insert(key, Deferred { value, due_at });
        }
    }

    /// Adds the subjects of one turn to `admitted`, the longest due first. Returns their number.
    fn admit_due(&self, now: Instant, admitted: &mut BTreeSet<Subject>) -> u32 {
        let all = self.figures.iter().map(|((subject, ..), figure)| (figure.due_at, *subject));
        let due: BTreeSet<_> = all.filter(|(due_at, _)| *due_at <= now).collect();
        let mut count = 0;
        for (_, subject) in due {
            if count == TURN_SUBJECTS_MAX {
                break;
            }
            count += u32::from(admitted.insert(subject));
        }
        count
    }
}

/// Returns true if two reports about a node differ in a fact, in a threshold, or by a large step of a pool's
/// use.
pub(crate) fn changes_fact(known: &NodeObserved, seen: &NodeObserved) -> bool {
    matches!(figures::of_node(Some(known), seen), Difference::Fact)
}

/// Compares each entry of a node's news with the committed one.
fn differences(state: &State, news: &ReportNode) -> Vec<(Subject, Part, Difference)> {
    let (name, mut all) = (&news.node, Vec::new());
    if let Some(seen) = &news.observed {
        let node = state.nodes().get(name).filter(|node| state.new_pool_ids(node, seen).is_empty());
        all.push((Subject::Node, Part::Observed, figures::of_node(node.map(|node| &node.observed), seen)));
    }
    for (id, seen) in &news.volumes {
        let difference = figures::of_replica(state.last_report(name, *id), seen);
        all.push((Subject::Replica(*id), Part::Volumes, difference));
    }
    for (id, seen) in &news.space {
        let difference = figures::of_space(state.data.measured(*id, name).as_ref(), seen);
        all.push((Subject::Replica(*id), Part::Space, difference));
    }
    for (id, seen) in &news.trash {
        let known = state.trash.entries().get(id).and_then(|entry| entry.reclaimable_on(name));
        all.push((Subject::Replica(*id), Part::Trash, figures::of_trash(known, seen)));
    }
    all
}
