//! Episode in which the only good copies of a snapshot's pages are on nodes that are away.

use super::checks::WAIT_MAX;
use super::episodes::WINDOW;
use super::pages::{Harm, PAGE_BYTES, Page};
use crate::control::node_name;
use crate::replication::volume::Roles;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::{Random, mark};
use basalt_model::{Drain, Mutation, VolumeId};
use std::collections::BTreeSet;
use std::slice;
use std::time::Duration;

/// Time for the scheduler to act on a new replica of the volume, and for a copy of the snapshot to begin.
const SETTLING: Duration = Duration::from_secs(6);
/// Longest time between two attempts to repair a page that no holder gave (docs/internals/repair.md).
const RETRY_MAX: Duration = Duration::from_secs(240);

/// One holder after the other goes away with the last good copy of one page, and is replaced. With seven
/// nodes, the last successor finds the snapshot's list of holders full. All pages must be repaired once the
/// nodes are back.
pub(super) fn absent_holders(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let (snapshot, frozen) = (world.snapshot()?, pages.to_vec());
    pages.iter_mut().try_for_each(|page| world.rewrite(page, PAGE_BYTES))?;
    let (mut staying, block_bytes) =
        (world.subject().roles.members(), world.subject().hosts.block_bytes.get());
    let fitting = world.blocks.iter().filter(|bytes| u64::from(**bytes) >= block_bytes).count();
    let spares = fitting - staying.len();
    let standby = staying.iter().copied().find(|node| *node != world.subject().roles.target);
    staying.remove(&standby.expect("the volume has several replicas"));

    let mut away = Vec::new();
    for (round, page) in frozen.iter().enumerate().take(spares) {
        let holder = *world.subject().roles.members().difference(&staying).next().expect("one has joined");
        world.expect(WAIT_MAX, "a snapshot follows its volume", |world| {
            (!world.holders(snapshot).contains(&holder)).then(|| format!("node {holder} has no copy"))
        })?;
        // Below level 21, a kill would leave the pages of an open region unverified.
        world.pass(WINDOW)?;
        world.spoil(snapshot, &frozen[round + 1..], &[Harm::Flipped], |node, _| node == holder)?;
        world.end_node(holder, false);
        away.push(holder);
        world.spoil(snapshot, slice::from_ref(page), &[Harm::Flipped], |node, _| staying.contains(&node))?;
        world.order_scrub()?;
        world.expect(WAIT_MAX, "a scrub reports its findings", |world| {
            let knows = |node: &usize| {
                world.integrity(*node, snapshot).is_some_and(|found| found.bad_offsets.contains(&page.offset))
            };
            (!staying.iter().all(knows)).then(|| format!("offset {} is bad on {staying:?}", page.offset))
        })?;
        world.order(drain(holder, true));
        world.expect(WAIT_MAX, "redundancy returns", |world| {
            let members = world.subject().roles.members();
            (members.contains(&holder) || members.len() <= staying.len())
                .then(|| format!("node {holder} is not replaced"))
        })?;
        world.pass(SETTLING)?;
    }
    let copies = world.state.snapshots()[&snapshot].replication.as_ref();
    if copies
        .and_then(|set| set.misplaced.as_ref())
        .is_some_and(|it| it.reason == basalt_model::ProblemReason::AwaitingRepair)
    {
        mark!("rot-copy-awaits-repair");
    }
    away.iter().for_each(|node| world.start_node(*node));
    if world.random.chance(1, 2) {
        world.order_scrub()?;
    } else {
        world.wait(RETRY_MAX, |world| world.status().bad == 0)?;
    }
    world.expect_on_disks(snapshot, &frozen)?;
    away.iter().for_each(|node| world.order(drain(*node, false)));
    world.expect_rest()
}

fn drain(node: usize, active: bool) -> Mutation {
    Mutation::SetDrain { node: node_name(node), drain: Drain::Node, active }
}

impl World {
    /// Nodes with a complete copy of a snapshot.
    fn holders(&self, id: VolumeId) -> BTreeSet<usize> {
        let snapshot = &self.state.snapshots()[&id];
        Roles::new(snapshot.epoch, &snapshot.placement, snapshot.replication.as_ref()).members()
    }
}
