//! Volumes and snapshots of a recovered state.

use super::{Item, Recovery, RecoveryOutcome};
use crate::data::merge::{Evidence, Place, Role};
use crate::data::{
    Attachment, Attachments, Dataset, Import, Lifecycle, LinkKey, Links, Need, ReclaimPolicy, Replica,
    Replication, Snapshot, Stage, Volume, VolumeIdentity, VolumeSpec, VolumeState,
};
use crate::ids::{
    Bytes, Epoch, HostId, HostNqn, InvalidName, NodeName, ObjectUid, PoolName, Revision, SnapshotName,
    VolumeName,
};
use crate::keys::{Key, KeyStage};
use crate::nodes::Placement;
use crate::trash::Retention;
use basalt_clock::planted;
use basalt_desired::{Content, FoundCopy, FoundKind, Provision, ReplicaRole, Reservation, VolumePolicy};
use basalt_ids::{ReplicaId, WrappedKey};

/// Name of a pool or volume that no evidence names.
const UNKNOWN: &str = "unknown";
/// Owner of data that no object records. `kubectl basalt adopt` needs one.
const NO_OBJECT: &str = "recovered";

/// Replicas of a volume or snapshot.
struct Copies {
    placement: Placement,
    replication: Option<Replication>,
    /// True if the data was there once, so that it must never be created again.
    existed: bool,
    verdict: RecoveryOutcome,
}

