//! Episodes of rot. Each begins with good pages, and must end with good pages on all disks.

use super::absence::absent_holders;
use super::checks::WAIT_MAX;
use super::pages::{Harm, PAGE_BYTES, Page};
use crate::control::invariants::broken;
use crate::control::node_name;
use crate::data::volume::Ask;
use crate::event;
use crate::replication::faults::Fault::{self, Blackout, Kill, PowerFailure, Termination};
use crate::replication::users::{Action, spec};
use crate::replication::world::{World, pick};
use crate::run::Violation;
use basalt_clock::Random;
use basalt_lvol::VolumeStatus;
use basalt_model::{FeatureLevel, Mutation, RunningTime, Selector, VolumeChange, VolumeId, VolumeSpec};
use basalt_replica_wire::ScrubRecord;
use std::time::Duration;

/// Time without a write after which a region must be closed (docs/internals/checksums.md).
pub(super) const WINDOW: Duration = Duration::from_secs(30);

type Run = fn(&mut World, &mut [Page]) -> Result<(), Violation>;

pub(super) struct Episode {
    pub(super) name: &'static str,
    /// Choices for the number of replicas.
    pub(super) replicas: &'static [u8],
    pub(super) setup: Setup,
    pub(super) run: Run,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setup {
    Default,
    NoChecksums,
    /// Larger volume, whose scrub takes seconds and often saves its position.
    SlowScrub,
    /// Least memory for checksums on all nodes.
    LeastMemory,
    Thin,
}

pub(super) const EPISODES: &[Episode] = &[
    episode("rot that a host reads", &[2, 3], read),
    episode("rot that a scrub finds", &[2, 3], scrub),
    episode("rot on the last copy before a join", &[1], join),
    episode("rot under a snapshot", &[2, 3], snapshot),
    episode("rot before a resync", &[2, 2, 3], resync),
    episode("rot of the table", &[1, 2, 3], table),
    episode("rot beside small writes", &[2, 3], small_writes),
    episode("rot of all copies", &[1, 2, 3], all_copies),
    Episode { setup: Setup::NoChecksums, ..episode("checksums for an existing volume", &[1, 2, 3], enable) },
    episode("rot before a rebuild", &[2], rebuild),
    episode("rot of the only replica before a crash", &[1], only_replica),
    Episode { setup: Setup::SlowScrub, ..episode("crash in a scrub", &[2, 3], interrupted_scrub) },
    episode("crashes under load", &[1, 2, 3], crashes),
    Episode { setup: Setup::LeastMemory, ..episode("checksums that leave memory", &[1, 2], eviction) },
    episode("rot that has the right checksum", &[3], collision),
    Episode { setup: Setup::Thin, ..episode("rot in a hot region before a crash", &[2, 3], hot_region) },
    episode("rot while the good holders of a snapshot are away", &[2, 3, 3], absent_holders),
    episode("rot on the first replica to return from a crash of all", &[2, 2, 3], first_to_return),
];

const fn episode(name: &'static str, replicas: &'static [u8], run: Run) -> Episode {
    Episode { name, replicas, setup: Setup::Default, run }
}

/// A target reads its own copy first, so reads alone must repair it.
fn read(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let (id, target) = (world.subject().id, world.subject().roles.target);
    let snapshot = world.perhaps_snapshot()?;
    world.spoil(id, pages, Harm::ALL, |node, _| node == target)?;
    world.expect_readable(pages)?;
    world.expect_on_disks(snapshot.unwrap_or(id), pages)
}

fn scrub(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.spoil_all_but_one(world.subject().id, pages)?;
    world.scrub()?;
    let count = pages.len() as u64;
    world.expect(WAIT_MAX, "a scrub reports its findings", |world| {
        let status = world.status();
        (status.found < count || status.repaired < count || status.scrubbed_at.is_none())
            .then(|| format!("{count} pages were damaged"))
    })
}

fn collision(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let snapshot = world.perhaps_snapshot()?;
    world.spoil(world.subject().id, pages, &[Harm::Colliding], |node, page| node == page.spared)?;
    world.scrub()?;
    snapshot.map_or(Ok(()), |id| world.expect_on_disks(id, pages))
}

fn join(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.perhaps_snapshot()?;
    world.spoil(world.subject().id, pages, Harm::ALL, |_, _| true)?;
    // The other pages are first read by the rebuild.
    world.expect_media_errors(&pages[..1])?;
    for action in [Action::Replicas(2), Action::Move] {
        world.act(action, world.subject().roles.target);
        world.expect_rest()?;
    }
    world.expect_loss(pages)
}

/// The first page belongs to the snapshot alone. The second is copied on write, and the others are shared.
fn snapshot(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let (snapshot, frozen) = (world.snapshot()?, pages.to_vec());
    world.rewrite(&mut pages[0], PAGE_BYTES)?;
    world.spoil_all_but_one(snapshot, &frozen)?;
    world.write_neighbours(&pages[1..2])?;
    world.expect_readable(&pages[..2])?;
    world.order_scrub()?;
    world.await_scrub()?;
    world.expect_on_disks(snapshot, &frozen)
}

/// The target's rot is only unverified after its crash. The verified copy must win, without a scrub.
fn resync(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let (id, target) = (world.subject().id, world.subject().roles.target);
    // Former content could match the stored checksum of an open region.
    world.spoil(id, pages, &[Harm::Flipped, Harm::Misplaced], |node, _| node == target)?;
    world.write_neighbours(&pages[1..])?;
    world.crash(&[Kill, Kill, PowerFailure], target);
    world.expect_rest()
}

fn table(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.pass(WINDOW)?;
    let (id, node) = (world.subject().id, world.any_member());
    let place = world.pool(node).and_then(|pool| pool.locate_checksum(id, pages[0].offset));
    let at = place.expect("a written page has a checksum").1 + world.random.below(512);
    world.crash(&[Kill, PowerFailure], node);
    event!("fault: the table of node {node} rots at byte {at} of the disk");
    world.control.tally.fault("rot of checksums", 1);
    world.fleet.world.corrupt_disk(world.machine(node), world.disks[node][0].as_ref(), at, 1);
    world.expect_protection(pages)
}

fn small_writes(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.perhaps_snapshot()?;
    world.spoil_all_but_one(world.subject().id, pages)?;
    let block_bytes = world.subject().hosts.block_bytes.get();
    pages.iter_mut().try_for_each(|page| world.rewrite(page, block_bytes))?;
    world.expect_readable(&pages[..2])?;
    world.scrub()
}

fn all_copies(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.perhaps_snapshot()?;
    world.spoil(world.subject().id, pages, Harm::ALL, |_, _| true)?;
    world.write_neighbours(&pages[..1])?;
    if world.subject().hosts.block_bytes.get() == 512 {
        world.rewrite(&mut pages[1], 512)?;
    }
    world.expect_loss(pages)
}

fn enable(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.perhaps_snapshot()?;
    world.has_checksums = true;
    let mut change = VolumeChange::default();
    change.settings.checksums = Some(true);
    world.order(Mutation::UpdateVolume { name: world.subject().name.clone(), uid: None, change });
    world.await_policy(|policy| policy.checksums)?;
    let (requests, node) = (1 << world.random.below(9), world.any_member());
    world.load(requests)?;
    if world.random.chance(1, 2) {
        world.crash(&[Kill, PowerFailure], node);
    }
    world.expect_protection(pages)
}

fn rebuild(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    let snapshot = world.perhaps_snapshot()?;
    world.spoil_all_but_one(world.subject().id, pages)?;
    world.act(Action::Replicas(3), 0);
    world.expect_rest()?;
    world.scrub()?;
    snapshot.map_or(Ok(()), |id| world.expect_on_disks(id, pages))
}

/// A region closes when it is idle, or at a clean stop. Its rot must then never be adopted. With the checksum
/// log, that holds even if a write opens the region again.
fn only_replica(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.spoil(world.subject().id, pages, Harm::ALL, |_, _| true)?;
    let fault = pick(&mut world.random, &[Kill, PowerFailure, Termination]);
    if fault != Termination {
        world.pass(WINDOW)?;
    }
    if world.state.level() >= FeatureLevel::CHECKSUM_LOG {
        world.write_neighbours(&pages[..1])?;
    }
    world.crash(&[fault], world.subject().roles.target);
    world.expect_rest()?;
    world.expect_loss(pages)
}

/// A hot region stays open, so the target's rot is only unverified after its crash. No host may get it.
fn hot_region(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    const CHUNK_BYTES: u64 = 64 << 10;
    world.pass(WINDOW)?;
    world.write_neighbours(pages)?;
    // A mirror that is idle for a whole round clears its dirty marks, and the region would then close.
    let pause = world.nodes[world.subject().roles.target].config.mirror.idle / 2;
    for _ in 0..WINDOW.as_micros().div_ceil(pause.as_micros()) {
        // A discard of a whole chunk keeps the volume busy, and writes no data.
        world.expect_done(Ask::Discard, CHUNK_BYTES, CHUNK_BYTES)?;
        world.pass(pause)?;
    }
    let (id, target) = (world.subject().id, world.subject().roles.target);
    world.spoil(id, pages, &[Harm::Flipped, Harm::Misplaced], |node, _| node == target)?;
    world.crash(&[Kill, PowerFailure], target);
    world.expect_rest()?;
    world.expect_readable(pages)
}

/// The replica is alone for a while, with rot that its crash has left unverified. A host asks for one page
/// meanwhile, and the others are left to the repair.
fn first_to_return(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.pass(WINDOW)?;
    world.write_neighbours(&pages[..2])?;
    if world.random.chance(1, 2) {
        // The dirty marks go before the pool's region closes.
        world.pass(world.nodes[world.subject().roles.target].config.mirror.idle * 2)?;
    }
    let (id, first) = (world.subject().id, world.any_member());
    world.spoil(id, pages, &[Harm::Flipped, Harm::Misplaced], |node, _| node == first)?;
    let fault = pick(&mut world.random, &[Kill, PowerFailure]);
    for node in world.subject().roles.members() {
        let millis = if node == first { 20 } else { world.random.within(10_000..15_000) };
        world.strike(fault, node, Duration::from_millis(millis));
    }
    let asked = pick(&mut world.random, &[0, 3]);
    world.expect_readable(&pages[asked..=asked])?;
    world.expect_rest()?;
    world.expect_readable(pages)?;
    // Where the region had closed, no crash and no read shows the rot.
    world.scrub()
}

fn interrupted_scrub(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    const RULE: &str = "a scrub resumes after a crash";
    let (id, target) = (world.subject().id, world.subject().roles.target);
    world.pass(WINDOW)?;
    world.spoil(id, pages, Harm::ALL, |node, _| node == target)?;
    world.order_scrub()?;
    let saved = |world: &World| world.scrub_records().iter().map(|record| record.position).min().unwrap_or(0);
    world.expect(WAIT_MAX, RULE, |world| {
        (saved(world) == 0).then(|| format!("no position was saved: {:?}", world.scrub_records()))
    })?;
    let (position, began) = (saved(world), world.scrub_records()[0].running.time);
    world.crash(&[Kill, PowerFailure], target);
    let has_restarted = |world: &World| {
        let mut running = world.scrub_records().into_iter().filter(|record| record.running.time != 0);
        running.any(|record| record.running.time != began || record.position < position)
    };
    world.wait(WAIT_MAX, |world| has_restarted(world) || !world.status().scrub_requested)?;
    if has_restarted(world) {
        let records = world.scrub_records();
        return Err(broken(RULE, format!("it began at {began} and had reached {position}: {records:?}")));
    }
    world.await_scrub()
}

fn crashes(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.perhaps_snapshot()?;
    for _ in 0..3 {
        world.load(100)?;
        let node = world.any_member();
        world.crash(&[Kill, PowerFailure, Blackout], node);
        world.recover()?;
    }
    world.expect_protection(pages)
}

/// The scrub of a large volume evicts the other's checksums, which hosts have just changed.
fn eviction(world: &mut World, pages: &mut [Page]) -> Result<(), Violation> {
    world.spoil(world.subject().id, pages, Harm::ALL, |_, _| true)?;
    let selector = Selector { node: Some(node_name(world.subject().roles.target)), ..Selector::default() };
    let name = world.create("large", VolumeSpec { selector, ..spec(96 << 20, 1) });
    world.expect_rest()?;
    world.order(Mutation::ScrubVolume { name: name.clone() });
    world.await_policy(|policy| policy.scrub_request.is_some())?;
    world.load(300)?;
    world.expect(WAIT_MAX, "a scrub ends", |world| {
        let status = world.state.volume_named(&name).and_then(|large| large.integrity.as_ref());
        status.is_none_or(|status| status.scrub_requested).then(|| format!("{name} has {status:?}"))
    })?;
    world.delete(name, RunningTime(0));
    world.expect_rest()?;
    world.expect_loss(pages)
}

impl World {
    /// Waits until all data is verified, and proves it: new rot on every copy must be found.
    fn expect_protection(&mut self, pages: &mut [Page]) -> Result<(), Violation> {
        self.recover()?;
        self.expect_readable(pages)?;
        self.expect_verified()?;
        self.delete_snapshots();
        self.expect_rest()?;
        self.spoil(self.subject().id, pages, Harm::ALL, |_, _| true)?;
        self.expect_loss(pages)
    }

