//! Replay of log entries from below [`FeatureLevel::FLOOR`].
//!
//! No cluster runs below the floor, but older releases took no snapshot when they raised the level. So a
//! stored log may begin at any level, and each entry must have the effect that it had when it was committed.
//! Any other effect would lose or revive data. Only this module knows the numbers of those levels; other
//! modules ask it for an [`OldRule`]. Nothing here may ever change.
//!
//! An old level differs from the floor in three ways:
//!
//! * It refused some commands. The envelope of a stored command names the level that its kind needed.
//!   [`check_command`], [`check_volume`] and [`check_growth`] have the refusals that the envelope leaves out.
//! * It did not store some fields of reports: [`storable`].
//! * It applied some commands by another rule: [`OldRule`].

use crate::command::{Body, FeatureLevel, ReportNode};
use crate::data::{LinkKey, Links, VolumeObserved, VolumeSpec};
use crate::ids::Bytes;
use crate::nodes::{NodeObserved, PoolSpec};
use crate::refusal::Refusal;
use basalt_ids::PoolLayout;
use std::borrow::Cow;

/// The lowest level, which every state has reached.
pub(crate) const FIRST: FeatureLevel = FeatureLevel(1);
const THIN: FeatureLevel = FeatureLevel(2);
const POOLS: FeatureLevel = FeatureLevel(3);
const ADOPTION: FeatureLevel = FeatureLevel(4);
const TRASH: FeatureLevel = FeatureLevel(5);
const ATTACHMENTS: FeatureLevel = FeatureLevel(6);
const REPLICATION: FeatureLevel = FeatureLevel(7);
const TRANSPORTS: FeatureLevel = FeatureLevel(8);
const ISCSI: FeatureLevel = FeatureLevel(9);
const RECORDS: FeatureLevel = FeatureLevel(10);
const MAINTENANCE: FeatureLevel = FeatureLevel(11);
const SECURITY: FeatureLevel = FeatureLevel(12);
const CACHE: FeatureLevel = FeatureLevel(15);
const CHECKSUMS: FeatureLevel = FeatureLevel(16);
const LIMITS: FeatureLevel = FeatureLevel(17);
const BACKUPS: FeatureLevel = FeatureLevel(18);
const CONTROLLERS: FeatureLevel = FeatureLevel(19);
const RELEASE_0_3: FeatureLevel = FeatureLevel::RELEASE_0_3;

/// Rule by which commands were applied until some level ended it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OldRule {
    /// The disks of a pool were never compared with its specification.
    UncheckedDisks,
    /// A released snapshot that was never taken blocked the deletion of its lost volume.
    UntakenSnapshotsBlock,
    /// A disk that may be a copy of another could not leave its pool's list.
    CopiedDisksStay,
    /// An adoption did not compare the volume with the new specification.
    UncheckedAdoptions,
    /// An adopted snapshot kept its generation.
    SilentSnapshotAdoptions,
    /// Deleted data did not go to the trash.
    NoTrash,
    /// An adoption recorded no new life of the volume's reservation.
    NoReservations,
    /// No volume counted as blank.
    NoBlankVolumes,
    /// A request id expired by its age alone.
    RequestsExpireByAge,
    /// A cluster held half as many volumes.
    HalfTheVolumes,
    /// A verification and an accepted loss ignored the history of memberships in the replicas' records.
    NoMemberRecords,
    /// A clone had no origin.
    NoOrigins,
    /// A volume could be larger than its pool can address.
    UncheckedSizes,
    /// Changed disks and abandoned pools began no replacement.
    NoReplacements,
    /// A full trash always purged its oldest entry.
    OldestTrashGoes,
    /// The snapshots of backups went to the trash.
    BackupSnapshotsInTrash,
    /// The snapshots of backups did not give way.
    BackupSnapshotsStay,
    /// Only the in-sync replicas counted for the bad blocks that were found.
    FoundInSyncOnly,
    /// A read-only pool needed no room, and a snapshot from the trash claimed the data that it shares.
    RoughRoom,
    /// Nodes stored no provenance, and a recovered state did not allow for disks that are newer.
    NoNewerDisks,
    /// The retention of a volume did not hold for its snapshots and its former content.
    ClusterRetentionOnly,
}

impl OldRule {
    /// Returns true if the rule holds for a command that is applied at `level`.
    pub(crate) fn holds_at(self, level: FeatureLevel) -> bool {
        let end = match self {
            Self::UncheckedDisks | Self::UntakenSnapshotsBlock => POOLS,
            Self::CopiedDisksStay | Self::UncheckedAdoptions | Self::SilentSnapshotAdoptions => ADOPTION,
            Self::NoTrash | Self::NoReservations => TRASH,
            Self::NoBlankVolumes => ATTACHMENTS,
            Self::RequestsExpireByAge | Self::HalfTheVolumes => REPLICATION,
            Self::NoMemberRecords | Self::NoOrigins | Self::UncheckedSizes => RECORDS,
            Self::NoReplacements => MAINTENANCE,
            Self::OldestTrashGoes => LIMITS,
            Self::BackupSnapshotsInTrash => BACKUPS,
            Self::BackupSnapshotsStay
            | Self::FoundInSyncOnly
            | Self::RoughRoom
            | Self::NoNewerDisks
            | Self::ClusterRetentionOnly => RELEASE_0_3,
        };
        level < end
    }
}

