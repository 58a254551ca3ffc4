//! View: a copy of a pool's state for a client on another reactor, without the extent maps.
//!
//! The owner finds changed volumes by comparing them with the copies that it has sent. No operation of the
//! pool has to announce its changes, so none can forget to.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_ids::WrappedKey;

use crate::id::{ClusterId, Generation, PoolId, Revision, VolumeId};
use crate::layout::{BootId, DiskLayout, Membership, StoredRecord, VolumeRecord};
use crate::pool::record_fields::key_of;
use crate::pool::replicas::has_lost_writes;
use crate::pool::state::State;
use crate::pool::{
    ChecksumStats, DiskStatus, Pool, PoolHealth, PoolUsage, ScrubStatus, TrashedVolume, Volume, VolumeSpace,
    VolumeStatus,
};
use crate::pool_shared::PoolShared;
use crate::volume::LogicalVolume;

/// Part of the view that an update covers. Each includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Summary,
    Volume(VolumeId),
    /// All volumes, and the stats.
    Volumes,
    /// A measurement of their space too.
    Space,
}

/// Client's copy.
pub(super) struct View {
    pub(super) shared: Arc<PoolShared>,
    pub(super) summary: Summary,
    pub(super) stats: Stats,
    pub(super) space: Measurement,
    pub(super) volumes: BTreeMap<VolumeId, Arc<Entry>>,
}

/// State of the pool that needs no walk over its volumes.
pub(super) struct Summary {
    pub(super) cluster: ClusterId,
    pub(super) id: PoolId,
    pub(super) boot: BootId,
    pub(super) layout: DiskLayout,
    pub(super) logs_checksums: bool,
    pub(super) last_checkpoint: u64,
    pub(super) revision: Revision,
    pub(super) health: PoolHealth,
    pub(super) disks: Vec<DiskStatus>,
    pub(super) capacity: u64,
    pub(super) free: u64,
    pub(super) reserved: u64,
    pub(super) reclaimable: u64,
    pub(super) checksum_bytes: u64,
    pub(super) checksums: ChecksumStats,
}

/// Counters and lists that need such a walk.
#[derive(Default)]
pub(super) struct Stats {
    pub(super) usage: PoolUsage,
    pub(super) scrub: ScrubStatus,
    pub(super) allocated: Vec<(VolumeId, u64)>,
    pub(super) trash: Vec<TrashedVolume>,
    pub(super) hidden: Vec<VolumeId>,
}

/// Space of the volumes.
pub(super) struct Measurement {
    pub(super) volumes: Vec<(VolumeId, VolumeSpace)>,
    pub(super) is_provisional: bool,
}

/// State of one volume.
pub(super) struct Entry {
    pub(super) status: VolumeStatus,
    /// Record and device of a volume in service, hidden or not.
    pub(super) ready: Option<(VolumeRecord, Arc<LogicalVolume>)>,
    pub(super) replica: Option<(VolumeId, Membership, u64)>,
    pub(super) member_record: Option<StoredRecord>,
    pub(super) is_imported: bool,
    pub(super) needed_disks: u64,
}

/// Changes since the last update.
pub(super) struct Update {
    summary: Summary,
    stats: Option<Stats>,
    space: Option<Measurement>,
    /// `None`: the volume is gone.
    volumes: Vec<(VolumeId, Option<Arc<Entry>>)>,
}

/// Owner's record of the entries that the client has been sent.
#[derive(Default)]
pub(super) struct Published(BTreeMap<VolumeId, Arc<Entry>>);

impl View {
    pub(super) fn new(pool: &Pool, published: &mut Published) -> Self {
        let Update { summary, stats, .. } = published.update(pool, &[Scope::Volumes]);
        Self {
            shared: Arc::clone(&pool.inner.shared),
            summary,
            stats: stats.unwrap_or_default(),
            space: Measurement { volumes: Vec::new(), is_provisional: true },
            volumes: published.0.clone(),
        }
    }

    pub(super) fn apply(&mut self, Update { summary, stats, space, volumes }: Update) {
        // A revision that the client has noted may still be on its way.
        self.summary = Summary { revision: summary.revision.max(self.summary.revision), ..summary };
        if let Some(stats) = stats {
            self.stats = stats;
        }
        if let Some(space) = space {
            self.space = space;
        }
        for (id, entry) in volumes {
            match entry {
                Some(entry) => self.volumes.insert(id, entry),
                None => self.volumes.remove(&id),
            };
        }
    }

    /// Boot id. The disks themselves are asked whether it still holds.
    pub(super) fn boot_id(&self) -> Option<BootId> {
        Some(self.summary.boot).filter(|_| !self.shared.devices().iter().any(|disk| has_lost_writes(&**disk)))
    }

