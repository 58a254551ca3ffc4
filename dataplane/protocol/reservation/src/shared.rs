//! One volume's reservation, shared between reactors and protocols: commands in order, saved before they take
//! effect.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_nvme_wire::reservation::{AcquireAction, Notice};
use basalt_nvmf_transport::HostId;

use crate::refusal::Refusal;
use crate::state::{Change, Command, ReservationState, Rights};
use crate::store::{ReservationStore, StoreError};
use crate::ticket::{Drain, Outcome, Ticket};

/// Commands of a volume that wait while a change is saved; one more is refused with [`Refusal::Busy`].
const WAITING_MAX: usize = 64;

/// One protocol's view of a volume: a namespace, or a logical unit.
///
/// Methods are called on any thread, under the lock of the [`Reservations`]. They must not call back.
pub trait Observer: Send + Sync {
    /// True while its hosts are sent to other paths.
    fn is_standby(&self) -> bool;

    /// Records whether some host's access is restricted.
    fn set_restricted(&self, restricted: bool);

    /// Tells a host what another one has done.
    fn notify(&self, host: HostId, notice: Notice);

    /// Ends the commands of `hosts`. `drain` is kept until none of them can touch the volume.
    fn abort(&self, hosts: &[HostId], drain: &Arc<Drain>);

    /// Ends the writes of all hosts but the `known` ones, and keeps `drain` likewise. Guests cannot register,
    /// so no key names the writes that they began before the reservation.
    fn abort_unregistered(&self, _known: &[HostId], _drain: &Arc<Drain>) {}

    /// Wakes the reactors to check notices, abort requests and tickets.
    fn wake(&self);
}

#[derive(Debug)]
struct Job {
    origin: Weak<dyn Observer>,
    host: HostId,
    command: Command,
    ticket: Arc<Ticket>,
}

#[derive(Debug, Default)]
struct Inner {
    state: ReservationState,
    /// Holder of SCSI's RESERVE(6). It is never saved.
    exclusive: Option<HostId>,
    /// The change that is being saved, and whose it is.
    saving: Option<(Change, Job)>,
    /// Commands that wait for that, in order.
    waiting: VecDeque<Job>,
    /// True once another instance is to go on with the state.
    is_handed_over: bool,
    observers: Vec<Weak<dyn Observer>>,
}

impl Inner {
    fn observers(&self) -> impl Iterator<Item = Arc<dyn Observer>> {
        self.observers.iter().filter_map(Weak::upgrade)
    }

    fn restricts(&self) -> bool {
        self.state.restricts() || self.exclusive.is_some()
    }
}

/// One volume's reservation.
#[derive(Debug)]
pub struct Reservations {
    uuid: [u8; 16],
    store: Option<Arc<dyn ReservationStore>>,
    is_replicated: bool,
    /// Number of changes. Rights are valid for the number that they were read at.
    version: AtomicU64,
    inner: Mutex<Inner>,
}

