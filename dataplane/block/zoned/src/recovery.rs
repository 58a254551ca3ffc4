//! Recovery: rebuilds the map from the zones, and writes nothing (docs/internals/zoned.md#recovery).
//!
//! Zones are read in the order of their addresses, which suits a hard disk. The newest block of each key
//! wins. The result must match the digest in the last record.
//!
//! Unreadable blocks can keep it from matching. Every block that they may concern is then marked as lost, so
//! that it never reads as its older content.

use std::collections::BTreeSet;

use futures::stream::{self, StreamExt};

use crate::bitmaps::{self, Order, Uncertain};
use crate::collector::FREE_ZONES_TARGET;
use crate::disk::ZoneState;
use crate::error::ZonedError;
use crate::format::{BLOCK_BYTES, MAGIC, NO_KEY, REGION_BLOCKS, Trailer, VERSION, VERSION_WITH_LOSSES};
use crate::log::Role;
use crate::map::Map;
use crate::medium::{Medium, count_offline};
use crate::scan::{self, Found, Records, Unproven, is_blank};
use crate::to_usize;

/// Zones that are read at once.
const READ_AHEAD: usize = 8;
/// Written zones without a label before the first with one. Beyond this, the disk is foreign.
const UNLABELLED_ZONES_MAX: usize = 8;
/// Least spare zones: the free ones, the head, and one that may fail.
const SPARE_ZONES_MIN: usize = FREE_ZONES_TARGET + 2;

pub(crate) struct Recovered {
    pub(crate) map: Map,
    pub(crate) roles: Vec<Role>,
    /// Fields that all zones share, and the highest sequence number.
    pub(crate) template: Trailer,
    /// Newest zone that is kept.
    pub(crate) head: Option<Records>,
    pub(crate) repairs: Repairs,
    order: Order,
    /// Position of the last record whose keys may be unknown, or 0.
    gap: u64,
    /// Zones with records that an earlier recovery may have found torn.
    tentative: BTreeSet<usize>,
}

/// Writes that must precede the first change.
#[derive(Default)]
pub(crate) struct Repairs {
    /// Keys of the bitmaps to write anew.
    pub(crate) bitmaps: BTreeSet<usize>,
    /// The map has losses that no record has yet.
    pub(crate) has_new_losses: bool,
}

pub(crate) async fn recover(medium: &Medium, spare_percent: u8) -> Result<Recovered, ZonedError> {
    let mut state = replay_zones(medium, spare_percent, &BTreeSet::new()).await?;
    let (mut uncertain, mut matches) = state.replay_bitmaps(medium).await?;
    let mut dropped = std::mem::take(&mut state.tentative);
    dropped.retain(|&zone| state.head.as_ref().is_some_and(|head| head.zone != zone));
    if !matches && !dropped.is_empty() {
        // The log may have gone on without those records.
        drop(state);
        state = replay_zones(medium, spare_percent, &dropped).await?;
        (uncertain, matches) = state.replay_bitmaps(medium).await?;
    }
    state.conclude(medium, uncertain, matches).await?;
    if state.head.as_ref().is_some_and(|head| head.doubts.has_torn_end) {
        tracing::warn!(
            disk = medium.device.info().name(),
            "the last writes to the zoned disk are incomplete, and are dropped; \
             unless the power has failed, the disk has damaged them"
        );
    }
    Ok(state)
}

/// Enters the keys of all zones in a map. The zones in `dropped` keep only the records that are proven.
async fn replay_zones(
    medium: &Medium,
    spare_percent: u8,
    dropped: &BTreeSet<usize>,
) -> Result<Recovered, ZonedError> {
    let (mut found, mut unlabelled, mut bad_labels, mut optional) =
        (None, Vec::new(), Vec::new(), Vec::new());
    let written = |zone: usize| medium.readable_bytes(&medium.zones[zone]);
    let slots = |zone: usize| written(zone) / BLOCK_BYTES;
    let unproven = |zone: usize| if dropped.contains(&zone) { Unproven::Drop } else { Unproven::Keep };
    let zones = (0..medium.zones.len())
        .filter(|&zone| medium.zones[zone].state != ZoneState::Conventional && written(zone) > 0);
    let mut scans = stream::iter(zones)
        .map(|zone| async move { (zone, scan::records(medium, zone, slots(zone), unproven(zone)).await) })
        .buffered(READ_AHEAD);
    while let Some((zone, outcome)) = scans.next().await {
        match outcome? {
            Found::Records(records) => optional.extend(enter(&mut found, medium, *records)?),
            Found::NoLabel => unlabelled.push(zone),
            Found::BadLabel => bad_labels.push(zone),
        }
        // A disk that fails every read is not searched zone by zone.
        if found.is_none() && bad_labels.len() > UNLABELLED_ZONES_MAX && bad_labels.last() == Some(&zone) {
            medium.read(zone, slots(zone) / 2..slots(zone) / 2 + 1).await?;
        }
        if found.is_none() && unlabelled.len() > UNLABELLED_ZONES_MAX {
            return Err(ZonedError::Foreign);
        }
    }
    let search = async |zone, found: &Option<Recovered>| {
        let id = found.as_ref().map(|state| state.template.id);
        scan::records_without_label(medium, zone, slots(zone), id, unproven(zone)).await
    };
    for &zone in &bad_labels {
        if let Some(records) = search(zone, &found).await? {
            optional.extend(enter(&mut found, medium, records)?);
        }
    }
    for &zone in &unlabelled {
        // A label is flushed before anything follows it.
        if found.is_some() && !is_blank(medium, zone, BLOCK_BYTES..written(zone)).await? {
            let damaged = ZonedError::Damaged { zone, cause: "a zone has data but no label" };
            let records = search(zone, &found).await?.ok_or(damaged)?;
            optional.extend(enter(&mut found, medium, records)?);
        }
    }
    let Some(mut state) = found else {
        return blank(medium, &[bad_labels, unlabelled].concat(), spare_percent).await;
    };
    for records in optional {
        if state.head.as_ref().is_some_and(|head| records.last.sequence < head.last.sequence) {
            state.replay(medium, records);
        } else if state.head.is_none() && records.last.digest != 0 {
            return Err(ZonedError::Damaged { zone: records.zone, cause: "all earlier zones are missing" });
        }
    }
    Ok(state)
}

