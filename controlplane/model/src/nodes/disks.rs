//! Evacuations of pools whose disks are failing, and replacements of disks (docs/internals/balance.md).

use super::{DiskObserved, Node, NodeSpec, Nodes, Placement, Problem, ProblemReason, release_0_3};
use crate::ids::{DiskPath, PoolId, PoolName};
use basalt_desired::{DiskHealth, PoolHealth, Reason, Renewal};
use serde::{Deserialize, Serialize};

/// Record of a pool with a failing disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evacuation {
    /// The disk.
    pub disk: DiskPath,
    /// Sign of its failure.
    pub sign: DiskSign,
    /// Progress.
    pub stage: EvacuationStage,
}

/// Sign that a disk is failing, from the mildest to the gravest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskSign {
    /// The health log says that the rated endurance is used up.
    Wear,
    /// Requests fail, for long or repeatedly.
    Errors,
    /// Data keeps failing its checksums.
    Corruption,
    /// The health log has a critical warning other than temperature.
    Warning,
}

/// Progress of an evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvacuationStage {
    /// Not begun, for this reason. The record goes with the sign.
    Held(String),
    /// The pool is drained, until its disk is replaced or a person dismisses the evacuation.
    Running,
    /// A person has chosen to keep using the disk. A graver sign begins a new evacuation.
    Dismissed,
}

/// Record of a pool that is to be created anew, because one of its disks is being replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// UUID of the pool that is replaced.
    pub former_pool: PoolId,
    /// Disks that the specification named for it.
    pub former_disks: Vec<DiskPath>,
    /// Progress.
    pub stage: ReplacementStage,
}

/// Progress of a replacement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplacementStage {
    /// The node has yet to find the new disk blank. It may be the old one under another path.
    Named,
    /// The pool is drained, and holds the only usable copy of the volumes, snapshots and trash entries
    /// that are listed.
    SoleCopies(String),
    /// Everything in the pool has a copy elsewhere, and its replicas are being removed.
    Clearing,
    /// The pool is empty, and its node is creating the new one.
    Creating,
}

impl DiskObserved {
    /// Returns the gravest sign of failure that the disk shows.
    pub(crate) fn sign(&self) -> Option<DiskSign> {
        // All of `NVME_SMART_CRIT_*` in Linux's include/linux/nvme.h, without the temperature: a hot disk
        // needs cooling, and copying would heat it further.
        const LASTING_WARNINGS: u8 = 0b1_1101;
        let log = self.nvme.as_ref().and_then(|nvme| nvme.health).unwrap_or_default();
        match () {
            () if log.critical_warning & LASTING_WARNINGS != 0 => Some(DiskSign::Warning),
            () if self.has_reason(Reason::DiskCorrupts) => Some(DiskSign::Corruption),
            () if self.has_reason(Reason::DiskErrors) => Some(DiskSign::Errors),
            () => (log.used_percent >= 100).then_some(DiskSign::Wear),
        }
    }

    /// Returns true if a disk that stays in its pool can be a disk of the new one.
    fn is_reusable(&self) -> bool {
        let refusals = [Reason::DiskInUse, Reason::DiskNotAdded, Reason::DiskTooSmall, Reason::PoolDamaged];
        self.health != DiskHealth::Offline
            && !self.capacity.is_zero()
            && !self.is_not_the_pools()
            && !refusals.into_iter().any(|reason| self.has_reason(reason))
    }

    fn has_reason(&self, reason: Reason) -> bool {
        self.problem.as_ref().is_some_and(|problem| *release_0_3::disk_reason(problem) == reason)
    }
}

impl Node {
    /// Returns true if an evacuation drains the pool.
    pub(crate) fn is_evacuated(&self, pool: &PoolName) -> bool {
        self.evacuations.get(pool).is_some_and(|evacuation| evacuation.stage == EvacuationStage::Running)
    }

    /// Returns true if a replacement drains the pool.
    pub(crate) fn is_cleared(&self, pool: &PoolName) -> bool {
        let replacement = self.replacements.get(pool).map(|replacement| &replacement.stage);
        matches!(replacement, Some(ReplacementStage::SoleCopies(_) | ReplacementStage::Clearing))
    }

    /// Returns true if the pool has a failing disk that no person has accepted.
    pub(crate) fn distrusts(&self, pool: &PoolName) -> bool {
        self.evacuations.get(pool).is_some_and(|evacuation| evacuation.stage != EvacuationStage::Dismissed)
    }

