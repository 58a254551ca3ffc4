//! Journal replay: reads the groups that follow a checkpoint, and decides which of them to apply.
//!
//! A flushed group is always applied, with all groups before it. An unflushed group is applied only if the
//! write caches that it depends on have survived: after a crash of the process alone, but not after a power
//! failure. A valid group after a gap shows that a group was lost, and the journal is reported as damaged.

use std::collections::BTreeSet;

use basalt_bdev::{DeviceInfo, IoError};
use basalt_clock::{mark, planted};

use super::intent_replay::{CheckedIntents, check_intents};
use crate::disk::DiskIo;
use crate::error::{DiskFault, FaultCause};
use crate::id::VolumeId;
use crate::layout::{
    Group, GroupId, GroupValidity, JournalRecord, Root, Superblock, decode_group, group_bytes_max,
    intact_copies, later_groups,
};
use crate::pool_shared::cache_lifetime_of;

/// Result of a replay.
pub(super) struct Replay {
    /// Records to apply, in order. The intents whose data is there come last.
    pub(super) records: Vec<JournalRecord>,
    pub(super) intents: CheckedIntents,
    /// Number of the first records that a power failure cannot take back.
    pub(super) durable_records: usize,
    /// Sequence number for the next group: higher than that of any group that was found.
    pub(super) next: u64,
    /// True if a group is lost although later ones are intact.
    pub(super) damaged: bool,
    /// Number of applied groups that have only one intact copy.
    pub(super) single_copy_groups: usize,
    /// True if any group was found, applied or not. A checkpoint must be written before the next group
    /// overwrites them.
    pub(super) used: bool,
    /// Volumes in groups whose validity depends on a missing disk.
    pub(super) undecided: BTreeSet<VolumeId>,
}

/// Groups that were found in both journals.
struct FoundGroups {
    groups: Vec<Group>,
    /// Number of intact copies of each.
    copies: Vec<usize>,
    /// Highest sequence number of any intact group, including those after a gap.
    last_seen: Option<u64>,
    /// True if a valid group lies after a gap.
    damaged: bool,
    /// Volumes in groups after a gap, if only a missing disk can tell whether a power failure made it.
    undecided: BTreeSet<VolumeId>,
}

/// Returns whether a group is valid now. `None`: that depends on a missing disk. `vacant` has the bits of the
/// indexes without a disk.
pub(super) fn is_valid(
    present: &[Option<&DeviceInfo>],
    vacant: u64,
    validity: GroupValidity,
) -> Option<bool> {
    let GroupValidity::WhileCachesLive { cache_lifetime, disks } = validity else { return Some(true) };
    let disks = disks & !vacant;
    let missing = (0..).zip(present).any(|(index, disk): (u32, _)| disk.is_none() && disks & 1 << index != 0);
    (!missing).then(|| cache_lifetime_of(present.iter().copied(), disks) == Some(cache_lifetime))
}

/// Reads the groups that follow a checkpoint. `is_valid` is the function above, for the disks of the pool.
pub(super) async fn read_journals(
    lead: &DiskIo,
    superblock: &Superblock,
    root: &Root,
    is_valid: impl Fn(GroupValidity) -> Option<bool>,
) -> Result<Replay, DiskFault> {
    let FoundGroups { groups, copies, last_seen, damaged, mut undecided } =
        find_groups(lead, superblock, root.first_group, &is_valid).await?;
    // Apply all groups up to the last flushed one, and after it those up to the first invalid one.
    let flushed = groups.iter().rposition(|group| group.validity == GroupValidity::Always);
    let flushed = flushed.map_or(0, |last| last + 1);
    let valid = groups[flushed..].iter().take_while(|group| is_valid(group.validity) == Some(true));
    let mut count = flushed + valid.count();
    if groups.get(count).is_some_and(|group| is_valid(group.validity).is_none()) {
        undecided.extend(groups[count..].iter().flat_map(|group| &group.records).map(|record| record.volume));
    }
    if count < groups.len() {
        mark!("lvol-group-not-believed");
        count = if planted!("lvol-loose-group-believed") { groups.len() } else { count };
    }
    let single_copy_groups = copies.iter().take(count).filter(|intact| **intact < 2).count();
    let of = |count| groups[..count].iter().flat_map(|group: &Group| &group.records);
    let intents = check_intents(lead, superblock.pool, of(count), damaged).await?;
    let changes = |count| of(count).filter(|record| record.intent.is_none());
    let durable_records = changes(flushed).count();
    let mut records: Vec<_> = changes(count).chain(&intents.applied).copied().collect();
    if planted!("lvol-journal-replayed-halfway") {
        records.truncate(records.len().min(2));
    }
    let (next, used) = (last_seen.map_or(0, |seen| seen + 1), last_seen >= Some(root.first_group));
    Ok(Replay { records, intents, durable_records, next, damaged, single_copy_groups, used, undecided })
}

