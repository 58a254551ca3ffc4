//! Replicas on this node's pools, and the members or holders that serve them to other nodes.
//!
//! A replica that is in sync must exist already once its volume has a target: an empty one in its place would
//! serve zeroes as data. A replica that is to be rebuilt is created as a clone of the newest snapshot that
//! the node has, so that only the changes since then are copied. A replica is never relabelled with another
//! id.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::{Instant, mark, planted};
use basalt_desired::{Content, DesiredNode, DesiredVolume, Problem, Provision, Reason, StoredSet};
use basalt_exports::DRAIN_POLL;
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_lvol::{PoolClient, VolumeStatus};
use basalt_reactor::Handle;
use basalt_replica::{Holder, Member};
use basalt_replica_wire::{Call, CallError, LocalFuture, Reply, Responder, Session};

use super::dependencies::Dependencies;
use super::silence::SilenceClock;
use super::snapshots::{SnapshotCopies, awaits_snapshot, holds, no_room};
use super::spec::ReplicaSpec;
use crate::jobs::ReconcileError;
use crate::layers::{Site, Stack};
use crate::pools::stops_rebuilds;
use crate::scope::Scope;
use crate::volumes::{Provisioned, find_or_create, may_convert_import, new_snapshot, volume_problem};

/// Replicas of the node.
pub(super) struct Replicas {
    node: Dependencies,
    copies: Rc<SnapshotCopies>,
    members: RefCell<BTreeMap<VolumeId, LocalMember>>,
    silence: SilenceClock,
}

/// Member that runs beside a replica.
pub(super) struct LocalMember {
    pub(super) member: Member,
    pub(super) id: ReplicaId,
    pub(super) block: BlockSize,
    stack: Stack,
    /// Epoch of a target on another node, and the time since which it is expected.
    expected: Option<(Epoch, Instant)>,
    /// Start of the last silence that the reconciler was told of.
    announced: Cell<Option<Instant>>,
    /// In-sync set of the member record, while no target is named.
    pub(super) stored: Option<StoredSet>,
}

/// Member whose sessions get their devices with the replica's layers on them.
struct LayeredMember {
    member: Member,
    stack: Stack,
}

impl Responder for LayeredMember {
    fn call(&self, session: Session, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        self.member.call(session, call)
    }

    fn device(&self, session: Session) -> Result<Arc<dyn BlockDevice>, CallError> {
        Ok(self.stack.on(self.member.device(session)?))
    }
}

impl LocalMember {
    /// Far end for the link of a mirror on this node or another.
    pub(super) fn responder(&self) -> Rc<dyn Responder> {
        Rc::new(LayeredMember { member: self.member.clone(), stack: self.stack.clone() })
    }

    /// Epoch of the expected target, and the time since which it has not been heard.
    fn last_heard(&self) -> Option<(Epoch, Instant)> {
        let (epoch, since) = self.expected?;
        Some((epoch, self.member.heard(epoch).map_or(since, |heard| heard.max(since))))
    }
}

impl Replicas {
    pub(super) fn new(node: &Dependencies, copies: Rc<SnapshotCopies>) -> Self {
        Self { node: node.clone(), copies, members: RefCell::default(), silence: SilenceClock::default() }
    }

