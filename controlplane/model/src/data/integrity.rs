//! Integrity of volumes and snapshots: one summary of the reports about their in-sync copies.
//!
//! The summary is stored with its object, so statuses, commands, pages and metrics all show the same. Blocks
//! have 4 KiB. A block that a volume shares with its snapshots counts once for each of them.

use super::health::update;
use super::{Data, Lifecycle, ReplicaSet, ReplicaView, Snapshot, Volume};
use crate::ids::{NodeName, SnapshotName, Timestamp, VolumeId};
use crate::nodes::{Problem, ProblemReason};
use basalt_desired::{IntegrityReport, VolumePolicy};
use serde::{Deserialize, Serialize};

/// Least time in seconds that a scrub may take before it is overdue. With a longer interval, it has that.
const SCRUB_GRACE_SECONDS: u64 = 24 * 3_600;

/// Integrity of a snapshot, or of a volume with its snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Integrity {
    /// Gravest state of any part.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: IntegrityState,
    /// Time since which the control plane knows of the checksums.
    #[serde(default, skip_serializing_if = "is_default")]
    pub since: Timestamp,
    /// Progress of the slowest running scrub.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrub_percent: Option<u8>,
    /// True from a request for a scrub until that scrub has ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrub_requested: bool,
    /// End of the last complete scrub; that of a snapshot, if it is earlier.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrubbed_at: Option<Timestamp>,
    /// Time from which on a scrub is overdue; `None` without a schedule.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overdue_at: Option<Timestamp>,
    /// Blocks that have failed their checksums since their pools were opened, also in copies out of sync.
    #[serde(default, skip_serializing_if = "is_default")]
    pub found: u64,
    /// Blocks that the last scrub repaired.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repaired: u64,
    /// Blocks without a trusted checksum, in the copy that has the most.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unverified: u64,
    /// Blocks in which the last scrub found the copies to differ, with nothing to tell which is right.
    #[serde(default, skip_serializing_if = "is_default")]
    pub conflicts: u64,
    /// Blocks that cannot be read, summed over the copies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bad: u64,
    /// Blocks that are bad in every in-sync copy. An estimate if a copy has more than its report lists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: u64,
    /// The first [`Self::DAMAGE_MAX`] copies with bad blocks, those with lost blocks first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub damage: Vec<Damage>,
}

/// One word for an [`Integrity`], from the best to the gravest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IntegrityState {
    /// Every block has a trusted checksum, and none is known to be bad.
    Verified,
    /// Some blocks have no trusted checksum yet, or were not counted yet.
    #[default]
    Verifying,
    /// Some blocks are bad, and another copy may have them.
    Repairing,
    /// The copies differ.
    Conflicting,
    /// Some blocks are lost.
    Damaged,
}

/// Bad blocks of one copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// Name of the snapshot; `None` for the volume itself.
    pub snapshot: Option<SnapshotName>,
    /// Node of the copy.
    pub node: NodeName,
    /// Number of bad blocks.
    pub blocks: u64,
    /// Byte offsets of the first [`IntegrityReport::OFFSETS_MAX`].
    pub offsets: Vec<u64>,
    /// Listed offsets that are bad in every in-sync copy.
    pub lost_offsets: Vec<u64>,
}

impl IntegrityState {
    /// Returns the word for people and programs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Verified => "Verified",
            Self::Verifying => "Verifying",
            Self::Repairing => "Repairing",
            Self::Conflicting => "Conflicting",
            Self::Damaged => "Damaged",
        }
    }
}

impl Integrity {
    /// Most entries of [`Self::damage`]. The counts include the other copies.
    pub const DAMAGE_MAX: usize = 8;

