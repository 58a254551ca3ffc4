//! Reader of one zone's keys: from its summary, or else from its commit blocks.
//!
//! Each commit block holds a copy of the one before it, which stands in if that cannot be read. Anything that
//! an unreadable block leaves open is reported in [`Doubts`], which recovery resolves.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use basalt_bdev::IoError;

use crate::error::ZonedError;
use crate::format::{BLOCK_BYTES, NO_KEY, RECORD_BLOCKS_MAX, Trailer, checksum};
use crate::medium::{Medium, SCAN_BLOCKS};
use crate::to_usize;

/// Unreadable blocks that one search passes over. Each may take seconds. More make it fail.
pub(crate) const BAD_BLOCKS_MAX: usize = RECORD_BLOCKS_MAX;

/// Valid records of a zone.
pub(crate) struct Records {
    pub(crate) zone: usize,
    /// Trailer of the summary, or of the last valid record.
    pub(crate) last: Trailer,
    /// Key of each slot, up to and including the last commit block.
    pub(crate) keys: Vec<usize>,
    pub(crate) has_summary: bool,
    pub(crate) doubts: Doubts,
}

/// Questions that the unreadable blocks of a zone leave open.
#[derive(Default)]
pub(crate) struct Doubts {
    /// Last slot that may be the commit block of a record whose keys are unknown.
    pub(crate) gap: Option<usize>,
    /// Data slots of records that may be torn: no record says that they were flushed, and their checksums
    /// cannot be computed.
    pub(crate) unverified: Vec<Range<usize>>,
    /// Some records count that an earlier recovery may have found torn.
    pub(crate) is_tentative: bool,
    /// An unreadable block follows the last record. Even an empty record there makes the zone required.
    pub(crate) has_bad_end: bool,
    /// Later records are left out as torn. Damage to flushed ones can look the same.
    pub(crate) has_torn_end: bool,
}

/// Treatment of a record that has an unreadable block, and is not known to be flushed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unproven {
    Keep,
    Drop,
}

/// Outcome of reading a zone.
pub(crate) enum Found {
    Records(Box<Records>),
    /// The zone has no summary, and its first block is no label.
    NoLabel,
    /// The zone has no summary, and its first block cannot be read.
    BadLabel,
}

/// Finds the records in the first `written` slots of a zone.
pub(crate) async fn records(
    medium: &Medium,
    zone: usize,
    written: usize,
    unproven: Unproven,
) -> Result<Found, ZonedError> {
    let layout = medium.layout;
    if written == 0 {
        return Ok(Found::NoLabel);
    }
    // The commit blocks stand in for a summary that cannot be read.
    if written == layout.slots
        && let Ok(bytes) = medium.read(zone, layout.summary()..written).await
        && let Some((last, keys)) = Trailer::parse_at(layout.address(zone, layout.summary()), &bytes)
        && (1..=layout.summary()).contains(&keys.len())
    {
        let records = Records { zone, last, keys, has_summary: true, doubts: Doubts::default() };
        return Ok(Found::Records(records.into()));
    }
    let label = match medium.read(zone, 0..1).await {
        Err(IoError::Medium) => return Ok(Found::BadLabel),
        bytes => Trailer::parse(&bytes?),
    };
    let Some(label) = label else { return Ok(Found::NoLabel) };
    if !label.is_supported() {
        return Err(ZonedError::Version(label.version.get()));
    }
    let is_own = |trailer: &Trailer| (trailer.id, trailer.sequence) == (label.id, label.sequence);
    let mut search = Search::run(medium, zone, written, is_own).await?;
    search.commits.insert(0, (label, Vec::new()));
    Ok(Found::Records(search.records(unproven).await?.into()))
}

