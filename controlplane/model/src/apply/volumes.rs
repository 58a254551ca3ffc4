//! Commands about volumes.

use super::Applier;
use super::attachments::{check_detached, check_not_allowed};
use crate::admission::Displaced;
use crate::checks::SIZE_MAX;
use crate::command::{CreateVolume, Receipt};
use crate::data::{
    AllowedHosts, Attachments, Dataset, DatasetRef, Lifecycle, Volume, VolumeChange, VolumeSpec, VolumeState,
};
use crate::ids::{Bytes, NodeName, ObjectUid, RunningTime, VolumeId, VolumeName};
use crate::nodes::{Demand, Placement, Tombstone};
use crate::old_levels::{self, OldRule};
use crate::refusal::{Field, Limited, Refusal, Rule};
use crate::state::State;

impl Applier<'_> {
    pub(super) fn create_volume(&mut self, create: &CreateVolume) -> Result<Receipt, Refusal> {
        self.state.check_volume(&create.spec)?;
        if let Some(present) = self.state.volume_named(&create.name) {
            return same_volume(present, create).map(|()| Receipt::of(present));
        }
        if create.adopt {
            return self.adopt_volume(create);
        }
        if self.is_taken(create.id) {
            return Err(Refusal::VolumeIdTaken { id: create.id });
        }
        self.check_volume_limit()?;
        self.state.check_volume_quota(create.id, &create.spec, create.size, create.restored_from)?;
        let demand = Demand::of(&create.spec, create.size);
        if let Some(id) = create.restored_from {
            let snapshot = self.snapshot_to_restore(id, demand)?;
            // A restored volume can only be created in pools that hold its snapshot.
            let standbys = create.mirror.iter().flat_map(|mirror| &mirror.standbys);
            if let Some(other) =
                standbys.chain([&create.placement]).find(|pool| !snapshot.replicas().is_held_in(pool))
            {
                let Placement { node, pool } = other.clone();
                return Err(Refusal::PoolNotUsable { node, pool });
            }
        }
        self.state.check_consent(&create.spec, &create.placement)?;
        let key = self.key_for(create)?;
        let mut displaced = Displaced::sparing(create.restored_from);
        let footprint =
            self.room_beside(create.restored_from, &create.placement, demand, &mut displaced)?.guaranteed;
        let replicas = |mirror| self.first_replicas(create, mirror, &mut displaced);
        let replication = create.mirror.as_ref().map(replicas).transpose()?;
        self.displace(displaced);
        let epoch = self.state.issue_epoch();
        let volume = Volume {
            id: create.id,
            name: create.name.clone(),
            uid: create.uid.clone(),
            spec: create.spec.clone().stored(false),
            size: create.size,
            footprint,
            identity: create.identity.clone(),
            placement: create.placement.clone(),
            replication,
            node_problem: None,
            restored_from: create.restored_from,
            key,
            epoch,
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            provisioned: false,
            attachments: Attachments::default(),
            blank: !OldRule::NoBlankVolumes.holds_at(self.state.level)
                && create.restored_from.is_none()
                && create.spec.allowed_hosts.0.is_empty(),
            claim_record: None,
            reverts: None,
            scrub_request: None,
            integrity: None,
            created_at: self.command.issued_at,
            created: self.revision,
            modified: self.revision,
            sockets: Default::default(),
        };
        self.insert(Dataset::Volume(Box::new(volume)));
        key.into_iter().for_each(|key| self.add_key(key, None));
        self.end_import_reservation(create.restored_from);
        Ok(Receipt::Volume { id: create.id })
    }

    pub(super) fn check_volume_limit(&self) -> Result<(), Refusal> {
        let is_halved = OldRule::HalfTheVolumes.holds_at(self.state.level);
        let limit = if is_halved { State::MAX_VOLUMES / 2 } else { State::MAX_VOLUMES };
        match self.state.volumes().len() < limit {
            true => Ok(()),
            false => Err(Refusal::LimitReached { what: Limited::Volumes, limit: limit as u64 }),
        }
    }

    /// Returns true if an id is in use; each is used once.
    pub(super) fn is_taken(&self, id: VolumeId) -> bool {
        self.state.data.dataset(id).is_some() || self.state.trash.entries().contains_key(&id)
    }

    /// Size and footprint of a volume under a new specification, if there is room. A volume never shrinks.
    fn grown(&self, volume: &Volume, spec: &VolumeSpec) -> Result<(Bytes, Bytes, Displaced), Refusal> {
        self.check_room_for_table(volume, spec)?;
        let size = spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(SIZE_MAX);
        self.state.check_volume_quota(volume.id, spec, size.max(volume.size), None)?;
        if size <= volume.size {
            return Ok((volume.size, volume.footprint, Displaced::default()));
        }
        old_levels::check_growth(self.state.level)?;
        if let Some(snapshot) = self.state.data.snapshots_to_take(volume).next() {
            let (volume, snapshot) = (volume.name.clone(), snapshot.name.clone());
            return Err(Refusal::BeingSnapshotted { volume, snapshot });
        }
        let (demand, mut displaced) = (Demand::of(spec, size), Displaced::default());
        let claim = self.state.room_in_members(volume.replicas(), |pool| {
            self.state.make_room(pool, demand, volume.claim(), &mut displaced)
        })?;
        Ok((size, claim.guaranteed, displaced))
    }

    fn adopt_volume(&mut self, create: &CreateVolume) -> Result<Receipt, Refusal> {
        if self.state.trash.entries().contains_key(&create.id) {
            return self.bring_back_volume(create);
        }
        let released =
            self.state.volumes().get(&create.id).filter(|volume| volume.lifecycle == Lifecycle::Released);
        let Some(volume) = released else {
            return Err(self.nothing_to_adopt(create.id));
        };
        if !OldRule::UncheckedAdoptions.holds_at(self.state.level) {
            self.state.check_adoption(volume, &create.spec)?;
        }
        // The volume keeps its provisioning. Members of older releases ignored that field of the new object.
        let spec =
            VolumeSpec { thin: volume.spec.thin, ..create.spec.clone().stored(volume.spec.has_checksums()) };
        let (size, footprint, displaced) = self.grown(volume, &spec)?;
        let generation = volume.generation + 1;
        self.displace(displaced);
        let epoch = self.state.issue_epoch();
        self.reset_reservation(create.id, generation);
        self.touch_volume(create.id, |volume| {
            volume.name = create.name.clone();
            volume.uid = create.uid.clone();
            volume.spec = spec;
            (volume.size, volume.footprint) = (size, footprint);
            volume.lifecycle = Lifecycle::Active;
            volume.dataset_mut().replicas.clear_target();
            volume.attachments.version = 0;
            volume.blank = false;
            volume.epoch = epoch;
            volume.claim_record = None;
            volume.generation = generation;
        });
        self.mark_desired_changed(create.id);
        self.share_policy(create.id, None);
        self.stop_keeping(create.id);
        Ok(Receipt::Volume { id: create.id })
    }

    /// Refusal for an id that cannot be adopted.
    pub(super) fn nothing_to_adopt(&self, id: VolumeId) -> Refusal {
        match self.state.data.dataset(id).filter(|dataset| *dataset.lifecycle == Lifecycle::Active) {
            Some(dataset) => Refusal::NotPutAside { id, present: dataset.title() },
            None => Refusal::NothingToAdopt { id },
        }
    }

    pub(super) fn update_volume(
        &mut self,
        name: &VolumeName,
        uid: Option<&ObjectUid>,
        change: &VolumeChange,
    ) -> Result<Receipt, Refusal> {
        let volume = self.state.active(name, uid)?;
        let id = volume.id;
        if change.settings.checksums == Some(false) && volume.spec.has_checksums() {
            return Err(Refusal::OutOfRange { field: Field::Checksums, rule: Rule::StayOn });
        }
        let spec = volume.spec.clone().merged(change.clone()).stored(false);
        if spec.size < volume.spec.size {
            return Err(Refusal::OutOfRange { field: Field::Size, rule: Rule::NotShrink });
        }
        self.state.check_volume(&spec)?;
        check_not_allowed(&volume.attachments, &spec.allowed_hosts)?;
        if spec.replicas < volume.spec.replicas {
            self.state.check_consent_to_stay(volume, &spec)?;
        }
        if spec == volume.spec {
            return Ok(Receipt::Volume { id });
        }
        let (size, footprint, displaced) = self.grown(volume, &spec)?;
        let node_acts = size > volume.size || spec.differs_for_nodes(&volume.spec, volume.is_mirrored());
        self.displace(displaced);
        self.touch_volume(id, |volume| {
            volume.spec = spec;
            (volume.size, volume.footprint) = (size, footprint);
            volume.generation += u64::from(node_acts);
            volume.blank &= volume.spec.allowed_hosts.0.is_empty();
        });
        if node_acts {
            self.share_policy(id, None);
            self.mark_desired_changed(id);
            self.state
                .data
                .snapshots_of(id)
                .for_each(|snapshot| self.changes.desired_for(self.state, snapshot.id));
        }
        Ok(Receipt::Volume { id })
    }

    pub(super) fn delete_volume(
        &mut self,
        name: &VolumeName,
        uid: Option<&ObjectUid>,
        retention: Option<RunningTime>,
    ) -> Result<Receipt, Refusal> {
        let retention = self.retention(retention)?;
        let volume = self.state.owned(name, uid)?;
        let (id, kept) = (volume.id, self.kept_to_delete(volume)?);
        let receipt = self.delete_data(id, retention)?;
        // A kept volume has no attachment and no snapshot to take, so its deletion is never refused.
        kept.map(|kept| self.delete_data(kept, retention)).transpose()?;
        Ok(receipt)
    }

    /// Deletes an existing volume; without a `retention`, at once.
    pub(super) fn delete_data(
        &mut self,
        id: VolumeId,
        retention: Option<RunningTime>,
    ) -> Result<Receipt, Refusal> {
        let cluster = self.state.cluster.ok_or(Refusal::NotBootstrapped)?;
        let volume = &self.state.volumes()[&id];
        if matches!(volume.lifecycle, Lifecycle::Deleting(_)) {
            return Ok(Receipt::Volume { id });
        }
        check_detached(volume)?;
        let lost = volume.replicas().is_lost(self.state.nodes.get(&volume.placement.node));
        // A released snapshot that was never taken cannot be taken once the volume's data is lost.
        let never = match lost && !OldRule::UntakenSnapshotsBlock.holds_at(self.state.level) {
            true => self.state.data.released_untaken(volume),
            false => Vec::new(),
        };
        if let Some(snapshot) = self
            .state
            .data
            .snapshots_to_take(volume)
            .find(|snapshot| never.iter().all(|(id, _)| *id != snapshot.id))
        {
            let (volume, snapshot) = (volume.name.clone(), snapshot.name.clone());
            return Err(Refusal::BeingSnapshotted { volume, snapshot });
        }
        let (is_mirrored, tombstone) = (volume.is_mirrored(), volume.dataset().tombstone(cluster));
        for (snapshot, generation) in never {
            match is_mirrored {
                true => self.delete_copies(snapshot),
                false => self.forget(Tombstone { volume: snapshot, generation, ..tombstone.clone() }),
            }
        }
        self.discard(id, retention);
        Ok(Receipt::Volume { id })
    }

    pub(super) fn release_volume(
        &mut self,
        name: &VolumeName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let volume = self.state.active(name, uid)?;
        check_detached(volume)?;
        // Only a mirror takes snapshots of replicas, and a released volume has none.
        let has_mirror = volume.replication.as_ref().is_some_and(|replication| !replication.is_lost());
        if let Some(snapshot) = self.state.data.snapshots_to_take(volume).next().filter(|_| has_mirror) {
            return Err(Refusal::BeingSnapshotted { volume: name.clone(), snapshot: snapshot.name.clone() });
        }
        let id = volume.id;
        self.release_data(id);
        Ok(Receipt::Volume { id })
    }

    /// Stops serving a detached volume, and frees its name.
    pub(super) fn release_data(&mut self, id: VolumeId) {
        self.touch_volume(id, |volume| {
            volume.uid = None;
            volume.spec.allowed_hosts = AllowedHosts::default();
            volume.attachments.secrets.clear();
            volume.lifecycle = Lifecycle::Released;
            volume.generation += 1;
            volume.dataset_mut().replicas.clear_target();
        });
        self.mark_desired_changed(id);
    }

    pub(super) fn confirm_deleted(
        &mut self,
        node: &NodeName,
        id: VolumeId,
        generation: u64,
    ) -> Result<Receipt, Refusal> {
        let is_confirmed = |dataset: &DatasetRef<'_>| match dataset.lifecycle {
            Lifecycle::Deleting(tombstone) => tombstone.node == *node && tombstone.generation == generation,
            _ => false,
        };
        if let Some(dataset) = self.state.data.dataset(id).filter(is_confirmed) {
            let receipt =
                if dataset.is_snapshot() { Receipt::Snapshot { id } } else { Receipt::Volume { id } };
            self.remove(id);
            return Ok(receipt);
        }
        match self.confirm_purged(node, id, generation) {
            Some(receipt) => Ok(receipt),
            None => self.confirm_forgotten(node, id, generation),
        }
    }
}

/// Returns true if a request to create a volume repeats the one that created this volume.
fn same_volume(present: &Volume, create: &CreateVolume) -> Result<(), Refusal> {
    if matches!(present.lifecycle, Lifecycle::Deleting(_)) {
        return Err(Refusal::BeingDeleted { volume: present.name.clone() });
    }
    if present.uid.is_none() || present.uid != create.uid {
        return Err(Refusal::NameTaken { name: present.name.to_string() });
    }
    let other = present.spec.size != create.spec.size || present.spec.source != create.spec.source;
    if other || (create.adopt && present.id != create.id) {
        return Err(Refusal::Different { volume: present.name.clone() });
    }
    Ok(())
}
