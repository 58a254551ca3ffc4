//! Checks of requests against the state, which `compose` and `apply` share.

use crate::command::{FeatureLevel, RevertVolume};
use crate::data::{
    AllowedHosts, ImportRefusal, ImportRequest, Lifecycle, RecordedClaim, ReplicaRefusal, Replication,
    RevertAction, RevertRefusal, Snapshot, Volume, VolumeSpec, retention_in,
};
use crate::ids::{Bytes, ObjectUid, VolumeName};
use crate::keys::{Key, KeyRefusal};
use crate::nodes::{Placement, Selector};
use crate::old_levels::{self, OldRule};
use crate::refusal::{Field, Limited, Refusal, Rule};
use crate::state::State;
use basalt_desired::LimitsError;
use std::ops::RangeInclusive;

/// Maximum size of a volume.
pub(crate) const SIZE_MAX: Bytes = Bytes(1 << 60);

/// Range of the time between scrubs.
const SCRUB_SECONDS: RangeInclusive<u64> = 60..=3_650 * 24 * 3_600;

impl State {
    /// The volume of this name and object.
    pub(crate) fn owned(&self, name: &VolumeName, uid: Option<&ObjectUid>) -> Result<&Volume, Refusal> {
        let volume = self.volume_named(name).ok_or_else(|| Refusal::NoSuchVolume { volume: name.clone() })?;
        if volume.uid.as_ref() == uid {
            Ok(volume)
        } else {
            Err(Refusal::NameTaken { name: name.to_string() })
        }
    }

    /// The volume of this name and object, which must be in use.
    pub(crate) fn active(&self, name: &VolumeName, uid: Option<&ObjectUid>) -> Result<&Volume, Refusal> {
        let volume = self.owned(name, uid)?;
        match volume.lifecycle {
            Lifecycle::Active => Ok(volume),
            Lifecycle::Released | Lifecycle::Deleting(_) => {
                Err(Refusal::BeingDeleted { volume: name.clone() })
            }
        }
    }

    /// Refuses a count or a policy that is out of range, or that older members would not understand.
    pub(crate) fn check_replicas(&self, spec: &VolumeSpec) -> Result<(), Refusal> {
        if spec.replicas_rise {
            self.level.allows(FeatureLevel::DEFAULT_REPLICAS)?;
        }
        spec.replica_policy.level().map_or(Ok(()), |needed| self.level.allows(needed))?;
        match spec.replicas {
            0 => Err(Refusal::OutOfRange { field: Field::Replicas, rule: Rule::AtLeastOne }),
            1..=Replication::COUNT_MAX => Ok(spec.replica_policy.check()?),
            _ => Err(ReplicaRefusal::Count.into()),
        }
    }

    pub(crate) fn check_volume(&self, spec: &VolumeSpec) -> Result<(), Refusal> {
        if spec.size.0 == 0 || spec.size > SIZE_MAX {
            return Err(Refusal::OutOfRange { field: Field::Size, rule: Rule::Positive });
        }
        self.check_replicas(spec)?;
        self.level.allows(FeatureLevel(spec.settings.level()))?;
        old_levels::check_volume(self.level, spec)?;
        let policy = spec.policy();
        if !(1..=u32::from(spec.replicas)).contains(&policy.in_sync_min()) {
            return Err(ReplicaRefusal::MinInSync { replicas: spec.replicas }.into());
        }
        if policy.scrub_seconds() != 0 && !SCRUB_SECONDS.contains(&policy.scrub_seconds()) {
            return Err(Refusal::OutOfRange { field: Field::ScrubInterval, rule: Rule::Interval });
        }
        if let Err(error) = policy.limits.check() {
            let rule = match error {
                LimitsError::Iops(_) => Rule::Iops,
                LimitsError::Bandwidth(_) => Rule::Bandwidth,
                LimitsError::Burst => Rule::Burst,
            };
            return Err(Refusal::OutOfRange { field: Field::Limits, rule });
        }
        if spec.allowed_hosts.0.len() > AllowedHosts::MAX {
            return Err(Refusal::OutOfRange { field: Field::AllowedHosts, rule: Rule::NotTooMany });
        }
        Ok(())
    }