    /// Returns true if a disk can make its whole pool be evacuated. One that is leaving does not, and neither
    /// does a dead member that the pool goes on without: only the replicas on it are replaced.
    pub(crate) fn concerns_pool(&self, pool: &PoolName, disk: &DiskPath) -> bool {
        let Some((spec, seen)) = self.spec.pools.get(pool).zip(self.pool(pool)) else { return true };
        if !spec.disks.contains(disk) {
            // The pool's problem shows whether it still depends on the disk.
            return seen.other_disks().is_some() || self.replacements.contains_key(pool);
        }
        let is_dead = seen.disks.get(disk).is_some_and(|disk| disk.health == DiskHealth::Faulted);
        // A pool with a dead lead is never online.
        !(is_dead && seen.health == PoolHealth::Online && seen.unfit().is_some())
    }

    /// Returns the daemon's part in the replacement of a pool.
    pub(crate) fn renewal(&self, pool: &PoolName) -> Option<Renewal> {
        self.replacements.get(pool).map(|replacement| match replacement.stage {
            ReplacementStage::Creating => Renewal::Replaces(replacement.former_pool),
            _ => Renewal::Proposed,
        })
    }

    /// Records that a pool may have to be created anew. A replacement that is under way needs the node's
    /// confirmation again.
    pub(crate) fn propose_replacement(&mut self, pool: &PoolName) {
        let Some((id, spec)) = self.pool_ids.get(pool).zip(self.spec.pools.get(pool)) else { return };
        let former_disks = self.replacements.remove(pool).map_or(spec.disks.clone(), |old| old.former_disks);
        let replacement = Replacement { former_pool: *id, former_disks, stage: ReplacementStage::Named };
        self.replacements.insert(pool.clone(), replacement);
    }

    /// Updates the records for a specification that is about to replace the present one. A replacement is
    /// proposed for as long as it names a disk in place of another.
    pub(crate) fn note_disk_changes(&mut self, spec: &NodeSpec) {
        self.evacuations.retain(|pool, _| spec.pools.contains_key(pool));
        self.replacements.retain(|pool, _| spec.pools.contains_key(pool));
        for (pool, asked) in &spec.pools {
            let is_same = self.spec.pools.get(pool).is_none_or(|present| present.disks == asked.disks);
            if is_same || !self.pool_ids.contains_key(pool) {
                continue;
            }
            self.propose_replacement(pool);
            let differs = |one: &[DiskPath], other: &[DiskPath]| one.iter().any(|disk| !other.contains(disk));
            let is_swap = self.replacements.get(pool).is_some_and(|Replacement { former_disks, .. }| {
                differs(former_disks, &asked.disks) && differs(&asked.disks, former_disks)
            });
            if !is_swap && !self.abandoned_pools.contains(pool) {
                self.replacements.remove(pool);
            }
        }
    }

    /// Returns true if the daemon has found all newly named disks of a pool blank, and the others usable.
    /// Without a new name, the pool was declared lost, and one blank disk suffices.
    pub(crate) fn has_blank_replacement(&self, pool: &PoolName) -> bool {
        let (Some(replacement), Some(spec), Some(seen)) =
            (self.replacements.get(pool), self.spec.pools.get(pool), self.observed.pools.get(pool))
        else {
            return false;
        };
        let is_blank =
            |disk: &DiskPath| seen.disks.get(disk).is_some_and(|d| d.has_reason(Reason::DiskBlank));
        let is_present = |disk: &DiskPath| {
            replacement.former_disks.contains(disk)
                && seen.disks.get(disk).is_some_and(DiskObserved::is_reusable)
        };
        spec.disks.iter().any(is_blank) && spec.disks.iter().all(|disk| is_blank(disk) || is_present(disk))
    }

    /// Returns true if a replacement would wipe a disk of a pool that is not open, and not declared lost. Its
    /// daemon cannot tell then whether the pool holds volumes that the control plane does not know.
    pub(crate) fn would_wipe_unseen(&self, pool: &PoolName) -> bool {
        let Some(seen) = self.observed.pools.get(pool) else { return false };
        !matches!(seen.health, PoolHealth::Online | PoolHealth::ReadOnly)
            && !self.is_lost(pool)
            && seen.disks.values().any(|disk| !disk.has_reason(Reason::DiskBlank))
    }

    /// Returns the daemon's reason for refusing the replacement of a pool.
    pub(crate) fn renewal_refusal(&self, pool: &PoolName) -> Option<&Problem> {
        let seen = self.observed.pools.get(pool)?;
        let mut problems = seen.problem.iter().chain(seen.disks.values().flat_map(|disk| &disk.problem));
        problems.find(|problem| problem.reason == Reason::UnknownVolumes)
    }

    /// Returns true if a person has answered that refusal by naming the former disks again.
    pub(crate) fn withdraws_renewal(&self, pool: &PoolName) -> bool {
        let lists = self.replacements.get(pool).zip(self.spec.pools.get(pool));
        lists.is_some_and(|(replacement, spec)| replacement.former_disks == spec.disks)
            && !self.is_lost(pool)
            && self.renewal_refusal(pool).is_some()
    }

