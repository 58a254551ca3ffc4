//! Drives the leader's scheduler: feeds it the time and the responsive nodes, and proposes one batch of
//! decisions at a time.

use crate::cordons::FIRST_REVIEW;
use crate::member::Member;
use crate::pending::Topic;
use crate::running_time::Stopwatch;
use crate::slice::Slice;
use basalt_model::{Body, NodeName, Scheduler};
use basalt_raft::Disk;
use std::collections::BTreeSet;
use std::time::Duration;

/// Time from a review that finds no key of a socket due until the next.
const KEY_REVIEW_INTERVAL: Duration = Duration::from_secs(60);

/// Scheduler with the running time of its term.
#[derive(Debug)]
pub(crate) struct Scheduling {
    pub(crate) scheduler: Scheduler,
    pub(crate) clock: Stopwatch,
    /// Running time at which the cordons are reviewed next.
    pub(crate) next_cordon_review: Duration,
    /// Running time at which the keys of sockets are reviewed next.
    next_key_review: Duration,
    /// Nodes that were not heard at the last such review; `None` before the first.
    silent_before: Option<BTreeSet<NodeName>>,
}

impl<D: Disk> Member<D> {
    /// Advances the scheduler's clock, and tells it which daemons are responsive. A daemon may miss one
    /// heartbeat.
    pub(crate) fn tick_scheduling(&mut self) {
        if !self.ready_to_lead() {
            return;
        }
        let (state, now) = (&self.state, self.now.monotonic);
        let scheduling = self.scheduling.get_or_insert_with(|| Scheduling {
            scheduler: Scheduler::new(state).resuming(state, self.now.wall),
            clock: Stopwatch::start(state.revision(), now),
            next_cordon_review: FIRST_REVIEW,
            next_key_review: KEY_REVIEW_INTERVAL,
            silent_before: None,
        });
        scheduling.clock.advance(now);
        let silence = self.config.timing.node_heartbeat * 5 / 2;
        for node in state.nodes().keys() {
            let heard = self.sessions.last_heard(node).is_some_and(|heard| now.since(heard) < silence);
            scheduling.scheduler.set_responsive(state, node, heard);
        }
    }

    /// Proposes a step in the rotation of the keys of sockets, for one volume in each tick.
    pub(crate) fn tick_socket_keys(&mut self) {
        if !self.ready_to_lead() || self.proposals.has(&Topic::SocketKeys) {
            return;
        }
        let Some(Scheduling { scheduler, clock, next_key_review, silent_before, .. }) = &mut self.scheduling
        else {
            return;
        };
        if clock.counted < *next_key_review {
            return;
        }
        let silent = scheduler.silent_nodes(&self.state);
        // A node that has just connected has not reported yet, and after a recovery it may know a newer list.
        let unsure = silent_before.as_ref().map(|before| before | &silent);
        match unsure
            .and_then(|unsure| self.state.rotate_socket_keys(self.now.wall, &unsure, &mut self.random))
        {
            Some(step) => self.propose_own(Topic::SocketKeys, step),
            None => (*next_key_review, *silent_before) = (clock.counted + KEY_REVIEW_INTERVAL, Some(silent)),
        }
    }

    /// Returns true if the next turn would run reviews.
    pub(crate) fn has_reviews(&self) -> bool {
        self.scheduling.as_ref().is_some_and(|it| it.scheduler.has_work(it.clock.counted))
            && !self.proposals.has(&Topic::Schedule)
            && !self.sessions.is_admitting()
    }

    /// Proposes the next batch of decisions, unless one is under way.
    pub(crate) fn schedule(&mut self, slice: &Slice<'_>) {
        let Some(Scheduling { scheduler, clock, .. }) = &mut self.scheduling else { return };
        if self.proposals.has(&Topic::Schedule) {
            return;
        }
        if let Some(actions) = scheduler.survey(&self.state, clock.counted, || self.proposals.reserved()) {
            tracing::debug!(?actions, "surveyed");
            self.propose_own(Topic::Schedule, Body::Survey(actions));
            return;
        }
        if !scheduler.has_work(clock.counted) {
            return;
        }
        scheduler.hold_routine(self.sessions.is_admitting());
        let (reserved, random) = (self.proposals.reserved(), &mut self.random);
        let decisions =
            scheduler.decide_within(&self.state, clock.counted, reserved, random, &|| slice.percent_spent());
        for decision in &decisions {
            tracing::debug!(?decision, "scheduled");
        }
        if !decisions.is_empty() {
            self.propose_own(Topic::Schedule, Body::Schedule(decisions));
        }
    }
}