    /// The replicated volume of this name.
    pub(crate) fn replicated(&self, name: &VolumeName) -> Result<(&Volume, &Replication), Refusal> {
        let volume = self.volume_named(name).ok_or_else(|| Refusal::NoSuchVolume { volume: name.clone() })?;
        let single = || ReplicaRefusal::NotReplicated { volume: name.clone() };
        Ok((volume, volume.replication.as_ref().ok_or_else(single)?))
    }

    pub(crate) fn check_snapshot_limit(&self) -> Result<(), Refusal> {
        let is_raised = self.level >= FeatureLevel::MORE_SNAPSHOTS;
        let limit = if is_raised { Self::MAX_SNAPSHOTS } else { Self::MAX_SNAPSHOTS_AT_LEVEL_20 };
        let full = Refusal::LimitReached { what: Limited::Snapshots, limit: limit as u64 };
        if self.snapshots().len() < limit { Ok(()) } else { Err(full) }
    }

    /// Checks a request, and returns its base. The volume's specification is checked too, so that a mistake
    /// shows before the data is fetched.
    pub(crate) fn check_import(&self, request: &ImportRequest) -> Result<Option<&Snapshot>, Refusal> {
        self.check_volume(&request.spec)?;
        let size = request.size.0;
        let is_whole = (1..=SIZE_MAX.0).contains(&size) && size.is_multiple_of(Volume::SIZE_UNIT.0);
        if !is_whole || !matches!(request.block_size, 512 | 4096) {
            return Err(ImportRefusal::Geometry.into());
        }
        if request.key.is_some() != request.spec.encrypted {
            return Err(KeyRefusal::AsItsSource(request.key.is_some()).into());
        }
        self.check_snapshot_limit()?;
        let Some(name) = &request.base else {
            let is_full = request.key.is_some() && self.keys().len() >= Key::COUNT_MAX;
            return if is_full { Err(KeyRefusal::Limit.into()) } else { Ok(None) };
        };
        let base =
            self.snapshot_named(name).ok_or_else(|| Refusal::NoSuchSnapshot { snapshot: name.clone() })?;
        if !base.is_usable() {
            return Err(Refusal::SnapshotNotReady { snapshot: name.clone() });
        }
        let fits = base.import.as_ref().is_some_and(|import| import.block_size == Some(request.block_size))
            && base.size <= request.size
            && self.wrapped_key(base.key).map(|wrapped| wrapped.check) == request.key;
        if fits { Ok(Some(base)) } else { Err(ImportRefusal::Base(name.clone()).into()) }
    }

    /// Returns the volume of a request, if the request is allowed now.
    pub(crate) fn to_revert(&self, revert: &RevertVolume) -> Result<&Volume, Refusal> {
        let volume = self.active(&revert.name, revert.uid.as_ref())?;
        let is_foreign =
            |name| self.snapshot_named(name).is_some_and(|snapshot| !volume.is_or_was(snapshot.source));
        let refusal = match (&revert.request.action, self.data.kept_by(volume)) {
            _ if !volume.expects(&revert.request) => RevertRefusal::Outdated,
            (RevertAction::To(name), _) if is_foreign(name) => RevertRefusal::OtherVolume(name.clone()),
            (RevertAction::To(_), Some(_)) => RevertRefusal::StillKept(volume.name.clone()),
            (RevertAction::Undo | RevertAction::Discard, None) => RevertRefusal::NothingKept,
            (RevertAction::Discard, _) if !volume.state.is_served() => RevertRefusal::NotServed,
            (RevertAction::Discard, _) => return Ok(volume),
            _ => return Ok(volume.check_closed().map(|()| volume)?),
        };
        Err(refusal.into())
    }