    /// Returns true if a pool runs on exactly the disks that are named.
    pub(crate) fn runs_as_named(&self, pool: &PoolName) -> bool {
        let Some((spec, seen)) = self.spec.pools.get(pool).zip(self.pool(pool)) else { return false };
        let serves = |disk: &DiskObserved| matches!(disk.health, DiskHealth::Online | DiskHealth::Suspected);
        self.has_online(pool)
            && seen.other_disks().or(seen.unfit()).is_none()
            && spec.disks.iter().all(|disk| seen.disks.get(disk).is_some_and(serves))
    }

    pub(crate) fn evacuation_notice(
        &self,
        pool: &PoolName,
        Evacuation { disk, sign, stage }: &Evacuation,
        left: impl Fn() -> (usize, Option<String>),
    ) -> Option<Problem> {
        let sign = match sign {
            DiskSign::Wear => "has used up its rated endurance",
            DiskSign::Errors => "has failed requests",
            DiskSign::Corruption => "has returned corrupt data",
            DiskSign::Warning => "has reported a critical warning",
        };
        let drain = format!("kubectl basalt drain {} --pool {pool}", self.name);
        let (reason, progress) = match stage {
            EvacuationStage::Dismissed => return None,
            EvacuationStage::Held(why) => (
                ProblemReason::EvacuationHeld,
                format!("the pool is not evacuated, because {why}; to empty it: {drain}"),
            ),
            EvacuationStage::Running => match left() {
                (0, _) => (
                    ProblemReason::Evacuated,
                    "the pool is empty: name a new disk in its place in spec.pools".to_owned(),
                ),
                (left, None) => (
                    ProblemReason::Evacuating,
                    format!("the pool is being emptied, with {left} left to move"),
                ),
                (left, Some(why)) => (
                    ProblemReason::EvacuationBlocked,
                    format!("the pool is to be emptied, with {left} left to move ({why})"),
                ),
            },
        };
        let message =
            format!("disk {disk} of pool {pool} {sign}, and {progress}; to keep using it: {drain} --cancel");
        Some(Problem::new(reason, message))
    }

    pub(crate) fn replacement_notice(
        &self,
        pool: &PoolName,
        replacement: &Replacement,
        left: impl Fn() -> (usize, Option<String>),
    ) -> Option<Problem> {
        let (reason, progress) = match &replacement.stage {
            _ if let Some(refusal) = self.renewal_refusal(pool) => {
                (ProblemReason::ReplacementBlocked, refusal.message.clone())
            }
            ReplacementStage::Named if self.has_blank_replacement(pool) && self.would_wipe_unseen(pool) => (
                ProblemReason::ReplacementBlocked,
                format!(
                    "it is not open, so the content of its other disks is unknown. Bring back the old disk, or have \
                     them wiped: kubectl basalt abandon-pool {} {pool} --disks-are-lost",
                    self.name
                ),
            ),
            ReplacementStage::Named => return None,
            ReplacementStage::SoleCopies(names) => (
                ProblemReason::ReplacementBlocked,
                format!(
                    "it has the only usable copy of {names}. Copies that can be read move to other nodes. For the \
                     others, bring back the old disk or a node with another replica, or delete them and purge \
                     them from the trash to give their data up. `kubectl basalt abandon-pool` gives up the whole trash \
                     of the pool"
                ),
            ),
            ReplacementStage::Clearing => {
                let (left, why) = left();
                let why = why.map_or_else(String::new, |why| format!(" ({why})"));
                (ProblemReason::ReplacingDisk, format!("{left} of its replicas have yet to leave{why}"))
            }
            ReplacementStage::Creating => {
                (ProblemReason::ReplacingDisk, "its node has yet to create it".to_owned())
            }
        };
        Some(Problem::new(
            reason,
            format!("pool {pool} is to be created anew with a blank disk, and {progress}"),
        ))
    }
}

impl Nodes {
    /// Returns true if a pool has a failing disk that no person has accepted.
    pub(crate) fn distrusts(&self, placement: &Placement) -> bool {
        self.nodes.get(&placement.node).is_some_and(|node| node.distrusts(&placement.pool))
    }

    /// Returns true unless a pool is being emptied for the replacement of its disk.
    pub(crate) fn stays(&self, pool: &Placement) -> bool {
        self.replacement_of(pool).is_none_or(|stage| *stage == ReplacementStage::Named)
    }

    /// Returns true if the replicas of a pool are being removed for the replacement of its disk.
    pub(crate) fn is_clearing(&self, pool: &Placement) -> bool {
        self.replacement_of(pool) == Some(&ReplacementStage::Clearing)
    }

    fn replacement_of(&self, pool: &Placement) -> Option<&ReplacementStage> {
        Some(&self.nodes.get(&pool.node)?.replacements.get(&pool.pool)?.stage)
    }
}