    /// Member of a volume's replica, while it runs.
    pub(super) fn member(&self, id: VolumeId) -> Option<Ref<'_, LocalMember>> {
        Ref::filter_map(self.members.borrow(), |members| members.get(&id)).ok()
    }

    /// Epoch of a target on another node that has stopped asking the replica for leases.
    pub(super) fn silent_target(&self, id: VolumeId) -> Option<Epoch> {
        self.target_silent_for(id, Call::LEASE)
    }

    /// The same for a silence of another length.
    pub(super) fn target_silent_for(&self, id: VolumeId, time: Duration) -> Option<Epoch> {
        let (epoch, heard) = self.member(id)?.last_heard()?;
        (heard + time <= self.node.handle.now()).then_some(epoch)
    }

    /// The same for a whole lease, but only once this process has itself been running during the silence.
    pub(super) fn confirmed_silent_target(&self, id: VolumeId) -> Option<Epoch> {
        let (epoch, heard) = self.member(id)?.last_heard()?;
        self.silence.confirms(heard + Call::LEASE).then_some(epoch)
    }

    /// Finds or creates the replica of a volume, and runs its member. Returns `None` while it waits for a
    /// snapshot.
    pub(super) async fn provision_volume(
        &self,
        pool: &PoolClient,
        spec: ReplicaSpec<'_>,
        desired: &DesiredNode,
    ) -> Result<Option<Provisioned>, ReconcileError> {
        let id = spec.volume.id;
        self.node.volumes.mark_replicated(id);
        let found = match pool.volume(id) {
            Some(VolumeStatus::Ready(record, _)) => record.replica.membership,
            _ => None,
        };
        if let Some(other) = found
            .filter(|found| found.replica != spec.local.id && !planted!("member-relabelled-by-old-order"))
        {
            return Err(other_replica(other.replica, spec.local.id).into());
        }
        if is_out_of_room(pool, spec) {
            return Err(no_room(pool).into());
        }
        // Write protection applies at the path, because a rebuild must write to the replica.
        let mut copy = spec.volume.clone();
        copy.policy.read_only = false;
        if spec.is_in_sync() && spec.replication.target.is_some() {
            copy.provision = Provision::Expect;
        }
        if !spec.is_in_sync() && copy.provision == Provision::Create && pool.volume(id).is_none() {
            let Some(content) = self.first_content(pool, spec, desired) else { return Ok(None) };
            copy.content = content;
        }
        if awaits_snapshot(pool, &copy, desired) {
            return Ok(None);
        }
        let (device, unapplied) = find_or_create(pool, &copy, may_convert_import(&copy, desired)).await?;
        let own = spec.replication.target.is_none() || spec.volume.is_target();
        let served =
            found.filter(|found| found.session.is_some()).and_then(|found| BlockSize::new(found.block_bytes));
        if let Some(block) = spec.block_size().or(served).or(own.then(|| pool.block_size())) {
            self.run_member(pool, spec, block).await?;
        }
        Ok(Some(Provisioned { size: device.info().bytes(), unapplied }))
    }

    /// Content of a new replica that is out of sync; `None` while snapshots are being copied. A thin clone of
    /// the newest one, or of its origin, shares its space, and leaves less to rebuild.
    fn first_content(
        &self,
        pool: &PoolClient,
        spec: ReplicaSpec<'_>,
        desired: &DesiredNode,
    ) -> Option<Content> {
        if !spec.volume.thin {
            return Some(Content::Blank);
        }
        let newest_first = spec.replication.snapshots.iter().rev();
        for snapshot in newest_first.filter_map(|(id, _)| ReplicaSpec::find(desired, *id)) {
            let id = snapshot.volume.id;
            if holds(pool, snapshot) {
                if snapshot.source() != Some(spec.volume.id) {
                    mark!("member-begins-as-origin");
                }
                return Some(Content::RestoredFrom(id));
            }
            let copied_here = snapshot.is_to_copy() && snapshot.volume.pool == spec.volume.pool;
            if copied_here && self.copies.problem(id).is_none() {
                return None;
            }
        }
        Some(Content::Blank)
    }

    async fn run_member(
        &self,
        pool: &PoolClient,
        spec: ReplicaSpec<'_>,
        block: BlockSize,
    ) -> Result<(), Problem> {
        let (volume, id, members) = (spec.volume.id, spec.local.id, &self.members);
        let stack = self.node.layers.stack(spec.volume, Site::Replica)?;
        let fits = |local: &&LocalMember| (local.id, local.block) == (id, block);
        let running = members.borrow().get(&volume).filter(fits).map(|local| local.member.clone());
        let member = match running {
            Some(member) => member,
            None => {
                self.close(volume);
                let opened = Member::open(&self.node.handle, pool, volume, id, block).await;
                let member = opened.map_err(|error| volume_problem(&error))?;
                let local = LocalMember {
                    member: member.clone(),
                    id,
                    block,
                    stack: stack.clone(),
                    expected: None,
                    announced: Cell::new(None),
                    stored: None,
                };
                members.borrow_mut().insert(volume, local);
                member
            }
        };
        member.note_issued(spec.volume.epoch);
        self.export(spec, Rc::new(LayeredMember { member: member.clone(), stack }))?;
        let stored = match spec.replication.target {
            Some(_) => None,
            None => stored_set(pool, &member, spec.volume).await?,
        };
        if let Some(local) = members.borrow_mut().get_mut(&volume) {
            local.stored = stored;
        }
        Ok(())
    }

    /// Adopts a snapshot that a mirror has taken or this node has copied, and exports it. Anything else under
    /// its id is left over from an aborted attempt. Returns `None` while there is no such snapshot.
    pub(super) async fn provision_snapshot(
        &self,
        pool: &PoolClient,
        spec: ReplicaSpec<'_>,
    ) -> Result<Option<Provisioned>, ReconcileError> {
        let id = spec.volume.id;
        if !spec.is_in_sync() && !holds(pool, spec) {
            return Ok(None);
        }
        self.await_snapshot_writers(id, spec.source()).await;
        let copy = DesiredVolume { provision: Provision::Expect, ..spec.volume.clone() };
        let (device, unapplied) = find_or_create(pool, &copy, false).await?;
        let holder = Holder::new(&self.node.handle, pool, id).map_err(|error| volume_problem(&error))?;
        self.export(spec, Rc::new(holder))?;
        Ok(Some(Provisioned { size: device.info().bytes(), unapplied }))
    }

    /// Exports a replica to its peers. A missing secret is no problem of the replica, which stays healthy.
    fn export(&self, spec: ReplicaSpec<'_>, responder: Rc<dyn Responder>) -> Result<(), Problem> {
        let (volume, exports) = (spec.volume.id, &self.node.exports);
        let Some(secret) = spec.secret() else {
            tracing::warn!(%volume, "a replica has no links until the control plane replaces their key");
            exports.withdraw_replica(volume);
            return Ok(());
        };
        exports.export_replica(volume, spec.local.id, secret, responder)
    }

    /// Disconnects all peers from a replica, and stops its member.
    pub(super) fn close(&self, id: VolumeId) {
        self.node.exports.withdraw_replica(id);
        let local = self.members.borrow_mut().remove(&id);
        if let Some(local) = local {
            local.member.close();
        }
        self.node.volumes.mark_replica_closed(id);
    }

    /// Waits until neither a member nor a copy from another node writes a snapshot. `source` is its volume,
    /// if that is known.
    pub(super) async fn await_snapshot_writers(&self, id: VolumeId, source: Option<VolumeId>) {
        let is_taking = || match source {
            Some(source) => self.member(source).is_some_and(|local| local.member.is_taking(id)),
            None => self.members.borrow().values().any(|local| local.member.is_taking(id)),
        };
        while self.copies.is_running(id) || is_taking() {
            self.node.handle.sleep(DRAIN_POLL).await;
        }
    }

    /// Passes the parts of the desired state on to a member that cannot wait for a job.
    pub(super) fn reconcile(self: &Rc<Self>, spec: ReplicaSpec<'_>, scope: &Scope) {
        let (id, now) = (spec.volume.id, self.node.handle.now());
        let mut members = self.members.borrow_mut();
        let Some(local) = members.get_mut(&id) else { return };
        let to_take =
            spec.replication.snapshots_to_take.iter().filter_map(|id| ReplicaSpec::of(scope.find(*id)?));
        let uncommitted = to_take.filter(|snapshot| snapshot.in_sync().next().is_none());
        local
            .member
            .set_requested_snapshots(uncommitted.map(|snapshot| new_snapshot(snapshot.volume)).collect());
        if self.node.pools.has_failing_disk(&spec.volume.pool) {
            local.member.check_boot();
        }
        if self.node.pools.get(&spec.volume.pool).is_some_and(|pool| is_out_of_room(&pool, spec)) {
            self.node.volumes.invalidate(id);
        }
        let epoch = spec.volume.epoch;
        local.member.note_issued(epoch);
        local.member.set_alone_at((spec.is_last_in_sync() && spec.volume.is_target()).then_some(epoch));
        let expects = spec.is_in_sync() && spec.replication.target.is_some_and(|target| target != local.id);
        let known = local.expected.filter(|(known, _)| *known == epoch);
        local.expected = expects.then(|| known.unwrap_or((epoch, now)));
        if expects && !self.silence.is_running.replace(true) {
            drop(self.node.handle.spawn(Self::watch_targets(Rc::downgrade(self), self.node.handle.clone())));
        }
    }

    /// Rings for each volume whose target has become silent, for as long as a target is expected.
    async fn watch_targets(this: Weak<Self>, handle: Handle) {
        while let Some(next) = this.upgrade().and_then(|this| this.tick()) {
            handle.sleep_until(next).await;
        }
    }

    /// Returns the time of the next tick. A target that is expected or heard from now on has a whole lease.
    fn tick(&self) -> Option<Instant> {
        let now = self.node.handle.now();
        self.silence.tick(now);
        let (mut first, mut expects) = (now + Call::LEASE, false);
        for (id, local) in self.members.borrow().iter() {
            let Some(from) = local.last_heard().map(|(_, heard)| heard + Call::LEASE) else { continue };
            expects = true;
            if !self.silence.confirms(from) {
                first = first.min(from);
            } else if local.announced.replace(Some(from)) != Some(from) {
                self.node.changed.ring_for(*id);
            }
        }
        self.silence.is_running.set(expects);
        expects.then(|| SilenceClock::next_tick(now, first))
    }
}

