//! Client of a pool whose owner may be another reactor (docs/internals/architecture.md, "Owners of pools").
//!
//! On the owner's reactor each method calls the pool. On another one, calls are messages (`link`), and
//! queries are answered from a copy of the pool's state (`view`). Three rules make that safe:
//!
//! - Calls begin in the order in which they were made, and run to their end.
//! - A reply arrives together with the state after its call, so a client reads its own writes.
//! - A fence and the loss of a disk's cache need no message: they use state that all reactors share.
//!
//! Changes that the pool makes by itself, such as a purge, show after [`PoolClient::refresh`].

mod link;
mod view;

use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_ids::{Provenance, ReplicaId, WrappedKey};
use basalt_reactor::{Handle, Remote};
use basalt_replica_wire::{ScrubRecord, Session};

use self::link::Link;
use self::view::Scope;
use super::record_fields::key_of;
use super::replicas::keeps_writes;
use super::{
    Change, ChecksumStats, DiskStatus, NewPoolDisk, NewSnapshot, NewVolume, Pool, PoolHealth, PoolUsage,
    Removal, ScrubStatus, TrashedVolume, VolumeSpace, VolumeStatus,
};
use crate::error::{GrowError, ReadOnlyReason, RemoveError, VolumeError};
use crate::id::{ClusterId, Epoch, Generation, PoolId, PurgeOrder, Revision, VolumeId};
use crate::layout::{BootId, DiskLayout, Expendable, Membership, StoredRecord, VolumeRecord};
use crate::volume::{LogicalVolume, VolumeAtEpoch};

/// Reactor that is to own a pool.
#[derive(Clone, Debug)]
pub enum Owner {
    /// The client's own.
    Local,
    /// Another one. Calls never return once it has ended.
    Remote(Remote),
}

/// Client of an open pool. It stays on its reactor, and is cheap to clone. The pool closes after the last
/// clone is dropped.
#[derive(Clone)]
pub struct PoolClient(Route);

#[derive(Clone)]
enum Route {
    Local(Pool),
    Remote(Rc<Link>),
}

/// Defines queries of [`Pool`], each with its answer from the view.
macro_rules! queries {
    ($view:ident; $($name:ident($($argument:ident: $type:ty),*) -> $result:ty = $answer:expr;)*) => {$(
        #[doc = concat!("See [`Pool::", stringify!($name), "`].")]
        #[must_use]
        pub fn $name(&self, $($argument: $type),*) -> $result {
            match &self.0 {
                Route::Local(pool) => pool.$name($($argument),*),
                Route::Remote(link) => {
                    let $view = link.view.borrow();
                    $answer
                }
            }
        }
    )*};
}

/// Defines operations of [`Pool`]. An argument after the semicolon is borrowed, and is copied for the call.
macro_rules! operations {
    ($($name:ident($($argument:ident: $type:ty),* $(; $lent:ident: &$of:ty)?) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`Pool::", stringify!($name), "`].")]
        ///
        /// # Errors
        /// Those of the pool.
        pub async fn $name(&self, $($argument: $type,)* $($lent: &$of)?) -> $result {
            $(let $lent = $lent.to_owned();)?
            self.call(async move |pool| pool.$name($($argument,)* $(&$lent)?).await).await
        }
    )*};
}

type Device = Result<Arc<LogicalVolume>, VolumeError>;
type Done = Result<(), VolumeError>;