impl Recovery<'_> {
    /// Adds a volume or snapshot to the state and to the plan.
    pub(super) fn add(&mut self, evidence: &Evidence<'_>, key: LinkKey) -> Result<(), InvalidName> {
        let Some(name) = evidence.name() else { return Ok(()) };
        if evidence.order.is_some_and(|order| order.gives_way()) && evidence.copies().next().is_none() {
            return Ok(());
        }
        let (id, snapshot) = (evidence.id, evidence.is_snapshot());
        let verdict = match self.copies(evidence, key)? {
            None => RecoveryOutcome::NotFound,
            Some(copies) => {
                let verdict = copies.verdict;
                let data = match snapshot {
                    true => Dataset::Snapshot(Box::new(self.snapshot(evidence, name.parse()?, copies)?)),
                    false => Dataset::Volume(Box::new(self.volume(evidence, name.parse()?, copies)?)),
                };
                evidence.key().into_iter().for_each(|wrapped| self.add_key(wrapped));
                self.insert(evidence, data).unwrap_or(verdict)
            }
        };
        let has_directory = |node| self.inventories.get(node).is_some_and(|found| found.orders.is_some());
        let is_forgotten = !snapshot && !evidence.is_deleted() && !evidence.places.keys().any(has_directory);
        let warning = if is_forgotten { "; any reservation is lost" } else { "" };
        let copies =
            evidence.places.iter().map(|(node, place)| (node.clone(), place.describe() + warning)).collect();
        self.plan.items.push(Item { id, name: name.clone(), snapshot, verdict, copies });
        Ok(())
    }

    /// Lists a key with the newest wrap of its family. A rotation may have been under way, so the older
    /// wrapping keys are retired again.
    fn add_key(&mut self, wrapped: &WrappedKey) {
        if self.state.keys().get(&wrapped.id).is_none_or(|known| known.version() < wrapped.version) {
            let stage = if wrapped.version > 1 { KeyStage::Retiring } else { KeyStage::Ready };
            let key = Key {
                wrapped: Some(wrapped.clone()),
                stage,
                created_at: self.now,
                wrapped_at: self.state.revision,
                imported: None,
            };
            self.state.keys.insert(wrapped.id, key);
        }
    }

    /// Returns the verdict for data that is not in use.
    fn insert(&mut self, evidence: &Evidence<'_>, data: Dataset) -> Option<RecoveryOutcome> {
        let (state, id) = (&mut self.state, evidence.id);
        if evidence.is_deleted() {
            // The promised retention time is unknown, so the entry is purged only when its space is needed.
            state.trash.put(data, state.revision, self.now, Retention::MAX);
            return Some(RecoveryOutcome::Deleted);
        }
        let is_released = *data.get().lifecycle == Lifecycle::Released;
        if data.get().is_snapshot() {
            state.data.set_expendable(id, evidence.is_expendable());
        } else if evidence.voids(evidence.reservation.unwrap_or(&Reservation::default())) {
            // The empty reservation is the state's only record of the adoption.
            state.data.reset_reservation(id, evidence.adopted);
        } else if let Some(stored) = evidence.reservation {
            state.data.set_reservation(id, stored.clone());
        }
        state.data.insert(data);
        is_released.then_some(RecoveryOutcome::Released)
    }

    fn copies(&self, evidence: &Evidence<'_>, key: LinkKey) -> Result<Option<Copies>, InvalidName> {
        // A snapshot that was copied from a holder is certainly the committed one.
        let rank =
            |place: &Place<'_>| place.found.map(|copy| (copy.kind == FoundKind::CopiedSnapshot, copy.epoch));
        let Some((node, best)) = evidence.places.iter().max_by_key(|(_, place)| rank(place)) else {
            return Ok(None);
        };
        let placement = self.placement(node, best)?;
        if evidence.places.values().any(|place| place.replica().is_some()) {
            let mut copies = self.replicas(evidence, placement, key)?;
            self.add_moved(evidence, &mut copies)?;
            return Ok(Some(copies));
        }
        if evidence.is_snapshot() && evidence.copies().count() > 1 {
            return self.holders(evidence, placement, key).map(Some);
        }
        // A pool that cannot be read may hold the data: then the desired state stays as it was.
        let expected = evidence.order.is_some_and(|order| order.provision == Provision::Expect);
        let verdict = if expected && best.found.is_none() {
            RecoveryOutcome::DataMissing
        } else {
            RecoveryOutcome::Recovered
        };
        Ok(Some(Copies { placement, replication: None, existed: expected || best.found.is_some(), verdict }))
    }

    /// Lists all complete copies of a snapshot as in sync. The desired state of a restored control plane does
    /// not know where they have moved.
    fn add_moved(&self, evidence: &Evidence<'_>, copies: &mut Copies) -> Result<(), InvalidName> {
        let Some(replication) = &mut copies.replication else { return Ok(()) };
        // Copies in a pool's trash count only if no other is committed, as after a forgotten deletion.
        let mut committed =
            evidence.places.keys().filter_map(|node| evidence.committed_copy(replication, node));
        let is_trashed = committed.all(|copy| copy.deleted);
        let is_complete =
            |copy: &FoundCopy| copy.kind == FoundKind::CopiedSnapshot && copy.deleted == is_trashed;
        for (node, place) in evidence.places.iter().filter(|(_, place)| place.found.is_some_and(is_complete))
        {
            self.list_copy(evidence, replication, self.placement(node, place)?, true);
            if replication.on(node).is_some() {
                (copies.existed, copies.verdict) = (true, RecoveryOutcome::Recovered);
            }
        }
        Ok(())
    }

    /// Lists the remaining copies of a snapshot as out of sync, as far as there is room. The scheduler then
    /// reuses or deletes them. No deletion or purge would reach an unlisted copy. Without a committed copy
    /// they are left alone, because one of them may be the only content.
    fn add_surplus(&self, evidence: &Evidence<'_>, copies: &mut Copies) -> Result<(), InvalidName> {
        let Some(replication) = &mut copies.replication else { return Ok(()) };
        if evidence.places.keys().all(|node| evidence.committed_copy(replication, node).is_none()) {
            return Ok(());
        }
        for (node, place) in evidence.places.iter().filter(|(_, place)| place.found.is_some()) {
            self.list_copy(evidence, replication, self.placement(node, place)?, false);
        }
        Ok(())
    }

    /// Lists a copy of a snapshot if there is room. A committed copy is in sync, and may displace another.
    fn list_copy(&self, evidence: &Evidence<'_>, set: &mut Replication, at: Placement, is_committed: bool) {
        let (node, has_room) = (at.node.clone(), set.replicas.len() < ReplicaId::PER_VOLUME_MAX);
        if set.on(&node).is_none() && (has_room || (is_committed && self.make_room(evidence, set))) {
            set.add(at, ReplicaRole::OutOfSync);
        }
        if let Some(copy) = set.replicas.iter_mut().find(|copy| is_committed && *copy.node() == node) {
            (copy.role, copy.internal.provisioned) = (ReplicaRole::InSync, true);
        }
    }

    /// Frees a slot in a snapshot's set. Only a replica whose copy is uncommitted or deleted may be removed,
    /// and one whose node is known to have no data goes first. Returns false if no replica may be removed.
    fn make_room(&self, evidence: &Evidence<'_>, replication: &mut Replication) -> bool {
        let worth = |entry: &Replica| {
            let node = entry.node();
            let committed = evidence.committed_copy(replication, node);
            let is_found = evidence.places.get(node).is_some_and(|place| place.found.is_some());
            let may_exist = is_found || self.unread.contains(node);
            let worth = (committed.is_some(), may_exist, entry.role.is_member(), entry.id);
            committed.is_none_or(|copy| copy.deleted).then_some(worth)
        };
        let least = replication.replicas.iter().filter_map(worth).min().map(|(.., id)| id);
        !replication.remove(|entry| Some(entry.id) == least).is_empty()
    }

    /// Replicas of a snapshot that no desired state lists. One that was taken on its node may be left from an
    /// aborted attempt, so it is copied again, unless it is the `best`.
    fn holders(&self, evidence: &Evidence<'_>, best: Placement, key: LinkKey) -> Result<Copies, InvalidName> {
        let source = evidence.source().and_then(|source| self.state.data.replication(source));
        let links = source.map_or(Links::fresh(key), |source| source.internal.links);
        let smallest = || evidence.copies().filter_map(|copy| copy.block_size).min();
        let block_size = source.and_then(|source| source.block_size).or_else(smallest);
        let mut replication = Replication::new(links, Stage::Running, evidence.size(), block_size);
        replication.add(best.clone(), ReplicaRole::InSync).internal.provisioned = true;
        for (node, place) in evidence.places.iter().filter(|(node, _)| **node != best.node) {
            // A copy in its pool's trash is surplus, and does not raise the number to keep.
            if let Some(copy) = place.found.filter(|copy| evidence.is_deleted() || !copy.deleted) {
                let is_committed = copy.kind == FoundKind::CopiedSnapshot;
                self.list_copy(evidence, &mut replication, self.placement(node, place)?, is_committed);
            }
        }
        let (replication, verdict) = (Some(replication), RecoveryOutcome::Recovered);
        Ok(Copies { placement: best, replication, existed: true, verdict })
    }

    fn replicas(
        &self,
        evidence: &Evidence<'_>,
        placement: Placement,
        key: LinkKey,
    ) -> Result<Copies, InvalidName> {
        let (ordered, is_snapshot) = (evidence.ordered_replicas(), evidence.is_snapshot());
        let (version, members) = evidence.newest_set();
        let mut places: Vec<_> = evidence
            .places
            .iter()
            .filter_map(|(node, place)| Some((place.replica()?, node, place)))
            .collect();
        places.sort_by_key(|(id, _, place)| (!members.contains(id), place.listed.is_none()));
        places.truncate(ReplicaId::PER_VOLUME_MAX);
        places.sort_by_key(|(id, ..)| *id);
        let known = || places.iter().filter(|(id, ..)| members.contains(id));
        let sizes: Vec<u64> = known().filter_map(|(.., place)| Some(place.found?.size)).collect();
        let served = sizes.iter().copied().min().max(ordered.map(|ordered| ordered.served_size));
        let block_size = evidence.replicas().map(|replica| replica.block_size).next();
        let block_size = ordered.and_then(|ordered| ordered.block_size).or(block_size);
        let existed = match is_snapshot {
            true => !members.is_empty(),
            false => block_size.is_some() || ordered.is_some_and(|ordered| ordered.target.is_some()),
        };
        let kept = ordered.map(|ordered| Links { key: ordered.key, authenticated: ordered.authenticated });
        let links = kept.unwrap_or(Links::fresh(key));
        let stage = if is_snapshot { Stage::Running } else { Stage::Verifying };
        let mut replication =
            Replication::new(links, stage, served.map_or(evidence.size(), Bytes), block_size);
        // Without a desired state, it is unknown whether hosts flush.
        replication.internal.write_through = ordered.is_none_or(|ordered| ordered.write_through);
        // The state cannot list a member on an unknown node. Below its version, the verification finds it in
        // the member records.
        replication.set_version.0 = version.0.saturating_sub((known().count() < members.len()).into());
        let all_listed = places.iter().all(|(.., place)| place.listed.is_some());
        for (id, node, place) in &places {
            let role = if members.contains(id) { ReplicaRole::InSync } else { ReplicaRole::OutOfSync };
            replication.internal.last_id = id.0.saturating_sub(1);
            let internal = &mut replication.add(self.placement(node, place)?, role).internal;
            internal.provisioned = (existed && role.is_member()) || (!is_snapshot && place.found.is_some());
            internal.slot = place.listed.filter(|_| all_listed).map_or(internal.slot, |listed| listed.slot);
        }
        // A replica joins by the request of a member, whose desired state lists it. No other disk need have
        // noted the join.
        let has_orders = |node| self.inventories.get(node).is_some_and(|found| found.orders.is_some());
        let may_be_unlisted = existed && !is_snapshot && known().any(|(_, node, _)| !has_orders(*node));
        let unlisted = self.unread.iter().find(|node| may_be_unlisted && replication.on(node).is_none());
        replication.internal.unread = unlisted.cloned();
        let is_unread =
            places.iter().any(|(_, node, place)| place.found.is_none() && self.unread.contains(node));
        let is_whole = !is_unread
            && unlisted.is_none()
            && sizes.len() == members.len()
            && evidence.replicas().all(|replica| !replica.damaged);
        let is_found = |it: &Replica| evidence.places.get(it.node()).is_some_and(|at| at.found.is_some());
        let has_data = replication.suffices(Need::Keep, is_found);
        let verdict = match () {
            () if !existed || (has_data && (is_snapshot || is_whole)) => RecoveryOutcome::Recovered,
            () if is_snapshot || evidence.copies().next().is_none() => RecoveryOutcome::DataMissing,
            () => RecoveryOutcome::NeedsChoice,
        };
        Ok(Copies { placement, replication: Some(replication), existed, verdict })
    }

    fn placement(&self, node: &NodeName, place: &Place<'_>) -> Result<Placement, InvalidName> {
        let first = || self.state.nodes.get(node)?.spec.pools.keys().next().cloned();
        let pool = place.pool.clone().or_else(first).map_or_else(|| PoolName::new(UNKNOWN), Ok)?;
        Ok(Placement { node: node.clone(), pool })
    }

    fn owner(
        &self,
        evidence: &Evidence<'_>,
        in_use: bool,
    ) -> Result<(Lifecycle, Option<ObjectUid>), InvalidName> {
        Ok(match (in_use, evidence.object) {
            (false, _) => (Lifecycle::Released, None),
            (true, Some(object)) => (Lifecycle::Active, Some(object.uid.clone())),
            (true, None) => {
                (Lifecycle::Active, self.request.objects.as_ref().map(|_| NO_OBJECT.parse()).transpose()?)
            }
        })
    }

    fn volume(
        &self,
        evidence: &Evidence<'_>,
        name: VolumeName,
        copies: Copies,
    ) -> Result<Volume, InvalidName> {
        let served = evidence.order.map_or(evidence.object.is_some(), |order| order.serve)
            && evidence.role() != Some(Role::Former);
        let in_use = served && !evidence.is_deleted() && self.state.volume_named(&name).is_none();
        let (lifecycle, uid) = self.owner(evidence, in_use)?;
        let (spec, size) = (spec_of(evidence, &copies)?, evidence.size());
        Ok(Volume {
            id: evidence.id,
            name,
            uid,
            size,
            // Sizes are multiples of every unit of allocation.
            footprint: if spec.thin { Bytes(0) } else { size },
            spec,
            identity: VolumeIdentity::of(evidence.id),
            placement: copies.placement,
            replication: copies.replication,
            key: evidence.key().map(|key| key.id),
            restored_from: match evidence.order.map(|order| order.content) {
                Some(Content::RestoredFrom(snapshot)) => Some(snapshot),
                _ => None,
            },
            epoch: Epoch::default(),
            generation: evidence.generation_after(0),
            lifecycle,
            state: VolumeState::Creating,
            observed: None,
            provisioned: copies.existed,
            attachments: if in_use { attachments(evidence)? } else { Attachments::default() },
            blank: false,
            node_problem: None,
            claim_record: None,
            reverts: evidence.reverts().cloned(),
            scrub_request: evidence.order.and_then(|order| order.policy.scrub_request),
            integrity: None,
            created_at: self.now,
            created: self.state.revision,
            modified: self.state.revision,
            sockets: Default::default(),
        })
    }

    fn snapshot(
        &self,
        evidence: &Evidence<'_>,
        mut name: SnapshotName,
        mut copies: Copies,
    ) -> Result<Snapshot, InvalidName> {
        let named = evidence.object.and_then(|object| VolumeName::new(object.snapshot_of.as_ref()?).ok());
        let source = evidence.source().or_else(|| Some(self.state.volume_named(named.as_ref()?)?.id));
        let volume = source.and_then(|source| self.state.volumes().get(&source));
        let facts = evidence.facts.as_ref();
        let named = named.or_else(|| facts?.volume.clone());
        let block_size = facts.and_then(|facts| facts.block_size);
        let is_unfinished = evidence.is_import() && !copies.existed;
        let is_internal = Snapshot::is_internal_owner(evidence.stored_owner());
        // The base of an unfinished import is unknown, and a restored control plane may have used a name
        // again. The operator deletes what has another name than it gave.
        if is_internal && (is_unfinished || self.state.snapshot_named(&name).is_some()) {
            name = format!("surplus-{}", evidence.id).parse()?;
        }
        // Only its provenance tells a released snapshot from another, and names the owner of an import.
        let is_ordered = evidence.order.is_some() && !evidence.is_import();
        let is_active = evidence.is_active(is_ordered);
        let wanted = evidence.object.is_some() || (is_active && (is_internal || !is_unfinished));
        let in_use = wanted && self.state.snapshot_named(&name).is_none();
        let (lifecycle, uid) = self.owner(evidence, in_use)?;
        let uid = evidence.stored_owner().filter(|_| in_use && evidence.object.is_none()).cloned().or(uid);
        let taken = facts.and_then(|facts| facts.taken).filter(|_| !planted!("mixed-snapshots-dated-now"));
        let taken_at = taken.map_or(self.now, |(_, time)| time);
        let (size, count) = (evidence.size(), copies.count());
        copies.replication.iter_mut().for_each(|replication| replication.internal.copies = count);
        self.add_surplus(evidence, &mut copies)?;
        // The desired state of a volume lists its snapshots, the oldest first. Their epochs were issued in
        // that sequence too.
        let created =
            evidence.copies().map(|copy| Revision(copy.epoch.counter)).fold(self.state.revision, Ord::min);
        let of = volume.map(|volume| volume.name.clone()).or(named).map_or_else(|| UNKNOWN.parse(), Ok)?;
        Ok(Snapshot {
            uid,
            source: source.unwrap_or(evidence.id),
            size,
            footprint: if volume.is_some_and(|volume| !volume.spec.thin) { size } else { Bytes(0) },
            replication: copies.replication,
            key: evidence.key().map(|key| key.id),
            generation: evidence.generation_after(0),
            lifecycle,
            import: (is_unfinished || block_size.is_some())
                .then(|| Import { block_size, ..Import::default() }),
            taken_at: copies.existed.then_some(taken_at),
            policy: snapshot_policy(evidence, volume),
            created,
            ..Snapshot::new(evidence.id, name, of, copies.placement, taken_at, self.state.revision)
        })
    }
}

