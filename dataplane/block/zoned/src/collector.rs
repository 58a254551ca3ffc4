//! Greedy garbage collector: moves the live blocks of the emptiest zone to the head, one record at a time.
//!
//! The collector runs in the writer's task, so no write or discard can come between reading a block and
//! moving it.
//!
//! A zone with an unreadable block is kept, as the error may pass. The block is given up only when writes
//! would stop otherwise. A loss bitmap then takes its place.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use basalt_bdev::{IoError, Operation};

use crate::format::{BLOCK_BYTES, NO_KEY};
use crate::log::{Log, Purpose, Record, Role};
use crate::map::Map;
use crate::medium::Medium;
use crate::scan::{self, BAD_BLOCKS_MAX, Found, Unproven};

/// Free zones below which the collector keeps pace with the hosts.
pub(crate) const FREE_ZONES_TARGET: usize = 3;
/// Free zones below which hosts wait.
const FREE_ZONES_MIN: usize = 2;
/// Zones that recovery may have to read whole. Further ones are collected while the disk is idle.
const UNSUMMARISED_ZONES_MAX: usize = 4;
/// Keys of the map that are searched before other tasks get a turn.
const SEARCH_KEYS: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct Collector {
    victim: Option<Victim>,
}

struct Victim {
    zone: usize,
    /// Addresses and keys that are still to be examined.
    entries: std::iter::Zip<std::ops::RangeFrom<usize>, std::vec::IntoIter<usize>>,
    /// Live blocks at the start.
    live: usize,
    /// Slots that hosts have taken since then.
    host_slots: usize,
}

impl Collector {
    /// Does the work that is due before a host's record of this many slots.
    pub(crate) async fn make_room(&mut self, log: &mut Log, slots: usize) -> Result<(), IoError> {
        if let Some(victim) = &mut self.victim {
            victim.host_slots += slots;
        }
        let mut has_retried = false;
        while log.free_zones() < FREE_ZONES_TARGET {
            match &self.victim {
                None => match emptiest(log, |_| true) {
                    Some(zone) => self.begin(log, zone).await,
                    // Writes are about to fail, and the read errors may have passed.
                    None if is_stuck(log) && !has_retried => {
                        has_retried = true;
                        let unreadable = log.roles.iter_mut().filter(|role| **role == Role::Unreadable);
                        unreadable.for_each(|role| *role = Role::Needed);
                    }
                    None => break,
                },
                Some(victim) if log.free_zones() < FREE_ZONES_MIN || victim.is_behind(log) => {
                    self.step(log).await?;
                }
                Some(_) => break,
            }
        }
        Ok(())
    }

    /// Does one step towards fewer zones without a summary. Returns false if none is needed.
    pub(crate) async fn shorten_recovery(&mut self, log: &mut Log) -> Result<bool, IoError> {
        let is_wanted = |role| role == Role::Unsummarised;
        if log.roles.iter().filter(|&&role| is_wanted(role)).count() <= UNSUMMARISED_ZONES_MAX {
            return Ok(false);
        }
        if self.victim.is_none() {
            let Some(zone) = emptiest(log, is_wanted) else { return Ok(false) };
            self.begin(log, zone).await;
        }
        self.step(log).await.map(|()| true)
    }

    async fn begin(&mut self, log: &mut Log, zone: usize) {
        let live = log.store.map.borrow().live(zone);
        let keys = if live == 0 { Some(Vec::new()) } else { keys_of(log, zone).await };
        let Some(keys) = keys else { return skip(log, zone) };
        let entries = (log.store.medium.layout.address(zone, 0)..).zip(keys);
        self.victim = Some(Victim { zone, entries, live, host_slots: 0 });
    }

    /// Moves one record's worth of the victim, and frees it if that was all.
    async fn step(&mut self, log: &mut Log) -> Result<(), IoError> {
        let Some(mut victim) = self.victim.take() else { return Ok(()) };
        let store = Rc::clone(&log.store);
        let blocks = store.map.borrow().blocks;
        if store.map.borrow().live(victim.zone) > 0 {
            let (sources, keys): (Vec<_>, Vec<_>) = (victim.entries.by_ref())
                .filter(|&(address, key)| store.map.borrow().get(key) == Some(address))
                .take(log.record_blocks_max())
                .map(|(address, key)| ((key < blocks).then_some(address), key))
                .unzip();
            let mut record = Record::new(Purpose::Move, keys);
            // Without a free zone, no other victim may fit in the head.
            let bad = if log.roles[victim.zone] == Role::Needed || log.free_zones() == 0 {
                salvage(&store.medium, victim.zone, &sources, &mut record.bytes).await
            } else {
                store.medium.gather(&sources, &mut record.bytes).await.ok().map(|()| Vec::new())
            };
            let Some(bad) = bad.filter(|_| !sources.is_empty()) else {
                skip(log, victim.zone);
                return Ok(());
            };
            give_up(&mut record, &bad, &store.map.borrow());
            // A bitmap is made anew: the old one would mark the blocks that were written after it.
            for (&key, target) in record.keys.iter().zip(record.bytes.chunks_mut(BLOCK_BYTES)) {
                if key >= blocks {
                    let map = store.map.borrow();
                    map.emit_bitmap(
                        key,
                        |block| record.lost.contains(&block) && key == map.loss_key(block),
                        target,
                    );
                }
            }
            log.append(&mut record).await?;
            store.shared.moved_bytes.fetch_add((record.keys.len() * BLOCK_BYTES) as u64, Relaxed);
            if !bad.is_empty() {
                store.report_losses();
            }
        }
        if store.map.borrow().live(victim.zone) == 0 {
            return log.release(victim.zone).await;
        }
        self.victim = Some(victim);
        Ok(())
    }
}

