//! Simulated zoned disk. It panics at every request that a strict disk would refuse.
//!
//! One zone may be open or active. Writes, resets and finishes are volatile until a flush, and a power
//! failure treats each zone on its own.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use basalt_bdev::provider::check;
use basalt_bdev::{
    BlockCount, BlockDevice, BlockSize, Channel, Completion, DeviceInfo, IoError, Lba, OpenError, Operation,
    Rejected, Request,
};
use basalt_clock::{Random, SeededRandom};
use basalt_reactor::Handle;
use basalt_zoned::{Zone, ZoneCommand, ZoneState, ZonedDisk};

use crate::{BLOCK, below};

#[derive(Debug, Clone, Default)]
pub(crate) struct SimZone {
    /// Sectors below the write pointer. `None` is a sector of zeroes.
    pub(crate) sectors: Vec<Option<Arc<[u8]>>>,
    pub(crate) is_full: bool,
    /// Conventional, read-only or offline.
    pub(crate) special: Option<ZoneState>,
    pub(crate) is_unreadable: bool,
    pub(crate) bad_sector: Option<usize>,
    /// Further bad sectors.
    pub(crate) scratch: Vec<usize>,
    /// The pointer has moved back unannounced. Writes beyond it fail, and reads there return zeroes.
    has_lost_cache: bool,
    flushed_sectors: usize,
    flushed_full: bool,
    before_reset: Option<Box<SimZone>>,
}

/// Faults, and violations of the contract that the checker must notice.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    /// One in this many writes fails after any part of it, or finds its zone finished.
    pub(crate) failed_writes: Option<u64>,
    pub(crate) finishes_at_power_failure: bool,
    pub(crate) fails_flushes: bool,
    pub(crate) ignores_flushes: bool,
    /// Number of the flush before which the active zone loses its cached writes.
    pub(crate) loses_cache_at_flush: Option<usize>,
    /// Flushes that make the last commit block of the active zone unreadable.
    pub(crate) spoiled_commits: usize,
    /// Resets that take their zone offline.
    pub(crate) worn_zones: usize,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) zones: Vec<SimZone>,
    pub(crate) faults: Faults,
    /// Commands until the crash, after which all fail. Reads count only if `counts_reads` is set.
    pub(crate) commands_left: usize,
    pub(crate) counts_reads: bool,
    pub(crate) written_bytes: usize,
    pub(crate) read_bytes: usize,
    random: SeededRandom,
    /// Writes that succeed before the next may fail.
    grace: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct SimDisk {
    info: Arc<DeviceInfo>,
    sector: usize,
    /// Sectors of a zone. Its size is twice that.
    capacity: usize,
    state: Arc<Mutex<State>>,
}

impl SimZone {
    pub(crate) fn is_active(&self) -> bool {
        self.special.is_none() && !self.is_full && !self.sectors.is_empty()
    }

    fn lose_power(&mut self, random: &mut SeededRandom) {
        if let Some(old) = self.before_reset.take().filter(|_| random.chance(1, 2)) {
            *self = *old;
        }
        let volatile = self.sectors.len() - self.flushed_sectors;
        if volatile > 0 && random.chance(1, 2) {
            self.sectors[self.flushed_sectors + below(random, volatile)] = None;
        }
        if random.chance(1, 2) {
            self.sectors.truncate(self.flushed_sectors + below(random, volatile + 1));
            self.is_full = self.flushed_full;
        }
    }

    fn flush(&mut self) {
        (self.flushed_sectors, self.flushed_full, self.before_reset) =
            (self.sectors.len(), self.is_full, None);
    }
}

