//! Excuses for errors and over-commitment. Each needs its cause, as the simulated disks and pools show it;
//! docs/reference/reliability.md lists them all.

use super::causes::{Losses, RecentFailures, Refusal};
use super::hosts::HostError;
use super::users::Snapshot;
use super::volume::{Volume, node_number};
use super::world::World;
use crate::control::invariants::broken;
use crate::control::pool_name;
use crate::data::node::Node;
use crate::data::volume::Ask;
use crate::run::Violation;
use basalt_clock::{Instant, mark};
use basalt_model::{ReplicaRole, State, VolumeId, VolumeName, VolumeState};
use basalt_nvme_wire::Status;
use basalt_reactor::sim::DiskFailures;
use std::collections::{BTreeMap, BTreeSet};

/// Bytes of a chunk in the simulated pools. A write to one block may move its whole chunk
/// (docs/internals/space.md, "Sources").
const CHUNK_BYTES: u64 = 4 << 10;

/// Chunk of a volume, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Chunk(VolumeId, u64);

impl Chunk {
    /// Returns the chunk that holds a block.
    pub(super) fn of(volume: &Volume, block: u64) -> Self {
        Self(volume.id, block * volume.hosts.block_bytes.get() / CHUNK_BYTES)
    }
}

/// Faults that have had an effect since the cluster was last whole.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// Nodes whose disks were made to fail.
    pub(super) failing: BTreeMap<usize, Failing>,
    /// Nodes whose pools were to be filled, or got a replica of a filler.
    pub(super) full: BTreeSet<usize>,
    /// Last instant of the current step at which each of those pools was full.
    last_full: BTreeMap<usize, Instant>,
    /// Nodes whose pools may believe in writes that a failed flush has lost, with the chunks of those writes.
    pub(super) deceived: BTreeMap<usize, BTreeSet<Chunk>>,
    /// Replicas whose disk was destroyed.
    pub(super) destroyed: BTreeSet<(VolumeId, basalt_model::ReplicaId)>,
    /// Copies with data on a disk that fails all reads, by node.
    pub(super) unreadable: BTreeSet<(usize, VolumeId)>,
    pub(super) losses: Losses,
    /// End of the last pause or slow disk of each node.
    pub(super) stalled: BTreeMap<usize, Instant>,
    /// Volumes for which a person has asked to accept a loss.
    pub(super) accepted: BTreeSet<VolumeName>,
}

/// Failures of one disk.
#[derive(Debug)]
pub(super) struct Failing {
    seen: DiskFailures,
    last_read: Option<Instant>,
    /// Last time at which a write or flush failed, or the pool refused them for an earlier failure.
    last_write: Option<Instant>,
    /// Last time at which the pool was read-only because a read of its import had failed.
    last_unreadable: Option<Instant>,
    pub(super) recent: RecentFailures,
}

impl Damage {
    /// Notes the pools that still refuse writes after a failed write of metadata. It runs at every instant,
    /// because a pool can refuse a write and resume within one step. It must not ask for a boot id, which
    /// may draw a random number.
    pub(super) fn observe_refusals(&mut self, nodes: &[Node], now: Instant) {
        for (node, failing) in &mut self.failing {
            let pool = nodes[*node].agent().and_then(|agent| agent.pool(pool_name().as_str()));
            let refusal = pool.and_then(|pool| Refusal::of(&pool.health()));
            if refusal == Some(Refusal::WriteFailed)
                && failing.recent.explain(Refusal::WriteFailed, self.stalled.get(node).copied(), now)
            {
                failing.last_write = Some(now);
            }
            if refusal == Some(Refusal::Unreadable) && failing.recent.has_failed_read {
                failing.last_unreadable = Some(now);
            }
        }
    }

    /// Notes the pools that are full. It runs at every instant, because a pool can refuse a write and regain
    /// space within one step.
    pub(super) fn observe_space(&mut self, nodes: &[Node], now: Instant) {
        for node in &self.full {
            let pool = nodes[*node].agent().and_then(|agent| agent.pool(pool_name().as_str()));
            if pool.is_some_and(|pool| pool.usage().is_full()) {
                self.last_full.insert(*node, now);
            }
        }
    }
}

/// Returns true if a mirror must drop its replicas on the `full` nodes instead of failing a write: two other
/// members stay, `minInSync` is kept, and each snapshot has a holder among them.
fn can_spare_full_pools(state: &State, volume: &Volume, full: &BTreeSet<usize>) -> bool {
    let staying = &volume.roles.members() - full;
    let known = state.volumes().get(&volume.id);
    let origin = known.and_then(|volume| volume.restored_from);
    let least = known.map_or(1, |volume| volume.spec.policy().in_sync_min()).max(2) as usize;
    let is_listed = |it: &&basalt_model::Snapshot| it.source == volume.id || Some(it.id) == origin;
    let is_held = |snapshot: &basalt_model::Snapshot| {
        snapshot.replicas().members().any(|it| staying.contains(&node_number(&it.placement.node)))
    };
    staying.len() >= least && state.snapshots().values().filter(is_listed).all(is_held)
}

impl World {
    /// Begins to watch a disk that is about to fail.
    pub(super) fn watch_disk(&mut self, node: usize) {
        let seen = self.fleet.world.disk_failures(self.machine(node), self.disks[node][0].as_ref());
        let recent = RecentFailures::default();
        let failing = Failing { seen, last_read: None, last_write: None, last_unreadable: None, recent };
        self.damage.failing.entry(node).or_insert(failing);
    }