/// Refuses a command that `level` refused although its envelope allowed it.
pub(crate) fn check_command(level: FeatureLevel, body: &Body) -> Result<(), Refusal> {
    let check_pool = |pool: &PoolSpec| {
        let needs = [
            (!pool.over_provisioning.is_default(), THIN),
            (pool.layout != PoolLayout::default(), POOLS),
            (!pool.allocation_unit.is_default(), ADOPTION),
        ];
        check(level, &needs)
    };
    match body {
        Body::PutNode { spec, .. } => spec.pools.values().try_for_each(check_pool),
        Body::AbandonNode { .. } => level.allows(THIN),
        _ => Ok(()),
    }
}

/// Refuses the specification of a new or changed volume if `level` lacked one of its settings.
pub(crate) fn check_volume(level: FeatureLevel, spec: &VolumeSpec) -> Result<(), Refusal> {
    let policy = spec.policy();
    let needs = [
        (spec.thin, THIN),
        (spec.read_only, ADOPTION),
        (spec.source.is_some() && !spec.thin, ATTACHMENTS),
        (spec.replicas > 1 || !spec.replica_policy.is_default(), REPLICATION),
        (spec.iscsi, ISCSI),
        (spec.replica_policy.follow_pod, MAINTENANCE),
        (policy.uncached, CACHE),
        (policy.checksums || policy.scrub_interval.is_some(), CHECKSUMS),
        (!policy.limits.is_default(), LIMITS),
        (!policy.socket_protocol.is_default(), CONTROLLERS),
    ];
    check(level, &needs)
}

/// Refuses the growth of a volume if `level` had none.
pub(crate) fn check_growth(level: FeatureLevel) -> Result<(), Refusal> {
    level.allows(THIN)
}

/// Returns the links of a key that a command brings. Old links sent their key in clear text.
pub(crate) fn links(level: FeatureLevel, key: LinkKey) -> Links {
    Links { key, authenticated: level >= SECURITY }
}

/// Returns true if a raise passes an old level that changed the desired state of every node.
pub(crate) fn raise_tells_nodes(from: FeatureLevel, to: FeatureLevel) -> bool {
    [TRASH, ATTACHMENTS, RECORDS, MAINTENANCE, RELEASE_0_3].iter().any(|level| from < *level && *level <= to)
}

/// Returns a report without the fields that `level` did not store.
pub(crate) fn storable(level: FeatureLevel, report: &ReportNode) -> Cow<'_, ReportNode> {
    if level >= RELEASE_0_3 {
        return Cow::Borrowed(report);
    }
    let mut report = report.clone();
    report.space.clear();
    report.newer.clear();
    report.observed.iter_mut().for_each(|observed| strip_node(level, observed));
    report.volumes.values_mut().for_each(|seen| strip_volume(level, seen));
    Cow::Owned(report)
}

fn strip_node(level: FeatureLevel, observed: &mut NodeObserved) {
    for pool in observed.pools.values_mut() {
        if level < TRASH {
            pool.reclaimable = Bytes(0);
        }
        if level < TRANSPORTS {
            pool.block_size = None;
            pool.disks.values_mut().for_each(|disk| disk.nvme = None);
        }
        pool.cache.take_if(|_| level < CACHE);
    }
    if level < ATTACHMENTS {
        observed.blank_disks.clear();
    }
    if level < TRANSPORTS {
        observed.rdma_endpoints.clear();
    }
    if level < RECORDS {
        observed.unlisted.clear();
    }
    if level < MAINTENANCE {
        observed.vacant_disks.clear();
    }
    observed.incarnation.take_if(|_| level < SECURITY);
}

fn strip_volume(level: FeatureLevel, seen: &mut VolumeObserved) {
    if level < THIN {
        (seen.allocated, seen.shortfall) = (None, None);
    }
    seen.refused_host.take_if(|_| level < TRASH);
    seen.integrity.take_if(|_| level < CHECKSUMS);
    let Some(replica) = seen.replica.as_mut().filter(|_| level < TRANSPORTS.max(RECORDS)) else { return };
    let replica = &mut **replica;
    if level < TRANSPORTS {
        replica.write_through = false;
        replica.hosts.append(&mut replica.silent_hosts);
    }
    if level < RECORDS {
        replica.mirror.iter_mut().for_each(|mirror| mirror.awaited.clear());
        replica.stored.iter_mut().for_each(|stored| (stored.named, stored.access) = Default::default());
        replica.copied_percent = None;
    }
}

/// Refuses if `level` is below that of a feature which is used.
fn check(level: FeatureLevel, needs: &[(bool, FeatureLevel)]) -> Result<(), Refusal> {
    needs.iter().filter(|(is_used, _)| *is_used).try_for_each(|(_, needed)| level.allows(*needed))
}