/// Finds the records of a zone that has lost its label. `None` if it has none.
///
/// `id` is that of the log, if another zone has it. Otherwise all commit blocks must agree on one, as a
/// host's data could imitate some of them.
pub(crate) async fn records_without_label(
    medium: &Medium,
    zone: usize,
    written: usize,
    id: Option<[u8; 16]>,
    unproven: Unproven,
) -> Result<Option<Records>, ZonedError> {
    let mut search = Search::run(medium, zone, written, |it| id.is_none_or(|id| it.id == id)).await?;
    let Some(&(first, _)) = search.commits.values().next() else {
        return if search.bad_slots.is_empty() { Ok(None) } else { Err(IoError::Medium.into()) };
    };
    if search.commits.values().any(|(it, _)| (it.id, it.sequence) != (first.id, first.sequence)) {
        return Err(ZonedError::Damaged { zone, cause: "a zone has data but no label" });
    }
    let label = search.copies.remove(&0);
    let has_copy = label.is_some();
    search.commits.insert(0, label.unwrap_or((first, Vec::new())));
    let records = search.records(unproven).await?;
    match records.keys.len() > 1 || has_copy {
        true => Ok(Some(records)),
        false if records.doubts.has_bad_end => Err(IoError::Medium.into()),
        false => Ok(None),
    }
}