impl Victim {
    /// True unless the share of blocks that has left exceeds the share of the gain that hosts have used.
    fn is_behind(&self, log: &Log) -> bool {
        let left = log.store.map.borrow().live(self.zone);
        let gain = log.store.medium.layout.live_max() - self.live;
        left == 0 || (self.live - left) * gain <= self.host_slots * self.live
    }
}

/// Zone with the fewest live blocks, among the wanted ones whose collection gains space.
fn emptiest(log: &Log, is_wanted: impl Fn(Role) -> bool) -> Option<usize> {
    let (map, live_max) = (log.store.map.borrow(), log.store.medium.layout.live_max());
    let gains = |zone: usize| match log.roles[zone] {
        Role::Summarised | Role::Unsummarised | Role::Needed => map.live(zone) <= live_max,
        Role::Unreadable => map.live(zone) == 0,
        Role::Free | Role::Abandoned | Role::Retired => false,
    };
    (0..log.roles.len())
        .filter(|&zone| is_wanted(log.roles[zone]) && gains(zone) && !log.is_head(zone))
        .min_by_key(|&zone| map.live(zone))
}

/// True if the next record of a host would fail.
fn is_stuck(log: &Log) -> bool {
    log.free_zones() == 0 || (log.free_zones() < FREE_ZONES_MIN && log.room() < 2)
}

/// Key of each slot of a zone that is live. `None` if the zone cannot be read.
async fn keys_of(log: &Log, zone: usize) -> Option<Vec<usize>> {
    let (medium, map) = (&log.store.medium, &log.store.map);
    let (slots, start) = (medium.layout.slots, medium.layout.address(zone, 0));
    let keys = match scan::records(medium, zone, slots, Unproven::Keep).await.ok()? {
        Found::Records(records) => records.keys,
        Found::NoLabel | Found::BadLabel => {
            let records = scan::records_without_label(medium, zone, slots, Some(log.id()), Unproven::Keep);
            records.await.ok()??.keys
        }
    };
    let found = (start..).zip(&keys).filter(|&(address, &key)| map.borrow().get(key) == Some(address));
    if found.count() == map.borrow().live(zone) {
        return Some(keys);
    }
    // A commit block has become unreadable since the opening. The map still has its keys.
    let (mut keys, key_count) = (vec![NO_KEY; slots], map.borrow().key_count());
    for key in 0..key_count {
        if let Some(address) = map.borrow().get(key).filter(|it| (start + 1..start + slots).contains(it)) {
            keys[address - start] = key;
        }
        if key % SEARCH_KEYS == 0 {
            medium.handle.yield_now().await;
        }
    }
    Some(keys)
}

/// Reads blocks of a zone, and returns the indices of the bad ones. `None` if the fault is not theirs alone.
async fn salvage(
    medium: &Medium,
    zone: usize,
    sources: &[Option<usize>],
    target: &mut [u8],
) -> Option<Vec<usize>> {
    let bad = medium.salvage(sources, target, BAD_BLOCKS_MAX).await.ok()?;
    if bad.is_empty() {
        return Some(bad);
    }
    // An outage must not pass for bad blocks: the zone has to answer, and they have to fail again.
    if medium.read(zone, 0..1).await.is_err() {
        medium.read(zone, 1..2).await.ok()?;
    }
    let again = medium.salvage(sources, target, bad.len()).await.ok()?;
    again.iter().all(|index| bad.contains(index)).then_some(again)
}

/// Replaces the blocks with these ascending indices by the loss bitmaps of their regions.
fn give_up(record: &mut Record, bad: &[usize], map: &Map) {
    for &index in bad.iter().rev() {
        let block = record.keys[index];
        record.lost.push(block);
        if record.keys.contains(&map.loss_key(block)) {
            record.keys.remove(index);
            record.bytes.drain(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES);
        } else {
            record.keys[index] = map.loss_key(block);
        }
    }
}

fn skip(log: &mut Log, zone: usize) {
    let info = &log.store.shared.info;
    tracing::warn!(disk = info.name(), zone, "a zone cannot be read, so its space is not reclaimed");
    info.note(Operation::Read, Err(IoError::Medium));
    log.roles[zone] = Role::Unreadable;
}
