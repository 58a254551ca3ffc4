//! Logical volume behind a desired volume: its lookup or creation, and the checks that it is the right one.

use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::{mark, planted};
use basalt_desired::{Content, DesiredNode, DesiredVolume, Problem, Provision, Reason};
use basalt_exports::{Export, ReplicaPath};
use basalt_lvol::layout::{DamageReason, Expendable, SERIAL_BYTES, VolumeIdentity, VolumeRecord};
use basalt_lvol::{
    LogicalVolume, NewSnapshot, NewVolume, PoolClient, PoolHealth, ReadOnlyReason, VolumeError, VolumeStatus,
};

use crate::jobs::ReconcileError;

/// Returns the logical volume, with the problem of a rename, rewrap or resize that failed. `may_convert`
/// is the answer of [`may_convert_import`].
pub(crate) async fn find_or_create(
    pool: &PoolClient,
    wanted: &DesiredVolume,
    may_convert: bool,
) -> Result<(Arc<LogicalVolume>, Option<Problem>), ReconcileError> {
    let found = match pool.volume(wanted.id) {
        Some(VolumeStatus::Ready(record, device)) => adopt(pool, wanted, &record, device).await,
        Some(VolumeStatus::Isolated(_, reason)) => {
            let (problem, lost) = isolated(reason);
            Err(ReconcileError { problem, lost })
        }
        // A change that could not be made durable stays pending until the pool is writable again.
        Some(VolumeStatus::Changing | VolumeStatus::Trash(_)) => Err(match pool.health() {
            PoolHealth::ReadOnly(reason) => volume_problem(&VolumeError::ReadOnly(reason)),
            _ => Problem::new(Reason::VolumeConflict, "another change of the volume is in progress"),
        }
        .into()),
        None => create(pool, wanted, may_convert).await.map(|device| (device, None)),
    }?;
    found.0.set_uncached(wanted.policy.uncached);
    protect(pool, wanted).await?;
    let unmarked = set_expendable(pool, wanted).await.and(store_provenance(pool, wanted).await).err();
    Ok((found.0, found.1.or(unmarked)))
}

/// True for a new thick volume whose source is the operator's import for it, which nothing else needs. A pool
/// without room for a full copy then converts the import into the volume.
pub(crate) fn may_convert_import(wanted: &DesiredVolume, desired: &DesiredNode) -> bool {
    let (Content::RestoredFrom(id), Provision::Create, false) =
        (wanted.content, wanted.provision, wanted.thin)
    else {
        return false;
    };
    let is_import = |it: &Arc<DesiredVolume>| {
        it.id == id
            && matches!(it.content, Content::Imported { .. })
            && it.replication.is_none()
            && is_made_for(it, wanted)
    };
    let needs_it = |it: &Arc<DesiredVolume>| {
        it.id != wanted.id && [wanted.content, Content::Imported { base: Some(id) }].contains(&it.content)
    };
    desired.volumes.iter().any(is_import) && !desired.volumes.iter().any(needs_it)
}

/// Reads the owner and the volume of an import from its provenance (`Facts` of the control plane's model).
fn is_made_for(import: &DesiredVolume, volume: &DesiredVolume) -> bool {
    let facts = import.provenance.as_ref().and_then(|it| it.text.parse::<serde_json::Value>().ok());
    facts.is_some_and(|facts| facts["uid"] == "basalt-backups" && facts["volume"] == volume.name)
}

