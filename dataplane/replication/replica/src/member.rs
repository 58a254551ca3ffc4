//! Member: answers the calls of mirrors for one replica.
//!
//! A replica serves one session at a time. `RaiseEpoch` starts a new one, unless the replica has seen a
//! higher epoch, the same epoch from another mirror, or a later session, or the control plane has not issued
//! that epoch yet. The new session is `Fencing` while the replica persists it, drains the I/O and calls of
//! earlier sessions, and waits out a lease that it granted to another mirror. It is then `Open` until a later
//! session replaces it or the pool may have lost writes. After a restart the replica assumes that it has just
//! granted a lease.
//!
//! A call is admitted or refused at once, in order of arrival. Work on the pool runs as a task, so that it
//! delays no lease renewal and finishes even if its caller is gone.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{AsyncChannel, BlockDevice, BlockSize, DeviceState};
use basalt_clock::{Instant, mark, planted};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_lvol::layout::{BootId, StoredRecord};
use basalt_lvol::{LogicalVolume, NewSnapshot, PoolClient, PoolHealth, Verifier, VolumeError, VolumeStatus};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, LocalFuture, MemberRecord, PairCall, PairGrant, Raised, Reply, Responder, ScrubCall,
    Session,
};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Shared, join_all, select};

use crate::changes::changes;
use crate::device::SessionDevice;
use crate::handover::Handover;
use crate::hashes::hashes;
use crate::lease::Lease;
use crate::pair::{self, PairSlot};
use crate::scrub_calls;

type Answer = Result<Reply, CallError>;
/// Task of a call in progress. Its caller waits for it, and so does the next fence.
type Running = Shared<LocalFuture<Answer>>;

/// Fence, lease and member record of one replica. Cheap to clone. A logical volume has at most one open
/// `Member` at a time.
#[derive(Clone)]
pub struct Member(Rc<Inner>);

struct Inner {
    handle: Handle,
    pool: PoolClient,
    volume: Arc<LogicalVolume>,
    block: BlockSize,
    /// Latest session that was admitted, also by an earlier process.
    session: Cell<Option<Session>>,
    phase: RefCell<Phase>,
    /// Boot id of the pool when it was last checked. A change ends the session.
    boot: Cell<Option<BootId>>,
    lease: Cell<Option<Lease>>,
    /// Slot of the open session in a pair. `lease` and `heard` lack the pair's renewals until it is given up.
    slot: RefCell<Option<PairSlot>>,
    /// Signal to the fence that waits for the lease. Dropping it wakes the fence.
    lease_waiter: RefCell<Option<oneshot::Sender<()>>>,
    /// Time of the latest session's last fence or lease.
    heard: Cell<Option<Instant>>,
    fence: RefCell<Option<Running>>,
    store: RefCell<Option<Running>>,
    snapshot: RefCell<Option<(VolumeId, Running)>>,
    /// Snapshots that the control plane has requested and not yet committed.
    requested_snapshots: RefCell<Vec<NewSnapshot>>,
    /// Epoch at which this replica is on the target node and is the only one in sync.
    alone_at: Cell<Option<Epoch>>,
    /// Highest epoch that the control plane is known to have issued.
    issued: Cell<Epoch>,
    handover: RefCell<Handover>,
    /// Channel of the open session for hashes. Each lease, and each check by a pair, closes it, so that an
    /// idle replica has none.
    hash_channel: RefCell<Option<AsyncChannel>>,
    /// Verifier of the open session, which is closed in the same way.
    verifier: RefCell<Option<Verifier>>,
}

/// Phase of the latest session.
enum Phase {
    /// Earlier sessions are being drained, or another mirror has a lease.
    Fencing,
    Open(Arc<SessionDevice>),
    /// The session is over. Only a later one is served.
    Ended,
    /// The replica is closed, and serves no further session.
    Closed,
}

