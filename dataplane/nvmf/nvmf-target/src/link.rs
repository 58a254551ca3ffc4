//! State of a controller that its queues share across reactors.

use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use basalt_nvme_wire::reservation::Notice;
use basalt_nvmf_transport::{Association, ControllerId, QueueId};

use crate::access::HostRule;
use crate::namespace::{Namespace, Nsid};

/// The shared part of a controller: its admin queue owns the rest.
#[derive(Debug)]
pub(crate) struct ControllerLink {
    pub(crate) id: ControllerId,
    pub(crate) association: Association,
    /// Access rule of the host, fixed for the controller's lifetime.
    pub(crate) rule: HostRule,
    /// Namespaces of this association alone, in place of the subsystem's.
    pub(crate) private: OnceLock<Arc<[Arc<Namespace>]>>,
    /// The host's run, if its Connect named one.
    pub(crate) instance: OnceLock<Instance>,
    /// Takeovers since the host last proved that it uses the association. I/O runs only at zero.
    challenges: AtomicU32,
    /// CSTS.RDY: I/O queues may be connected.
    ready: AtomicBool,
    /// The controller is over; its queues close.
    gone: AtomicBool,
    /// Counter of resets, including the controller's end. An I/O queue from an earlier count runs nothing
    /// more, and closes.
    resets: AtomicU32,
    /// True if a queue saw a command or data since the admin queue last checked (Base 3.9.4.1, traffic based
    /// keep alive).
    traffic: AtomicBool,
    /// The host has been silent for longer than its keep alive timeout, as the admin queue last saw.
    silent: AtomicBool,
    /// True if the host is to get an event, so that it gives a sign of life.
    probe: AtomicBool,
    /// True while the answer to a probe is overdue.
    unanswered: AtomicBool,
    queues: Mutex<IoQueues>,
    /// Reservation notices that the admin queue has not taken.
    notices: Mutex<NoticeInbox>,
}

/// Run of a host (docs/reference/nvme.md, "Commands of earlier connections").
#[derive(Debug, Clone, Copy)]
pub(crate) struct Instance {
    pub(crate) number: NonZeroU64,
    /// True if this controller ends those of the host's siblings.
    pub(crate) takes_over: bool,
}

/// Notices that the admin queue has yet to collect.
#[derive(Debug, Default)]
pub(crate) struct NoticeInbox {
    pub(crate) notices: Vec<(Nsid, Notice)>,
    /// Number of notices beyond the limit.
    pub(crate) lost: u64,
}

/// Notices that wait; later ones are only counted.
const NOTICES_MAX: usize = 255;

#[derive(Debug)]
struct IoQueues {
    /// I/O queues that Set Features granted; before that, the most there can be.
    granted: u16,
    /// Upper limit of the number of I/O queues.
    most: u16,
    connected: BTreeSet<QueueId>,
}

/// Reason why an I/O queue cannot join its controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinError {
    /// The controller is not ready, or over.
    NotReady,
    /// The queue identifier is above the number of queues.
    QueueId,
    /// The queue is connected already.
    Connected,
}

