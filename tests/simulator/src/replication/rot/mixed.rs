//! Rot for the scenario `everything`. A cache may hide it there, and snapshots and other changes come before
//! and after, so each step overwrites its pages at the end.

use super::checks::WAIT_MAX;
use super::pages::{Harm, PAGE_BYTES, Page, Rotten};
use crate::control::node_name;
use crate::event;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::{Random, mark};
use basalt_model::{Mutation, VolumeId};
use std::time::Duration;

/// Time in which a scrub of a small volume ends, and its findings are reported.
const SCRUB_TIME: Duration = Duration::from_secs(10);

/// Random changes of a byte within which it takes a given value. Each has a chance of 1 in 255.
const CHANGES_MAX: usize = 1 << 14;

/// Flipped first bit of a snapshot's only replica, which the product must find by itself.
pub(in crate::replication) struct SilentRot {
    id: VolumeId,
    node: usize,
    /// Offset of the page on the disk.
    at: u64,
    /// Content of the damaged page.
    bytes: Vec<u8>,
}

impl World {
    /// Damages pages on all replicas but one. Hosts must not notice.
    pub(in crate::replication) fn rot_replicas(&mut self) -> Result<(), Violation> {
        let mut pages = self.write_pages_at_rest()?;
        self.spoil_all_but_one(self.subject().id, &pages)?;
        self.expect_readable(&pages)?;
        self.overwrite(&mut pages)
    }

    /// Damages pages of the only replica, and lets `evacuate` move it. A replica that could not be copied
    /// whole must go to the trash: its disk may read these pages again.
    pub(in crate::replication) fn rot_last_copy(
        &mut self,
        evacuate: fn(&mut Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let (id, name, node) = (self.subject().id, self.subject().name.clone(), self.subject().roles.target);
        let mut pages = self.write_pages_at_rest()?;
        self.spoil(id, &pages, Harm::ALL, |_, _| true)?;
        if self.random.chance(1, 2) {
            self.order(Mutation::ScrubVolume { name: name.clone() });
            self.pass(SCRUB_TIME)?;
        }
        evacuate(self)?;
        self.expect_rest()?;
        self.pass(SCRUB_TIME)?;
        if !self.subject().roles.replicas.contains_key(&node) && self.status().lost > 0 {
            let former = node_name(node);
            let saved = format!("{name}-copy-on-{former}");
            self.expect(WAIT_MAX, "a replica that was not copied whole goes to the trash", |world| {
                let mut trash = world.state.trash().on(&former).map(|entry| entry.name().to_owned());
                (!trash.any(|entry| entry == saved)).then(|| format!("node {node} has no {saved}"))
            })?;
        }
        pages.iter_mut().for_each(|page| page.spared = self.subject().roles.target);
        self.overwrite(&mut pages)
    }

    /// Damages the first page of a snapshot's only replica, and perhaps has its node read it. Does nothing
    /// if the page has no data, or a cache could hide the damage.
    pub(in crate::replication) fn rot_snapshot(
        &mut self,
        id: VolumeId,
        node: usize,
    ) -> Result<(), Violation> {
        // Rot of a block that an earlier crash has left unverified would be adopted.
        self.expect(WAIT_MAX, "all data becomes verified", |world| {
            let found = world.integrity(node, id)?;
            (found.unverified != Some(0)).then(|| format!("{id} has {found:?} on node {node}"))
        })?;
        self.await_cleaning()?;
        let place = self.pool(node).and_then(|pool| pool.locate_data(id, 0));
        let Some(((_, at), mut bytes)) = place.zip(self.stored(node, id, 0)).filter(|_| self.cache.is_none())
        else {
            return Ok(());
        };
        bytes[0] ^= 1;
        event!("fault: offset 0 of {id} is Flipped on node {node}, at byte {at} of the disk");
        self.control.tally.fault("rot of data", 1);
        self.rotten.get_or_insert_default().push(Rotten { node, offset: 0, harm: Harm::Flipped });
        self.write_below_pool(node, at, &bytes)?;
        if self.random.chance(1, 2) {
            self.silent_rot = Some(SilentRot { id, node, at, bytes });
            return Ok(());
        }
        let (agent, handle) = self.nodes[node].agent().zip(self.nodes[node].handle()).expect("the node runs");
        drop(handle.spawn(async move { agent.snapshot_access().open(id).await?.read(0, bytes.len()).await }));
        self.fleet.poke(self.nodes[node].machine);
        self.expect(WAIT_MAX, "rot of a snapshot is reported", |world| {
            let found = world.state.snapshots().get(&id)?.integrity.as_ref();
            found.is_none_or(|found| found.lost == 0).then(|| format!("{id} has {found:?}"))
        })
    }

    /// Takes the rot that a node would adopt if it crashed now: with one replica, a mismatch in an open
    /// region counts as a recent write (docs/guide/checksums.md). Reported rot must stay bad.
    pub(in crate::replication) fn take_adoptable_rot(&mut self, node: usize) -> Option<SilentRot> {
        let rot = self.silent_rot.as_ref().filter(|rot| rot.node == node)?;
        let pool = self.pool(node)?;
        let is_adoptable = pool.is_in_open_region(rot.id, 0)
            && pool.locate_data(rot.id, 0)?.1 == rot.at
            && self.stored(node, rot.id, 0)? == rot.bytes
            && self.integrity(node, rot.id).is_none_or(|found| found.bad == 0);
        self.silent_rot.take_if(|_| is_adoptable)
    }

    /// Undoes rot on a node that is off, so that all reads can still be judged.
    pub(in crate::replication) fn undo_rot(&self, rot: &SilentRot) {
        mark!("excuse-rot-in-open-region");
        event!("the rot of {} is undone", rot.id);
        let (world, machine, disk) = (&self.fleet.world, self.machine(rot.node), &self.disks[rot.node]);
        // Without a process, a simulated disk takes only random changes.
        let is_undone = (0..CHANGES_MAX).any(|_| {
            world.corrupt_disk(machine, disk.as_ref(), rot.at, 1);
            world.read_disk(machine, disk.as_ref(), rot.at, 1) == [rot.bytes[0] ^ 1]
        });
        assert!(is_undone, "random changes reach every value of a byte");
    }

    /// Waits for the hosts first, whose trims could unmap the pages.
    fn write_pages_at_rest(&mut self) -> Result<Vec<Page>, Violation> {
        self.expect_rest()?;
        self.write_pages()
    }

    fn overwrite(&mut self, pages: &mut [Page]) -> Result<(), Violation> {
        pages.iter_mut().try_for_each(|page| self.rewrite(page, PAGE_BYTES))
    }
}
