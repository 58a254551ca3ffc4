//! Commands about imported snapshots.

use super::Context;
use super::expendable::Displaced;
use super::volumes::SIZE_MAX;
use crate::command::Receipt;
use crate::dataset::Dataset;
use crate::ids::{Bytes, VolumeId};
use crate::import::{Import, ImportRefusal, ImportRequest, ImportSnapshot};
use crate::key::{Key, KeyRefusal};
use crate::placement::{Demand, Placement};
use crate::refusal::Refusal;
use crate::snapshot::Snapshot;
use crate::space::CommittedSpace;
use crate::state::State;
use crate::volume::{Lifecycle, Volume};
use basalt_desired::VolumePolicy;
use basalt_ids::KeyId;

impl State {
    pub(super) fn import_snapshot(
        &mut self,
        context: &mut Context<'_>,
        command: &ImportSnapshot,
    ) -> Result<Receipt, Refusal> {
        let ImportSnapshot { name, uid, id, placement, request } = command.clone();
        if let Some(present) = self.snapshot_named(&name) {
            return same_import(present, command).map(|()| Receipt::Snapshot { id: present.id });
        }
        if self.is_taken(id) {
            return Err(Refusal::VolumeIdTaken { id });
        }
        let base = self.check_import(&request)?;
        let key = request.key.map(|_| base.and_then(|base| base.key).unwrap_or(KeyId(id.0)));
        let demand = request.demand(base);
        let base = base.filter(|base| base.replicas().is_held_in(&placement)).map(|base| base.id);
        self.check_consent(&request.spec, &placement)?;
        let mut displaced = Displaced::default();
        self.room_beside(base, &placement, demand, &mut displaced)?;

        self.displace(context, displaced);
        self.end_import_reservation(context, base);
        key.into_iter().for_each(|key| self.add_key(context, key, request.key));
        let data = if base.is_some() { Bytes(0) } else { request.data.min(request.size) };
        let policy = VolumePolicy { checksums: demand.checksums, ..request.spec.policy().for_snapshots() };
        let snapshot = Snapshot {
            uid,
            size: request.size,
            key,
            import: Some(Import { base, block_size: Some(request.block_size), data, reserved: Some(demand) }),
            policy,
            epoch: self.issue_epoch(),
            ..Snapshot::new(id, name, request.volume, placement, context.command.issued_at, context.revision)
        };
        self.insert(context, Dataset::Snapshot(Box::new(snapshot)));
        Ok(Receipt::Snapshot { id })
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
            let is_full = request.key.is_some() && self.keys.len() >= Key::COUNT_MAX;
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

    /// Claim of a demand in a pool of the snapshot `source`. Reserved space needs no second admission: the
    /// imported data may have made the pool nearly full.
    pub(super) fn room_beside(
        &self,
        source: Option<VolumeId>,
        placement: &Placement,
        demand: Demand,
        displaced: &mut Displaced,
    ) -> Result<CommittedSpace, Refusal> {
        let source = source.and_then(|id| self.snapshots.get(&id));
        let Some(source) = source.filter(|source| !source.reserved_for(demand).is_zero()) else {
            return self.make_room(placement, demand, CommittedSpace::default(), displaced);
        };
        if source.reserved_for(demand) < demand.size || (demand.checksums && !source.policy.checksums) {
            return self.make_room(placement, demand, source.reserved(), displaced);
        }
        self.usable(placement)?;
        self.check_disks_match(placement)?;
        Ok(self.claim_of(placement, demand))
    }

    /// Ends the reservation of a snapshot, if it is an import.
    pub(super) fn end_import_reservation(&mut self, context: &mut Context<'_>, id: Option<VolumeId>) {
        if let Some(id) = id.filter(|id| self.snapshots.get(id).is_some_and(|it| it.import.is_some())) {
            self.touch_snapshot(context, id, |snapshot| {
                snapshot.import.iter_mut().for_each(|import| import.reserved = None);
            });
        }
    }

    /// Refuses to delete the base of an unfinished import.
    pub(super) fn check_not_a_base(&self, base: &Snapshot) -> Result<(), Refusal> {
        let arriving = base.placements().filter_map(|at| self.index.arriving.get(at)).flatten();
        let builds_on_it = |other: &&Snapshot| {
            other.lifecycle == Lifecycle::Active
                && other.unfinished_import().is_some_and(|import| import.base == Some(base.id))
        };
        match arriving.filter_map(|id| self.snapshots.get(id)).find(builds_on_it) {
            Some(other) => Err(ImportRefusal::NeededBy(other.name.clone()).into()),
            None => Ok(()),
        }
    }
}

/// Checks that a request repeats the one that made this snapshot.
fn same_import(present: &Snapshot, command: &ImportSnapshot) -> Result<(), Refusal> {
    if present.is_going() {
        return Err(Refusal::SnapshotBeingDeleted { snapshot: present.name.clone() });
    }
    let is_ours = present.uid.is_some() && present.uid == command.uid;
    match is_ours && present.import.is_some() && present.size == command.request.size {
        true => Ok(()),
        false => Err(Refusal::NameTaken { name: present.name.to_string() }),
    }
}
