//! Writer of an import.
//!
//! The data goes into a partial copy, as that of a snapshot from another node does. Its name records the
//! source, the base and the resume point. The seal takes the snapshot of it, so the snapshot never exists
//! half-filled.

use std::ops::Range;

use basalt_bdev::IoError;
use basalt_clock::planted;
use basalt_desired::{Content, DesiredVolume, Provision};
use basalt_ids::VolumeId;
use basalt_lvol::layout::BootId;
use basalt_lvol::{NewVolume, PoolClient, Verifier, VolumeError, aligned_parts};
use basalt_replica::{discard_partial_copies, partial_id, partial_volume};

use super::reader::Held;
use super::transfer::{Transfer, check_range, check_transfer};
use super::{AccessError, SnapshotAccess, listed};
use crate::import_locks::WriterId;
use crate::node::Node;
use crate::pools::stops_rebuilds;
use crate::replication::ReplicaSpec;
use crate::volumes::new_snapshot;

/// Longest name of a source. A longer one is refused, because it must fit into the name of the partial copy.
const SOURCE_BYTES_MAX: usize = 100;
/// Bytes that are zeroed at a time. A deletion or shutdown waits for no more.
const ZERO_BYTES_MAX: u64 = 1 << 30;
/// End of the label of a partial copy that has data of several sources.
const MIXED: &str = "over anything up to ";

/// Writer of an import. Its calls run one at a time, and their ranges are whole pages of 4 KiB.
///
/// Any failure revokes it, so that an import with a missing write is never sealed.
#[derive(Clone, Debug)]
pub struct ImportWriter {
    access: SnapshotAccess,
    id: VolumeId,
    writer: WriterId,
    /// Snapshot that the import began as.
    base: Option<VolumeId>,
    /// Boot id of the pool. Unflushed writes may be lost once it changes.
    boot: Option<BootId>,
    /// Name of the partial copy, without the resume point.
    label: String,
    size: u64,
    resume_at: u64,
}

enum Step {
    Write(u64, Vec<u8>),
    Zero(Range<u64>),
    Poison(Range<u64>),
    Save(u64),
    Seal,
}

impl SnapshotAccess {
    /// Opens an import, and revokes its previous writer. Returns `None` if it is sealed already.
    ///
    /// It begins as the base in its desired state if `over_base` is set, and otherwise as zeroes. An earlier
    /// attempt is resumed only if it began the same way and had the same `source`, such as a backup's id.
    /// The data of any other attempt is kept: see [`ImportWriter::is_mixed`].
    ///
    /// # Errors
    /// [`AccessError::NotHere`] unless the desired state lists the import; [`AccessError::BaseAbsent`], which
    /// leaves an earlier attempt as it is.
    pub async fn import(
        &self,
        id: VolumeId,
        source: &str,
        over_base: bool,
    ) -> Result<Option<ImportWriter>, AccessError> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(AccessError::Invalid("the name of a source has at most 100 bytes"));
        }
        let (access, source) = (self.clone(), source.to_owned());
        self.call(move |node| async move { ImportWriter::open(access, &node, id, &source, over_base).await })
            .await
    }
}

impl ImportWriter {
    /// Size of the import in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Offset below which earlier writers have made the import durable. All writes above it must be repeated.
    #[must_use]
    pub fn resume_at(&self) -> u64 {
        self.resume_at
    }

    /// Returns true if any data may lie above the resume point, instead of the base or zeroes.
    #[must_use]
    pub fn is_mixed(&self) -> bool {
        self.label.ends_with(MIXED)
    }

    /// Reads the import as it is now. Returns the data with zeroes in place of bad pages, and their offsets.
    ///
    /// # Errors
    /// The import is gone, or the pool has failed.
    pub async fn read(&self, offset: u64, bytes: usize) -> Result<(Vec<u8>, Vec<u64>), AccessError> {
        check_transfer(offset, bytes, self.size)?;
        let (id, mut data) = (self.id, vec![u8::MAX; bytes]);
        let read = self.access.call(move |node| async move {
            let (_, device) =
                listed(&node, id)?.1.hidden_volume(partial_id(id)).ok_or(AccessError::Superseded)?;
            let bad = Transfer::open(&node.handle, &device)?.read(offset, &mut data).await?;
            Ok((data, bad))
        });
        read.await
    }

    /// Writes data as it is to be stored: ciphertext, if the import has a key. Gives its memory back.
    ///
    /// # Errors
    /// [`AccessError::PoolFull`] once the pool is more than 90 % full.
    pub async fn write(&self, offset: u64, data: Vec<u8>) -> Result<Vec<u8>, AccessError> {
        let done = self.send_and_return(Step::Write(offset, data)).await?;
        Ok(if let Step::Write(_, data) = done { data } else { Vec::new() })
    }

    /// Makes a range of any length read as zeroes, and gives up its space.
    ///
    /// # Errors
    /// The writer is revoked, or the pool has failed.
    pub async fn zero(&self, range: Range<u64>) -> Result<(), AccessError> {
        self.send(Step::Zero(range)).await
    }

