//! One namespace's reservation, shared between reactors: commands in order, saved before they take effect.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_nvme_wire::Status;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_transport::HostId;

use super::state::{Change, Command, ReservationState, Rights};
use super::store::{ReservationStore, StoreError};
use crate::abort::{AbortOrder, Drain};
use crate::changes::Changes;
use crate::namespace::{Backing, Namespace};
use crate::subsystem::Subsystem;

/// Commands of a namespace that wait while a change is saved; one more ends with Command Interrupted.
const WAITING_MAX: usize = 64;

/// Outcome of a command, known some time.
#[derive(Debug, Default)]
pub(crate) struct Ticket(Mutex<Option<Status>>);

impl Ticket {
    fn status(&self) -> Option<Status> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The status, once the command has ended. A ticket that nobody else has is not finished any more: its namespace is gone.
    pub(crate) fn outcome(this: &Arc<Self>) -> Option<Status> {
        let abandoned = || (Arc::strong_count(this) == 1).then_some(Status::INVALID_NAMESPACE.dnr());
        this.status().or_else(abandoned)
    }

    pub(crate) fn finish(&self, status: Status) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }
}

/// Outcome of a command.
#[derive(Debug)]
pub(crate) enum Outcome {
    Now(Status),
    Later(Arc<Ticket>),
}

#[derive(Debug)]
struct Job {
    host: HostId,
    command: Command,
    ticket: Arc<Ticket>,
}

#[derive(Debug, Default)]
struct Inner {
    state: ReservationState,
    /// The change that is being saved, and whose it is.
    saving: Option<(Change, Arc<Ticket>)>,
    /// Commands that wait for that, in order.
    waiting: VecDeque<Job>,
    /// True once another namespace is to go on with the state.
    is_handed_over: bool,
}

/// One namespace's reservation.
#[derive(Debug)]
pub(crate) struct Reservations {
    namespace: Weak<Namespace>,
    subsystem: Weak<Subsystem>,
    changes: Arc<Changes>,
    store: Option<Arc<dyn ReservationStore>>,
    /// Number of changes. Rights are valid for the number that they were read at.
    version: AtomicU64,
    inner: Mutex<Inner>,
}

