//! Steps of an episode: what users change, and what breaks meanwhile.

use super::WAIT_MAX;
use crate::control::node_name;
use crate::replication::faults::Fault;
use crate::replication::hosts::Workload;
use crate::replication::users::{Action, spec};
use crate::replication::world::{World, pick};
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{BalanceRequest, Mutation, Selector, VolumeSpec};
use std::time::Duration;

/// Faults that strike while the hosts work.
const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Termination,
    Fault::PowerFailure,
    Fault::PowerFailure,
    Fault::Blackout,
    Fault::PeersCut,
    Fault::ControlCut,
    Fault::LeaderCrash,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Scrub,
    Grow,
    Snapshot,
    /// Group of snapshots of two volumes.
    Group,
    /// Backup, and perhaps a standby, which is promoted at the end of the episode.
    Backup,
    /// Revert; or undo or discard, if the volume keeps its former content.
    Revert,
    /// Deletion, and return from the trash.
    Trash,
    FillPool,
    Evacuate,
    /// Replacement of a dead disk, and a new volume on its successor.
    ReplaceDisk,
    RotData,
    RotCache,
    /// Death of one disk of a pool, which is then replaced or left out.
    LoseMember,
    /// Removal or replacement of one disk that works.
    RemoveMember,
    /// Repair while the namespace is over its quota.
    ExceedQuota,
    /// Further volume of the spread group.
    Sibling,
}

impl Change {
    /// Changes of all seeds, the frequent ones repeated.
    pub(super) const ALL: &[Self] = &[
        Self::Scrub,
        Self::Grow,
        Self::Snapshot,
        Self::Group,
        Self::Backup,
        Self::Backup,
        Self::Revert,
        Self::Revert,
        Self::Trash,
        Self::FillPool,
        Self::Evacuate,
        Self::ReplaceDisk,
        Self::RotData,
        Self::RotCache,
        Self::RotCache,
    ];

    /// Changes that no quota may hinder.
    const REPAIRS: &[Self] = &[Self::Scrub, Self::FillPool, Self::Evacuate, Self::RotData];
}

impl World {
    /// Makes a change if it fits the volume, and returns the feature that it has used. `copies` has the
    /// control plane copied aside at its beginning.
    pub(super) fn make_change(
        &mut self,
        change: Change,
        copies: bool,
    ) -> Result<Option<&'static str>, Violation> {
        if change == Change::Trash {
            self.trash()?;
        }
        if copies {
            self.copy_aside()?;
        }
        let (name, member) = (self.subject().name.clone(), self.any_member());
        let is_redundant = self.volumes.iter().all(|volume| volume.roles.members().len() > 1);
        let used = match change {
            Change::Scrub if self.has_checksums => {
                self.order(Mutation::ScrubVolume { name });
                Some("scrubs")
            }
            Change::Grow => {
                self.act(Action::Grow, member);
                Some("growth")
            }
            Change::Snapshot => {
                self.act(Action::Snapshot, member);
                Some("snapshots")
            }
            Change::Group => self.take_group().map(|()| Some("group snapshots"))?,
            Change::Backup => Some(self.back_up_somehow()?),
            Change::Revert => self.revert_somehow().map(|()| Some("reverts"))?,
            Change::Trash => {
                self.users.kept.remove(&name);
                self.restore_volume().map(|()| Some("trash"))?
            }
            Change::FillPool => {
                self.act(Action::FillPool, member);
                None
            }
            Change::Evacuate => self.evacuate().map(|()| Some("evacuation"))?,
            Change::ReplaceDisk if is_redundant => self.replace_and_use_disk().map(|()| None)?,
            Change::RotData if self.has_checksums && self.subject().roles.members().len() > 1 => {
                self.rot_replicas().map(|()| None)?
            }
            Change::RotData if self.has_checksums => {
                self.rot_last_copy(Self::evacuate).map(|()| Some("evacuation"))?
            }
            Change::RotCache => self.rot_cache().map(|()| None)?,
            Change::LoseMember => self.change_member(true).map(|()| None)?,
            Change::RemoveMember => self.change_member(false).map(|()| None)?,
            Change::ExceedQuota => {
                let repair = pick(&mut self.random, Change::REPAIRS);
                self.exceed_quota(|world| world.make_change(repair, false))?
            }
            Change::Sibling if self.volumes.len() < 3 => self.add_sibling().map(|()| None)?,
            _ => None,
        };
        self.work_under_faults()?;
        self.recover()?;
        self.expect_true_reports()?;
        Ok(used)
    }

    /// Keeps the hosts of the newest volume busy for a moment.
    pub(super) fn work(&mut self) -> Result<(), Violation> {
        let workload = Workload::random(&mut self.random);
        self.volumes.iter().for_each(|volume| volume.hosts.workload.set(workload));
        for _ in 0..8 {
            self.spot = self.random.below(1 << 16);
            self.burst(self.volumes.len() - 1);
            self.pass(Duration::from_millis(4))?;
        }
        Ok(())
    }

    pub(super) fn work_under_faults(&mut self) -> Result<(), Violation> {
        self.next_requests = Some(self.now());
        self.work()?;
        for _ in 0..self.random.below(3) {
            self.strike_somehow();
            self.work()?;
        }
        Ok(())
    }

    /// Lets any fault strike a member of the newest volume.
    pub(super) fn strike_somehow(&mut self) {
        let (fault, node) = (pick(&mut self.random, FAULTS), self.any_member());
        let millis = pick(&mut self.random, &[20, 500, 5_000]);
        self.strike(fault, node, Duration::from_millis(millis));
    }

    /// Wears the disk of a member out, and gives its replica the time to move.
    fn evacuate(&mut self) -> Result<(), Violation> {
        self.wear_disk()?;
        let worn = self.users.worn.expect("a disk is worn");
        let (id, node) = (self.subject().id, node_name(worn));
        self.wait(WAIT_MAX / 4, |world| world.state.volumes_on(&node).all(|volume| volume.id != id))?;
        if self.subject().roles.replicas.len() == 1 && self.subject().roles.target != worn {
            self.check_apart(Some(worn))?;
        }
        self.finish_evacuation()?;
        self.order(Mutation::Balance(BalanceRequest::EvacuateDisks(true)));
        Ok(())
    }

    fn replace_and_use_disk(&mut self) -> Result<(), Violation> {
        // Few episodes replace a disk, and too few of them would restore an older control plane.
        if !self.administrator.has_copy() && self.random.chance(1, 2) {
            self.copy_aside()?;
        }
        let before = self.disks.clone();
        self.next_requests = self.random.chance(1, 2).then(|| self.now());
        self.replace_disk()?;
        self.recover()?;
        let node = (0..before.len()).find(|node| self.disks[*node] != before[*node]);
        let selector = Selector { node: node.map(node_name), ..Selector::default() };
        self.begin_volume(VolumeSpec { thin: true, selector, ..spec(1 << 20, 1) })
    }
}
