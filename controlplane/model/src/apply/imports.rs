//! Commands about imported snapshots.

use super::Applier;
use crate::admission::Displaced;
use crate::command::Receipt;
use crate::data::{Dataset, Import, ImportSnapshot, Snapshot};
use crate::ids::{Bytes, VolumeId};
use crate::nodes::{CommittedSpace, Demand, Placement};
use crate::refusal::Refusal;
use basalt_desired::VolumePolicy;
use basalt_ids::KeyId;

impl Applier<'_> {
    pub(super) fn import_snapshot(&mut self, command: &ImportSnapshot) -> Result<Receipt, Refusal> {
        let ImportSnapshot { name, uid, id, placement, request } = command.clone();
        if let Some(present) = self.state.snapshot_named(&name) {
            return same_import(present, command).map(|()| Receipt::Snapshot { id: present.id });
        }
        if self.is_taken(id) {
            return Err(Refusal::VolumeIdTaken { id });
        }
        let base = self.state.check_import(&request)?;
        let key = request.key.map(|_| base.and_then(|base| base.key).unwrap_or(KeyId(id.0)));
        let demand = request.demand(base);
        self.state.check_volume_quota(id, &request.spec, demand.size, base.map(|base| base.id))?;
        let base = base.filter(|base| base.replicas().is_held_in(&placement)).map(|base| base.id);
        self.state.check_consent(&request.spec, &placement)?;
        let mut displaced = Displaced::default();
        self.room_beside(base, &placement, demand, &mut displaced)?;

        self.displace(displaced);
        self.end_import_reservation(base);
        key.into_iter().for_each(|key| self.add_key(key, request.key));
        let data = if base.is_some() { Bytes(0) } else { request.data.min(request.size) };
        let policy = VolumePolicy { checksums: demand.checksums, ..request.spec.policy().for_snapshots() };
        let (block_size, group) = (Some(request.block_size), request.spec.replica_policy.group.clone());
        let snapshot = Snapshot {
            uid,
            size: request.size,
            key,
            import: Some(Import { base, block_size, data, reserved: Some(demand), group }),
            policy,
            account: request.spec.account(),
            epoch: self.state.issue_epoch(),
            ..Snapshot::new(id, name, request.volume, placement, self.command.issued_at, self.revision)
        };
        self.insert(Dataset::Snapshot(Box::new(snapshot)));
        Ok(Receipt::Snapshot { id })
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
        let source = source.and_then(|id| self.state.snapshots().get(&id));
        let Some(source) = source.filter(|source| !source.reserved_for(demand).is_zero()) else {
            return self.state.make_room(placement, demand, CommittedSpace::default(), displaced);
        };
        if source.reserved_for(demand) < demand.size || (demand.checksums && !source.policy.checksums) {
            return self.state.make_room(placement, demand, source.reserved(), displaced);
        }
        self.state.usable(placement)?;
        self.state.check_disks_match(placement)?;
        Ok(self.state.pools().claim_of(placement, demand))
    }

    /// Ends the reservation of a snapshot, if it is an import.
    pub(super) fn end_import_reservation(&mut self, id: Option<VolumeId>) {
        if let Some(id) = id.filter(|id| self.state.snapshots().get(id).is_some_and(|it| it.import.is_some()))
        {
            self.touch_snapshot(id, |snapshot| {
                snapshot.import.iter_mut().for_each(|import| import.reserved = None);
            });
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
