//! The trash: its model on stand-in nodes, restores from it, and the check that nothing is purged early.

use crate::control::daemon::StandIn;
use crate::control::invariants::broken;
use crate::control::objects::{Ask, Key};
use crate::control::world::{Caller, Event, World};
use crate::event;
use crate::run::Violation;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_desired::TrashedVolume;
use basalt_model::{
    Bytes, Dataset, Mutation, Revision, RunningTime, State, TrashObserved, Trashed, VolumeHealth, VolumeId,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// A deleted volume on a stand-in node.
#[derive(Debug, Clone, Copy)]
struct Kept {
    size: Bytes,
    generation: u64,
    order: u64,
}

/// The deleted volumes of a stand-in node.
#[derive(Debug, Default)]
pub(crate) struct Bin {
    kept: BTreeMap<VolumeId, Kept>,
    /// Volumes that were purged for their space, with the generation of the deletion. They are reported while
    /// the desired state lists them.
    purged: BTreeMap<VolumeId, u64>,
    told: BTreeMap<VolumeId, TrashObserved>,
}

impl Bin {
    /// Space that only deleted volumes hold.
    pub(crate) fn size(&self) -> Bytes {
        Bytes(self.kept.values().map(|kept| kept.size.0).sum())
    }

    /// Removes a volume that is restored or has got its tombstone. Returns its size if it was there.
    pub(crate) fn take(&mut self, id: VolumeId) -> Option<Bytes> {
        Some(self.kept.remove(&id)?.size)
    }

    /// Purges the oldest entries until at most `most` bytes are held.
    pub(crate) fn shrink(&mut self, most: u64) {
        while self.size().0 > most {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.order);
            let Some((id, generation)) = oldest.map(|(id, kept)| (*id, kept.generation)) else { return };
            event!("{id} is purged for its space");
            self.kept.remove(&id);
            self.purged.insert(id, generation);
        }
    }

    /// Applies a desired state. `held` takes a volume out of service and returns its size, if it exists.
    pub(crate) fn take_orders(
        &mut self,
        orders: &[TrashedVolume],
        random: &mut SeededRandom,
        mut held: impl FnMut(&TrashedVolume) -> Option<Bytes>,
    ) {
        self.purged.retain(|id, _| orders.iter().any(|order| order.volume == *id));
        for order in orders {
            let generation = order.generation.0;
            if let Some(size) = held(order) {
                self.kept.insert(order.volume, Kept { size, generation, order: order.order.0 });
            } else if !self.kept.contains_key(&order.volume) {
                self.purged.insert(order.volume, generation);
            }
        }
        // Now and then somebody needs space for a first write.
        if random.chance(1, 12) {
            self.shrink(self.size().0.saturating_sub(1));
        }
    }

    /// Returns observations that were not reported yet, or all with `full`.
    pub(crate) fn report(&mut self, full: bool) -> BTreeMap<VolumeId, TrashObserved> {
        let there = self.kept.iter().map(|(id, kept)| {
            (*id, TrashObserved { generation: kept.generation, purged: false, reclaimable: kept.size })
        });
        let gone = self.purged.iter().map(|(id, generation)| {
            (*id, TrashObserved { generation: *generation, purged: true, reclaimable: Bytes(0) })
        });
        let all: BTreeMap<_, _> = there.chain(gone).collect();
        let news = all.iter().filter(|(id, seen)| full || self.told.get(*id) != Some(*seen));
        let news = news.map(|(id, seen)| (*id, *seen)).collect();
        self.told = all;
        news
    }
}

impl StandIn {
    /// Health of a volume that was there and is not found, as the agent reports it.
    pub(crate) fn missing() -> VolumeHealth {
        VolumeHealth::Faulted { reason: "VolumeMissing".into(), message: "it is not there".to_owned() }
    }
}

/// Trash as observed independently of the members: when it was seen first, and how long it is to be kept.
#[derive(Debug, Default)]
pub(crate) struct Retained {
    /// By volume, generation and revision of the deletion: after a majority was lost, a generation may come
    /// again.
    entries: BTreeMap<(VolumeId, u64, Revision), (Instant, RunningTime)>,
    /// When somebody last asked to purge everything: nothing that was there then is safe.
    pub(crate) purge_asked: Option<Instant>,
}

impl Retained {
    /// Notes what a member holds.
    pub(crate) fn observe(&mut self, now: Instant, state: &State) {
        for (id, entry) in state.trash().entries() {
            let key = (*id, entry.generation(), entry.deleted);
            self.entries.entry(key).or_insert((now, entry.retention));
        }
    }

    /// Checks that a purge which has reached a node is not early.
    pub(crate) fn purged(&self, now: Instant, id: VolumeId, generation: u64) -> Result<(), Violation> {
        let deletions =
            self.entries.range((id, generation, Revision(0))..=(id, generation, Revision(u64::MAX)));
        let too_early = deletions.map(|(_, (since, retention))| {
            // Clocks are a little fast.
            let least = Duration::from_millis(retention.0).mul_f64(0.999);
            let asked = self.purge_asked.is_some_and(|asked| asked >= *since);
            (now - *since, least, asked || now - *since >= least)
        });
        let too_early: Vec<_> = too_early.collect();
        match too_early.is_empty() || too_early.iter().any(|(.., rightly)| *rightly) {
            true => Ok(()),
            false => Err(broken("nothing is purged before its time", format!("{id}: {too_early:?}"))),
        }
    }
}

impl World {
    /// Changes the retention, or purges the whole trash.
    pub(crate) fn change_trash(&mut self) {
        let mutation = match self.random.below(6) {
            0 => Mutation::PurgeTrash { id: None },
            1 => Mutation::SetRetention { retention: RunningTime(0) },
            _ => Mutation::SetRetention { retention: RunningTime(self.random.within(1_000..40_000)) },
        };
        self.admin.queue.push_back(mutation);
        self.scheduler.after(Duration::from_millis(1), Event::Wake(Caller::Admin, 0));
    }

    /// Returns a request that restores an entry of the trash under a volume's name.
    pub(crate) fn restore_volume(&mut self, key: Key, owner: u64) -> Option<Ask> {
        let Key::Volume(_) = key else { return None };
        let leader = self.leader()?;
        let entries = self.state_of(leader)?.trash().entries();
        let volume = |entry: &Trashed| match &entry.data {
            Dataset::Volume(volume) => Some((volume.id, volume.size.0)),
            Dataset::Snapshot(_) => None,
        };
        let volumes: Vec<_> = entries.values().filter_map(volume).collect();
        let chosen = usize::try_from(self.random.below(volumes.len().max(1) as u64)).unwrap_or(0);
        let (id, size) = volumes.get(chosen).copied()?;
        Some(Ask::BringBack { owner, id, size, token: self.workload.token() })
    }

    /// The clock of a process leaps ahead, as one does on a machine that was asleep.
    pub(crate) fn leap(&mut self, member: basalt_model::MemberId) {
        let by = Duration::from_secs(self.random.within(60..90_000));
        if let Some(process) = self.processes.get_mut(&member) {
            event!("the clock of member {member} leaps by {by:?}");
            process.clock.leap(by);
            self.tally.fault("leap of a clock", 1);
        }
    }
}