impl PoolClient {
    /// Runs `open`, which imports or creates a pool, on its owner. The caller's reactor stands in for one
    /// that takes no messages.
    ///
    /// # Errors
    /// That of `open`.
    pub async fn open<E: Send + 'static>(
        handle: &Handle,
        owner: &Owner,
        open: impl AsyncFnOnce(Handle) -> Result<Pool, E> + Send + 'static,
    ) -> Result<Self, E> {
        if let Owner::Remote(remote) = owner
            && let Some(server) = link::start_server(remote)
        {
            return Link::open(handle, server, open).await.map(|link| Self(Route::Remote(link)));
        }
        open(handle.clone()).await.map(|pool| Self(Route::Local(pool)))
    }

    /// Runs `work` on the owner, and returns its result.
    pub async fn call<T: Send + 'static>(&self, work: impl AsyncFnOnce(Pool) -> T + Send + 'static) -> T {
        match &self.0 {
            Route::Local(pool) => work(pool.clone()).await,
            Route::Remote(link) => link.call(async move |pool| (work(pool).await, Scope::Volumes)).await,
        }
    }

    /// Runs `work` on the owner before any later call, and does not wait for it.
    pub fn tell(&self, work: impl FnOnce(&Pool) + Send + 'static) {
        match &self.0 {
            Route::Local(pool) => work(pool),
            Route::Remote(link) => drop(link.call(async move |pool| {
                work(&pool);
                ((), Scope::Summary)
            })),
        }
    }

    /// Brings all queries up to date, [`Self::volume_space`] only `with_space`. It waits for no disk, and
    /// returns at once if the owner has not answered the last refresh.
    pub async fn refresh(&self, with_space: bool) {
        self.refresh_within(if with_space { Scope::Space } else { Scope::Volumes }).await;
    }

    /// Does the same as [`Self::refresh`] for the queries that need no walk over the volumes.
    pub async fn refresh_briefly(&self) {
        self.refresh_within(Scope::Summary).await;
    }

    async fn refresh_within(&self, scope: Scope) {
        if let Route::Remote(link) = &self.0
            && !link.is_refreshing.replace(true)
        {
            link.call(async move |_| ((), scope)).await;
        }
    }

    /// Brings the pool's health and free space up to date. It visits no volume.
    pub async fn refresh_summary(&self) {
        if let Route::Remote(link) = &self.0 {
            link.call(async |_| ((), Scope::Summary)).await;
        }
    }

    /// The pool itself, if its owner runs on this thread. All simulated reactors do.
    #[must_use]
    pub fn on_this_thread(&self) -> Option<Pool> {
        match &self.0 {
            Route::Local(pool) => Some(pool.clone()),
            Route::Remote(link) => link.on_this_thread(),
        }
    }

    /// See [`Pool::name`].
    #[must_use]
    pub fn name(&self) -> &str {
        match &self.0 {
            Route::Local(pool) => pool.name(),
            Route::Remote(link) => &link.name,
        }
    }

    queries! { view;
        cluster() -> ClusterId = view.summary.cluster;
        id() -> PoolId = view.summary.id;
        block_size() -> BlockSize = view.shared.block;
        extent_bytes() -> u64 = view.shared.extent_bytes;
        has_write_cache() -> bool = view.shared.volatile;
        boot_id() -> Option<BootId> = view.boot_id();
        boot_id_of(volume: &LogicalVolume) -> Option<BootId> = keeps_writes(volume).then_some(view.summary.boot);
        layout() -> DiskLayout = view.summary.layout;
        logs_checksums() -> bool = view.summary.logs_checksums;
        last_checkpoint() -> u64 = view.summary.last_checkpoint;
        revision() -> Revision = view.summary.revision;
        health() -> PoolHealth = view.summary.health.clone();
        disks() -> Vec<DiskStatus> = view.summary.disks.clone();
        capacity() -> u64 = view.summary.capacity;
        free() -> u64 = view.summary.free;
        reserved() -> u64 = view.summary.reserved;
        reclaimable() -> u64 = view.summary.reclaimable;
        checksum_bytes() -> u64 = view.summary.checksum_bytes;
        checksum_stats() -> ChecksumStats = view.summary.checksums.clone();
        scrub_status() -> ScrubStatus = view.stats.scrub.clone();
        usage() -> PoolUsage = view.stats.usage;
        allocated() -> Vec<(VolumeId, u64)> = view.stats.allocated.clone();
        trash() -> Vec<TrashedVolume> = view.stats.trash.clone();
        hidden_volumes() -> Vec<VolumeId> = view.stats.hidden.clone();
        replicas() -> Vec<(VolumeId, Membership, u64)> =
            view.volumes.values().filter_map(|it| it.replica).collect();
        replica(id: VolumeId) -> Option<(VolumeId, Membership, u64)> = view.volumes.get(&id)?.replica;
        volume_space() -> Vec<(VolumeId, VolumeSpace)> = view.space.volumes.clone();
        is_space_provisional() -> bool = view.space.is_provisional;
        volumes() -> Vec<(VolumeId, VolumeStatus)> = view.statuses();
        keys() -> Vec<(VolumeId, Generation, WrappedKey)> = view.keys();
        key(id: VolumeId) -> Option<(VolumeId, Generation, WrappedKey)> =
            key_of(view.volumes.get(&id)?.shown_record()?);
        scrub_record(id: VolumeId) -> Option<ScrubRecord> =
            Some(view.volumes.get(&id)?.shown_record()?.scrub);
        volume(id: VolumeId) -> Option<VolumeStatus> = view.volumes.get(&id).map(|it| it.status.clone());
        hidden_volume(id: VolumeId) -> Option<(VolumeRecord, Arc<LogicalVolume>)> =
            view.volumes.get(&id)?.ready.clone().filter(|(record, _)| record.flags.hidden);
        member_record(id: VolumeId) -> Option<StoredRecord> = view.volumes.get(&id)?.member_record.clone();
        is_record_imported(id: VolumeId) -> bool = view.volumes.get(&id).is_some_and(|it| it.is_imported);
        needs_disk(id: VolumeId, disk: usize) -> bool =
            view.volumes.get(&id).is_none_or(|it| it.needed_disks >> disk & 1 != 0);
    }

    operations! {
        resume() -> Result<(), ReadOnlyReason>;
        prepare_for_shutdown() -> Result<(), ReadOnlyReason>;
        outdate_copies() -> Result<(), ReadOnlyReason>;
        export() -> Result<(), ReadOnlyReason>;
        add_disk(new: NewPoolDisk) -> Result<(), GrowError>;
        grow_disk(index: u32) -> Result<(), GrowError>;
        remove_disk(index: usize) -> Result<Removal, RemoveError>;
        empty_lead() -> Result<u64, RemoveError>;
        check_successor(new: NewPoolDisk) -> Result<(), GrowError>;
        hand_over(new: NewPoolDisk) -> Result<(), GrowError>;
        log_checksums() -> Done;
        create_volume(new: NewVolume) -> Device;
        snapshot(origin: VolumeId, new: NewSnapshot) -> Device;
        clone_snapshot(snapshot: VolumeId, new: NewVolume) -> Device;
        convert_snapshot(snapshot: VolumeId, new: NewVolume) -> Device;
        restore_volume(id: VolumeId, generation: Generation, epoch: Epoch) -> Device;
        trash_volume(id: VolumeId, generation: Generation, order: PurgeOrder) -> Done;
        delete_volume(id: VolumeId, generation: Generation) -> Done;
        raise(id: VolumeId, generation: Generation, epoch: Epoch) -> Done;
        resize(id: VolumeId, size: u64) -> Done;
        rename(id: VolumeId; name: &str) -> Done;
        rewrap(id: VolumeId; key: &WrappedKey) -> Done;
        set_provenance(id: VolumeId; provenance: &Provenance) -> Done;
        set_read_only(id: VolumeId, read_only: bool) -> Done;
        set_expendable(id: VolumeId, mark: Option<Expendable>) -> Done;
        enable_checksums(id: VolumeId) -> Done;
        store_scrub(id: VolumeId, scrub: ScrubRecord) -> Done;
        make_replica(id: VolumeId, replica: ReplicaId, block: BlockSize) -> Result<Membership, VolumeError>;
        begin_session(id: VolumeId, session: Session) -> Result<VolumeAtEpoch, VolumeError>;
        fence_in_memory(id: VolumeId, epoch: Epoch) -> Result<VolumeAtEpoch, VolumeError>;
        erase_boot_id(id: VolumeId) -> Done;
    }

    /// See [`Pool::note_revision`].
    pub fn note_revision(&self, revision: Revision) {
        if revision > self.revision() {
            self.tell(move |pool| pool.note_revision(revision));
            if let Route::Remote(link) = &self.0 {
                link.view.borrow_mut().summary.revision = revision;
            }
        }
    }

    /// See [`Pool::cut_off`]. It has taken effect on all reactors when it returns.
    pub fn cut_off(&self, id: VolumeId) {
        match &self.0 {
            Route::Local(pool) => pool.cut_off(id),
            Route::Remote(link) => {
                if let Some((_, device)) =
                    link.view.borrow().volumes.get(&id).and_then(|it| it.ready.as_ref())
                {
                    device.shared().raised_epoch.revoke(&device.shared().fence_count);
                }
            }
        }
    }

    /// See [`Pool::store_member_record`].
    ///
    /// # Errors
    /// Those of the pool.
    pub async fn store_member_record(&self, id: VolumeId, stored: StoredRecord) -> Done {
        self.call_within(Scope::Volume(id), async move |pool| pool.store_member_record(id, stored).await)
            .await
    }

    /// See [`Pool::next_changes`].
    ///
    /// # Errors
    /// Those of the pool. `changes` is empty then.
    pub async fn next_changes(
        &self,
        id: VolumeId,
        since: Option<VolumeId>,
        range: Range<u64>,
        changes: &mut Vec<Range<u64>>,
    ) -> Result<u64, VolumeError> {
        self.append(changes, move |pool, changes| pool.next_changes(id, since, range, changes)).await
    }

    /// See [`Pool::next_snapshot_changes`].
    ///
    /// # Errors
    /// Those of the pool. `changes` is empty then.
    pub async fn next_snapshot_changes(
        &self,
        id: VolumeId,
        base: Option<VolumeId>,
        from: u64,
        changes: &mut Vec<Change>,
    ) -> Result<Option<u64>, VolumeError> {
        self.append(changes, move |pool, changes| pool.next_snapshot_changes(id, base, from, changes)).await
    }

    /// Lends a list to a query on the owner.
    async fn append<I: Send + 'static, T: Send + 'static>(
        &self,
        list: &mut Vec<I>,
        query: impl FnOnce(&Pool, &mut Vec<I>) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let mut lent = std::mem::take(list);
        let work = async move |pool: Pool| Ok((query(&pool, &mut lent)?, lent));
        let (result, lent) = self.call_within(Scope::Summary, work).await?;
        *list = lent;
        Ok(result)
    }

    /// See [`Pool::announce_snapshot`].
    ///
    /// # Errors
    /// Those of the pool.
    pub async fn announce_snapshot(&self, origin: VolumeId) -> Done {
        self.call_within(Scope::Summary, async move |pool| pool.announce_snapshot(origin).await).await
    }

    /// Makes a frequent call that changes nothing outside `scope`. After an error all volumes are compared,
    /// so that the caller can see its cause.
    async fn call_within<T: Send + 'static>(
        &self,
        scope: Scope,
        work: impl AsyncFnOnce(Pool) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let link = match &self.0 {
            Route::Local(pool) => return work(pool.clone()).await,
            Route::Remote(link) => link,
        };
        let call = link.call(async move |pool| {
            let result = work(pool).await;
            let scope = if result.is_ok() { scope } else { Scope::Volumes };
            (result, scope)
        });
        call.await
    }
}

impl Pool {
    /// Client on the owner's own reactor.
    #[must_use]
    pub fn client(&self) -> PoolClient {
        PoolClient(Route::Local(self.clone()))
    }
}

impl fmt::Debug for PoolClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolClient").field("id", &self.id()).field("name", &self.name()).finish()
    }
}