    /// Checks pages that have no good copy. Then a host overwrites them.
    fn expect_loss(&mut self, pages: &mut [Page]) -> Result<(), Violation> {
        // The other pages are left for the scrub to find.
        self.expect_media_errors(&pages[..2])?;
        self.scrub()?;
        self.expect_reported_lost(pages)?;
        self.expect_media_errors(pages)?;
        self.delete_snapshots();
        self.expect_rest()?;
        pages.iter_mut().try_for_each(|page| self.rewrite(page, PAGE_BYTES))
    }

    /// Ends a node for a moment, or for long enough that its replica is dropped.
    fn crash(&mut self, faults: &[Fault], node: usize) {
        let (fault, millis) = (pick(&mut self.random, faults), pick(&mut self.random, &[20, 20, 5_000]));
        self.strike(fault, node, Duration::from_millis(millis));
    }

    fn perhaps_snapshot(&mut self) -> Result<Option<VolumeId>, Violation> {
        self.random.chance(1, 2).then(|| self.snapshot()).transpose()
    }

    pub(super) fn snapshot(&mut self) -> Result<VolumeId, Violation> {
        self.act(Action::Snapshot, 0);
        self.expect_rest()?;
        Ok(*self.state.snapshots().keys().next().expect("a whole cluster takes a snapshot"))
    }