/// Replays a zone. Returns its records instead if they count only before a later required zone.
fn enter(
    found: &mut Option<Recovered>,
    medium: &Medium,
    records: Records,
) -> Result<Option<Records>, ZonedError> {
    let zone = records.zone;
    if records.last.blocks.get() >= medium.layout.address(medium.zones.len(), 0) as u64 {
        return Err(ZonedError::Damaged { zone, cause: "the disk is smaller than its label says" });
    }
    let state = match found {
        Some(state) => state,
        none => none.insert(Recovered::new(medium, records.last)?),
    };
    state.admit(&records)?;
    // A read-only zone cannot be rolled back, because its records would count again later.
    let is_permanent = medium.zones[zone].state == ZoneState::ReadOnly && records.keys.len() > 1;
    if records.last.required == 0 && !is_permanent && !records.doubts.has_bad_end {
        return Ok(Some(records));
    }
    state.replay(medium, records);
    Ok(None)
}

/// State of a new log, if the disk holds nothing.
async fn blank(medium: &Medium, unlabelled: &[usize], spare_percent: u8) -> Result<Recovered, ZonedError> {
    let whole = unlabelled.iter().map(|&zone| (zone, 0..medium.readable_bytes(&medium.zones[zone])));
    let ends = (0..medium.zones.len())
        .filter(|&zone| medium.zones[zone].state == ZoneState::Conventional)
        .flat_map(|zone| medium.ends(zone).map(|end| (zone, end.start * BLOCK_BYTES..end.end * BLOCK_BYTES)));
    for (zone, bytes) in whole.chain(ends) {
        if !is_blank(medium, zone, bytes).await? {
            return Err(ZonedError::Foreign);
        }
    }
    let usable = medium.zones.iter().filter(|zone| medium.is_usable(zone)).count();
    if usable <= SPARE_ZONES_MIN {
        return Err(ZonedError::Unsuitable("it needs at least 6 sequential zones"));
    }
    // With no more keys than this, some zone is always worth collecting.
    let keys_max = (usable - SPARE_ZONES_MIN) * medium.layout.live_max();
    let wanted = usable * medium.layout.slots * usize::from(100 - spare_percent) / 100;
    let blocks = wanted.min(keys_max - keys_max.div_ceil(REGION_BLOCKS)) as u64;
    let mut label = Trailer { blocks: blocks.into(), ..Trailer::default() };
    medium.handle.fill_secret(&mut label.id);
    Recovered::new(medium, label)
}

impl Recovered {
    fn new(medium: &Medium, Trailer { id, blocks, .. }: Trailer) -> Result<Self, ZonedError> {
        let roles = medium.zones.iter().map(|zone| match zone.state {
            _ if !medium.is_usable(zone) => Role::Retired,
            ZoneState::Empty => Role::Free,
            _ => Role::Abandoned,
        });
        let (version, offline_zones) = (VERSION.into(), count_offline(&medium.zones).into());
        Ok(Self {
            map: Map::new(medium.layout, medium.zones.len(), to_usize(blocks.get()))?,
            roles: roles.collect(),
            template: Trailer { id, blocks, offline_zones, version, magic: MAGIC, ..Trailer::default() },
            head: None,
            repairs: Repairs::default(),
            order: Order { layout: medium.layout, sequences: vec![0; medium.zones.len()] },
            gap: 0,
            tentative: BTreeSet::new(),
        })
    }

    /// Checks that a zone belongs to this log, and notes its sequence number as taken.
    fn admit(&mut self, Records { zone, last, keys, .. }: &Records) -> Result<(), ZonedError> {
        if (last.id, last.blocks) != (self.template.id, self.template.blocks)
            || keys.iter().any(|&key| key != NO_KEY && key >= self.map.key_count())
        {
            return Err(ZonedError::Damaged { zone: *zone, cause: "a zone belongs to another disk" });
        }
        self.template.sequence = self.template.sequence.max(last.sequence);
        Ok(())
    }

