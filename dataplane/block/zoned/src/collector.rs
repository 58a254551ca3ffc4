//! Greedy garbage collector: moves the live blocks of the emptiest zone to the head, one record at a time.
//!
//! The collector runs in the writer's task, so no write or discard can come between reading a block and
//! moving it.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use basalt_bdev::{IoError, Operation};

use crate::format::BLOCK_BYTES;
use crate::log::{Log, Purpose, Record, Role};
use crate::scan;

/// Free zones below which the collector keeps pace with the hosts.
pub(crate) const FREE_ZONES_TARGET: usize = 3;
/// Free zones below which hosts wait.
const FREE_ZONES_MIN: usize = 2;
/// Zones that recovery may have to read whole. Further ones are collected while the disk is idle.
const UNSUMMARISED_ZONES_MAX: usize = 4;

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
                    None if log.free_zones() < FREE_ZONES_MIN && log.room() < 2 && !has_retried => {
                        has_retried = true;
                        let unreadable = log.roles.iter_mut().filter(|role| **role == Role::Unreadable);
                        unreadable.for_each(|role| *role = Role::Summarised);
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
        let (medium, live) = (&log.store.medium, log.store.map.borrow().live(zone));
        let keys = match live {
            0 => Vec::new(),
            _ => match scan::records(medium, zone, medium.layout.slots).await {
                Ok(Some(records)) => records.keys,
                Ok(None) | Err(_) => return skip(log, zone),
            },
        };
        let entries = (medium.layout.address(zone, 0)..).zip(keys);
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
            if sources.is_empty() || store.medium.gather(&sources, &mut record.bytes).await.is_err() {
                skip(log, victim.zone);
                return Ok(());
            }
            // A bitmap is made anew: the old one would discard the blocks that were written after it.
            for (&key, target) in record.keys.iter().zip(record.bytes.chunks_mut(BLOCK_BYTES)) {
                if key >= blocks {
                    store.map.borrow().emit_bitmap(key, &(0..0), target);
                }
            }
            log.append(&mut record).await?;
            store.shared.moved_bytes.fetch_add((sources.len() * BLOCK_BYTES) as u64, Relaxed);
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
        Role::Summarised | Role::Unsummarised => map.live(zone) <= live_max,
        Role::Unreadable => map.live(zone) == 0,
        Role::Free | Role::Abandoned | Role::Retired => false,
    };
    (0..log.roles.len())
        .filter(|&zone| is_wanted(log.roles[zone]) && gains(zone) && !log.is_head(zone))
        .min_by_key(|&zone| map.live(zone))
}

fn skip(log: &mut Log, zone: usize) {
    let info = &log.store.shared.info;
    tracing::warn!(disk = info.name(), zone, "a zone cannot be read, so its space is not reclaimed");
    info.note(Operation::Read, Err(IoError::Medium));
    log.roles[zone] = Role::Unreadable;
}