/// Checks that an existing volume is the desired one, raises its generation and epoch, and changes its name,
/// wrap and size. A change that fails is returned beside the volume, which can still be served.
async fn adopt(
    pool: &PoolClient,
    wanted: &DesiredVolume,
    record: &VolumeRecord,
    device: Arc<LogicalVolume>,
) -> Result<(Arc<LogicalVolume>, Option<Problem>), ReconcileError> {
    let conflict = |message: String| Err(Problem::new(Reason::VolumeConflict, message).into());
    if !planted!("mixed-replaced-content-served") {
        check_provenance(record, wanted)?;
    }
    if wanted.replication.is_none() && record.replica.membership.is_some() {
        return Err(unexpected_replica().into());
    }
    // The member of a replica manages its epoch, which may be ahead of the desired state.
    let epoch = if wanted.replication.is_some() { record.epoch } else { wanted.epoch };
    if record.epoch > epoch {
        mark!("agent-fenced");
        let message =
            format!("the volume has seen epoch {}, but the desired state has {}", record.epoch, wanted.epoch);
        return Err(Problem::new(Reason::Fenced, message).into());
    }
    if record.generation > wanted.generation {
        let (seen, given) = (record.generation, wanted.generation);
        return conflict(format!("the volume has seen generation {seen}, but the desired state has {given}"));
    }
    if record.identity != identity_of(wanted) {
        return conflict(format!("the volume is known to hosts as {}", record.identity.nqn));
    }
    let is_snapshot = wanted.content.is_snapshot();
    if record.flags.snapshot != is_snapshot {
        return conflict(
            "the pool and the desired state disagree on whether this id is a snapshot".to_owned(),
        );
    }
    record.check_data_key(wanted.key.as_ref()).map_err(|error| volume_problem(&error))?;
    // An only copy is served with the size that it has, until a restored control plane has learnt that.
    let larger = (record.size > wanted.size && !is_snapshot).then(|| {
        format!("the volume has {} bytes, but {} are desired; it never shrinks", record.size, wanted.size)
    });
    if let Some(message) = larger.clone().filter(|_| wanted.replication.is_some()) {
        return conflict(message);
    }
    // A change of roles or targets leaves a replica's generation as it is. Raising it again would cost a
    // checkpoint whenever another volume's is under way. The job that raised it has waited for its own.
    if wanted.replication.is_none() || record.generation < wanted.generation {
        // A read-only pool still serves its volumes. Their generation and epoch stay lower, which is
        // harmless.
        unless_read_only(pool.raise(wanted.id, wanted.generation, epoch).await)?;
    }
    let unapplied = rename(pool, wanted, record).await.and(rewrap(pool, wanted, record).await).err();
    if let Some(message) = larger {
        return Ok((device, Some(Problem::new(Reason::VolumeConflict, message))));
    }
    // The device's size counts, because the record also shows a resize whose commit failed.
    if is_snapshot || device.info().bytes() == wanted.size {
        return Ok((device, unapplied));
    }
    match pool.resize(wanted.id, wanted.size).await {
        Ok(()) => {
            mark!("agent-volume-grown");
            Ok((device, unapplied))
        }
        Err(error) => Ok((device, Some(volume_problem(&error)))),
    }
}

/// Refuses a desired state that lacks a revert or an adoption: it may name content that was replaced, or the
/// hosts of an earlier owner.
fn check_provenance(record: &VolumeRecord, wanted: &DesiredVolume) -> Result<(), Problem> {
    let known = wanted.provenance.as_ref();
    let Some(stored) = record.provenance.as_ref().filter(|stored| stored.is_ahead_of(known)) else {
        return Ok(());
    };
    let (reason, what) = match stored.reverts > known.map_or(0, |known| known.reverts) {
        true => (Reason::RevertUnknown, "a revert"),
        false => (Reason::VolumeConflict, "an adoption"),
    };
    let message = format!(
        "the disks know {what} that the control plane does not, so it was restored from an older copy; \
         if it does not catch up by itself, run kubectl basalt recover --from-disks \
         (docs/operate/recovery.md)"
    );
    Err(Problem::new(reason, message))
}

/// Stores the provenance. A read-only pool is a failure only for a revert or an adoption, which is retried.
async fn store_provenance(pool: &PoolClient, wanted: &DesiredVolume) -> Result<(), Problem> {
    let Some(provenance) = &wanted.provenance else { return Ok(()) };
    let Some(VolumeStatus::Ready(record, _)) = pool.volume(wanted.id) else { return Ok(()) };
    if record.provenance == wanted.provenance {
        return Ok(());
    }
    match pool.set_provenance(wanted.id, provenance).await {
        Err(error) if provenance.is_ahead_of(record.provenance.as_ref()) => Err(volume_problem(&error)),
        stored => unless_read_only(stored),
    }
}

/// Turns write protection on or off. A read-only pool applies that in memory, and it is set again when the
/// pool is reopened.
async fn protect(pool: &PoolClient, wanted: &DesiredVolume) -> Result<(), Problem> {
    let Some(VolumeStatus::Ready(record, _)) = pool.volume(wanted.id) else { return Ok(()) };
    if record.flags.read_only == wanted.policy.read_only {
        return Ok(());
    }
    let set = pool.set_read_only(wanted.id, wanted.policy.read_only).await;
    if set.is_ok() {
        mark!("agent-volume-protected");
    }
    unless_read_only(set)
}

/// Sets or clears the mark that lets the pool delete a snapshot. A read-only pool is a failure here, so that
/// the change is retried.
pub(crate) async fn set_expendable(pool: &PoolClient, wanted: &DesiredVolume) -> Result<(), Problem> {
    let mark =
        wanted.expendable.then_some(Expendable::Idle).or(wanted.in_backup.then_some(Expendable::InUse));
    match pool.volume(wanted.id) {
        Some(VolumeStatus::Ready(record, _)) if record.expendable != mark => {
            pool.set_expendable(wanted.id, mark).await.map_err(|error| volume_problem(&error))
        }
        _ => Ok(()),
    }
}