impl Member {
    /// Opens a logical volume as a replica whose hosts see blocks of size `block`. The first open marks it as
    /// a replica on disk.
    ///
    /// # Errors
    /// The volume is not in service, or the pool cannot be changed.
    pub async fn open(
        handle: &Handle,
        pool: &PoolClient,
        id: VolumeId,
        replica: ReplicaId,
        block: BlockSize,
    ) -> Result<Self, VolumeError> {
        let session = pool.make_replica(id, replica, block).await?.session;
        let Some(VolumeStatus::Ready(_, volume)) = pool.volume(id) else {
            return Err(VolumeError::NotFound(id));
        };
        // A lease needs a stored session, so a new replica has granted none.
        let lease = session.map(|_| Lease::new(None, handle.precise_now()));
        Ok(Self(Rc::new(Inner {
            handle: handle.clone(),
            pool: pool.clone(),
            boot: Cell::new(pool.boot_id_of(&volume)),
            volume,
            block,
            session: Cell::new(session),
            phase: RefCell::new(Phase::Ended),
            lease: Cell::new(lease.filter(|_| !planted!("member-forgets-lease"))),
            slot: RefCell::default(),
            lease_waiter: RefCell::default(),
            heard: Cell::default(),
            fence: RefCell::default(),
            store: RefCell::default(),
            snapshot: RefCell::default(),
            requested_snapshots: RefCell::default(),
            alone_at: Cell::default(),
            handover: RefCell::default(),
            hash_channel: RefCell::default(),
            verifier: RefCell::default(),
            issued: Cell::new(session.map(|session| session.epoch).unwrap_or_default()),
        })))
    }

    /// Admits sessions up to an epoch of the desired state. A higher one would be stored, and would then
    /// supersede every mirror that the control plane names.
    pub fn note_issued(&self, epoch: Epoch) {
        self.0.issued.update(|issued| issued.max(epoch));
    }

    /// Sets the snapshots that are requested and not yet committed. A call may take or replace only these.
    pub fn set_requested_snapshots(&self, snapshots: Vec<NewSnapshot>) {
        self.0.requested_snapshots.replace(snapshots);
    }

    /// Sets the epoch at which this replica is on the target node and is the only one in sync. On a read-only
    /// pool, that epoch gets a read-only session.
    ///
    /// Such a session stores nothing. Its fence need not survive a restart: the local mirror does not either,
    /// and the mirror of any other node was fenced earlier.
    pub fn set_alone_at(&self, epoch: Option<Epoch>) {
        self.0.alone_at.set(epoch);
    }

    /// True while a call is taking this snapshot. The pool may not list it yet.
    #[must_use]
    pub fn is_taking(&self, snapshot: VolumeId) -> bool {
        self.0.snapshot.borrow().as_ref().is_some_and(|(id, _)| *id == snapshot)
    }

    /// Time at which a mirror of `epoch`, or of a higher one, last asked for a lease or waited for the fence.
    #[must_use]
    pub fn heard(&self, epoch: Epoch) -> Option<Instant> {
        self.0.session.get().filter(|session| session.epoch >= epoch)?;
        match *self.0.phase.borrow() {
            Phase::Fencing => Some(self.0.handle.now()),
            Phase::Open(_) | Phase::Ended | Phase::Closed => {
                self.0.heard.get().max(self.0.slot.borrow().as_ref().map(PairSlot::granted))
            }
        }
    }

    /// Ends a session below `epoch`, waits for a store in flight, and returns the member record; `None` if it
    /// is damaged.
    ///
    /// After [`PoolClient::raise`] with that epoch, no earlier mirror can change the result.
    pub async fn record_behind_fence(&self, epoch: Epoch) -> Option<StoredRecord> {
        if self.0.session.get().is_some_and(|session| session.epoch < epoch) {
            self.0.end_session(Phase::Ended);
        }
        let store = self.0.store.borrow().clone();
        drop(join_all(store).await);
        self.0.pool.member_record(self.0.volume.id())
    }

    /// Ends the session if the pool may have lost writes, and records that on disk. Every call checks this
    /// too.
    pub fn check_boot(&self) {
        self.0.check_boot();
    }

    /// Ends the session and refuses all later ones.
    pub fn close(&self) {
        self.0.check_boot();
        self.0.end_session(Phase::Closed);
    }
}

impl Responder for Member {
    fn call(&self, session: Session, call: Call) -> LocalFuture<Answer> {
        self.0.check_pool();
        self.0.admit(session, call).unwrap_or_else(|refusal| Box::pin(ready(Err(refusal))))
    }

    fn device(&self, session: Session) -> Result<Arc<dyn BlockDevice>, CallError> {
        Ok(self.0.check_open(session)?)
    }
}