impl Copies {
    /// Number of replicas to keep, if no object says.
    fn count(&self) -> u8 {
        let count = self.replication.as_ref().map_or(1, |replication| replication.replicas.len());
        u8::try_from(count).unwrap_or(u8::MAX).min(Replication::COUNT_MAX)
    }
}

/// Specification that matches the volume as it is. The operator then requests the rest of its object's
/// specification, and the usual checks apply.
fn spec_of(evidence: &Evidence<'_>, copies: &Copies) -> Result<VolumeSpec, InvalidName> {
    let size = evidence.size();
    let mut spec = evidence.object.and_then(|object| object.spec.clone()).unwrap_or(VolumeSpec {
        size,
        replicas: copies.count(),
        reclaim: ReclaimPolicy::Retain,
        ..VolumeSpec::default()
    });
    if spec.replicas == VolumeSpec::REPLICAS_UNSTATED {
        (spec.replicas, spec.replicas_rise) = (copies.count(), true);
    }
    spec.size = spec.size.min(size);
    spec.encrypted = evidence.key().is_some();
    // A copy may have checksums only because a relative has, so an object that refuses them is believed.
    let has_checksums =
        spec.settings.checksums != Some(false) && evidence.copies().any(|copy| copy.checksums);
    spec.settings.checksums = has_checksums.then_some(true);
    spec.thin = evidence.copies().any(|copy| copy.kind == FoundKind::Thin);
    if let Some(order) = evidence.order {
        spec = spec.with_policy(order.policy.clone());
        spec.thin = order.thin;
        spec.allowed_hosts.0 = match &order.allowed_hosts {
            basalt_desired::AllowedHosts::Any => [HostNqn::new("*")?].into(),
            basalt_desired::AllowedHosts::Listed(hosts) => {
                hosts.iter().map(HostNqn::new).collect::<Result<_, _>>()?
            }
        };
    }
    Ok(spec)
}

