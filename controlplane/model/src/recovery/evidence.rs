//! Evidence: all that nodes and objects say about one volume or snapshot.

use super::{Inventories, Object, Request};
use crate::ids::{InvalidName, NodeName, PoolName, VolumeId};
use crate::provenance::{Facts, Role};
use basalt_desired::{
    Content, DesiredNode, DesiredReplica, DesiredReplication, DesiredVolume, FoundCopy, FoundKind,
    FoundReplica, Reservation,
};
use basalt_ids::{Generation, ReplicaId, Revision, SetVersion, WrappedKey};
use std::collections::{BTreeMap, BTreeSet};

/// Evidence about one id.
pub(super) struct Evidence<'a> {
    pub(super) id: VolumeId,
    pub(super) object: Option<&'a Object>,
    /// Newest desired state of the volume. Each desired state is a view of the whole state at its revision.
    pub(super) order: Option<&'a DesiredVolume>,
    pub(super) ordered_at: Revision,
    /// Nodes that have a replica, or should have one.
    pub(super) places: BTreeMap<NodeName, Place<'a>>,
    pub(super) reservation: Option<&'a Reservation>,
    /// Newest provenance in the desired state or on the disks.
    pub(super) facts: Option<Facts>,
    /// Generation of the last adoption, by that provenance.
    pub(super) adopted: u64,
    /// Highest generation at which it was in use.
    used: Option<Generation>,
    /// Highest generation at which it was deleted.
    deleted: Option<Generation>,
}

/// Evidence about one node's replica.
#[derive(Default)]
pub(super) struct Place<'a> {
    /// `None` if only other nodes mention the replica.
    pub(super) pool: Option<PoolName>,
    pub(super) found: Option<&'a FoundCopy>,
    /// Entry in the newest desired state.
    pub(super) listed: Option<&'a DesiredReplica>,
}

struct Gathered<'a>(BTreeMap<VolumeId, Evidence<'a>>);

/// Sorts inventories and objects by id.
pub(super) fn gather<'a>(
    inventories: &'a Inventories,
    request: &'a Request,
) -> Result<Vec<Evidence<'a>>, InvalidName> {
    let mut all = Gathered(BTreeMap::new());
    for (id, object) in request.objects.iter().flatten() {
        all.of(*id).object = Some(object);
    }
    for (node, inventory) in inventories {
        if let Some(orders) = &inventory.orders {
            all.add_orders(node, orders)?;
        }
        for (pool, found) in &inventory.pools {
            for copy in found.iter().flat_map(|found| &found.copies) {
                let evidence = all.of(copy.id);
                evidence.note(copy.generation, copy.deleted);
                let place = Place { pool: Some(PoolName::new(pool)?), found: Some(copy), listed: None };
                evidence.places.insert(node.clone(), place);
            }
        }
    }
    for evidence in all.0.values_mut() {
        evidence.read_provenance();
        for listed in evidence.ordered_replicas().into_iter().flat_map(|ordered| &ordered.replicas) {
            evidence.places.entry(NodeName::new(&listed.node)?).or_default().listed = Some(listed);
        }
    }
    all.follow_reverts();
    Ok(all.0.into_values().collect())
}

impl<'a> Gathered<'a> {
    fn of(&mut self, id: VolumeId) -> &mut Evidence<'a> {
        let (object, order, ordered_at, places, reservation, facts, adopted, used, deleted) =
            Default::default();
        self.0.entry(id).or_insert(Evidence {
            id,
            object,
            order,
            ordered_at,
            places,
            reservation,
            facts,
            adopted,
            used,
            deleted,
        })
    }

    /// Moves each object whose status names former content to the content that has replaced it.
    fn follow_reverts(&mut self) {
        let present = self.0.values().filter(|it| it.object.is_none() && it.role() == Some(Role::Active));
        let earlier =
            present.filter_map(|it| Some((it.id, it.facts.as_ref()?.reverts.as_ref()?.earlier.clone())));
        for (id, earlier) in Vec::from_iter(earlier) {
            let object = earlier.iter().find_map(|earlier| {
                self.0.get_mut(earlier).filter(|it| it.role() == Some(Role::Former))?.object.take()
            });
            self.of(id).object = object;
        }
    }

    fn add_orders(&mut self, node: &NodeName, orders: &'a DesiredNode) -> Result<(), InvalidName> {
        for order in &orders.volumes {
            let evidence = self.of(order.id);
            evidence.note(order.generation, false);
            evidence.places.entry(node.clone()).or_default().pool = Some(PoolName::new(&order.pool)?);
            if orders.revision >= evidence.ordered_at {
                (evidence.order, evidence.ordered_at) = (Some(order), orders.revision);
            }
        }
        for tombstone in &orders.tombstones {
            self.of(tombstone.volume).note(tombstone.generation, tombstone.replica.is_none());
        }
        orders.trash.iter().for_each(|order| self.of(order.volume).note(order.generation, true));
        for (id, reservation) in orders.reservations.iter().flatten() {
            let known = &mut self.of(*id).reservation;
            *known = known.iter().copied().chain([reservation]).max_by_key(|one| (one.life, one.number));
        }
        Ok(())
    }
}