    /// Returns true if a scheduled scrub should have ended long ago.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.overdue_at.is_some_and(|at| at <= now)
    }

    /// Returns the gravest finding, with its remedy.
    pub fn problem(&self) -> Option<Problem> {
        let Self { lost, conflicts, bad, .. } = self;
        let place = self.damage.first().map(Damage::place).unwrap_or_default();
        // The remedy is for the listed offsets. Lost blocks of the volume itself are listed first.
        let remedy = match self.damage.first().is_some_and(|damage| damage.snapshot.is_some()) {
            true => {
                "delete the snapshot; do not overwrite these offsets, where the volume may have good data"
            }
            false => "overwrite these offsets, or restore the data from a backup",
        };
        let (reason, message) = match self.state {
            IntegrityState::Verified | IntegrityState::Verifying => return None,
            IntegrityState::Repairing => (
                ProblemReason::BadBlocks,
                format!("bad blocks that wait for repair from another replica: {bad}{place}"),
            ),
            IntegrityState::Conflicting => (
                ProblemReason::ReplicasDiffer,
                format!(
                    "blocks whose replicas differ without a majority: {conflicts}; check the data, rewrite it \
                     in a volume or delete the snapshot that has it, then scrub"
                ),
            ),
            IntegrityState::Damaged => (
                ProblemReason::BlocksLost,
                format!(
                    "blocks without a good copy: {lost}{place}; unless a replica that is away can return, \
                     {remedy}"
                ),
            ),
        };
        Some(Problem::new(reason, message))
    }

    /// Summarizes the blocks of some copies. The caller adds their scrubs.
    fn of_blocks(copies: &[ReplicaView<'_>], snapshot: Option<&SnapshotName>, since: Timestamp) -> Self {
        let reports = || copies.iter().filter_map(|copy| copy.integrity());
        let all = |holds: &dyn Fn(&IntegrityReport) -> bool| {
            copies.iter().all(|copy| copy.integrity().is_some_and(holds))
        };
        let first = reports().next().map_or(&[][..], |report| &report.bad_offsets[..]);
        let lost_offsets: Vec<u64> = first
            .iter()
            .copied()
            .filter(|offset| all(&|report| report.bad_offsets.contains(offset)))
            .collect();
        let damage = copies.iter().filter_map(|copy| {
            let report = copy.integrity().filter(|report| report.bad > 0)?;
            Some(Damage {
                snapshot: snapshot.cloned(),
                node: copy.placement.node.clone(),
                blocks: report.bad,
                offsets: report.bad_offsets.clone(),
                lost_offsets: lost_offsets.clone(),
            })
        });
        let is_verified = !copies.is_empty() && all(&|report| report.unverified == Some(0));
        Self {
            state: if is_verified { IntegrityState::Verified } else { IntegrityState::Verifying },
            since,
            found: reports().map(|report| report.found).fold(0, u64::saturating_add),
            unverified: reports().filter_map(|report| report.unverified).max().unwrap_or(0),
            bad: reports().map(|report| report.bad).fold(0, u64::saturating_add),
            lost: match all(&|report| report.bad_offsets == first) {
                true => reports().map(|report| report.bad).min().unwrap_or(0),
                false => lost_offsets.len() as u64,
            },
            damage: damage.collect(),
            ..Self::default()
        }
    }

    /// Adds the scrubs that these copies have recorded, each of its own, and completes the state.
    fn with_scrubs(mut self, copies: &[ReplicaView<'_>], policy: &VolumePolicy) -> Self {
        let reports = || copies.iter().filter_map(|copy| copy.integrity());
        self.scrub_requested = copies.iter().any(|copy| copy.owes_scrub(policy));
        self.scrubbed_at = reports()
            .filter_map(|report| report.scrubbed_at)
            .min()
            .map(|at| Timestamp(at.saturating_mul(1_000)));
        self.repaired = reports().map(|report| report.repaired).fold(0, u64::saturating_add);
        self.conflicts = reports().map(|report| report.conflicts).max().unwrap_or(0);
        let interval = policy.scrub_seconds();
        let allowed_ms = interval.saturating_add(interval.max(SCRUB_GRACE_SECONDS)).saturating_mul(1_000);
        let start = self.scrubbed_at.unwrap_or_default().max(self.since);
        self.overdue_at =
            (interval > 0 && !copies.is_empty()).then_some(Timestamp(start.0.saturating_add(allowed_ms)));
        self.state = match () {
            () if self.lost > 0 => IntegrityState::Damaged,
            () if self.conflicts > 0 => IntegrityState::Conflicting,
            () if self.bad > 0 => IntegrityState::Repairing,
            () => self.state,
        };
        self
    }

    /// Adds the summary of a snapshot to that of its volume.
    fn including(mut self, snapshot: &Self) -> Self {
        self.damage.extend_from_slice(&snapshot.damage);
        self.damage.sort_by_key(|damage| damage.lost_offsets.is_empty());
        self.damage.truncate(Self::DAMAGE_MAX);
        Self {
            state: self.state.max(snapshot.state),
            scrub_percent: self.scrub_percent.into_iter().chain(snapshot.scrub_percent).min(),
            scrub_requested: self.scrub_requested || snapshot.scrub_requested,
            scrubbed_at: self.scrubbed_at.map(|own| own.min(snapshot.scrubbed_at.unwrap_or(own))),
            overdue_at: self.overdue_at.into_iter().chain(snapshot.overdue_at).min(),
            found: self.found.saturating_add(snapshot.found),
            repaired: self.repaired.saturating_add(snapshot.repaired),
            unverified: self.unverified.saturating_add(snapshot.unverified),
            conflicts: self.conflicts.saturating_add(snapshot.conflicts),
            bad: self.bad.saturating_add(snapshot.bad),
            lost: self.lost.saturating_add(snapshot.lost),
            ..self
        }
    }
}

impl Damage {
    /// Describes the place of its gravest blocks, as a clause after their count.
    fn place(&self) -> String {
        let offsets = if self.lost_offsets.is_empty() { &self.offsets } else { &self.lost_offsets };
        let offsets = Vec::from_iter(offsets.iter().map(u64::to_string)).join(", ");
        let of = self.snapshot.as_ref().map(|name| format!(" of snapshot {name}")).unwrap_or_default();
        format!(", first at byte offset {offsets}{of} on node {}", self.node)
    }
}

impl Volume {
    /// Returns the policy of its desired state.
    pub(crate) fn policy(&self) -> VolumePolicy {
        VolumePolicy { scrub_request: self.scrub_request, ..self.spec.policy() }
    }

    /// Returns the policy of a new snapshot. Earlier requests for a scrub are not about it.
    pub(crate) fn snapshot_policy(&self) -> VolumePolicy {
        self.spec.policy().for_snapshots()
    }

    /// Computes its summary. Those of its snapshots must be up to date.
    pub(crate) fn summary<'a>(
        &self,
        snapshots: impl Iterator<Item = &'a Snapshot>,
        now: Timestamp,
        in_sync_only: bool,
    ) -> Integrity {
        let since = self.integrity.as_ref().map_or(now, |known| known.since);
        let copies = holders(self.replicas());
        let (policy, is_target) =
            (self.policy(), |copy: &ReplicaView<'_>| copy.placement.node == self.placement.node);
        // The target scrubs for all replicas, and each stores the record. A new replica has none.
        let newest = copies.iter().copied().max_by_key(|copy| {
            (
                !copy.owes_scrub(&policy),
                copy.integrity().and_then(|report| report.scrubbed_at),
                is_target(copy),
            )
        });
        let mut own = Integrity::of_blocks(&copies, None, since).with_scrubs(newest.as_slice(), &policy);
        own.found = found_by_all(self.replicas(), in_sync_only).unwrap_or(own.found);
        own.scrub_percent = copies.into_iter().filter(is_target).find_map(ReplicaView::scrub_percent);
        own.overdue_at.take_if(|_| self.lifecycle != Lifecycle::Active);
        let kept = snapshots.filter(|snapshot| !snapshot.is_going() && !snapshot.replicas().main().is_lost());
        kept.filter_map(|snapshot| snapshot.integrity.as_ref()).fold(own, Integrity::including)
    }
}

impl Snapshot {
    /// Computes its summary. Each holder scrubs its own copy, and one that is away is not waited for.
    pub(crate) fn summary(&self, now: Timestamp, in_sync_only: bool) -> Integrity {
        let since = self.integrity.as_ref().map_or(now, |known| known.since);
        let mut copies = holders(self.replicas());
        let blocks = Integrity::of_blocks(&copies, Some(&self.name), since);
        if copies.iter().any(|copy| copy.is_online) {
            copies.retain(|copy| copy.is_online);
        }
        let scrub_percent = copies.iter().copied().filter_map(ReplicaView::scrub_percent).min();
        let found = found_by_all(self.replicas(), in_sync_only).unwrap_or(blocks.found);
        Integrity { scrub_percent, found, ..blocks.with_scrubs(&copies, &self.policy) }
    }
}

impl ReplicaView<'_> {
    fn owes_scrub(self, policy: &VolumePolicy) -> bool {
        policy
            .scrub_request
            .is_some_and(|asked| self.integrity().is_none_or(|seen| seen.scrubbed_request != asked))
    }

    fn scrub_percent(self) -> Option<u8> {
        self.integrity().filter(|_| self.is_online)?.scrub_percent
    }
}

