//! Checkers of checksums and scrubs. docs/reference/reliability.md lists their rules.

use super::pages::{PAGE_BYTES, Page, Rotten};
use crate::control::invariants::broken;
use crate::control::pool_name;
use crate::data::node::NO_FALSE_ALARM;
use crate::data::volume::{Ask, End};
use crate::replication::world::World;
use crate::run::Violation;
use basalt_desired::IntegrityReport;
use basalt_lvol::Pool;
use basalt_model::{Integrity, IntegrityState, VolumeId};
use basalt_nvme_wire::Status;
use std::collections::BTreeSet;
use std::time::Duration;

/// Time in which a cluster without faults repairs, verifies and reports.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(120);

impl World {
    /// Checks that no node finds damage which was not done.
    pub(in crate::replication) fn check_alarms(&self) -> Result<(), Violation> {
        for node in self.nodes.iter().filter(|_| self.has_checksums) {
            let done = self.rotten.iter().flatten().filter(|rotten| rotten.node == node.number).count();
            node.check_mismatches(pool_name().as_str(), done as u64)?;
            // In `replication` disks fail reads, which makes pages bad without a mismatch.
            let Some(rotten) = &self.rotten else { continue };
            let is_sound = |offset: &u64| rotten.iter().all(|rotten| rotten.offset != *offset);
            let report = node.memory.report.borrow();
            for copy in report.iter().flat_map(|report| &report.volumes) {
                // A page that a dead disk cannot read is bad.
                let is_dead = self.damage.unreadable.contains(&(node.number, copy.id));
                if let Some(found) = &copy.integrity
                    && (found.conflicts > 0 || (!is_dead && found.bad_offsets.iter().any(is_sound)))
                {
                    return Err(broken(NO_FALSE_ALARM, format!("node {} reports {found:?}", node.number)));
                }
            }
        }
        Ok(())
    }

    /// Waits until no copy that should have checksums has an unverified or bad page, and the status says so.
    pub(in crate::replication) fn expect_verified(&mut self) -> Result<(), Violation> {
        self.expect(WAIT_MAX, "all data becomes verified", |world| {
            for node in world.living() {
                let Some(desired) = world.nodes[node].taken() else {
                    return Some(format!("node {node} has no desired state"));
                };
                for copy in desired.volumes.iter().filter(|copy| copy.policy.checksums) {
                    let found = world.integrity(node, copy.id);
                    if found.as_ref().is_none_or(|found| (found.unverified, found.bad) != (Some(0), 0)) {
                        return Some(format!("{} has {found:?} on node {node}", copy.name));
                    }
                }
            }
            world.state.volumes().values().filter(|volume| volume.spec.has_checksums()).find_map(|volume| {
                let state = volume.integrity.as_ref().map(|status| status.state);
                (state != Some(IntegrityState::Verified))
                    .then(|| format!("{} has the status {:?}", volume.name, volume.integrity))
            })
        })
    }

    /// Waits for all orders, rebuilds and requests. Unlike [`Self::recover`] it reads and writes no data.
    pub(super) fn expect_rest(&mut self) -> Result<(), Violation> {
        self.wait(WAIT_MAX, |world| world.faults.are_over(world.now()))?;
        self.expect(WAIT_MAX, "redundancy returns", Self::restless)
    }

    /// Waits until the disks of all replicas hold the good content of the pages of a volume or snapshot.
    pub(super) fn expect_on_disks(&mut self, id: VolumeId, pages: &[Page]) -> Result<(), Violation> {
        self.expect(WAIT_MAX, "rot is repaired on the disk", |world| {
            world.subject().roles.members().into_iter().find_map(|node| {
                let is_wrong =
                    |page: &&Page| world.stored(node, id, page.offset).as_ref() != Some(&page.good);
                Some(format!(
                    "offset {} of {id} is wrong on node {node}",
                    pages.iter().find(is_wrong)?.offset
                ))
            })
        })
    }

    pub(super) fn expect_readable(&mut self, pages: &[Page]) -> Result<(), Violation> {
        pages.iter().try_for_each(|page| self.expect_done(Ask::Read, page.offset, PAGE_BYTES))
    }