impl Reservations {
    /// The reservation of the volume with this UUID, as `store` has it. A replicated volume saves every
    /// state.
    ///
    /// # Errors
    /// [`StoreError`]; the volume must not be served then.
    pub fn open(
        uuid: [u8; 16],
        store: Option<Arc<dyn ReservationStore>>,
        is_replicated: bool,
    ) -> Result<Arc<Self>, StoreError> {
        let saved = store.as_ref().map(|store| store.load(uuid)).transpose()?;
        let inner = Mutex::new(Inner { state: saved.flatten().unwrap_or_default(), ..Inner::default() });
        Ok(Arc::new(Self { uuid, store, is_replicated, version: AtomicU64::new(1), inner }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells `observer` of every change, for as long as it lives.
    pub fn observe<O: Observer + 'static>(&self, observer: &Arc<O>) {
        let mut inner = self.inner();
        observer.set_restricted(inner.restricts());
        inner.observers.retain(|other| other.strong_count() > 0);
        inner.observers.push(Arc::<O>::downgrade(observer));
    }

    /// True if other nodes have paths to the volume.
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// True if there is a store that keeps the reservation.
    pub fn can_persist(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.keeps(self.uuid))
    }

    /// A number that grows with every change of rights; never zero.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Rights of `host`, and the version in which it has them.
    pub fn rights(&self, host: HostId) -> (Rights, u64) {
        let inner = self.inner();
        let is_locked_out = inner.exclusive.is_some_and(|holder| holder != host);
        (if is_locked_out { Rights::NONE } else { inner.state.rights(host) }, self.version())
    }

    /// The state now.
    pub fn state(&self) -> ReservationState {
        self.inner().state.clone()
    }

    /// Returns the state, and runs no further command.
    pub fn hand_over(&self) -> ReservationState {
        let mut inner = self.inner();
        inner.is_handed_over = true;
        inner.state.clone()
    }

    /// Takes the state of the store, which another node may have changed. Call it while all paths here are
    /// standbys.
    ///
    /// # Errors
    /// [`StoreError`]; the state stays as it was.
    pub fn reload(&self) -> Result<(), StoreError> {
        let Some(store) = &self.store else { return Ok(()) };
        let state = store.load(self.uuid)?.unwrap_or_default();
        let mut inner = self.inner();
        (inner.state, inner.exclusive) = (state, None);
        self.publish(&inner);
        Ok(())
    }

    /// Holder of SCSI's RESERVE(6).
    pub fn exclusive_holder(&self) -> Option<HostId> {
        self.inner().exclusive
    }

    /// Takes or releases SCSI's RESERVE(6), which keeps all other hosts out. A release by another host does
    /// nothing.
    ///
    /// # Errors
    /// [`Refusal::Conflict`] if another host holds it, and while there are registrants (SPC-2, 5.5.1).
    pub fn set_exclusive(&self, host: HostId, held: bool) -> Result<(), Refusal> {
        let mut inner = self.inner();
        let is_foreign = inner.exclusive.is_some_and(|holder| holder != host);
        if !inner.state.registrants.is_empty() || inner.saving.is_some() || (held && is_foreign) {
            return Err(Refusal::Conflict);
        }
        if !is_foreign {
            inner.exclusive = held.then_some(host);
            self.publish(&inner);
        }
        Ok(())
    }

    /// Ends RESERVE(6) if `ends` says so of its holder: after a reset, or the loss of a nexus.
    pub fn end_exclusive(&self, ends: impl FnOnce(HostId) -> bool) {
        let mut inner = self.inner();
        if inner.exclusive.take_if(|holder| ends(*holder)).is_some() {
            self.publish(&inner);
        }
    }

    /// Runs a command that came by way of `origin`.
    pub fn submit(self: &Arc<Self>, origin: Weak<dyn Observer>, host: HostId, command: Command) -> Outcome {
        let ticket = Arc::<Ticket>::default();
        let job = Job { origin, host, command, ticket: Arc::clone(&ticket) };
        let mut inner = self.inner();
        if inner.saving.is_some() {
            if inner.waiting.len() >= WAITING_MAX {
                return Outcome::Now(Err(Refusal::Busy));
            }
            inner.waiting.push_back(job);
            drop(inner);
        } else {
            self.run(inner, job);
        }
        match Ticket::outcome(&ticket) {
            Some(result) => Outcome::Now(result),
            None => Outcome::Later(ticket),
        }
    }

    /// Checks that a command's path serves. While it is a standby, another node may change the state.
    fn check_path(&self, job: &Job) -> Result<(), Refusal> {
        let origin = job.origin.upgrade().ok_or(Refusal::Gone)?;
        if self.is_replicated && origin.is_standby() { Err(Refusal::Standby) } else { Ok(()) }
    }

    fn prepare(&self, inner: &Inner, job: &Job) -> Result<Change, Refusal> {
        self.check_path(job)?;
        if inner.is_handed_over {
            return Err(Refusal::Standby);
        }
        if inner.exclusive.is_some() {
            return Err(Refusal::Conflict);
        }
        inner.state.apply(job.host, &job.command, self.can_persist())
    }

    /// Runs one command; nothing is being saved.
    fn run(self: &Arc<Self>, mut inner: MutexGuard<'_, Inner>, job: Job) {
        let change = match self.prepare(&inner, &job) {
            Ok(change) => change,
            Err(refusal) => return job.ticket.finish(Err(refusal)),
        };
        // Hosts do not see a failover as a power loss, so the next target needs every state.
        let persistent = change.state.is_persistent() || (self.is_replicated && self.can_persist());
        let is_saved = (persistent || inner.state.is_persistent()) && change.state != inner.state;
        let Some(store) = self.store.as_ref().filter(|_| is_saved) else {
            return self.commit(&mut inner, change, job);
        };
        let state = persistent.then(|| change.state.clone());
        inner.saving = Some((change, job));
        // The store may answer at once.
        drop(inner);
        let weak = Arc::downgrade(self);
        let saved = move |result| {
            if let Some(reservations) = weak.upgrade() {
                reservations.saved(result);
            }
        };
        store.save(self.uuid, state.as_ref(), Box::new(saved));
    }

    /// The store has the change that was being saved, or failed.
    fn saved(self: &Arc<Self>, result: Result<(), StoreError>) {
        let mut inner = self.inner();
        let Some((change, job)) = inner.saving.take() else { return };
        match (result, self.check_path(&job)) {
            (Ok(()), _) => self.commit(&mut inner, change, job),
            (Err(_), Err(refusal)) => job.ticket.finish(Err(refusal)),
            // The store has said why.
            (Err(error), Ok(())) => {
                job.ticket.finish(Err(Refusal::NotSaved));
                // After a timeout, fail the commands that were queued behind it too: hosts reset a controller
                // that keeps them waiting.
                let late = if error == StoreError::TimedOut { inner.waiting.len() } else { 0 };
                inner.waiting.drain(..late).for_each(|job| job.ticket.finish(Err(Refusal::NotSaved)));
            }
        }
        while inner.saving.is_none() {
            let Some(job) = inner.waiting.pop_front() else { break };
            self.run(inner, job);
            inner = self.inner();
        }
        inner.observers().for_each(|observer| observer.wake());
    }

    /// Puts a change into force and completes its command, once the commands of preempted hosts have ended.
    fn commit(&self, inner: &mut Inner, change: Change, job: Job) {
        if change.state != inner.state {
            inner.state = change.state;
            self.publish(inner);
        }
        let aborts =
            matches!(job.command, Command::Acquire(it) if it.action == AcquireAction::PreemptAndAbort);
        let drain = if aborts {
            Some(Arc::new(Drain { ticket: job.ticket, origin: job.origin }))
        } else {
            job.ticket.finish(Ok(()));
            None
        };
        for observer in inner.observers().filter(|_| aborts || !change.notices.is_empty()) {
            change.notices.iter().for_each(|(host, notice)| observer.notify(*host, *notice));
            drain.iter().for_each(|drain| observer.abort(&change.aborted, drain));
            if let Some(drain) = drain.as_ref().filter(|_| inner.restricts()) {
                let known = inner.state.registrants.keys().chain(&change.aborted).chain([&job.host]);
                observer.abort_unregistered(&Vec::from_iter(known.copied()), drain);
            }
            observer.wake();
        }
    }

    /// Makes queues read their rights again.
    fn publish(&self, inner: &Inner) {
        self.version.fetch_add(1, Ordering::AcqRel);
        inner.observers().for_each(|observer| observer.set_restricted(inner.restricts()));
    }
}