/// True for an expendable snapshot that its pool has deleted. A read-only pool may lack its last change.
pub(crate) fn is_expended(pool: &PoolClient, wanted: &DesiredVolume) -> bool {
    wanted.gives_way() && pool.volume(wanted.id).is_none() && matches!(pool.health(), PoolHealth::Online)
}

/// Writes the volume's name into its record. A read-only pool keeps the old name.
async fn rename(pool: &PoolClient, wanted: &DesiredVolume, record: &VolumeRecord) -> Result<(), Problem> {
    if record.name == wanted.name {
        return Ok(());
    }
    let renamed = pool.rename(wanted.id, &wanted.name).await;
    if renamed.is_ok() {
        mark!("agent-volume-renamed");
    }
    unless_read_only(renamed)
}

/// Stores a newer wrap of the volume's key. A report of this generation confirms it, and the old wrapping key
/// is then deleted. So a read-only pool is a failure here, and so is a wrap that may be only in its memory.
async fn rewrap(pool: &PoolClient, wanted: &DesiredVolume, record: &VolumeRecord) -> Result<(), Problem> {
    let Some((stored, key)) = record.key.as_ref().zip(wanted.key.as_ref()) else { return Ok(()) };
    let is_durable = !matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::MetadataWriteFailed(_)));
    // A volume is created with its first wrap.
    let is_stored = stored.version >= key.version && (is_durable || key.version == 1);
    if is_stored || planted!("key-wrap-not-stored") {
        return Ok(());
    }
    pool.rewrap(wanted.id, key).await.map_err(|error| volume_problem(&error))?;
    mark!("key-rewrapped");
    Ok(())
}

/// Result of a change that may wait until the pool is writable again.
fn unless_read_only(result: Result<(), VolumeError>) -> Result<(), Problem> {
    match result {
        Ok(()) | Err(VolumeError::ReadOnly(_)) => Ok(()),
        Err(error) => Err(volume_problem(&error)),
    }
}

/// Creates a volume that has never existed, or takes a snapshot.
async fn create(
    pool: &PoolClient,
    wanted: &DesiredVolume,
    may_convert: bool,
) -> Result<Arc<LogicalVolume>, ReconcileError> {
    if wanted.provision == Provision::Expect && !planted!("agent-recreates-lost-volume") {
        if let PoolHealth::ReadOnly(reason) = pool.health() {
            return Err(Problem::new(Reason::PoolReadOnly, reason).into());
        }
        mark!("agent-volume-missing");
        let mut message = format!("the volume existed on the pool {} and is missing now", wanted.pool);
        if wanted.content.is_snapshot() && pool.revision().incarnation > 1 {
            message += "; if it has moved since the copy from which the control plane was restored, run \
                kubectl basalt recover --from-disks (docs/operate/recovery.md)";
        }
        return Err(ReconcileError { problem: Problem::new(Reason::VolumeMissing, message), lost: true });
    }
    if let Content::SnapshotOf(origin) = wanted.content {
        let taken =
            pool.snapshot(origin, new_snapshot(wanted)).await.map_err(|error| volume_problem(&error))?;
        mark!("agent-snapshot-taken");
        // The snapshot has inherited the wrap of its volume, which may be behind.
        if let Some(VolumeStatus::Ready(record, _)) = pool.volume(wanted.id) {
            rewrap(pool, wanted, &record).await?;
        }
        return Ok(taken);
    }
    let new = NewVolume {
        id: wanted.id,
        generation: wanted.generation,
        epoch: wanted.epoch,
        name: wanted.name.clone(),
        identity: identity_of(wanted),
        size: wanted.size,
        thin: wanted.thin,
        hidden: false,
        checksums: wanted.policy.checksums,
        key: wanted.key.clone(),
    };
    let created = match wanted.content {
        // A full copy would purge the trash, and delete the bases of backups.
        Content::RestoredFrom(snapshot) if may_convert && wanted.size + pool.reserved() > pool.free() => {
            pool.convert_snapshot(snapshot, new).await
        }
        Content::RestoredFrom(snapshot) => match pool.clone_snapshot(snapshot, new.clone()).await {
            Err(VolumeError::Full { .. }) if may_convert => pool.convert_snapshot(snapshot, new).await,
            cloned => cloned,
        },
        Content::Blank | Content::SnapshotOf(_) => pool.create_volume(new).await,
        Content::Imported { .. } => Err(VolumeError::NotFound(wanted.id)),
    };
    let created = created.map_err(|error| volume_problem(&error))?;
    if wanted.content != Content::Blank {
        mark!("agent-volume-restored");
    }
    Ok(created)
}