    /// Runs a scrub on demand while hosts write.
    fn scrub(&mut self) -> Result<(), Violation> {
        self.order_scrub()?;
        self.load(300)?;
        self.await_scrub()
    }

    /// Asks for the volume's first scrub.
    pub(super) fn order_scrub(&mut self) -> Result<(), Violation> {
        self.order(Mutation::ScrubVolume { name: self.subject().name.clone() });
        self.await_policy(|policy| policy.scrub_request.is_some())
    }

    fn await_scrub(&mut self) -> Result<(), Violation> {
        self.expect_rest()?;
        self.expect(WAIT_MAX, "a scrub ends", |world| {
            world.status().scrub_requested.then(|| format!("the pools have {:?}", world.scrub_records()))
        })
    }

    /// Waits until the instant at which the target has taken a setting.
    fn await_policy(&mut self, is_set: fn(&basalt_desired::VolumePolicy) -> bool) -> Result<(), Violation> {
        let end = self.now() + WAIT_MAX;
        while self.now() < end {
            let desired = self.nodes[self.subject().roles.target].taken();
            if desired.is_some_and(|desired| desired.volumes.iter().any(|copy| is_set(&copy.policy))) {
                return Ok(());
            }
            self.pass(Duration::from_micros(500))?;
        }
        Err(broken("users are answered", "a setting does not reach the target".to_owned()))
    }

    /// Stored records of the in-sync replicas whose pools are open.
    fn scrub_records(&self) -> Vec<ScrubRecord> {
        let record = |node| {
            let VolumeStatus::Ready(record, _) = self.pool(node)?.volume(self.subject().id)? else {
                return None;
            };
            Some(record.scrub)
        };
        self.subject().roles.members().into_iter().filter_map(record).collect()
    }
}