    fn replay(&mut self, medium: &Medium, records: Records) {
        let zone = records.zone;
        let sequence = records.last.sequence.get();
        self.order.sequences[zone] = sequence;
        self.gap = self.gap.max(records.doubts.gap.map_or(0, |slot| medium.layout.position(sequence, slot)));
        self.tentative.extend(records.doubts.is_tentative.then_some(zone));
        if self.roles[zone] != Role::Retired {
            self.roles[zone] = if records.has_summary { Role::Summarised } else { Role::Unsummarised };
        }
        for (address, &key) in (medium.layout.address(zone, 0)..).zip(&records.keys) {
            let is_older = |old| self.order.position(old) < self.order.position(address);
            if key != NO_KEY && self.map.get(key).is_none_or(is_older) {
                self.map.set(key, Some(address));
            }
        }
        if self.head.as_ref().is_none_or(|head| head.last.sequence < records.last.sequence) {
            self.template.set_horizon(records.last.horizon());
            self.head = Some(records);
        }
    }

    /// Returns the effect of unreadable bitmaps, and whether the map matches the digest of the last record.
    async fn replay_bitmaps(&mut self, medium: &Medium) -> Result<(Uncertain, bool), ZonedError> {
        let Some(Records { zone, last, doubts, .. }) = &self.head else {
            return Ok((Uncertain::default(), true));
        };
        let start = medium.layout.address(*zone, 0);
        let unverified = Vec::from_iter(doubts.unverified.iter().map(|it| start + it.start..start + it.end));
        let horizon = self.template.horizon();
        let uncertain = bitmaps::replay(medium, &mut self.map, &self.order, horizon, &unverified).await?;
        let matches = uncertain.resolve(&mut self.map, last.digest.get());
        Ok((uncertain, matches))
    }

    /// True if a zone between the horizon and the head is gone. Only the digest tells whether the collector
    /// has emptied it first.
    fn may_lack_a_zone(&self, head: u64) -> bool {
        let after = self.template.horizon() / self.order.layout.slots as u64;
        let present = self.order.sequences.iter().filter(|&&sequence| sequence > after).count();
        (present as u64) < head.saturating_sub(after)
    }

    /// Marks blocks as lost if their newest content is in doubt. Fails if the map has another fault.
    async fn conclude(
        &mut self,
        medium: &Medium,
        mut uncertain: Uncertain,
        mut matches: bool,
    ) -> Result<(), ZonedError> {
        let Some(Records { zone, last, ref keys, ref doubts, .. }) = self.head else { return Ok(()) };
        let start = medium.layout.address(zone, 0);
        let unverified = doubts.unverified.iter().cloned().flatten().map(|slot| (keys[slot], start + slot));
        let unverified = Vec::from_iter(unverified.filter(|&(key, _)| key < self.map.blocks));
        // No digest covers a record after the last one.
        let has_gap = self.gap > self.template.horizon() && (!matches || doubts.gap >= Some(keys.len()));
        let is_complete = last.offline_zones >= self.template.offline_zones;
        if !matches && !(is_complete && (has_gap || !uncertain.blocks.is_empty())) {
            let cause = "blocks that its last record counts on are missing";
            return Err(ZonedError::Damaged { zone, cause });
        }
        // A zone is full before the next one begins, so an active zone has no successor.
        if !is_complete && !matches!(medium.zones[zone].state, ZoneState::Active { .. }) {
            return Err(ZonedError::Damaged {
                zone,
                cause: "the log may continue in a zone that is offline",
            });
        }
        if has_gap {
            self.template.set_horizon(self.gap);
            (uncertain, matches) = (self.replay_bitmaps(medium).await?.0, false);
        }
        if !matches && self.may_lack_a_zone(last.sequence.get()) {
            tracing::error!(
                disk = medium.device.info().name(),
                "an unreadable block prevents the check that the zoned disk has all its zones; if another \
                 program has reset one, its blocks read as older data or zeroes: replace the disk, and \
                 scrub or restore its volumes"
            );
        }
        let mut lost = Vec::from_iter(uncertain.blocks.iter().filter(|_| !matches).map(|&(block, _)| block));
        lost.extend(unverified.iter().filter(|it| self.map.get(it.0) == Some(it.1)).map(|&(key, _)| key));
        self.repairs = Repairs { bitmaps: uncertain.bitmaps, has_new_losses: has_gap || !lost.is_empty() };
        for block in lost {
            self.map.set(block, Some(self.map.lost()));
            self.repairs.bitmaps.insert(self.map.loss_key(block));
        }
        if self.repairs.has_new_losses || self.template.horizon() > 0 || self.map.has_loss_bitmap() {
            self.template.version.set(VERSION_WITH_LOSSES);
        }
        Ok(())
    }
}
