//! Counters of requests to devices, by the device's name. Each reactor counts its own requests; scrapes sum
//! them up.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_bdev::{BlockDevice, IoSnapshot, IoStats, MeteredDevice, MeteredKind};
use basalt_zoned::{Stats, TranslatedDisk};

/// Counters of several devices together, for each kind of request.
#[derive(Clone, Debug)]
pub(crate) struct Sums(pub(crate) [(MeteredKind, IoSnapshot); MeteredKind::ALL.len()]);

impl Default for Sums {
    fn default() -> Self {
        Self(MeteredKind::ALL.map(|kind| (kind, IoStats::default().snapshot(kind))))
    }
}

impl Sums {
    fn include(&mut self, stats: &IoStats) {
        for (kind, sum) in &mut self.0 {
            let seen = stats.snapshot(*kind);
            sum.latency.merge(&seen.latency);
            sum.bytes += seen.bytes;
            sum.errors += seen.errors;
        }
    }
}

/// Counters of the devices of one kind. A device that is closed and opened again continues its counters.
#[derive(Debug, Default)]
pub(crate) struct DeviceMeters {
    /// Locked for a moment when a device is opened and at scrapes, never for a request.
    stats: Mutex<BTreeMap<String, Arc<IoStats>>>,
    /// Sums of the devices that were forgotten. Locked before `stats`, and never by a reactor.
    forgotten: Mutex<Sums>,
    zoned: Mutex<BTreeMap<String, Weak<TranslatedDisk>>>,
}

impl DeviceMeters {
    /// Puts a meter on a device.
    pub(crate) fn metered(&self, name: String, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
        Arc::new(MeteredDevice::new(device, self.stats(name)))
    }

    /// Shows the counters of a zoned disk for as long as it is open.
    pub(crate) fn add_zoned(&self, name: String, disk: &Arc<TranslatedDisk>) {
        self.zoned.lock().unwrap_or_else(PoisonError::into_inner).insert(name, Arc::downgrade(disk));
    }

    /// Counters of the zoned disks that are open.
    pub(crate) fn zoned(&self) -> Vec<(String, Stats)> {
        let disks = self.zoned.lock().unwrap_or_else(PoisonError::into_inner);
        disks.iter().filter_map(|(name, disk)| Some((name.clone(), disk.upgrade()?.stats()))).collect()
    }

    /// Counters of a device. It counts as open while the caller holds them.
    pub(crate) fn stats(&self, name: String) -> Arc<IoStats> {
        Arc::clone(self.lock().entry(name).or_default())
    }

    /// Shows the counters of a device that has a meter of its own, until [`Self::remove`].
    pub(crate) fn insert(&self, name: String, stats: &Arc<IoStats>) {
        self.lock().insert(name, Arc::clone(stats));
    }

    /// Drops the counters of a device.
    pub(crate) fn remove(&self, name: &str) {
        self.lock().remove(name);
        self.zoned.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
    }

    /// Drops the counters of devices that are closed, unless `is_known` says that they may come back.
    pub(crate) fn forget_closed(&self, is_known: impl Fn(&str) -> bool) {
        let mut forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        let mut gone = Vec::new();
        self.lock().retain(|name, stats| {
            let stays = is_open(stats) || is_known(name);
            if !stays {
                gone.push(Arc::clone(stats));
            }
            stays
        });
        for stats in gone {
            forgotten.include(&stats);
        }
    }

    /// Sums over all devices, with those that [`Self::forget_closed`] has dropped. Prometheus would take a
    /// sum that falls for a restart, and show a spike.
    pub(crate) fn sums(&self) -> Sums {
        let forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sums = forgotten.clone();
        for (_, stats) in self.all() {
            sums.include(&stats);
        }
        sums
    }

    /// Counters of all devices.
    pub(crate) fn all(&self) -> Vec<(String, Arc<IoStats>)> {
        self.lock().iter().map(|(name, stats)| (name.clone(), Arc::clone(stats))).collect()
    }

    /// Counters of the devices that are open.
    pub(crate) fn open(&self) -> Vec<(String, Arc<IoStats>)> {
        let stats = self.lock();
        let open = stats.iter().filter(|(_, stats)| is_open(stats));
        open.map(|(name, stats)| (name.clone(), Arc::clone(stats))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<IoStats>>> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// True while a device counts here: it holds a reference.
fn is_open(stats: &Arc<IoStats>) -> bool {
    Arc::strong_count(stats) > 1
}
