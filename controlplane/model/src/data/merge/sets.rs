//! Decisions about in-sync sets (docs/internals/control-plane-replication.md, "After a recovery").
//!
//! A recovered state may be older than the disks. Each replica reports the set that it has stored, behind a
//! fence. A replica joins only after all members have stored a record that names it. So the highest version
//! is the newest set once every replica that its records name has answered: a later set would have one of
//! them as a member, and that would have stored it.

use super::Evidence;
use crate::data::{Lifecycle, Replica, Replication, Stage, Volume, VolumeHealth, VolumeObserved};
use crate::ids::{Epoch, NodeName};
use crate::nodes::Placement;
use basalt_clock::planted;
use basalt_desired::{FoundCopy, FoundKind, HostAccess, Reason, ReplicaRole, StoredSet};
use basalt_ids::{ReplicaId, SetVersion};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Version and members of an in-sync set.
type Set = (SetVersion, BTreeSet<ReplicaId>);

/// Returns the set of the highest version. Among sets of one version, the last wins.
fn newest(sets: impl Iterator<Item = Set>) -> Set {
    sets.max_by_key(|(version, _)| *version).unwrap_or_default()
}

impl<'a> Evidence<'a> {
    /// Newest set in any member record or desired state. No replica is fenced yet, so it is unverified.
    pub(crate) fn newest_set(&self) -> Set {
        let ordered = self.ordered_replicas().map(|ordered| {
            let members = ordered.replicas.iter().filter(|replica| replica.role.is_member());
            (ordered.set_version, members.map(|member| member.id).collect())
        });
        newest(self.replicas().map(|replica| (replica.version, replica.members.clone())).chain(ordered))
    }

    /// Returns a node's copy of a snapshot, unless it may be left from an aborted attempt.
    pub(crate) fn committed_copy(&self, set: &Replication, node: &NodeName) -> Option<&'a FoundCopy> {
        let is_member = set.on(node).is_some_and(|entry| entry.role.is_member());
        self.places.get(node)?.found.filter(|copy| is_member || copy.kind == FoundKind::CopiedSnapshot)
    }
}

impl Volume {
    /// Set with which the verification ends, if it can end without a person's choice.
    ///
    /// Nobody is asked for a released volume. So a replica counts as moved there if its pool works and lacks
    /// it, and a later replica is in sync. A record that still names it keeps the set in doubt.
    pub(crate) fn verified_set(&self) -> Option<Set> {
        let has_moved = |replica: &Replica, members: &BTreeSet<ReplicaId>| {
            self.lifecycle == Lifecycle::Released
                && replica.internal.observed.as_deref().is_some_and(VolumeObserved::is_missing)
                && members.last() > Some(&replica.id)
        };
        self.replication.as_ref()?.newest_set_without(self.epoch, has_moved).ok()
    }

    /// Returns true if a released volume's set stays in doubt although every remaining replica has answered.
    pub(crate) fn awaits_adoption(&self) -> bool {
        let Some(set) = &self.replication else { return false };
        self.lifecycle == Lifecycle::Released
            && set.internal.stage == Stage::Verifying
            && set.replicas.iter().all(|replica| replica.is_lost() || replica.stored(self.epoch).is_some())
            && self.verified_set().is_none()
    }
}