pub(crate) fn new_snapshot(wanted: &DesiredVolume) -> NewSnapshot {
    NewSnapshot {
        id: wanted.id,
        generation: wanted.generation,
        epoch: wanted.epoch,
        name: wanted.name.clone(),
        identity: identity_of(wanted),
    }
}

/// Problem of a replica that the desired state lists as a volume without replicas.
pub(crate) fn unexpected_replica() -> Problem {
    let message = "this replica is one of several and may be outdated, but the control plane knows of no other; \
                   the control plane may have been restored from an old copy (docs/operate/replicas.md)";
    Problem::new(Reason::VolumeConflict, message)
}

fn identity_of(wanted: &DesiredVolume) -> VolumeIdentity {
    VolumeIdentity {
        nqn: wanted.nqn.clone(),
        nsid: wanted.nsid,
        uuid: wanted.uuid,
        nguid: wanted.nguid,
        serial: padded(&wanted.serial),
    }
}

/// A serial number padded with spaces; its length was checked when the desired state was applied.
fn padded(serial: &str) -> [u8; SERIAL_BYTES] {
    let mut field = [b' '; SERIAL_BYTES];
    field[..serial.len()].copy_from_slice(serial.as_bytes());
    field
}

/// Description of a volume for the exporters.
pub(crate) fn export_of(
    wanted: &DesiredVolume,
    device: Arc<dyn BlockDevice>,
    path: Option<ReplicaPath>,
) -> Export {
    Export {
        volume: wanted.id,
        identity: identity_of(wanted),
        iscsi: wanted.policy.iscsi,
        write_through: !wanted.policy.unsafe_write_cache && !planted!("attachment-writes-cached"),
        allowed_hosts: wanted.allowed_hosts.clone(),
        attached: wanted.attached.clone(),
        device,
        path,
    }
}

/// Problem of a volume that is released.
pub(crate) fn released() -> Problem {
    Problem::new(Reason::NotServed, "the volume is released")
}

/// Problem for an error of a pool's volume.
pub(crate) fn volume_problem(error: &VolumeError) -> Problem {
    let reason = match error {
        VolumeError::ReadOnly(ReadOnlyReason::MetadataWriteFailed(_))
        | VolumeError::Disk(_)
        | VolumeError::SnapshotDamaged(_) => Reason::IoError,
        VolumeError::ReadOnly(_) | VolumeError::Isolated(DamageReason::Unreadable) => Reason::PoolReadOnly,
        VolumeError::Full { .. } | VolumeError::DamagedNeighbour { .. } | VolumeError::MetadataFull => {
            Reason::PoolFull
        }
        VolumeError::StaleGeneration { .. } => Reason::TombstoneRefused,
        VolumeError::Isolated(_) => Reason::VolumeDamaged,
        VolumeError::Exists(_)
        | VolumeError::NqnTaken(_)
        | VolumeError::NotFound(_)
        | VolumeError::Deleted(_)
        | VolumeError::StaleRestore { .. }
        | VolumeError::Busy(_)
        | VolumeError::WrongKind(..)
        | VolumeError::Shrinks { .. }
        | VolumeError::OutOfBounds(_) => Reason::VolumeConflict,
        VolumeError::StaleEpoch { .. } => Reason::Fenced,
    };
    Problem::new(reason, error)
}

/// Problem of a volume that its pool has isolated, and whether its data is lost.
fn isolated(reason: DamageReason) -> (Problem, bool) {
    match reason {
        DamageReason::DiskMissing(_) => (Problem::new(Reason::DiskMissing, reason), false),
        DamageReason::Unreadable => (Problem::new(Reason::PoolReadOnly, reason), false),
        DamageReason::Journal => (Problem::new(Reason::VolumeDamaged, reason), false),
        DamageReason::Checksum
        | DamageReason::Field(_)
        | DamageReason::OutOfRange
        | DamageReason::Overlap => (Problem::new(Reason::VolumeDamaged, reason), true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_metadata_is_no_loss_and_damaged_metadata_is() {
        let verdict = |reason| {
            let (problem, lost) = isolated(reason);
            assert_eq!(volume_problem(&VolumeError::Isolated(reason)).reason, problem.reason);
            (problem.reason, lost)
        };
        assert_eq!(verdict(DamageReason::Unreadable), (Reason::PoolReadOnly, false));
        assert_eq!(verdict(DamageReason::Checksum), (Reason::VolumeDamaged, true));
    }
}