impl Inner {
    fn admit(self: &Rc<Self>, session: Session, call: Call) -> Result<LocalFuture<Answer>, CallError> {
        match call {
            Call::RaiseEpoch => return self.raise_epoch(session),
            Call::Lease => self.grant_lease(session)?,
            Call::Pair(call) => {
                let grant = match call {
                    PairCall::Join { pair, ticket } => self.join_pair(session, pair, ticket)?,
                    PairCall::Renew { pair, left } => pair::renew(&self.handle, pair, &left)?,
                };
                return Ok(Box::pin(ready(Ok(Reply::Pair(grant)))));
            }
            Call::Release => self.release(session),
            Call::Store(record) => {
                self.check_open(session)?;
                self.handover.borrow_mut().note_store(session);
                if !self.reads_only() {
                    return Ok(Box::pin(self.store(session, record)?));
                }
            }
            Call::Hashes(range) => {
                let device = self.check_open(session)?;
                return hashes(&self.handle, &*device, &mut self.hash_channel.borrow_mut(), range);
            }
            Call::Scrub(call) => return self.scrub(session, call),
            Call::HandOver(part) => self.handover.borrow_mut().add(session, part)?,
            Call::Inherit(index) => {
                self.check_open(session)?;
                return Ok(Box::pin(ready(Ok(self.handover.borrow().get(index)))));
            }
            Call::AnnounceSnapshot => {
                self.check_open(session)?;
                let (pool, id) = (self.pool.clone(), self.volume.id());
                let announced = async move { pool.announce_snapshot(id).await.map_err(failure) };
                return Ok(Box::pin(announced.map(|result| result.map(|()| Reply::Done))));
            }
            Call::Snapshot(id) => return Ok(Box::pin(self.snapshot(session, id)?)),
            Call::Changes { since, range } => {
                self.check_open(session)?;
                return Ok(changes(&self.handle, &self.pool, &self.volume, since, range));
            }
        }
        Ok(Box::pin(ready(Ok(Reply::Done))))
    }

    fn raise_epoch(self: &Rc<Self>, session: Session) -> Result<LocalFuture<Answer>, CallError> {
        self.check_mirror(session)?;
        if session.epoch > self.issued.get() {
            return Err(CallError::NotReady);
        }
        if self.session.get().is_some_and(|last| last.epoch == session.epoch && last.number >= session.number)
        {
            // A repeated call gets the same reply as the first, and does not fence again.
            if let (Ok(()), Some(fence)) = (self.check_fencing(session), self.fence.borrow().clone()) {
                return Ok(Box::pin(fence));
            }
            self.check_open(session)?;
            return Ok(Box::pin(ready(Ok(self.raised()))));
        }
        match self.pool.volume(self.volume.id()) {
            _ if matches!(*self.phase.borrow(), Phase::Closed) => return Err(CallError::NotReady),
            Some(VolumeStatus::Ready(record, _)) if record.epoch > session.epoch => {
                return Err(CallError::Superseded(record.epoch));
            }
            _ => self.check_volume()?,
        }
        self.end_session(Phase::Fencing);
        self.session.set(Some(session));
        let snapshot = self.snapshot.borrow().clone().map(|(_, running)| running);
        let earlier = [self.store.borrow().clone(), snapshot];
        let this = Rc::clone(self);
        let fence = self.start(async move {
            // The results of the earlier calls go to their own callers.
            drop(join_all(earlier.into_iter().flatten()).await);
            let fenced = this.fence(session).await;
            this.check_boot();
            this.check_fencing(session)?;
            this.fence.take();
            this.heard.set(Some(this.handle.now()));
            this.phase.replace(fenced.clone().map_or(Phase::Ended, Phase::Open));
            fenced.map(|_| this.raised())
        });
        self.fence.replace(Some(fence.clone()));
        Ok(Box::pin(fence))
    }

    /// Persists the session, drains the requests of earlier ones, and waits for the end of another mirror's
    /// lease.
    async fn fence(&self, session: Session) -> Result<Arc<SessionDevice>, CallError> {
        self.check_fencing(session)?;
        let mut begun = self.pool.begin_session(self.volume.id(), session).await;
        let may_read =
            self.alone_at.get() == Some(session.epoch) && self.pool.boot_id_of(&self.volume).is_some();
        let reads_only = may_read && matches!(begun, Err(VolumeError::ReadOnly(_)));
        if reads_only {
            self.check_fencing(session)?;
            begun = self.pool.fence_in_memory(self.volume.id(), session.epoch).await;
        }
        let volume = Arc::new(begun.map_err(failure)?);
        let mut device = SessionDevice::new(volume.clone(), self.block);
        device.fenced = Some(volume);
        device.reads_only = reads_only;
        loop {
            self.check_fencing(session)?;
            let lease = self.lease.get().filter(|_| !planted!("member-lease-not-awaited"));
            let Some(end) = lease.and_then(|lease| lease.blocks_until(session, self.handle.precise_now()))
            else {
                return Ok(Arc::new(device));
            };
            mark!("member-lease-awaited");
            let (waiter, woken) = oneshot::channel();
            self.lease_waiter.replace(Some(waiter));
            select(woken, self.handle.sleep_until(end)).await;
        }
    }