    pub(super) fn statuses(&self) -> Vec<(VolumeId, VolumeStatus)> {
        self.volumes.iter().map(|(id, entry)| (*id, entry.status.clone())).collect()
    }

    pub(super) fn keys(&self) -> Vec<(VolumeId, Generation, WrappedKey)> {
        self.volumes.values().filter_map(|entry| key_of(entry.shown_record()?)).collect()
    }
}

impl Entry {
    pub(super) fn shown_record(&self) -> Option<&VolumeRecord> {
        let VolumeStatus::Ready(record, _) = &self.status else { return None };
        Some(record)
    }
}

impl Published {
    /// Returns the update that covers all `scopes`.
    pub(super) fn update(&mut self, pool: &Pool, scopes: &[Scope]) -> Update {
        let covers = |scope| scopes.iter().any(|wanted| *wanted >= scope);
        let (summary, stats) = (Summary::of(pool), covers(Scope::Volumes).then(|| Stats::of(pool)));
        let space = covers(Scope::Space).then(|| Measurement {
            volumes: pool.volume_space(),
            is_provisional: pool.is_space_provisional(),
        });
        let state = pool.inner.state.borrow();
        let named = |scope: &Scope| if let Scope::Volume(id) = scope { Some(*id) } else { None };
        let ids: Vec<VolumeId> = if covers(Scope::Volumes) {
            let gone = self.0.keys().filter(|id| !state.volumes.contains_key(id));
            state.listed().map(|(id, _)| id).chain(gone).copied().collect()
        } else {
            scopes.iter().filter_map(named).collect()
        };
        let volumes = ids.into_iter().filter_map(|id| self.change_of(&state, id)).collect();
        Update { summary, stats, space, volumes }
    }

    fn change_of(&mut self, state: &State, id: VolumeId) -> Option<(VolumeId, Option<Arc<Entry>>)> {
        let Some(volume) = state.volumes.get(&id) else { return self.0.remove(&id).map(|_| (id, None)) };
        let ready = match volume {
            Volume::Ready(data) => data.device.as_ref().map(|device| (&data.record, device)),
            _ => None,
        };
        let pages = volume.data().and_then(|data| data.record_pages.as_ref());
        let stored = pages.map(|pages| pages.stored.borrow());
        let is_imported = pages.is_some_and(|pages| pages.is_imported.get());
        let (needed_disks, replica) = (state.needed_disks(volume), volume.replica());
        let is_current = self.0.get(&id).is_some_and(|sent| {
            (sent.member_record.as_ref(), sent.is_imported, sent.needed_disks, sent.replica)
                == (stored.as_deref(), is_imported, needed_disks, replica)
                && match (&sent.ready, ready) {
                    (Some(sent), Some((record, device))) => sent.0 == *record && Arc::ptr_eq(&sent.1, device),
                    (None, None) => is_same_absence(&sent.status, &volume.status()),
                    _ => false,
                }
        });
        if is_current {
            return None;
        }
        let entry = Arc::new(Entry {
            status: volume.status(),
            ready: ready.map(|(record, device)| (record.clone(), Arc::clone(device))),
            replica,
            member_record: stored.as_deref().cloned(),
            is_imported,
            needed_disks,
        });
        self.0.insert(id, Arc::clone(&entry));
        Some((id, Some(entry)))
    }
}

/// Compares the statuses of volumes that are out of service.
fn is_same_absence(one: &VolumeStatus, other: &VolumeStatus) -> bool {
    use VolumeStatus::{Changing, Isolated, Trash};
    match (one, other) {
        (Changing, Changing) => true,
        (Isolated(one, reason), Isolated(other, cause)) => (one, reason) == (other, cause),
        (Trash(one), Trash(other)) => one == other,
        _ => false,
    }
}

impl Summary {
    fn of(pool: &Pool) -> Self {
        Self {
            cluster: pool.cluster(),
            id: pool.id(),
            boot: pool.first_boot_id(),
            layout: pool.layout(),
            logs_checksums: pool.logs_checksums(),
            last_checkpoint: pool.last_checkpoint(),
            revision: pool.revision(),
            health: pool.health(),
            disks: pool.disks(),
            capacity: pool.capacity(),
            free: pool.free(),
            reserved: pool.reserved(),
            reclaimable: pool.reclaimable(),
            checksum_bytes: pool.checksum_bytes(),
            checksums: pool.checksum_stats(),
        }
    }
}

impl Stats {
    fn of(pool: &Pool) -> Self {
        Self {
            usage: pool.usage(),
            scrub: pool.scrub_status(),
            allocated: pool.allocated(),
            trash: pool.trash(),
            hidden: pool.hidden_volumes(),
        }
    }
}
