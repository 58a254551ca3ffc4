//! Rot for the scenario `everything`. A cache may hide it there, and snapshots and other changes come before
//! and after, so each step overwrites its pages at the end.

use super::checks::WAIT_MAX;
use super::pages::{Harm, PAGE_BYTES, Page, Rotten};
use crate::control::node_name;
use crate::event;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{Mutation, VolumeId};
use std::time::Duration;

/// Time in which a scrub of a small volume ends, and its findings are reported.
const SCRUB_TIME: Duration = Duration::from_secs(10);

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
        // Data from before checksums were added has none that its rot could fail.
        self.expect(WAIT_MAX, "all data becomes verified", |world| {
            let found = world.integrity(node, id)?;
            (found.unverified != Some(0)).then(|| format!("{id} has {found:?} on node {node}"))
        })?;
        self.await_cleaning()?;
        let place = self.locate(node, id, 0);
        let Some(((disk, at), mut bytes)) =
            place.zip(self.stored(node, id, 0)).filter(|_| self.cache.is_none())
        else {
            return Ok(());
        };
        bytes[0] ^= 1;
        event!("fault: offset 0 of {id} is Flipped on node {node}, at byte {at} of {disk}");
        self.control.tally.fault("rot of data", 1);
        self.rotten.get_or_insert_default().push(Rotten { node, offset: 0, harm: Harm::Flipped });
        self.write_below_pool(node, &disk, at, &bytes)?;
        if self.random.chance(1, 2) {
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

    /// Waits for the hosts first, whose trims could unmap the pages.
    fn write_pages_at_rest(&mut self) -> Result<Vec<Page>, Violation> {
        self.expect_rest()?;
        self.write_pages()
    }

    fn overwrite(&mut self, pages: &mut [Page]) -> Result<(), Violation> {
        pages.iter_mut().try_for_each(|page| self.rewrite(page, PAGE_BYTES))
    }
}