    fn scrub(&self, session: Session, call: ScrubCall) -> Result<LocalFuture<Answer>, CallError> {
        let device = self.check_open(session)?;
        if !self.volume.has_checksums() || (device.reads_only && !scrub_calls::is_query(&call)) {
            return Err(CallError::NotReady);
        }
        let volume = device.fenced.as_ref().ok_or(CallError::NoSession)?;
        let verifier =
            self.verifier.borrow_mut().get_or_insert_with(|| volume.verifier(&self.handle)).clone();
        Ok(scrub_calls::answer(&self.handle, &self.pool, self.volume.id(), verifier, call))
    }

    fn reads_only(&self) -> bool {
        matches!(&*self.phase.borrow(), Phase::Open(device) if device.reads_only)
    }

    fn raised(&self) -> Reply {
        let stored = self.pool.member_record(self.volume.id());
        let damaged = stored.is_none();
        let StoredRecord { boot, record } = stored.unwrap_or_default();
        let intact = boot.is_some() && (boot == self.boot.get() || planted!("member-boot-id-ignored"));
        let is_imported =
            self.pool.is_record_imported(self.volume.id()) && !planted!("member-forgets-failed-flush");
        let restarted = is_imported && self.pool.has_write_cache();
        Reply::Raised(Raised { record, damaged, intact, restarted, size: self.volume.info().bytes() })
    }

    fn grant_lease(&self, session: Session) -> Result<(), CallError> {
        self.check_open(session)?;
        // Read the clock afresh: the reactor's cached time may be from before the mirror sent the call.
        let now = self.handle.precise_now();
        self.lease.set(Some(Lease::new(Some(session), now)));
        self.heard.set(Some(now));
        self.close_channels();
        Ok(())
    }

    fn join_pair(self: &Rc<Self>, session: Session, pair: u64, ticket: u64) -> Result<PairGrant, CallError> {
        self.grant_lease(session)?;
        let weak = Rc::downgrade(self);
        let check = move || {
            let Some(this) = weak.upgrade() else { return };
            this.check_pool();
            this.close_channels();
            if this.check_open(session).is_err() {
                this.leave_pair();
            }
        };
        let group = (self.pool.id(), self.reads_only());
        let slot = PairSlot::take(&self.handle, pair, ticket, group, check).ok_or(CallError::NotReady)?;
        let grant = PairGrant { run: slot.run(), ended: Vec::new() };
        self.leave_pair();
        self.slot.replace(Some(slot));
        Ok(grant)
    }

    /// Gives up the slot in a pair. The lease keeps the pair's last renewal, and gets no further one.
    fn leave_pair(&self) {
        let Some(granted) = self.slot.take().as_ref().map(PairSlot::granted) else { return };
        self.heard.update(|heard| heard.max(Some(granted)));
        if !planted!("member-pair-grant-not-awaited") {
            self.lease.update(|lease| lease.map(|lease| lease.renewed(granted)));
        }
    }

    fn close_channels(&self) {
        self.hash_channel.take();
        self.verifier.take();
    }

    fn release(&self, session: Session) {
        if self.lease.get().is_some_and(|lease| lease.is_held_by(session)) {
            self.leave_pair();
            self.lease.take();
            self.lease_waiter.take();
        }
    }

    fn store(self: &Rc<Self>, session: Session, record: MemberRecord) -> Result<Running, CallError> {
        if self.store.borrow().is_some() {
            return Err(CallError::NotReady);
        }
        let (this, stored) = (Rc::clone(self), StoredRecord { boot: self.boot.get(), record: Some(record) });
        let store = self.start(async move {
            let result = this.pool.store_member_record(this.volume.id(), stored).await;
            this.store.take();
            this.check_boot();
            result.map_err(failure)?;
            this.check_open(session).map(|_| Reply::Done)
        });
        self.store.replace(Some(store.clone()));
        Ok(store)
    }

    fn snapshot(self: &Rc<Self>, session: Session, id: VolumeId) -> Result<Running, CallError> {
        self.requested_snapshot(session, id)?;
        if self.snapshot.borrow().is_some() {
            return Err(CallError::NotReady);
        }
        let this = Rc::clone(self);
        let snapshot = self.start(async move {
            let result = this.take_snapshot(session, id).await;
            this.snapshot.take();
            result
        });
        self.snapshot.replace(Some((id, snapshot.clone())));
        Ok(snapshot)
    }