impl<'a> Evidence<'a> {
    fn note(&mut self, generation: Generation, deleted: bool) {
        let highest = if deleted { &mut self.deleted } else { &mut self.used };
        *highest = Some(generation).max(*highest);
    }

    /// Chooses the newest provenance. A desired state with an older one is from a restored control plane, and
    /// does not count.
    fn read_provenance(&mut self) {
        let stored = self.copies().filter_map(|copy| Some((copy.provenance.as_ref()?, copy.generation)));
        let stored =
            stored.max_by_key(|(it, generation)| (it.adopted, it.reverts, *generation)).map(|(it, _)| it);
        self.order.take_if(|order| stored.is_some_and(|it| it.is_ahead_of(order.provenance.as_ref())));
        let newest = self.order.and_then(|order| order.provenance.as_ref()).or(stored);
        (self.facts, self.adopted) = (Facts::of(newest), newest.map_or(0, |it| it.adopted));
    }

    pub(super) fn role(&self) -> Option<Role> {
        Some(self.facts.as_ref()?.role)
    }

    /// Generation that no node refuses.
    pub(super) fn generation(&self) -> u64 {
        self.used.max(self.deleted).map_or(0, |generation| generation.0).saturating_add(1)
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.deleted > self.used
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = &'a FoundCopy> {
        self.places.values().filter_map(|place| place.found)
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &'a FoundReplica> {
        self.copies().filter_map(|copy| copy.replica.as_ref())
    }

    pub(super) fn ordered_replicas(&self) -> Option<&'a DesiredReplication> {
        self.order?.replication.as_ref()
    }

    pub(super) fn name(&self) -> Option<&'a String> {
        let found = || self.copies().max_by_key(|copy| copy.generation).map(|copy| &copy.name);
        self.order.map(|order| &order.name).or(self.object.map(|object| &object.name)).or_else(found)
    }

    /// Newest wrap of the key of encrypted data. The disks say which key that is, if any has the data.
    pub(super) fn key(&self) -> Option<&'a WrappedKey> {
        let stored = self.copies().filter_map(|copy| copy.key.as_ref()).max_by_key(|key| key.version);
        let ordered = self.order.and_then(|order| order.key.as_ref());
        let ordered = ordered.filter(|ordered| stored.is_none_or(|stored| stored.check == ordered.check));
        stored.into_iter().chain(ordered).max_by_key(|key| key.version)
    }

    pub(super) fn size(&self) -> u64 {
        self.copies().map(|copy| copy.size).chain(self.order.map(|order| order.size)).max().unwrap_or(0)
    }

    /// Volume of a snapshot, unless only copied snapshots without a provenance are left.
    pub(super) fn source(&self) -> Option<VolumeId> {
        if let Some(Content::SnapshotOf(source)) = self.order.map(|order| order.content) {
            return Some(source);
        }
        let taken_of = |copy: &FoundCopy| {
            if let FoundKind::SnapshotOf(source) = copy.kind { Some(source) } else { None }
        };
        self.copies().find_map(taken_of).or_else(|| Some(self.facts.as_ref()?.taken?.0))
    }

    /// True for a snapshot that pools may delete, so that its absence is no loss.
    pub(super) fn is_expendable(&self) -> bool {
        self.order.is_some_and(|order| order.expendable)
    }

    pub(super) fn is_import(&self) -> bool {
        self.order.is_some_and(|order| matches!(order.content, Content::Imported { .. }))
    }

    pub(super) fn is_snapshot(&self) -> bool {
        self.is_import()
            || self.source().is_some()
            || self.copies().any(|copy| copy.kind == FoundKind::CopiedSnapshot)
            || self.object.is_some_and(|object| object.snapshot_of.is_some())
    }

    /// Set of the highest version in any desired state or member record.
    pub(super) fn newest_set(&self) -> (SetVersion, BTreeSet<ReplicaId>) {
        let ordered = self.ordered_replicas().map(|ordered| {
            let members = ordered.replicas.iter().filter(|replica| replica.role.is_member());
            (ordered.set_version, members.map(|member| member.id).collect())
        });
        let stored = self.replicas().map(|replica| (replica.version, replica.members.clone()));
        stored.chain(ordered).max_by_key(|(version, _)| *version).unwrap_or_default()
    }
}

impl Place<'_> {
    /// Id of the replica on this node. A later one has a higher id.
    pub(super) fn replica(&self) -> Option<ReplicaId> {
        self.found.and_then(|copy| Some(copy.replica.as_ref()?.id)).max(self.listed.map(|listed| listed.id))
    }

    /// Finding in words.
    pub(super) fn describe(&self) -> String {
        match self.found.map(|copy| &copy.replica) {
            None => "not found".to_owned(),
            Some(None) => "found".to_owned(),
            Some(Some(FoundReplica { id, members, .. })) if members.is_empty() => {
                format!("replica {id}, no member record")
            }
            Some(Some(FoundReplica { id, version, members, .. })) => {
                let members: Vec<u32> = members.iter().map(|member| member.0).collect();
                format!("replica {id}, set {members:?} of version {version}")
            }
        }
    }
}