impl SimDisk {
    pub(crate) fn new(seed: u64, zones: usize, zone_blocks: usize, block: BlockSize) -> Self {
        let sector = block.bytes() as usize;
        let capacity = zone_blocks * BLOCK / sector;
        let info =
            DeviceInfo::new("zoned", uuid::Uuid::nil(), block, BlockCount((zones * 2 * capacity) as u64))
                .with_volatile_write_cache(true)
                .with_max_transfer(block.blocks_in(60 << 10));
        let state = State::new(seed, vec![SimZone::default(); zones], Faults::default());
        Self { info: Arc::new(info), sector, capacity, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The disk as the next process finds it after SIGKILL. This value serves no more.
    pub(crate) fn after_kill(&self) -> Self {
        let mut old = self.state();
        old.commands_left = 0;
        Self { state: State::new(old.random.below(u64::MAX), old.zones.clone(), old.faults), ..self.clone() }
    }

    pub(crate) fn after_power_failure(&self) -> Self {
        let disk = self.after_kill();
        let State { zones, random, faults, .. } = &mut *disk.state();
        for zone in zones {
            zone.lose_power(random);
            zone.has_lost_cache = false;
            zone.is_full |=
                zone.sectors.len() == self.capacity || (faults.finishes_at_power_failure && zone.is_active());
            zone.flush();
        }
        disk.clone()
    }

    fn locate(&self, lba: Lba) -> (usize, usize) {
        let lba = usize::try_from(lba.0).unwrap();
        (lba / (2 * self.capacity), lba % (2 * self.capacity))
    }

    fn begin(&self, is_read: bool) -> Result<MutexGuard<'_, State>, IoError> {
        let mut state = self.state();
        if state.commands_left == 0 {
            return Err(IoError::DeviceGone);
        }
        state.commands_left -= usize::from(!is_read || state.counts_reads);
        Ok(state)
    }

    fn execute(&self, request: &mut Request) -> Result<(), IoError> {
        check(&self.info, request).unwrap();
        let mut state = self.begin(request.operation == Operation::Read)?;
        let (index, first) = self.locate(request.lba);
        let end = first + request.payload.len() / self.sector;
        assert!(end <= self.capacity, "a request crosses the capacity of a zone");
        if request.operation == Operation::Flush {
            state.lose_cache_if_due();
            state.spoil_commit_if_due(BLOCK / self.sector);
        }
        match request.operation {
            Operation::Flush if state.faults.fails_flushes => return Err(IoError::Medium),
            Operation::Flush if state.faults.ignores_flushes => {}
            Operation::Flush => state.zones.iter_mut().for_each(SimZone::flush),
            Operation::Write { fua: false } => {
                return self.write(&mut state, index, first, &request.payload.buffers_mut()[0]);
            }
            Operation::Read => {
                state.read_bytes += request.payload.len();
                let zone = &state.zones[index];
                let is_bad =
                    zone.bad_sector.iter().chain(&zone.scratch).any(|sector| (first..end).contains(sector));
                if is_bad || zone.is_unreadable || zone.special == Some(ZoneState::Offline) {
                    return Err(IoError::Medium);
                }
                assert!(
                    end <= zone.sectors.len()
                        || zone.is_full
                        || zone.special.is_some()
                        || zone.has_lost_cache,
                    "a read crosses a pointer"
                );
                for (sector, target) in
                    (first..).zip(request.payload.buffers_mut()[0].chunks_mut(self.sector))
                {
                    match zone.sectors.get(sector) {
                        Some(Some(bytes)) => target.copy_from_slice(bytes),
                        _ => target.fill(0),
                    }
                }
            }
            other => panic!("{other:?} is not simulated"),
        }
        Ok(())
    }

    fn write(&self, state: &mut State, index: usize, first: usize, data: &[u8]) -> Result<(), IoError> {
        let State { zones, random, faults, grace, written_bytes, .. } = state;
        let sectors =
            data.chunks(self.sector).map(|bytes| (bytes != &[0; BLOCK][..self.sector]).then(|| bytes.into()));
        let exceeds_limit = first == 0 && zones.iter().any(SimZone::is_active);
        let zone = &mut zones[index];
        *written_bytes += data.len();
        if zone.special == Some(ZoneState::Conventional) {
            zone.sectors.resize(self.capacity, None);
            zone.sectors[first..].iter_mut().zip(sectors).for_each(|(old, new)| *old = new);
            return Ok(());
        }
        if zone.special.is_some() || zone.has_lost_cache {
            return Err(IoError::Medium);
        }
        assert!(!exceeds_limit, "too many active zones");
        assert!(!zone.is_full && first == zone.sectors.len(), "a write misses the pointer");
        *grace = grace.saturating_sub(1);
        let fails = *grace == 0 && faults.failed_writes.is_some_and(|writes| random.below(writes) == 0);
        let count = if fails { below(random, 2 * sectors.len()) } else { sectors.len() };
        zone.sectors.extend(sectors.take(count));
        zone.is_full = zone.sectors.len() == self.capacity || (fails && random.chance(1, 3));
        if fails {
            *grace = 30;
            return Err(IoError::Aborted);
        }
        Ok(())
    }
}

impl State {
    fn new(seed: u64, zones: Vec<SimZone>, faults: Faults) -> Arc<Mutex<Self>> {
        let (random, commands_left) = (SeededRandom::new(seed), usize::MAX);
        let state = Self {
            zones,
            faults,
            commands_left,
            counts_reads: false,
            written_bytes: 0,
            read_bytes: 0,
            random,
            grace: 0,
        };
        Arc::new(Mutex::new(state))
    }