impl Replication {
    /// Replicas for display. While the set is unverified none counts as in sync, and each has the version of
    /// its disk.
    pub fn as_shown(&self, epoch: Epoch) -> Cow<'_, Self> {
        if self.internal.stage != Stage::Verifying {
            return Cow::Borrowed(self);
        }
        let mut shown = Self { set_version: self.highest_version(epoch), ..self.clone() };
        for (shown, replica) in shown.replicas.iter_mut().zip(&self.replicas) {
            (shown.role, shown.in_sync_until) =
                (ReplicaRole::OutOfSync, self.last_membership(replica, epoch));
        }
        Cow::Owned(shown)
    }

    /// Newest in-sync set among the control plane's and those that the replicas have stored.
    ///
    /// # Errors
    /// Reason why a still newer one may exist. Any silent or lost replica may have joined, and been the only
    /// member in the end.
    pub(crate) fn newest_set(&self, epoch: Epoch) -> Result<Set, String> {
        self.newest_set_without(epoch, |_, _| false)
    }

    /// The same, where `has_left` tells the lost replicas that cannot have joined after a set.
    fn newest_set_without(
        &self,
        epoch: Epoch,
        has_left: impl Fn(&Replica, &BTreeSet<ReplicaId>) -> bool,
    ) -> Result<Set, String> {
        let asked = || self.replicas.iter().filter(|replica| !replica.is_lost());
        if let Some(silent) = asked().find(|replica| replica.stored(epoch).is_none()) {
            return Err(format!("node {} has not said which set its replica has stored", silent.node()));
        }
        let is_outdated = self.members().any(|member| member.internal.is_found);
        let known = (!is_outdated).then(|| (self.set_version, self.members().map(|it| it.id).collect()));
        let stored = asked().filter_map(|replica| replica.stored(epoch)).filter(|it| !it.members.is_empty());
        let newest = newest(known.into_iter().chain(stored.map(|it| (it.version, it.members.clone()))));
        let (version, members) = &newest;
        if members.is_empty() && is_outdated {
            return Err("the replicas of the known set were replaced, and none has stored a set".to_owned());
        }
        if let Some(id) = members.iter().find(|id| self.get(**id).is_none_or(Replica::is_lost)) {
            return Err(format!("replica {id}, a member of set version {version}, is lost or unknown"));
        }
        let lost = self
            .replicas
            .iter()
            .find(|replica| replica.is_lost() && !has_left(replica, members))
            .map(Replica::node);
        if let Some(node) = lost.or(self.internal.unread.as_ref()) {
            return Err(format!(
                "a replica on node {node}, which cannot be asked, may have joined after set version {version}"
            ));
        }
        let mut named =
            self.records(epoch).filter(|stored| stored.version == *version).flat_map(|stored| &stored.named);
        match named
            .find(|id| !self.is_accounted_for(**id, epoch) && !planted!("failover-unknown-replica-ignored"))
        {
            Some(id) => Err(format!(
                "replica {id} may have joined after set version {version}, and is unknown or has no record"
            )),
            None => Ok(newest),
        }
    }

    /// Highest set version at which a replica is known to have had every acknowledged write; `None` if it
    /// never had.
    pub(crate) fn last_membership(&self, replica: &Replica, epoch: Epoch) -> Option<SetVersion> {
        let known = if replica.role.is_member() { Some(self.set_version) } else { replica.in_sync_until };
        if self.internal.stage != Stage::Verifying || planted!("failover-old-roles-believed") {
            return known;
        }
        // A replica without a record may have been recreated, even if other records list its id.
        if replica.stored(epoch).is_some_and(|own| own.members.is_empty()) && self.has_served(epoch) {
            return None;
        }
        let stored = self.records(epoch).filter(|stored| stored.members.contains(&replica.id));
        stored.map(|stored| stored.version).chain(known.filter(|_| !replica.internal.is_found)).max()
    }

    /// Highest set version that the control plane or any replica knows.
    pub(crate) fn highest_version(&self, epoch: Epoch) -> SetVersion {
        self.records(epoch).map(|stored| stored.version).fold(self.set_version, Ord::max)
    }

    /// Newest access of hosts that the nodes knew before the recovery.
    pub(crate) fn former_access(&self, epoch: Epoch) -> HostAccess {
        let mut newest = HostAccess::default();
        self.records(epoch)
            .filter_map(|stored| stored.access.as_ref())
            .for_each(|access| newest.merge(access));
        newest
    }

    fn records(&self, epoch: Epoch) -> impl Iterator<Item = &StoredSet> {
        self.replicas.iter().filter_map(move |replica| replica.stored(epoch))
    }

    fn has_served(&self, epoch: Epoch) -> bool {
        self.records(epoch).any(|stored| !stored.members.is_empty())
    }

    /// Returns true if a replica has answered with a record, or was removed before the recovered state.
    fn is_accounted_for(&self, id: ReplicaId, epoch: Epoch) -> bool {
        match self.get(id) {
            Some(replica) => replica.stored(epoch).is_some_and(|stored| !stored.members.is_empty()),
            // A replica that was found may have replaced it.
            None => {
                Some(id.0) <= self.internal.last_known_id
                    && self.replicas.iter().all(|replica| !replica.internal.is_found)
            }
        }
    }
}

/// Checks that no earlier target may still acknowledge writes: all members are lost, or all replicas are
/// fenced.
pub(crate) fn check_choice(
    volume: &Volume,
    replication: &Replication,
    chosen: &Replica,
) -> Result<(), String> {
    let node = chosen.node();
    let in_doubt =
        replication.internal.stage == Stage::Verifying && replication.newest_set(volume.epoch).is_err();
    let is_fenced = |replica: &Replica| {
        replica.internal.observed.as_ref().is_some_and(|seen| seen.generation == volume.generation)
    };
    let may_serve = |replica: &&Replica| {
        !replica.is_lost() && if in_doubt { !is_fenced(replica) } else { replica.role.is_member() }
    };
    if let Some(member) = replication.online_members().next().filter(|_| !in_doubt && replication.can_serve())
    {
        return Err(format!("the replica on node {} is in sync, so nothing is lost", member.node()));
    }
    if let Some(other) = replication.replicas.iter().find(may_serve) {
        let Placement { node, pool } = &other.placement;
        return Err(format!(
            "the replica on node {node} may hold newer data, and hosts may still write to it. Bring it back. If it is permanently lost, \
                 switch the node off and run kubectl basalt abandon-node {node} --disks-are-lost, or abandon-pool for pool {pool}"
        ));
    }
    // A replica that only lacks space for its rebuild can serve.
    let lacks_room =
        matches!(&chosen.health, VolumeHealth::Unavailable { reason, .. } if *reason == Reason::PoolFull);
    if !(chosen.is_intact() || (lacks_room && chosen.internal.provisioned)) {
        return Err(format!(
            "the replica on node {node} is not in service; bring it back, or choose another"
        ));
    }
    let was_whole = |replica: &&Replica| replica.is_intact() && replica.in_sync_until.is_some();
    if let Some(other) =
        replication.replicas.iter().find(was_whole).filter(|_| !in_doubt && chosen.in_sync_until.is_none())
    {
        return Err(format!(
            "the replica on node {node} was never complete; choose the one on node {}",
            other.node()
        ));
    }
    Ok(())
}

/// Checks that no replica in service was in sync for longer.
pub(crate) fn check_newest(
    volume: &Volume,
    replication: &Replication,
    chosen: &Replica,
) -> Result<(), String> {
    let until = |replica| replication.last_membership(replica, volume.epoch);
    let in_service = replication.replicas.iter().filter(|replica| replica.is_intact());
    let newest = in_service.filter_map(|replica| Some((until(replica)?, replica.node()))).max();
    match newest
        .filter(|(version, _)| Some(*version) > until(chosen) && !planted!("failover-older-copy-accepted"))
    {
        Some((version, node)) => Err(format!(
            "the replica on node {node} is newer: it was in sync until set version {version}. Choose it; the others go to the trash"
        )),
        None => Ok(()),
    }
}