/// Returns the in-sync replicas that are not lost.
fn holders(replicas: ReplicaSet<'_>) -> Vec<ReplicaView<'_>> {
    replicas.members().filter(|member| !member.is_lost()).collect()
}

/// Sums the found blocks of all replicas, in sync or not, so that the return of one is no new finding.
/// Returns `None` without a mirror.
fn found_by_all(replicas: ReplicaSet<'_>, in_sync_only: bool) -> Option<u64> {
    replicas.mirror().filter(|_| !in_sync_only)?;
    Some(
        replicas.all().filter_map(ReplicaView::integrity).map(|seen| seen.found).fold(0, u64::saturating_add),
    )
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Data {
    /// Renews the summary of a snapshot with checksums, and returns its volume. With `in_sync_only`, damage
    /// that other replicas have found is not counted.
    pub(crate) fn summarize_snapshot(
        &mut self,
        id: VolumeId,
        now: Timestamp,
        in_sync_only: bool,
    ) -> Option<VolumeId> {
        let snapshot = self.snapshots.get_mut(&id).filter(|one| one.policy.checksums)?;
        snapshot.integrity = Some(snapshot.summary(now, in_sync_only));
        Some(snapshot.source)
    }

    /// Renews the summary of a volume with checksums, and returns true if it changed.
    pub(crate) fn summarize_volume(&mut self, id: VolumeId, now: Timestamp, in_sync_only: bool) -> bool {
        let Some(volume) = self.volumes.get(&id).filter(|volume| volume.spec.has_checksums()) else {
            return false;
        };
        let summary = Some(volume.summary(self.snapshots_of(id), now, in_sync_only));
        self.volumes.get_mut(&id).is_some_and(|volume| update(&mut volume.integrity, summary))
    }
}
