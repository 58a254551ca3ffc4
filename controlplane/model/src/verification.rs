//! Evidence of the member records, after a recovery of the control plane
//! (docs/internals/control-plane-replication.md, "After a recovery").
//!
//! A recovered state may be older than the disks. Each replica reports the set that it has stored, behind a
//! fence. A replica joins only after all members have stored a record that names it. So the highest version
//! is the newest set once every replica that its records name has answered: a later set would have one of
//! them as a member, and that would have stored it.

use crate::ids::Epoch;
use crate::replication::{Replica, Replication, Stage};
use crate::volume::{Lifecycle, Volume, VolumeObserved};
use basalt_clock::planted;
use basalt_desired::{HostAccess, ReplicaRole, StoredSet};
use basalt_ids::{ReplicaId, SetVersion};
use std::borrow::Cow;
use std::collections::BTreeSet;

impl Volume {
    /// Set with which the verification ends, if it can end without a person's choice.
    ///
    /// Nobody is asked for a released volume. So a replica counts as moved there if its pool works and lacks
    /// it, and a later replica is in sync. A record that still names it keeps the set in doubt.
    pub(crate) fn verified_set(&self) -> Option<(SetVersion, BTreeSet<ReplicaId>)> {
        let has_moved = |replica: &Replica, members: &BTreeSet<ReplicaId>| {
            self.lifecycle == Lifecycle::Released
                && replica.internal.observed.as_ref().is_some_and(VolumeObserved::is_missing)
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
    pub(crate) fn newest_set(&self, epoch: Epoch) -> Result<(SetVersion, BTreeSet<ReplicaId>), String> {
        self.newest_set_without(epoch, |_, _| false)
    }

    /// The same, where `has_left` tells the lost replicas that cannot have joined after a set.
    fn newest_set_without(
        &self,
        epoch: Epoch,
        has_left: impl Fn(&Replica, &BTreeSet<ReplicaId>) -> bool,
    ) -> Result<(SetVersion, BTreeSet<ReplicaId>), String> {
        let is_outdated = self.members().any(|member| member.internal.is_found);
        let known = (self.set_version, self.members().map(|member| member.id).collect());
        let mut newest = if is_outdated { Default::default() } else { known };
        for replica in self.replicas.iter().filter(|replica| !replica.is_lost()) {
            let silent = || format!("node {} has not said which set its replica has stored", replica.node());
            let stored = replica.stored(epoch).ok_or_else(silent)?;
            if stored.version >= newest.0 && !stored.members.is_empty() {
                newest = (stored.version, stored.members.clone());
            }
        }
        let (version, members): &(_, BTreeSet<_>) = &newest;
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