impl ControllerLink {
    /// True if this controller takes over from `other`: both name a run, and their hosts' NQNs are equal up
    /// to the last colon.
    pub(crate) fn succeeds(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|link| link.association.host.nqn.as_str().rsplit_once(':'));
        self.instance.get().is_some_and(|instance| instance.takes_over)
            && other.instance.get().is_some()
            && own.zip(others).is_some_and(|(own, others)| own.0 == others.0 && own.1 != others.1)
    }

    pub(crate) fn new(id: ControllerId, association: Association, rule: HostRule, queues_max: u16) -> Self {
        Self {
            id,
            association,
            rule,
            private: OnceLock::new(),
            instance: OnceLock::new(),
            challenges: AtomicU32::new(0),
            ready: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            resets: AtomicU32::new(0),
            traffic: AtomicBool::new(false),
            silent: AtomicBool::new(false),
            probe: AtomicBool::new(false),
            unanswered: AtomicBool::new(false),
            queues: Mutex::new(IoQueues {
                granted: queues_max,
                most: queues_max,
                connected: BTreeSet::new(),
            }),
            notices: Mutex::default(),
        }
    }

    /// True if the association was opened at an epoch, as mirrors open theirs.
    pub(crate) fn has_epoch(&self) -> bool {
        self.association.epoch.is_some()
    }

    /// Holds I/O off until the host has answered a challenge. No write can be on its way without an I/O
    /// queue.
    pub(crate) fn begin_challenge(&self) {
        if !self.queues().connected.is_empty() {
            self.challenges.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Number of the open challenge.
    #[inline]
    pub(crate) fn challenge(&self) -> Option<NonZeroU32> {
        NonZeroU32::new(self.challenges.load(Ordering::Acquire))
    }

    /// Ends the challenges up to this number. A later one stays open.
    pub(crate) fn end_challenge(&self, answered: NonZeroU32) {
        self.challenges.fetch_sub(answered.get(), Ordering::AcqRel);
    }

    /// Leaves a notice for the admin queue.
    pub(crate) fn notify(&self, nsid: Nsid, notice: Notice) {
        let mut inbox = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        if inbox.notices.len() < NOTICES_MAX {
            inbox.notices.push((nsid, notice));
        } else {
            inbox.lost += 1;
        }
    }

    /// Notices since the last call.
    pub(crate) fn take_notices(&self) -> NoticeInbox {
        std::mem::take(&mut *self.notices.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn queues(&self) -> MutexGuard<'_, IoQueues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn enable(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Disables the controller: its I/O queues are gone (Base 3.7.2).
    pub(crate) fn reset(&self) {
        // A queue joins before it or is refused.
        let mut state = self.queues();
        self.ready.store(false, Ordering::Release);
        self.resets.fetch_add(1, Ordering::AcqRel);
        state.connected.clear();
        state.granted = state.most;
    }

    /// Ends the controller for all its queues.
    pub(crate) fn end(&self) {
        let _state = self.queues();
        self.ready.store(false, Ordering::Release);
        self.gone.store(true, Ordering::Release);
        self.resets.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// True while an I/O queue that joined at `resets` belongs to the controller.
    pub(crate) fn holds(&self, resets: u32) -> bool {
        self.resets.load(Ordering::Acquire) == resets
    }

    pub(crate) fn note_traffic(&self) {
        if !self.traffic.load(Ordering::Relaxed) {
            self.traffic.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take_traffic(&self) -> bool {
        self.traffic.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn set_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::Relaxed);
    }

    /// True if the host has been silent for longer than its keep alive timeout.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Relaxed) && !self.traffic.load(Ordering::Relaxed)
    }

    pub(crate) fn ask_for_probe(&self) {
        self.probe.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_probe(&self) -> bool {
        self.probe.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn set_unanswered(&self, unanswered: bool) {
        self.unanswered.store(unanswered, Ordering::Relaxed);
    }

    /// True unless the host is silent, or has left a probe unanswered.
    pub(crate) fn is_heard(&self) -> bool {
        !self.is_silent() && !self.unanswered.load(Ordering::Relaxed)
    }

    /// Sets the number of I/O queues; `None` when some are connected already (Base 5.27.1.5).
    pub(crate) fn grant(&self, queues: u16) -> Option<()> {
        let mut state = self.queues();
        if !state.connected.is_empty() {
            return None;
        }
        state.granted = queues;
        Some(())
    }

    pub(crate) fn granted(&self) -> u16 {
        self.queues().granted
    }

    /// Checks that an I/O queue could join now, or once its identifier is free.
    pub(crate) fn may_join(&self, queue: QueueId) -> Result<(), JoinError> {
        self.check(&self.queues(), queue)
    }

    fn check(&self, state: &IoQueues, queue: QueueId) -> Result<(), JoinError> {
        if self.is_gone() || !self.ready.load(Ordering::Acquire) {
            return Err(JoinError::NotReady);
        }
        if queue.is_admin() || queue.0 > state.granted {
            return Err(JoinError::QueueId);
        }
        Ok(())
    }

    /// Adds an I/O queue. Returns the reset count that it belongs to.
    pub(crate) fn join(&self, queue: QueueId) -> Result<u32, JoinError> {
        let mut state = self.queues();
        self.check(&state, queue)?;
        if !state.connected.insert(queue) {
            return Err(JoinError::Connected);
        }
        Ok(self.resets.load(Ordering::Acquire))
    }

    /// Removes an I/O queue that joined at `resets`.
    pub(crate) fn leave(&self, queue: QueueId, resets: u32) {
        let mut state = self.queues();
        if self.resets.load(Ordering::Acquire) == resets {
            state.connected.remove(&queue);
        }
    }
}