/// Policy of a snapshot: that of its newest desired state, or else that of its volume or its copies.
fn snapshot_policy(evidence: &Evidence<'_>, volume: Option<&Volume>) -> VolumePolicy {
    let known =
        evidence.order.map(|order| order.policy.clone()).or_else(|| volume.map(Volume::snapshot_policy));
    let checksums = evidence.copies().any(|copy| copy.checksums);
    known.unwrap_or(VolumePolicy { checksums, ..VolumePolicy::default() })
}

/// Attachments of the newest desired state, for the target to confirm. A host that no object lists is named
/// by its identifier.
fn attachments(evidence: &Evidence<'_>) -> Result<Attachments, InvalidName> {
    let mut attachments = Attachments::default();
    let Some(order) = evidence.order else { return Ok(attachments) };
    attachments.revision = order.attached.revision.map(Revision);
    attachments.secrets.clone_from(&order.attached.secrets);
    if !basalt_clock::planted!("failover-recovery-drops-logins") {
        attachments.logins.clone_from(&order.attached.logins);
    }
    for host in &order.attached.hosts {
        let (host_nqn, host_id) = (HostNqn::new(&host.nqn)?, HostId::from_bytes(host.id));
        let listed = evidence.object.and_then(|object| object.hosts.get(&host_nqn).cloned());
        let socket = host.nqn.strip_prefix(Attachment::SOCKET_NQN_PREFIX).and_then(|node| node.parse().ok());
        let vhost = socket.is_some();
        let node = socket.or(listed).map_or_else(|| NodeName::new(host_id.to_string()), Ok)?;
        attachments.attaching.insert(Attachment {
            node,
            host_nqn,
            host_id,
            read_only: host.read_only,
            vhost,
        });
    }
    Ok(attachments)
}