    async fn take_snapshot(&self, session: Session, id: VolumeId) -> Answer {
        let generation = self.requested_snapshot(session, id)?.generation;
        if self.pool.volume(id).is_some() {
            if planted!("member-keeps-aborted-snapshot") {
                return Ok(Reply::Done);
            }
            self.pool.delete_volume(id, generation).await.map_err(failure)?;
        }
        self.pool.snapshot(self.volume.id(), self.requested_snapshot(session, id)?).await.map_err(failure)?;
        Ok(Reply::Done)
    }

    /// Returns the parameters of a snapshot, if it is requested and `session` is open.
    fn requested_snapshot(&self, session: Session, id: VolumeId) -> Result<NewSnapshot, CallError> {
        self.check_open(session)?;
        self.requested_snapshots
            .borrow()
            .iter()
            .find(|request| request.id == id)
            .cloned()
            .ok_or(CallError::NotReady)
    }

    fn start(&self, work: impl Future<Output = Answer> + 'static) -> Running {
        self.handle.spawn(work).boxed_local().shared()
    }

    /// Ends the latest session and fences its I/O. Its lease stays valid until it expires.
    fn end_session(&self, next: Phase) {
        let before = match &mut *self.phase.borrow_mut() {
            Phase::Closed => return,
            phase => std::mem::replace(phase, next),
        };
        self.fence.take();
        self.lease_waiter.take();
        self.leave_pair();
        self.close_channels();
        // Without a session the volume may be serving hosts directly, and must not be fenced. After a
        // deletion its id may belong to another replica.
        let has_session = !matches!(before, Phase::Ended) || matches!(*self.phase.borrow(), Phase::Fencing);
        if has_session && self.check_volume().is_ok() {
            self.pool.cut_off(self.volume.id());
        }
    }

    /// Ends the session if the pool may have lost writes, or is no longer read-only.
    fn check_pool(&self) {
        self.check_boot();
        if self.reads_only() && matches!(self.pool.health(), PoolHealth::Online) {
            self.end_session(Phase::Ended);
        }
    }

    fn check_boot(&self) {
        let boot = self.pool.boot_id_of(&self.volume);
        if self.boot.replace(boot) != boot {
            self.end_session(Phase::Ended);
            let (pool, id) = (self.pool.clone(), self.volume.id());
            // The disk has just failed, so this may fail too. The next process then reports `restarted`,
            // which lowers the mirror's trust in the cache.
            drop(self.handle.spawn(async move { pool.erase_boot_id(id).await }));
        }
    }

    /// Refuses a lower epoch, and the latest one from another mirror.
    fn check_mirror(&self, session: Session) -> Result<(), CallError> {
        match self.session.get() {
            Some(last)
                if last.epoch > session.epoch
                    || (last.epoch == session.epoch && last.mirror != session.mirror) =>
            {
                Err(CallError::Superseded(last.epoch))
            }
            _ => Ok(()),
        }
    }

    fn check_latest(&self, session: Session) -> Result<(), CallError> {
        self.check_mirror(session)?;
        if self.session.get() == Some(session) { Ok(()) } else { Err(CallError::NoSession) }
    }

    fn check_fencing(&self, session: Session) -> Result<(), CallError> {
        self.check_latest(session)?;
        if matches!(*self.phase.borrow(), Phase::Fencing) { Ok(()) } else { Err(CallError::NoSession) }
    }

    fn check_open(&self, session: Session) -> Result<Arc<SessionDevice>, CallError> {
        self.check_latest(session)?;
        self.check_volume()?;
        match &*self.phase.borrow() {
            Phase::Open(device) => Ok(Arc::clone(device)),
            Phase::Fencing | Phase::Ended | Phase::Closed => Err(CallError::NoSession),
        }
    }

    fn check_volume(&self) -> Result<(), CallError> {
        match self.volume.info().state() {
            DeviceState::Present => Ok(()),
            DeviceState::Removed | DeviceState::Shortened => {
                Err(failure(VolumeError::NotFound(self.volume.id())))
            }
        }
    }
}

/// Converts an error of the pool to the error of a call.
pub(crate) fn failure(error: VolumeError) -> CallError {
    match error {
        VolumeError::StaleEpoch { seen, .. } => CallError::Superseded(seen),
        VolumeError::Busy(_) => CallError::NotReady,
        other => CallError::Failed(other.to_string()),
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { volume, session, .. } = &*self.0;
        f.debug_struct("Member")
            .field("volume", volume)
            .field("session", &session.get())
            .finish_non_exhaustive()
    }
}