/// Finds the groups in the checkpoint's own journal, then those in the other journal, which were written
/// while the next checkpoint was in progress.
async fn find_groups(
    lead: &DiskIo,
    superblock: &Superblock,
    first_group: u64,
    is_valid: impl Fn(GroupValidity) -> Option<bool>,
) -> Result<FoundGroups, DiskFault> {
    let (mut groups, mut copies, mut next) = (Vec::new(), Vec::new(), first_group);
    let (mut last_seen, mut damaged, mut undecided) = (next.checked_sub(1), false, BTreeSet::new());
    let block = lead.block().bytes() as usize;
    // One buffer for both journals: malloc would take a second one of that size from the heap, and keep it.
    let mut bytes = Vec::new();
    for checkpoint in [superblock.sequence, superblock.sequence + 1] {
        let geometry = &superblock.geometry;
        let offset = geometry.journal_offset + checkpoint % 2 * geometry.journal_bytes;
        let unreadable = read_journal(lead, offset, geometry.journal_bytes, &mut bytes).await?;
        let id = |sequence| GroupId { pool: superblock.pool, checkpoint, sequence };
        let mut at = 0;
        while let Ok(group) = decode_group(&bytes[at..], id(next), block) {
            copies.push(intact_copies(&bytes[at..], id(next), block, group.bytes));
            at += group.bytes;
            last_seen = Some(next);
            next += 1;
            groups.push(group);
        }
        // Two unreadable blocks may hide both copies of the next group. Without it, volumes would show old
        // data.
        let reach = at..at + group_bytes_max(block);
        let mut hidden = unreadable.into_iter().filter(|(place, _)| reach.contains(place));
        if let (Some(_), Some((_, fault))) = (hidden.next(), hidden.next()) {
            mark!("lvol-journal-unreadable");
            return Err(fault);
        }
        for (sequence, validity, records) in later_groups(&bytes, id(next), block) {
            last_seen = last_seen.max(Some(sequence));
            match is_valid(validity) {
                Some(is_valid) => damaged |= is_valid,
                None => undecided.extend(records.iter().map(|record| record.volume)),
            }
        }
        if damaged {
            mark!("lvol-journal-damaged");
            break;
        }
    }
    Ok(FoundGroups { groups, copies, last_seen, damaged, undecided })
}

/// Reads a journal into `content`. Blocks with a medium error read as zeroes, and are returned with their
/// offset and error.
async fn read_journal(
    lead: &DiskIo,
    offset: u64,
    bytes: u64,
    content: &mut Vec<u8>,
) -> Result<Vec<(usize, DiskFault)>, DiskFault> {
    match lead.read_into(offset, bytes, content).await {
        Ok(()) => return Ok(Vec::new()),
        Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => {}
        Err(fault) => return Err(fault),
    }
    let mut unreadable = Vec::new();
    let block = lead.block().bytes() as usize;
    content.clear();
    for at in (0..bytes).step_by(block) {
        match lead.read(offset + at, block as u64).await {
            Ok(part) => content.extend(part),
            Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => {
                unreadable.push((content.len(), fault));
                content.resize(content.len() + block, 0);
            }
            Err(fault) => return Err(fault),
        }
    }
    Ok(unreadable)
}
