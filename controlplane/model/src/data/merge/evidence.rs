//! Evidence: all that nodes and objects say about one volume or snapshot.

use super::provenance::{Facts, Role};
use crate::data::VolumeSpec;
use crate::ids::{Bytes, HostNqn, InvalidName, NodeName, ObjectUid, PoolName, VolumeId};
use basalt_desired::{
    Content, DesiredNode, DesiredReplica, DesiredReplication, DesiredVolume, FoundCopy, FoundKind,
    FoundReplica, Inventory, NewerCopy, Reservation,
};
use basalt_ids::{Generation, ReplicaId, Revision, WrappedKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::str::FromStr;

/// Evidence about one id: from all inventories in a recovery, or else from the report of one replica.
pub(crate) struct Evidence<'a> {
    pub(crate) id: VolumeId,
    pub(crate) object: Option<&'a Object>,
    /// Newest desired state of the volume. Each desired state is a view of the whole state at its revision.
    pub(crate) order: Option<&'a DesiredVolume>,
    pub(crate) ordered_at: Revision,
    /// Nodes that have a replica, or should have one.
    pub(crate) places: BTreeMap<NodeName, Place<'a>>,
    pub(crate) reservation: Option<&'a Reservation>,
    /// Newest provenance in the desired state or on the disks.
    pub(crate) facts: Option<Facts>,
    /// Generation of the last adoption, by that provenance.
    pub(crate) adopted: u64,
    /// Highest generation at which it was in use.
    pub(crate) used: Option<Generation>,
    /// Highest generation at which it was deleted.
    pub(super) deleted: Option<Generation>,
    reported: Option<&'a NewerCopy>,
}

/// Evidence about one node's replica.
#[derive(Default)]
pub(crate) struct Place<'a> {
    /// `None` if only other nodes mention the replica.
    pub(crate) pool: Option<PoolName>,
    pub(crate) found: Option<&'a FoundCopy>,
    /// Entry in the newest desired state.
    pub(crate) listed: Option<&'a DesiredReplica>,
}

/// Volume or Snapshot in Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Name of the object.
    pub name: String,
    /// Owner of its data.
    pub uid: ObjectUid,
    /// Specification of a volume.
    pub spec: Option<VolumeSpec>,
    /// Name of a snapshot's volume.
    pub snapshot_of: Option<String>,
    /// Nodes of the hosts that are attached, or may be.
    pub hosts: BTreeMap<HostNqn, NodeName>,
}

struct Gathered<'a>(BTreeMap<VolumeId, Evidence<'a>>);

impl<'a> Gathered<'a> {
    fn of(&mut self, id: VolumeId) -> &mut Evidence<'a> {
        self.0.entry(id).or_insert_with(|| Evidence::none(id))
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
                (evidence.order, evidence.ordered_at) = (Some(&**order), orders.revision);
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
    /// Sorts inventories and objects by id.
    pub(crate) fn gather(
        inventories: &'a BTreeMap<NodeName, Inventory>,
        objects: Option<&'a BTreeMap<VolumeId, Object>>,
    ) -> Result<Vec<Self>, InvalidName> {
        let mut all = Gathered(BTreeMap::new());
        for (id, object) in objects.into_iter().flatten() {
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

    /// Reads a node's report about a replica that is ahead of its desired state.
    pub(crate) fn reported(id: VolumeId, copy: &'a NewerCopy) -> Self {
        let provenance = copy.provenance.as_ref();
        let (facts, adopted) = (Facts::of(provenance), provenance.map_or(0, |it| it.adopted));
        Self { facts, adopted, used: Some(copy.generation), reported: Some(copy), ..Self::none(id) }
    }

    fn none(id: VolumeId) -> Self {
        let (object, order, ordered_at, places, reservation) = Default::default();
        let (facts, adopted, used, deleted, reported) = Default::default();
        Self { id, object, order, ordered_at, places, reservation, facts, adopted, used, deleted, reported }
    }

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

    pub(crate) fn role(&self) -> Option<Role> {
        Some(self.facts.as_ref()?.role)
    }

    pub(crate) fn copies(&self) -> impl Iterator<Item = &'a FoundCopy> {
        self.places.values().filter_map(|place| place.found)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &'a FoundReplica> {
        self.copies().filter_map(|copy| copy.replica.as_ref())
    }

    pub(crate) fn ordered_replicas(&self) -> Option<&'a DesiredReplication> {
        self.order?.replication.as_ref()
    }

    pub(crate) fn name(&self) -> Option<&'a String> {
        let found = || self.copies().max_by_key(|copy| copy.generation).map(|copy| &copy.name);
        let named = self.order.map(|order| &order.name).or(self.object.map(|object| &object.name));
        named.or_else(found).or(self.reported.map(|copy| &copy.name))
    }

    pub(crate) fn parsed_name<Name: FromStr>(&self) -> Option<Name> {
        self.name()?.parse().ok()
    }

    pub(crate) fn stored_owner(&self) -> Option<&ObjectUid> {
        self.facts.as_ref()?.uid.as_ref()
    }

    /// Newest wrap of the key of encrypted data. The disks say which key that is, if any has the data.
    pub(crate) fn key(&self) -> Option<&'a WrappedKey> {
        let stored = self.copies().filter_map(|copy| copy.key.as_ref()).max_by_key(|key| key.version);
        let ordered = self.order.and_then(|order| order.key.as_ref());
        let ordered = ordered.filter(|ordered| stored.is_none_or(|stored| stored.check == ordered.check));
        stored.into_iter().chain(ordered).max_by_key(|key| key.version)
    }

    pub(crate) fn size(&self) -> Bytes {
        let stored = self.copies().map(|copy| copy.size).chain(self.reported.map(|copy| copy.size));
        Bytes(stored.chain(self.order.map(|order| order.size)).max().unwrap_or(0))
    }

    /// Volume of a snapshot, unless only copied snapshots without a provenance are left.
    pub(crate) fn source(&self) -> Option<VolumeId> {
        if let Some(Content::SnapshotOf(source)) = self.order.map(|order| order.content) {
            return Some(source);
        }
        let taken_of = |copy: &FoundCopy| {
            if let FoundKind::SnapshotOf(source) = copy.kind { Some(source) } else { None }
        };
        self.copies().find_map(taken_of).or_else(|| Some(self.facts.as_ref()?.taken?.0))
    }

    /// True for a snapshot that pools may delete, so that its absence is no loss.
    pub(crate) fn is_expendable(&self) -> bool {
        self.order.is_some_and(|order| order.expendable)
    }

    pub(crate) fn is_import(&self) -> bool {
        self.order.is_some_and(|order| matches!(order.content, Content::Imported { .. }))
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.is_import()
            || self.source().is_some()
            || self.copies().any(|copy| copy.kind == FoundKind::CopiedSnapshot)
            || self.object.is_some_and(|object| object.snapshot_of.is_some())
    }
}

impl Place<'_> {
    /// Id of the replica on this node. A later one has a higher id.
    pub(crate) fn replica(&self) -> Option<ReplicaId> {
        self.found.and_then(|copy| Some(copy.replica.as_ref()?.id)).max(self.listed.map(|listed| listed.id))
    }

    /// Finding in words.
    pub(crate) fn describe(&self) -> String {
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
