//! The measurements in a report, with their steps and thresholds. Every field that is not named here is a
//! fact, and so is the first value of a measurement.

use crate::data::VolumeObserved;
use crate::ids::Bytes;
use crate::nodes::{NodeObserved, PoolObserved, space};
use crate::placement::LOW_WATERMARK_PERCENT;
use crate::trash::TrashObserved;
use basalt_desired::SpaceReport;
use std::mem::take;

/// Least step of a size or a rate in bytes.
const BYTES_STEP_MIN: u64 = 64 << 20;
/// Step of a percentage.
const PERCENT_STEP: u64 = 10;
/// Step of a temperature in kelvin.
const KELVIN_STEP: u64 = 3;

/// Value of one measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Figure {
    pub(super) value: u64,
    /// Distance from this value at which another one is due; at least 1. A step counts from the committed
    /// value, which gives the hysteresis.
    pub(super) step: u64,
    /// False for a measurement that wanders even on an idle node. Only its steps are due.
    pub(super) settles: bool,
}

/// Difference between a committed entry and a reported one.
pub(super) enum Difference {
    /// A fact has changed, or a threshold was crossed.
    Fact,
    /// Only measurements have changed. Each pair has the committed and the reported figure.
    Measurements(Vec<(Figure, Figure)>),
}

/// Compares two reports about a node.
pub(super) fn of_node(known: Option<&NodeObserved>, seen: &NodeObserved) -> Difference {
    let is_far = |(old, new): (&PoolObserved, &PoolObserved)| {
        // Placement reads a pool's use, so its error must not depend on the budget.
        let step = old.capacity.0.saturating_sub(old.used.0) / 100;
        thresholds(old) != thresholds(new) || old.used.0.abs_diff(new.used.0) > step
    };
    if known.is_some_and(|known| known.pools.values().zip(seen.pools.values()).any(is_far)) {
        return Difference::Fact;
    }
    compare(known, seen, |node, figures| {
        for pool in node.pools.values_mut() {
            figures.push(Figure { step: u64::MAX, ..bytes(&mut pool.used.0) });
            figures.push(bytes(&mut pool.reclaimable.0));
            if let Some(cache) = &mut pool.cache {
                figures.push(bytes(&mut cache.used.0));
                figures.push(bytes(&mut cache.dirty.0));
                figures.push(bytes(&mut cache.cleaned_per_second.0));
                figures.extend(cache.hit_percent.as_mut().map(percent));
            }
            for log in pool.disks.values_mut().filter_map(|disk| disk.nvme.as_mut()?.health.as_mut()) {
                let value = u64::from(take(&mut log.temperature_kelvin));
                figures.push(Figure { value, step: KELVIN_STEP, settles: false });
                figures.push(count(&mut log.media_errors));
            }
        }
    })
}

/// Compares two reports about a replica of a volume or snapshot.
pub(super) fn of_replica(known: Option<&VolumeObserved>, seen: &VolumeObserved) -> Difference {
    compare(known, seen, |volume, figures| {
        figures.extend(volume.allocated.as_mut().map(|allocated| bytes(&mut allocated.0)));
        if let Some(replica) = volume.replica.as_deref_mut() {
            figures.extend(replica.copied_percent.as_mut().map(progress));
            if let Some(mirror) = &mut replica.mirror {
                figures.extend(mirror.rebuilds.values_mut().map(progress));
            }
        }
        if let Some(integrity) = &mut volume.integrity {
            figures.extend(integrity.scrub_percent.as_mut().map(percent));
            figures.extend(integrity.unverified.as_mut().map(count));
            let adopted = take(&mut integrity.adopted);
            figures.push(Figure { value: adopted, step: u64::MAX, settles: true });
        }
    })
}

/// Compares two measurements of a replica's space.
pub(super) fn of_space(known: Option<&SpaceReport>, seen: &SpaceReport) -> Difference {
    compare(known, seen, |space, figures| {
        figures.extend([&mut space.charged, &mut space.exclusive, &mut space.reserved].map(bytes));
    })
}

/// Compares a report about a replica in the trash with the space that its purge is known to free.
pub(super) fn of_trash(known: Option<Bytes>, seen: &TrashObserved) -> Difference {
    let known = known.map(|reclaimable| TrashObserved { reclaimable, purged: false, ..*seen });
    compare(known.as_ref(), seen, |trash, figures| figures.push(bytes(&mut trash.reclaimable.0)))
}

/// Compares two entries. `split` moves the measurements out of an entry, and leaves its facts.
fn compare<T: Clone + PartialEq>(
    known: Option<&T>,
    seen: &T,
    split: fn(&mut T, &mut Vec<Figure>),
) -> Difference {
    let Some(known) = known else { return Difference::Fact };
    let [(known_facts, known), (seen_facts, seen)] = [known, seen].map(|entry| {
        let (mut facts, mut figures) = (T::clone(entry), Vec::new());
        split(&mut facts, &mut figures);
        (facts, figures)
    });
    if known_facts == seen_facts {
        Difference::Measurements(known.into_iter().zip(seen).collect())
    } else {
        Difference::Fact
    }
}

/// Returns the fill levels that a pool is above.
fn thresholds(pool: &PoolObserved) -> [bool; 4] {
    [
        space::exceeds(pool.used, pool.capacity, LOW_WATERMARK_PERCENT),
        space::is_near_full(pool.used, pool.capacity),
        space::stops_rebuilds(pool),
        space::is_full(pool),
    ]
}

/// Takes a size or a rate. Any change from zero is a step, because users take zero for an empty volume or a
/// clean cache.
fn bytes(field: &mut u64) -> Figure {
    let value = take(field);
    let step = if value == 0 { 1 } else { (value / 8).max(BYTES_STEP_MIN) };
    Figure { value, step, settles: true }
}

/// Takes a count, and leaves the fact whether it is zero.
fn count(field: &mut u64) -> Figure {
    let value = *field;
    *field = value.min(1);
    Figure { value, step: (value / 8).max(1), settles: true }
}

/// Takes a percentage.
fn percent(field: &mut u8) -> Figure {
    Figure { value: u64::from(take(field)), step: PERCENT_STEP, settles: true }
}

/// Takes the progress of a copy, and leaves the fact whether it is complete. The scheduler admits the rebuild
/// of a replica that has missed nothing without a queue.
fn progress(field: &mut u8) -> Figure {
    let figure = percent(field);
    *field = u8::from(figure.value == 100);
    figure
}