/// True if these bytes of a zone read as unwritten blocks do: all bits clear, or all set.
pub(crate) async fn is_blank(medium: &Medium, zone: usize, bytes: Range<usize>) -> Result<bool, IoError> {
    let step = SCAN_BLOCKS * BLOCK_BYTES;
    for offset in bytes.clone().step_by(step) {
        let mut data = vec![0; step.min(bytes.end - offset)];
        medium.read_into(zone, offset, &mut data).await?;
        if data.chunks(512).any(|sector| sector != [0; 512] && sector != [0xff; 512]) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Trailers and keys of commit blocks, by slot. Slot 0 has the label.
type Commits = BTreeMap<usize, (Trailer, Vec<usize>)>;

/// Search for the records of a zone without a summary.
struct Search<'a> {
    medium: &'a Medium,
    zone: usize,
    commits: Commits,
    /// Copies of the commit blocks that are not intact.
    copies: Commits,
    bad_slots: BTreeSet<usize>,
}

impl<'a> Search<'a> {
    /// Reads all slots between the label and the summary.
    async fn run(
        medium: &'a Medium,
        zone: usize,
        written: usize,
        is_own: impl Fn(&Trailer) -> bool,
    ) -> Result<Self, IoError> {
        let (commits, copies, bad_slots) = Default::default();
        let mut search = Self { medium, zone, commits, copies, bad_slots };
        let end = written.min(medium.layout.summary());
        let fits = |slot: usize, (trailer, keys): &(Trailer, Vec<usize>)| {
            is_own(trailer) && to_usize(trailer.previous.get()).saturating_add(keys.len()) < slot.max(1)
        };
        for start in (1..end).step_by(SCAN_BLOCKS) {
            let bytes = search.salvage(start..end.min(start + SCAN_BLOCKS)).await?;
            for (slot, block) in (start..).zip(bytes.chunks(BLOCK_BYTES)) {
                let commit = Trailer::parse_at(medium.layout.address(zone, slot), block);
                let Some(commit) = commit.filter(|commit| fits(slot, commit)) else { continue };
                let previous = to_usize(commit.0.previous.get());
                if !search.commits.contains_key(&previous)
                    && let Some(copy) = commit.0.parse_copy(medium.layout.address(zone, previous), block)
                    && fits(previous, &copy)
                {
                    search.copies.insert(previous, copy);
                }
                search.commits.insert(slot, commit);
            }
        }
        Ok(search)
    }

    /// Reads slots. Unreadable ones are left zero, and noted.
    async fn salvage(&mut self, slots: Range<usize>) -> Result<Vec<u8>, IoError> {
        match self.medium.read(self.zone, slots.clone()).await {
            Err(IoError::Medium) => {}
            result => return result,
        }
        let mut bytes = vec![0; slots.len() * BLOCK_BYTES];
        for (slot, block) in slots.zip(bytes.chunks_mut(BLOCK_BYTES)) {
            match self.medium.read_into(self.zone, slot * BLOCK_BYTES, block).await {
                Err(IoError::Medium) if self.bad_slots.len() < BAD_BLOCKS_MAX => {
                    self.bad_slots.insert(slot);
                    self.medium.rule_out_outage().await?;
                }
                result => result?,
            }
        }
        Ok(bytes)
    }

    /// Follows the chain from the last valid record back to the label.
    async fn records(mut self, unproven: Unproven) -> Result<Records, ZonedError> {
        let (newest, flushed) = (self.commits.last_key_value())
            .map_or((0, 0), |(&slot, (trailer, _))| (slot, to_usize(trailer.flushed.get())));
        for (slot, copy) in std::mem::take(&mut self.copies) {
            // A commit block that is damaged and not known to be flushed is a torn one.
            if slot <= flushed || (unproven == Unproven::Keep && self.bad_slots.contains(&slot)) {
                self.commits.entry(slot).or_insert(copy);
            }
        }
        let valid = self.valid_slots(flushed, unproven).await?;
        let before = |slot: usize| valid.range(..slot).next_back().copied().unwrap_or(0);
        let end = before(usize::MAX);
        let mut doubts = self.doubts_after(end);
        doubts.has_torn_end = newest > end;
        if unproven == Unproven::Drop && doubts.has_torn_end {
            doubts.gap = doubts.gap.max(Some(newest));
        }
        let (mut keys, mut slot) = (vec![NO_KEY; end + 1], end.max(flushed));
        while slot > 0 {
            let Some((trailer, own)) = self.commits.get(&slot) else {
                if !self.bad_slots.contains(&slot) {
                    let cause = "a flushed record has no intact commit block";
                    return Err(ZonedError::Damaged { zone: self.zone, cause });
                }
                // The predecessor is a guess. Recovery believes it only if the digest matches.
                doubts.gap = doubts.gap.max(Some(slot));
                doubts.is_tentative |= slot > flushed;
                slot = before(slot);
                continue;
            };
            let data = slot - own.len()..slot;
            keys[data.clone()].copy_from_slice(own);
            if slot > flushed {
                doubts.is_tentative |= self.has_bad(data.start..slot + 1);
                doubts.unverified.extend(self.has_bad(data.clone()).then_some(data));
            }
            slot = to_usize(trailer.previous.get());
        }
        Ok(Records { zone: self.zone, last: self.commits[&end].0, keys, has_summary: false, doubts })
    }

    /// Slots of the records that are known to be flushed, or that are whole and follow a valid one.
    async fn valid_slots(&self, flushed: usize, unproven: Unproven) -> Result<BTreeSet<usize>, IoError> {
        let mut valid: BTreeSet<_> = self.commits.range(..=flushed).map(|(&slot, _)| slot).collect();
        for (&slot, (trailer, keys)) in self.commits.range(flushed.saturating_add(1)..) {
            let (previous, data) = (to_usize(trailer.previous.get()), slot - keys.len()..slot);
            let follows = match self.commits.contains_key(&previous) {
                true => previous >= flushed && valid.contains(&previous),
                false => unproven == Unproven::Keep && self.bad_slots.contains(&previous),
            };
            let is_whole = async || match self.has_bad(data.clone()) {
                true => Ok(unproven == Unproven::Keep),
                false => (self.medium.read(self.zone, data.clone()).await)
                    .map(|bytes| trailer.data_checksum == checksum(&bytes)),
            };
            if (follows || previous == flushed) && is_whole().await? {
                valid.insert(slot);
            }
        }
        Ok(valid)
    }

    /// Doubts about the unreadable blocks after the last valid record.
    fn doubts_after(&self, end: usize) -> Doubts {
        let is_in_record = |bad: usize| {
            self.commits.range(bad..).next().is_some_and(|(slot, (_, keys))| slot - keys.len() <= bad)
        };
        let unknown = self.bad_slots.range(end + 1..).copied().filter(|&bad| !is_in_record(bad));
        // A commit block directly after another one has no data.
        let gap = unknown.clone().rfind(|bad| !self.commits.contains_key(&(bad - 1)));
        Doubts { gap, has_bad_end: unknown.count() > 0, ..Doubts::default() }
    }

    fn has_bad(&self, slots: Range<usize>) -> bool {
        self.bad_slots.range(slots).next().is_some()
    }
}