impl Reservations {
    pub(crate) fn new(
        namespace: Weak<Namespace>,
        subsystem: Weak<Subsystem>,
        changes: Arc<Changes>,
        store: Option<Arc<dyn ReservationStore>>,
        state: ReservationState,
    ) -> Self {
        let inner = Mutex::new(Inner { state, ..Inner::default() });
        Self { namespace, subsystem, changes, store, version: AtomicU64::new(1), inner }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if there is a store that keeps the reservation.
    pub(crate) fn can_persist(&self) -> bool {
        let keeps = |store: &Arc<dyn ReservationStore>| {
            self.namespace.upgrade().is_some_and(|namespace| store.keeps(namespace.identity().uuid))
        };
        self.store.as_ref().is_some_and(keeps)
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Rights of `host`, and the version in which it has them.
    pub(crate) fn rights(&self, host: HostId) -> (Rights, u64) {
        let inner = self.inner();
        (inner.state.rights(host), self.version())
    }

    /// The state now.
    pub(crate) fn state(&self) -> ReservationState {
        self.inner().state.clone()
    }

    /// Returns the state, and runs no further command.
    pub(crate) fn hand_over(&self) -> ReservationState {
        let mut inner = self.inner();
        inner.is_handed_over = true;
        inner.state.clone()
    }

    /// Takes the state of the store, which another node may have changed.
    pub(crate) fn reload(&self) -> Result<(), StoreError> {
        let (Some(store), Some(namespace)) = (&self.store, self.namespace.upgrade()) else { return Ok(()) };
        let state = store.load(namespace.identity().uuid)?.unwrap_or_default();
        let mut inner = self.inner();
        inner.state = state;
        self.version.fetch_add(1, Ordering::AcqRel);
        namespace.access().set_reserved(inner.state.restricts());
        Ok(())
    }

    /// Runs a command.
    pub(crate) fn submit(&self, host: HostId, command: Command) -> Outcome {
        let ticket = Arc::<Ticket>::default();
        let job = Job { host, command, ticket: Arc::clone(&ticket) };
        let mut inner = self.inner();
        if inner.saving.is_some() {
            if inner.waiting.len() >= WAITING_MAX {
                return Outcome::Now(Status::COMMAND_INTERRUPTED);
            }
            inner.waiting.push_back(job);
        } else {
            self.run(inner, job);
        }
        match ticket.status() {
            Some(status) => Outcome::Now(status),
            None => Outcome::Later(ticket),
        }
    }

    fn mirrored(&self) -> Option<Arc<Namespace>> {
        self.namespace.upgrade().filter(|namespace| namespace.backing == Backing::Mirror)
    }

    /// True while another node may change the state: commands belong there.
    fn is_standby(&self) -> bool {
        self.mirrored().is_some_and(|namespace| namespace.ana() == AnaState::Inaccessible)
    }

    /// Runs one command; nothing is being saved.
    fn run(&self, mut inner: MutexGuard<'_, Inner>, job: Job) {
        if self.is_standby() || inner.is_handed_over {
            return job.ticket.finish(Status::ANA_INACCESSIBLE);
        }
        let change = match inner.state.apply(job.host, &job.command, self.can_persist()) {
            Ok(change) => change,
            Err(status) => return job.ticket.finish(status),
        };
        // A failover is no loss of power to hosts, so the next target needs every state.
        let persistent = change.state.is_persistent() || (self.mirrored().is_some() && self.can_persist());
        let differs = change.state != inner.state;
        let saved = (persistent || inner.state.is_persistent()) && differs;
        let (Some(store), true, Some(namespace)) = (&self.store, saved, self.namespace.upgrade()) else {
            self.commit(&mut inner, change, job.ticket);
            return;
        };
        let state = persistent.then(|| change.state.clone());
        inner.saving = Some((change, job.ticket));
        // The store may answer at once.
        drop(inner);
        let weak = self.namespace.clone();
        let saved = move |result| {
            if let Some(namespace) = weak.upgrade() {
                namespace.reservations().saved(result);
            }
        };
        store.save(namespace.identity().uuid, state.as_ref(), Box::new(saved));
    }

    /// The store has the change that was being saved, or failed.
    fn saved(&self, result: Result<(), StoreError>) {
        let mut inner = self.inner();
        let Some((change, ticket)) = inner.saving.take() else { return };
        match result {
            Ok(()) => self.commit(&mut inner, change, ticket),
            Err(_) if self.is_standby() => ticket.finish(Status::ANA_INACCESSIBLE),
            // The store has said why.
            Err(error) => {
                ticket.finish(Status::INTERNAL_ERROR);
                // Commands that waited behind it have waited long enough too: hosts reset a controller that keeps them waiting.
                let late = if error == StoreError::TimedOut { inner.waiting.len() } else { 0 };
                inner.waiting.drain(..late).for_each(|job| job.ticket.finish(Status::INTERNAL_ERROR));
            }
        }
        while inner.saving.is_none() {
            let Some(job) = inner.waiting.pop_front() else { break };
            self.run(inner, job);
            inner = self.inner();
        }
        drop(inner);
        self.changes.note();
    }

    /// Puts a change into force and completes its command, once its orders to abort are fulfilled.
    fn commit(&self, inner: &mut Inner, change: Change, ticket: Arc<Ticket>) {
        if change.state != inner.state {
            inner.state = change.state;
            self.version.fetch_add(1, Ordering::AcqRel);
        }
        let (Some(namespace), Some(subsystem)) = (self.namespace.upgrade(), self.subsystem.upgrade()) else {
            return ticket.finish(Status::INVALID_NAMESPACE.dnr());
        };
        namespace.access().set_reserved(inner.state.restricts());
        for (host, notice) in &change.notices {
            subsystem.notify(*host, namespace.nsid(), *notice);
        }
        let inboxes = subsystem.inboxes(&change.aborted);
        if inboxes.is_empty() {
            ticket.finish(Status::SUCCESS);
        } else {
            let drain = Arc::new(Drain::new(ticket, &self.changes));
            for inbox in &inboxes {
                inbox.give(AbortOrder::namespace(namespace.identity().uuid, &drain));
            }
        }
        if !change.notices.is_empty() || !inboxes.is_empty() {
            self.changes.note();
        }
    }
}