    fn spoil_commit_if_due(&mut self, label_sectors: usize) {
        let has_record = |zone: &&mut SimZone| zone.is_active() && zone.sectors.len() > label_sectors;
        if let Some(zone) = self.zones.iter_mut().find(has_record)
            && self.faults.spoiled_commits > 0
        {
            self.faults.spoiled_commits -= 1;
            zone.bad_sector = Some(zone.sectors.len() - 1);
        }
    }

    fn lose_cache_if_due(&mut self) {
        let Some(left) = self.faults.loses_cache_at_flush else { return };
        let is_dirty = |zone: &&mut SimZone| zone.is_active() && zone.sectors.len() > zone.flushed_sectors;
        let Some(zone) = self.zones.iter_mut().find(is_dirty) else { return };
        self.faults.loses_cache_at_flush = left.checked_sub(1);
        if left == 0 {
            zone.sectors.truncate(zone.flushed_sectors);
            (zone.has_lost_cache, zone.is_full) = (true, self.faults.finishes_at_power_failure);
        }
    }
}

impl ZonedDisk for SimDisk {
    fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::new(self.clone())
    }

    fn report(&self) -> ZoneCommand<'_, Vec<Zone>> {
        let describe = |(index, zone): (usize, &SimZone)| Zone {
            start: Lba((index * 2 * self.capacity) as u64),
            capacity: BlockCount(self.capacity as u64),
            state: zone.special.unwrap_or(match zone.sectors.len() {
                _ if zone.is_full => ZoneState::Full,
                0 => ZoneState::Empty,
                written => ZoneState::Active { written: BlockCount(written as u64) },
            }),
        };
        Box::pin(async move { Ok(self.begin(true)?.zones.iter().enumerate().map(describe).collect()) })
    }

    fn reset(&self, start: Lba) -> ZoneCommand<'_, ()> {
        Box::pin(async move {
            let State { zones, faults, .. } = &mut *self.begin(false)?;
            let zone = &mut zones[self.locate(start).0];
            if faults.worn_zones > 0 {
                faults.worn_zones -= 1;
                zone.special = Some(ZoneState::Offline);
            }
            if zone.special.is_some() {
                return Err(IoError::Medium);
            }
            let mut old = std::mem::take(zone);
            zone.before_reset = old.before_reset.take().or(Some(Box::new(old)));
            Ok(())
        })
    }

    fn finish(&self, start: Lba) -> ZoneCommand<'_, ()> {
        Box::pin(async move {
            self.begin(false)?.zones[self.locate(start).0].is_full = true;
            Ok(())
        })
    }
}

impl BlockDevice for SimDisk {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        Ok(Box::new(SimChannel { disk: self.clone(), handle: handle.clone(), done: Rc::default() }))
    }
}

struct SimChannel {
    disk: SimDisk,
    handle: Handle,
    done: Rc<RefCell<Vec<Completion>>>,
}

impl Channel for SimChannel {
    /// Requests take effect at their end, in any order. A few take long enough for a zone to be collected.
    fn submit(&mut self, mut request: Request) -> Result<(), Rejected> {
        let (disk, done) = (self.disk.clone(), Rc::clone(&self.done));
        let draw = disk.state().random.below(20);
        let delay = self.handle.sleep(Duration::from_micros(if draw == 0 { 500 } else { 1 + draw % 2 }));
        drop(self.handle.spawn(async move {
            delay.await;
            let result = disk.execute(&mut request);
            done.borrow_mut().push(request.complete(result));
        }));
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let count = self.done.borrow().len();
        completions.append(&mut self.done.borrow_mut());
        count
    }
}