    /// Refuses a specification that the adopted volume does not match and cannot be changed to match.
    pub(crate) fn check_adoption(&self, volume: &Volume, spec: &VolumeSpec) -> Result<(), Refusal> {
        let Placement { node, pool } = &volume.placement;
        let placed = self.nodes.get(node).and_then(|node| node.spec.pools.get(pool));
        // Targets and replicas move between nodes. A volume may have moved before a revert left it without a
        // mirror, so the node that it names itself need not hold it either.
        let is_own =
            !OldRule::NoNewerDisks.holds_at(self.level) && spec.selector.node == volume.spec.selector.node;
        let pinned = spec.selector.node.clone().filter(|_| volume.replication.is_none() && !is_own);
        let selector = Selector { node: pinned, ..spec.selector.clone() };
        let differs = match () {
            () if spec.size < volume.size => Some((
                Field::Size,
                format!("at least {}, because a volume never shrinks", volume.size.exactly()),
            )),
            () if spec.replicas < volume.spec.replicas => {
                let count = volume.spec.replicas;
                Some((
                    Field::Replicas,
                    format!("at least {count}, or replicas would be deleted; it can be lowered afterwards"),
                ))
            }
            () if spec.thin != volume.spec.thin => Some((
                Field::Thin,
                format!("{}; delete this object and create it with that value", volume.spec.thin),
            )),
            () if spec.encrypted != volume.spec.encrypted => Some((
                Field::Encrypted,
                format!("{}; delete this object and create it with that value", volume.spec.encrypted),
            )),
            () if spec.settings.checksums == Some(false)
                && volume.spec.has_checksums()
                && !spec.is_clone() =>
            {
                Some((Field::Checksums, "true or absent, because checksums cannot be turned off".to_owned()))
            }
            () if placed.is_some_and(|placed| !selector.chooses(node, pool, placed)) => Some((
                Field::Topology,
                format!("satisfied by pool {pool} of node {node}, which holds the volume"),
            )),
            () => None,
        };
        match differs {
            Some((field, is)) => Err(Refusal::AdoptedAsItIs { id: volume.id, field, is }),
            None => Ok(self.check_consent_to_stay(volume, spec)?),
        }
    }
}

impl RecordedClaim {
    /// Parses the record of a request. An empty text asks to remove the record.
    ///
    /// # Errors
    /// [`Refusal::OutOfRange`] if the text is too long, or if its retention cannot be read.
    pub fn parse(text: String) -> Result<Self, Refusal> {
        Self::check_length(&text)?;
        let retention = if text.is_empty() { Ok(None) } else { retention_in(&text) };
        let unreadable = |_| Refusal::OutOfRange { field: Field::ClaimRecord, rule: Rule::Record };
        Ok(Self::new(text, retention.map_err(unreadable)?))
    }

    pub(crate) fn check_length(text: &str) -> Result<(), Refusal> {
        if text.len() > Volume::CLAIM_RECORD_BYTES_MAX {
            return Err(Refusal::OutOfRange { field: Field::ClaimRecord, rule: Rule::NotTooLong });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Dataset;
    use crate::ids::VolumeId;

    #[test]
    fn the_limit_of_snapshots_rises_with_the_level() {
        let mut state = State::decode(include_bytes!("../tests/golden/state-16-checksums")).unwrap();
        let mut snapshot = state.snapshots().values().next().unwrap().clone();
        snapshot.replication = None;
        for number in state.snapshots().len()..65_536 {
            snapshot.id = VolumeId::from_random(number as u128);
            state.data.insert(Dataset::Snapshot(Box::new(snapshot.clone())));
        }
        state.level = FeatureLevel::RELEASE_0_3;
        assert!(state.check_snapshot_limit().is_err());
        state.level = FeatureLevel::MORE_SNAPSHOTS;
        assert!(state.check_snapshot_limit().is_ok());
    }
}