    /// Makes a range read as media errors.
    ///
    /// # Errors
    /// [`AccessError::Invalid`] unless the import has checksums.
    pub async fn poison(&self, range: Range<u64>) -> Result<(), AccessError> {
        self.send(Step::Poison(range)).await
    }

    /// Reads the next part of the base from the byte `from` on, so that [`Self::damage`] knows its rot.
    /// Returns the offset of the part after it, if there is one.
    ///
    /// # Errors
    /// The import or its base is gone, or the pool has failed.
    pub async fn verify_base(&self, from: u64) -> Result<Option<u64>, AccessError> {
        let (id, Some(base)) = (self.id, self.base) else { return Ok(None) };
        let verified = self.access.call(move |node| async move {
            let (pool, mut mapped) = (listed(&node, id)?.1, Vec::new());
            let (_, device) = pool.hidden_volume(partial_id(id)).ok_or(AccessError::Superseded)?;
            if !device.has_checksums() {
                return Ok(None);
            }
            let next = pool.next_snapshot_changes(base, None, from, &mut mapped).await?;
            let verifier = device.verifier(&node.handle);
            for part in mapped.into_iter().flat_map(|change| aligned_parts(change.range, Verifier::BYTES_MAX))
            {
                listed(&node, id)?;
                verifier.verify(part).await?;
            }
            Ok(next)
        });
        verified.await
    }

    /// Lists the ranges that are known to be bad. The import shares them with its base.
    ///
    /// # Errors
    /// The writer is revoked, or the pool has failed.
    pub async fn damage(&self) -> Result<Vec<Range<u64>>, AccessError> {
        let id = self.id;
        let listing = self.access.call(move |node| async move {
            let (_, device) =
                listed(&node, id)?.1.hidden_volume(partial_id(id)).ok_or(AccessError::Superseded)?;
            if !device.has_checksums() {
                return Ok(Vec::new());
            }
            Ok(device.verifier(&node.handle).bad_ranges().await?)
        });
        listing.await
    }

    /// Stores a resume point, at the cost of a checkpoint. All writes below it must have been answered.
    ///
    /// # Errors
    /// The writer is revoked, or the pool has failed.
    pub async fn save(&self, reached: u64) -> Result<(), AccessError> {
        self.send(Step::Save(reached)).await
    }

    /// Turns the import into a durable snapshot. All writes must have been answered.
    ///
    /// # Errors
    /// The writer is revoked, or the pool has failed. The next [`SnapshotAccess::import`] tells the outcome.
    pub async fn seal(&self) -> Result<(), AccessError> {
        self.send(Step::Seal).await
    }

    async fn open(
        access: SnapshotAccess,
        node: &Node,
        id: VolumeId,
        source: &str,
        over_base: bool,
    ) -> Result<Option<Self>, AccessError> {
        let lock = node.imports.of(id);
        let mut admitted = lock.lock().await;
        *admitted = None;
        let (wanted, pool) = listed(node, id)?;
        if Held::find(node, id).is_ok() {
            discard_partial_copies(&pool, |snapshot| snapshot == id).await?;
            return Ok(None);
        }
        let base = base_of(&wanted)?;
        let base = if over_base { Some(base.ok_or(AccessError::BaseAbsent)?) } else { None };
        let source = if planted!("import-resumes-other-source") { "" } else { source };
        let label_over = |over: &str| format!("partial import of {source} over {over} up to ");
        let mut label = label_over(&base.map_or_else(|| "zeroes".to_owned(), |base| base.to_string()));
        let found = pool.hidden_volume(partial_id(id)).map(|(record, _)| record);
        if let Some(found) = found.filter(|it| !it.name.starts_with(&label)) {
            // That attempt has found no base, and keeps its resume point.
            if found.name.starts_with(&label_over("zeroes")) {
                return Err(AccessError::BaseAbsent);
            }
            label = format!("partial import of {source} {MIXED}");
            if !found.name.starts_with(&label) {
                pool.rename(partial_id(id), &format!("{label}0")).await?;
            }
        }
        let opened = open_partial(node, &pool, &wanted, base, &label).await;
        let resume_at = opened.map_err(|error| name_full_pool(error, &wanted))?;
        let writer = *admitted.insert(node.imports.new_writer());
        Ok(Some(Self { access, id, writer, base, boot: pool.boot_id(), label, size: wanted.size, resume_at }))
    }

    async fn send(&self, step: Step) -> Result<(), AccessError> {
        self.send_and_return(step).await.map(drop)
    }

    /// The step comes back, so that the reactor need not free its data.
    async fn send_and_return(&self, step: Step) -> Result<Step, AccessError> {
        let this = self.clone();
        self.access.call(move |node| async move { this.admit(&node, &step).await.map(|()| step) }).await
    }