/// Fences mirrors below the desired epoch, and returns the set that they have left. `None`: the record is
/// damaged.
async fn stored_set(
    pool: &PoolClient,
    member: &Member,
    volume: &DesiredVolume,
) -> Result<Option<StoredSet>, Problem> {
    let epoch = volume.epoch;
    pool.raise(volume.id, volume.generation, epoch).await.map_err(|error| volume_problem(&error))?;
    Ok(member.record_behind_fence(epoch).await.map(|stored| {
        let Some(record) = stored.record else { return StoredSet { epoch, ..StoredSet::default() } };
        let named = record.members.iter().chain(record.missed.keys()).copied().collect();
        StoredSet { epoch, version: record.set_version, members: record.members, named, access: None }
    }))
}

/// Problem of a replica that the desired state lists under another id.
fn other_replica(found: ReplicaId, desired: ReplicaId) -> Problem {
    let message = format!(
        "the pool holds replica {found}, but the desired state has replica {desired}; a control plane that was \
         recovered from an older state learns of it by itself"
    );
    Problem::new(Reason::VolumeConflict, message)
}

/// True if a rebuild would take space that the pool reserves for the writes of hosts. A thick replica has its
/// space already. An isolated replica is not rebuilt, and its damage must be reported: the extents that are
/// withheld for it may be what fills the pool, and its deletion frees them.
fn is_out_of_room(pool: &PoolClient, spec: ReplicaSpec<'_>) -> bool {
    let rebuilds = !spec.is_in_sync() && spec.replication.target.is_some();
    let is_isolated = || matches!(pool.volume(spec.volume.id), Some(VolumeStatus::Isolated(..)));
    rebuilds && spec.volume.thin && stops_rebuilds(pool) && !is_isolated()
}