    /// Checks that the last block of each page reads as a media error, and that the next page is readable.
    pub(super) fn expect_media_errors(&mut self, pages: &[Page]) -> Result<(), Violation> {
        let block_bytes = self.subject().hosts.block_bytes.get();
        for Page { offset, .. } in pages {
            let status = self.host_request(Ask::Read, offset + PAGE_BYTES - block_bytes, block_bytes)?;
            if status != Some(Status::UNRECOVERED_READ) {
                let detail = format!("a read of offset {offset} has the error {status:?}");
                return Err(broken("a lost block is a media error", detail));
            }
            self.expect_done(Ask::Read, offset + PAGE_BYTES, PAGE_BYTES)?;
        }
        Ok(())
    }

    /// Waits until all copies of the volume and its snapshots, and the status, name exactly these pages.
    pub(super) fn expect_reported_lost(&mut self, pages: &[Page]) -> Result<(), Violation> {
        let lost = Vec::from_iter(pages.iter().map(|page| page.offset));
        self.expect(WAIT_MAX, "a lost block is reported with its offset", |world| {
            for id in world.state.snapshots().keys().chain([&world.subject().id]) {
                for node in world.subject().roles.members() {
                    if world.integrity(node, *id).is_none_or(|found| found.bad_offsets != lost) {
                        return Some(format!("node {node} does not report {lost:?} of {id}"));
                    }
                }
            }
            let status = world.status();
            let named = BTreeSet::from_iter(status.damage.iter().flat_map(|damage| &damage.lost_offsets));
            (status.state != IntegrityState::Damaged || named.into_iter().ne(&lost))
                .then(|| format!("the status does not name {lost:?}"))
        })
    }

    /// Runs a request that must succeed. The oracle judges the data of a read.
    pub(super) fn expect_done(&mut self, ask: Ask, offset: u64, bytes: u64) -> Result<(), Violation> {
        let Some(status) = self.host_request(ask, offset, bytes)? else { return Ok(()) };
        Err(broken("hosts see no I/O error", format!("{ask:?} of {bytes} bytes at {offset}: {status:?}")))
    }

    /// Integrity of the episode's volume, as users see it.
    pub(super) fn status(&self) -> Integrity {
        self.state.volumes()[&self.subject().id].integrity.clone().unwrap_or_default()
    }

    pub(in crate::replication) fn pool(&self, node: usize) -> Option<Pool> {
        self.nodes[node].agent()?.pool(pool_name().as_str())
    }

    /// Lists the damage of the episode and all reports of it, for the message of a violation.
    pub(super) fn describe_rot(&self) -> String {
        let mut lines = vec![String::new()];
        for Rotten { node, offset, harm } in self.rotten.iter().flatten() {
            lines.push(format!("offset {offset} was {harm:?} on node {node}"));
        }
        for known in &self.volumes {
            let (thin, block) = (self.state.volumes()[&known.id].spec.thin, known.hosts.block_bytes.get());
            lines.push(format!("volume {}, thin: {thin}, blocks of {block}, {:?}", known.id, known.roles));
            lines.push(format!("{:?}", self.status()));
        }
        for node in &self.nodes {
            let stats = self.pool(node.number).map(|pool| pool.checksum_stats());
            lines.push(format!(
                "node {}, memory limit {}: {stats:?}",
                node.number, node.config.checksum_memory
            ));
            let copies = node.report().into_iter().flat_map(|report| report.volumes);
            lines
                .extend(copies.map(|copy| format!("  {}: {:?}, {:?}", copy.id, copy.health, copy.integrity)));
        }
        lines.join("\n    ")
    }

    pub(super) fn integrity(&self, node: usize, id: VolumeId) -> Option<IntegrityReport> {
        self.nodes[node].report()?.volumes.into_iter().find(|copy| copy.id == id)?.integrity
    }

    /// Runs a request of the multipath host, and returns its error.
    fn host_request(&mut self, ask: Ask, offset: u64, bytes: u64) -> Result<Option<Status>, Violation> {
        let mut request = self.subject().hosts.request(ask, offset, bytes);
        self.wake_hosts();
        let end = self.now() + WAIT_MAX;
        // Short steps, so that the next fault closely follows the answer.
        while !request.is_done() && self.now() < end {
            self.pass(Duration::from_millis(1))?;
        }
        match request.take_output() {
            Some(End::Done(_)) => Ok(None),
            Some(End::Failed(status)) => Ok(Some(status.bare())),
            other => {
                Err(broken("volumes are served again", format!("{ask:?} at {offset} ends as {other:?}")))
            }
        }
    }
}