    /// Lists the chunks that hosts have written since the last good flush of their volume.
    pub(super) fn unflushed_chunks(&self) -> BTreeSet<Chunk> {
        let mut chunks = BTreeSet::new();
        for volume in &self.volumes {
            if let Some(oracle) = volume.hosts.volume.oracle.borrow().as_ref() {
                chunks.extend(oracle.unflushed().map(|block| Chunk::of(volume, block)));
            }
        }
        chunks
    }

    /// Notes what has failed or is full by now.
    pub(super) fn observe_damage(&mut self) {
        let instant = self.now();
        let now = Some(instant);
        let pool = |node: usize| self.nodes[node].agent()?.pool(pool_name().as_str());
        for (node, failing) in &mut self.damage.failing {
            let failures = self
                .fleet
                .world
                .disk_failures(self.fleet.node(self.nodes[*node].machine), self.disks[*node][0].as_ref());
            let before = std::mem::replace(&mut failing.seen, failures);
            if failures.reads > before.reads {
                (failing.last_read, failing.recent.has_failed_read) = (now, true);
            }
            if failures.writes > before.writes {
                failing.recent.last_failed_write = now;
            }
            failing.recent.has_failed_flush |= failures.syncs > before.syncs;
            let refusal = pool(*node).and_then(|pool| match pool.boot_id() {
                Some(_) => Refusal::of(&pool.health()),
                None => Some(Refusal::Other),
            });
            let refuses = refusal.is_some_and(|refusal| {
                self.damage.deceived.contains_key(node)
                    || failing.recent.explain(refusal, self.damage.stalled.get(node).copied(), instant)
            });
            if refuses || (failures.writes, failures.syncs) != (before.writes, before.syncs) {
                failing.last_write = now;
            }
            if refusal == Some(Refusal::Unreadable) && failing.recent.has_failed_read {
                failing.last_unreadable = now;
            }
            if failures.syncs > before.syncs {
                self.volumes.iter_mut().for_each(|volume| volume.cache_lost(*node, false));
            }
        }
        let last_full = std::mem::take(&mut self.damage.last_full);
        for node in &self.damage.full {
            let Some(usage) = pool(*node).map(|pool| pool.usage()) else { continue };
            let unreserved = usage.capacity.saturating_sub(usage.used + usage.checksums + usage.reserved);
            let was_full = if usage.is_full() { now } else { last_full.get(node).copied() };
            let affected = self
                .volumes
                .iter_mut()
                .filter(|volume| volume.roles.members().contains(node) || volume.awaits_departure(*node));
            for volume in affected {
                if self.state.volumes().get(&volume.id).is_some_and(|volume| volume.spec.thin) {
                    let was_needed = !can_spare_full_pools(&self.state, volume, &self.damage.full);
                    volume.member_was_full = volume.member_was_full.max(was_full.filter(|_| was_needed));
                } else if usage.reserved > 0 && unreserved < usage.extent {
                    mark!("member-full-with-thick-snapshot");
                }
            }
        }
        self.observe_sharing();
    }

    /// Forgets which overwrites need no space while a snapshot, a rebuild or a fault may change that.
    fn observe_sharing(&self) {
        let is_calm = self.faults.are_over(self.now()) && self.users.snapshots.iter().all(Snapshot::is_taken);
        for volume in &self.volumes {
            let is_whole = volume.roles.replicas.values().all(|role| *role == ReplicaRole::InSync)
                && self.state.volumes().get(&volume.id).is_some_and(|it| it.state == VolumeState::Online);
            if !(is_calm && is_whole) {
                volume.hosts.owned.borrow_mut().reset();
            }
        }
    }

    /// Checks the errors that hosts have got.
    pub(super) fn judge_errors(&self) -> Result<(), Violation> {
        for volume in &self.volumes {
            for error in volume.hosts.errors.take() {
                if !self.is_excused(&error, volume) {
                    return Err(broken(
                        "hosts see no I/O error",
                        format!("{}: {error:?} with {:?}", volume.name, self.damage),
                    ));
                }
            }
        }
        Ok(())
    }

    fn is_excused(&self, error: &HostError, volume: &Volume) -> bool {
        let (since, members) = (Some(error.issued), volume.roles.members());
        let all_fail = |failed: &dyn Fn(&Failing) -> bool| {
            members.iter().all(|node| self.damage.failing.get(node).is_some_and(failed))
        };
        let (excuse, holds) = match (error.ask, error.status) {
            (Ask::Read | Ask::Compare, Status::UNRECOVERED_READ) => {
                ("excuse-no-member-reads", all_fail(&|disk| disk.last_read >= since))
            }
            (Ask::Read | Ask::Compare, _) => return false,
            // The member that refused may have left the set before the host gets the answer.
            (_, Status::CAPACITY_EXCEEDED) => {
                ("excuse-pool-full", !error.needs_no_space && volume.member_was_full >= since)
            }
            (Ask::Flush, Status::WRITE_FAULT) => {
                ("excuse-no-member-writes", all_fail(&|disk| disk.last_write >= since))
            }
            // A write may have to read the rest of its block or extent.
            (_, Status::WRITE_FAULT) => {
                ("excuse-no-member-writes", all_fail(&|disk| disk.last_write.max(disk.last_read) >= since))
            }
            (Ask::Flush, _) => return false,
            // Without a mirror, the host sees the protection that a read-only import gives each volume.
            (_, Status::NAMESPACE_WRITE_PROTECTED) if volume.roles.version.is_none() => {
                ("excuse-no-member-writes", all_fail(&|disk| disk.last_unreadable >= since))
            }
            _ => return false,
        };
        if holds {
            basalt_clock::fault::reached(excuse);
        }
        holds
    }
}