    /// Runs a step under the import's lock. The writer stays admitted only if the step succeeds.
    async fn admit(&self, node: &Node, step: &Step) -> Result<(), AccessError> {
        let lock = node.imports.of(self.id);
        let mut admitted = lock.lock().await;
        let writer =
            admitted.take_if(|writer| *writer == self.writer || planted!("import-old-writer-admitted"));
        let (wanted, pool) = listed(node, self.id)?;
        if writer.is_none() {
            return Err(AccessError::Superseded);
        }
        let done = self.run(node, &pool, &wanted, step).await;
        if (done.is_ok() || planted!("import-sealed-after-failure")) && !matches!(step, Step::Seal) {
            *admitted = writer;
        }
        done.map_err(|error| name_full_pool(error, &wanted))
    }

    async fn run(
        &self,
        node: &Node,
        pool: &PoolClient,
        wanted: &DesiredVolume,
        step: &Step,
    ) -> Result<(), AccessError> {
        let partial = partial_id(self.id);
        let (_, device) = pool.hidden_volume(partial).ok_or(AccessError::Superseded)?;
        let transfer = Transfer::open(&node.handle, &device)?;
        match step {
            Step::Write(offset, data) => {
                check_transfer(*offset, data.len(), self.size)?;
                pool.refresh_summary().await;
                if stops_rebuilds(pool) {
                    return Err(IoError::CapacityExceeded.into());
                }
                transfer.write(*offset, data).await?;
            }
            Step::Zero(range) => {
                check_range(range, self.size)?;
                for part in aligned_parts(range.clone(), ZERO_BYTES_MAX).filter(|part| !part.is_empty()) {
                    listed(node, self.id)?;
                    transfer.zero(part).await?;
                }
            }
            Step::Poison(_) if !device.has_checksums() => {
                return Err(AccessError::Invalid("only a volume with checksums can have lost blocks"));
            }
            Step::Poison(range) => {
                check_range(range, self.size)?;
                for part in aligned_parts(range.clone(), Verifier::BYTES_MAX) {
                    device.verifier(&node.handle).poison(part).await?;
                }
            }
            Step::Save(reached) => {
                check_range(&(0..*reached), self.size)?;
                self.flush(pool, &transfer).await?;
                pool.rename(partial, &format!("{}{reached}", self.label)).await?;
            }
            Step::Seal => {
                self.flush(pool, &transfer).await?;
                pool.snapshot(partial, new_snapshot(wanted)).await?;
                node.volumes.invalidate_waiting();
                node.changed.ring();
                discard_partial_copies(pool, |snapshot| snapshot == self.id).await?;
            }
        }
        Ok(())
    }

    /// Makes all answered writes durable. A flush alone does not tell that a disk has lost its cache before.
    async fn flush(&self, pool: &PoolClient, transfer: &Transfer) -> Result<(), AccessError> {
        transfer.flush().await?;
        if self.boot.is_some() && pool.boot_id() == self.boot { Ok(()) } else { Err(AccessError::Superseded) }
    }
}

/// Returns the base of an import that this node may fill. An import that was reported once is never refilled.
fn base_of(wanted: &DesiredVolume) -> Result<Option<VolumeId>, AccessError> {
    let is_holder = ReplicaSpec::of(wanted).is_none_or(ReplicaSpec::is_in_sync);
    match (wanted.content, wanted.provision) {
        (Content::Imported { base }, Provision::Create) if is_holder => Ok(base),
        _ => Err(AccessError::NotHere(wanted.id)),
    }
}

/// Finds or creates the partial copy with this label, and returns its resume point.
async fn open_partial(
    node: &Node,
    pool: &PoolClient,
    wanted: &DesiredVolume,
    base: Option<VolumeId>,
    label: &str,
) -> Result<u64, AccessError> {
    let (partial, checksums) = (partial_id(wanted.id), wanted.policy.checksums);
    let found = pool.hidden_volume(partial).filter(|(record, _)| record.size == wanted.size);
    let reached = found.and_then(|(record, _)| record.name.strip_prefix(label)?.parse::<u64>().ok());
    if reached.is_none() {
        if let Some(base) = base {
            let record = Held::base(node, base, pool)?.record;
            if record.size > wanted.size || record.check_data_key(wanted.key.as_ref()).is_err() {
                return Err(AccessError::BaseAbsent);
            }
        }
        let plain = partial_volume(&new_snapshot(wanted), format!("{label}0"), wanted.size);
        let new = NewVolume { checksums, key: wanted.key.clone(), ..plain };
        if pool.volume(partial).is_some() {
            pool.delete_volume(partial, new.generation).await?;
        }
        match base {
            Some(base) => pool.clone_snapshot(base, new).await?,
            None => pool.create_volume(new).await?,
        };
    }
    if checksums {
        pool.enable_checksums(partial).await?;
    }
    Ok(reached.unwrap_or(0))
}

/// Gives each kind of lack of space the same error.
fn name_full_pool(error: AccessError, wanted: &DesiredVolume) -> AccessError {
    match error {
        AccessError::Io(IoError::CapacityExceeded)
        | AccessError::Pool(VolumeError::Full { .. } | VolumeError::MetadataFull) => {
            AccessError::PoolFull { pool: wanted.pool.clone() }
        }
        other => other,
    }
}
