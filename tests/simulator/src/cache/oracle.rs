//! Model of what each sector of the cached disks may hold. Requests in flight never share a sector.

use std::collections::VecDeque;
use std::ops::Range;

/// Sectors of each slow disk. Its last line is not whole.
pub(super) const DISK_SECTORS: usize = 24_003;
/// Writes whose sectors are read again after a restart.
const RECENT_MAX: usize = 48;

#[derive(Clone)]
struct Sector {
    /// Stamps that a read may give. Once it has given one, that one stays.
    visible: Vec<u64>,
    /// Stamps that a power failure may leave.
    stored: Vec<u64>,
    /// True if nothing was written since the last power failure.
    is_settled: bool,
    /// Number of the last write that began.
    write: u64,
}

pub(super) struct Oracle {
    sectors: Vec<Sector>,
    writes: u64,
    /// Completed writes that no flush has been sent for.
    unflushed: Vec<Write>,
    pub(super) busy: Vec<Range<usize>>,
    pub(super) recent: VecDeque<Range<usize>>,
}

pub(super) struct Write {
    number: u64,
    /// The number, or 0 for zeroes.
    pub(super) stamp: u64,
    sectors: Range<usize>,
}

/// Content of a sector.
pub(super) fn content(sector: usize, stamp: u64) -> Vec<u8> {
    (if stamp == 0 { 0 } else { stamp << 20 | sector as u64 }).to_le_bytes().repeat(64)
}

impl Default for Oracle {
    fn default() -> Self {
        let blank = Sector { visible: vec![0], stored: vec![0], is_settled: true, write: 0 };
        let (unflushed, busy, recent) = Default::default();
        Self { sectors: vec![blank; 2 * DISK_SECTORS], writes: 0, unflushed, busy, recent }
    }
}

impl Oracle {
    pub(super) fn begin_write(&mut self, sectors: Range<usize>, is_zero: bool) -> Write {
        self.writes += 1;
        let stamp = if is_zero { 0 } else { self.writes };
        for sector in &mut self.sectors[sectors.clone()] {
            sector.visible.push(stamp);
            sector.stored.push(stamp);
            (sector.is_settled, sector.write) = (false, self.writes);
        }
        self.recent.truncate(RECENT_MAX);
        self.recent.push_front(sectors.clone());
        Write { number: self.writes, stamp, sectors }
    }

    pub(super) fn acknowledge(&mut self, write: Write, fua: bool) {
        for sector in &mut self.sectors[write.sectors.clone()] {
            sector.visible.retain(|stamp| *stamp == write.stamp);
        }
        if fua { self.make_durable(&write) } else { self.unflushed.push(write) }
    }

    /// Returns the writes that a flush of this disk must make durable.
    pub(super) fn begin_flush(&mut self, disk: usize) -> Vec<Write> {
        self.unflushed.extract_if(.., |write| write.sectors.start / DISK_SECTORS == disk).collect()
    }

    pub(super) fn make_durable(&mut self, write: &Write) {
        for sector in
            self.sectors[write.sectors.clone()].iter_mut().filter(|sector| sector.write == write.number)
        {
            sector.stored.retain(|stamp| *stamp == write.stamp);
        }
    }

    pub(super) fn check_read(&mut self, first: usize, data: &[u8]) {
        for (number, bytes) in (first..).zip(data.chunks(512)) {
            let stamp = bytes.first_chunk().map_or(0, |word| u64::from_le_bytes(*word) >> 20);
            let Sector { visible, stored, is_settled, .. } = &mut self.sectors[number];
            assert!(bytes == content(number, stamp), "sector {number} has foreign data");
            assert!(visible.contains(&stamp), "sector {number} has write {stamp}, not one of {visible:?}");
            visible.retain(|other| *other == stamp);
            stored.retain(|other| *other == stamp || !*is_settled);
        }
    }

    pub(super) fn lose_power(&mut self) {
        self.unflushed.clear();
        for sector in self.sectors.iter_mut().filter(|sector| !sector.is_settled) {
            sector.visible.clone_from(&sector.stored);
            sector.is_settled = true;
        }
    }
}
