//! Commands from mutations: the leader decides identifiers, placement and sizes before it proposes.

mod import;
mod revert;

use crate::command::{Body, CreateMirror, CreateSnapshot, CreateVolume, FeatureLevel};
use crate::data::{
    Attachment, AttachmentChange, LinkKey, ReplicaRefusal, Snapshot, Volume, VolumeIdentity, VolumeSpec,
};
use crate::ids::{
    Bytes, MemberId, NodeName, ObjectUid, PoolName, SnapshotName, Timestamp, VolumeId, VolumeName,
};
use crate::mutation::Mutation;
use crate::nodes::{CommittedSpace, Demand, NoFit, Placement, Selector};
use crate::placement::{self, Arrivals, CopySize, Fit, Request, Service, Spread};
use crate::refusal::Refusal;
use crate::state::{Member, State};
use basalt_clock::Random;
use basalt_desired::{Login, LoginKey, Proof, ReplicaRole};
use basalt_ids::ReplicaId;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Command with everything decided.
#[derive(Debug)]
pub struct Composed {
    /// Body of the command.
    pub body: Body,
    /// Space that the command will take, by pool.
    pub reserved: Vec<(Placement, CommittedSpace)>,
}

impl From<Body> for Composed {
    fn from(body: Body) -> Self {
        Self { body, reserved: Vec::new() }
    }
}

impl State {
    /// Decides everything that a mutation leaves open. `me` is the member that composes, which may not be
    /// listed yet; `reserved` is the space of commands that are proposed and not applied yet.
    ///
    /// # Errors
    /// [`Refusal`] of a mutation that the state does not allow. Others are refused when the command is
    /// applied.
    pub fn compose(
        &self,
        me: &Member,
        reserved: &BTreeMap<Placement, CommittedSpace>,
        random: &mut dyn Random,
        mutation: &Mutation,
    ) -> Result<Composed, Refusal> {
        let body = match mutation.clone() {
            Mutation::PutNode { name, uid, spec } => Body::PutNode { name, uid, spec },
            Mutation::DeleteNode { name, uid } => Body::DeleteNode { name, uid },
            Mutation::UnbindNode { name } => Body::UnbindNode { name },
            Mutation::RenameNode { from, to } => Body::RenameNode { from, to },
            Mutation::AbandonNode { name } => Body::AbandonNode { name },
            Mutation::AbandonPool { node, pool } => Body::AbandonPool { node, pool },
            Mutation::CreateVolume { name, uid, adopt, spec } => {
                return create_volume(self, reserved, random, name, uid, adopt, spec);
            }
            Mutation::RevertVolume { name, uid, request } => {
                return revert::compose(self, reserved, random, name, uid, request);
            }
            Mutation::UpdateVolume { name, uid, change } => Body::UpdateVolume { name, uid, change },
            Mutation::SetAttachments { name, uid, mut change } => {
                add_socket_logins(self, random, &name, &mut change);
                Body::SetAttachments { name, uid, change }
            }
            Mutation::SetClaimRecord { name, uid, record } => {
                Body::SetClaimRecord { name, uid, record: crate::RecordedClaim::parse(record)? }
            }
            Mutation::DeleteVolume { name, uid, retention } => Body::DeleteVolume { name, uid, retention },
            Mutation::ReleaseVolume { name, uid } => Body::ReleaseVolume { name, uid },
            Mutation::CreateSnapshot { name, uid, volume, adopt } => {
                let id = adopt.unwrap_or_else(|| new_id(random));
                let (identity, adopt) = (VolumeIdentity::of(id), adopt.is_some());
                Body::CreateSnapshot(CreateSnapshot { name, uid, id, adopt, volume, identity })
            }
            Mutation::ImportSnapshot { name, uid, request } => {
                return import::compose(self, reserved, random, name, uid, request);
            }
            Mutation::DeleteSnapshot { name, uid } => Body::DeleteSnapshot { name, uid },
            Mutation::ReleaseSnapshot { name, uid } => Body::ReleaseSnapshot { name, uid },
            Mutation::MoveTarget { name, to } => {
                let to = to.map_or_else(|| successor(self, &name), Ok)?;
                Body::MoveTarget { name, to }
            }
            Mutation::AcceptLoss { name, node } => {
                let trash_ids = (0..ReplicaId::PER_VOLUME_MAX).map(|_| new_id(random)).collect();
                Body::AcceptLoss { name, node, trash_ids }
            }
            Mutation::SetCordon { node, cordon } => Body::SetCordon { node, cordon },
            Mutation::SetDrain { node, drain, active } => Body::SetDrain { node, drain, active },
            Mutation::SetRepairPolicy { policy } => Body::SetRepairPolicy { policy },
            Mutation::ScrubVolume { name } => Body::ScrubVolume { name },
            Mutation::Balance(request) => Body::Balance(request),
            Mutation::ChangeKey { id, change } => Body::ChangeKey { id, change },
            Mutation::RotateLinkKeys { name } => Body::RotateLinkKeys { name },
            Mutation::AddMember { id, peer_address, api_address } => {
                Body::PutMember(new_member(self, me, id, None, peer_address, api_address)?)
            }
            Mutation::ReplaceMember { old, new, peer_address, api_address } => {
                if !self.members().contains_key(&old) {
                    return Err(Refusal::NoSuchMember { member: old });
                }
                Body::PutMember(new_member(self, me, new, Some(old), peer_address, api_address)?)
            }
            Mutation::RemoveMember { id } => {
                if !self.members().contains_key(&id) && !self.is_retired(id) {
                    return Err(Refusal::NoSuchMember { member: id });
                }
                Body::RemoveMember { id }
            }
            Mutation::PurgeTrash { id } => Body::PurgeTrash { id },
            Mutation::SetRetention { retention } => Body::SetRetention { retention },
            Mutation::SetFeatureLevel { level } => Body::SetFeatureLevel { level },
        };
        self.level.allows(body.level())?;
        Ok(body.into())
    }

    /// Returns the next step in the rotation of the keys of one volume's sockets, if any is due
    /// (docs/internals/logins.md). The daemons of `silent` nodes would not hear of it.
    pub fn rotate_socket_keys(
        &self,
        now: Timestamp,
        silent: &BTreeSet<NodeName>,
        random: &mut dyn Random,
    ) -> Option<Body> {
        let mut volumes = self.data.volumes_with_sockets();
        volumes.find_map(|volume| {
            let all = &volume.attachments;
            let is_confirmed = volume.state.is_served()
                && volume.observed.as_ref().is_some_and(|seen| seen.attached_revision == all.revision);
            if !is_confirmed || silent.contains(&volume.placement.node) {
                return None;
            }
            let step = |socket: &Attachment| {
                // A clock that was set back counts as time that has passed.
                let login = all.login(socket).filter(|login| login.version.abs_diff(now.0) >= KEY_STEP_MS)?;
                Some((socket.host_nqn.to_string(), next_login(login, now, random)))
            };
            let logins: BTreeMap<_, _> =
                all.sockets().filter(|socket| !silent.contains(&socket.node)).filter_map(step).collect();
            (!logins.is_empty()).then(|| {
                // The version belongs to the volume's owner, whose next change must not be refused.
                let change = AttachmentChange::next(all.version, all.wanted());
                let change = AttachmentChange { version: all.version, logins, ..change };
                Body::SetAttachments { name: volume.name.clone(), uid: volume.uid.clone(), change }
            })
        })
    }

    /// Fills in an unstated count: that of the `existing` volume which the request names, or the default.
    pub(crate) fn fill_in_replicas(&self, spec: &mut VolumeSpec, existing: Option<&Volume>) {
        if spec.replicas == VolumeSpec::REPLICAS_UNSTATED {
            (spec.replicas, spec.replicas_rise) = match existing {
                Some(Volume { spec, .. }) => (spec.replicas, spec.replicas_rise),
                None => (
                    self.pools().default_replicas(&spec.selector),
                    self.level >= FeatureLevel::DEFAULT_REPLICAS,
                ),
            };
        }
    }
}

pub(crate) fn new_id(random: &mut dyn Random) -> VolumeId {
    VolumeId::from_random((u128::from(random.next_u64()) << 64) | u128::from(random.next_u64()))
}

pub(crate) fn new_key(random: &mut dyn Random) -> LinkKey {
    let mut key = LinkKey::default();
    random.fill(&mut key.0);
    key
}

/// Gives each new socket a key. One that is open gets none: its guest would wait whenever the target learnt
/// of the key before the socket's node.
fn add_socket_logins(
    state: &State,
    random: &mut dyn Random,
    name: &VolumeName,
    change: &mut AttachmentChange,
) {
    let Some(volume) = state.volume_named(name) else {
        return;
    };
    let open = volume.attachments.wanted();
    for socket in change.attachments.iter().filter(|attachment| attachment.vhost) {
        if open.iter().all(|other| other.host_nqn != socket.host_nqn) {
            let keys = vec![LoginKey(new_key(random).0)];
            let login = Login { version: 1, proof: Proof::DhChap, keys, addresses: None };
            change.logins.insert(socket.host_nqn.to_string(), login);
        }
    }
}

fn new_member(
    state: &State,
    me: &Member,
    id: MemberId,
    replaces: Option<MemberId>,
    peer_address: String,
    api_address: String,
) -> Result<Member, Refusal> {
    let present = state.members().get(&id);
    // Without a disk a member does not take part yet, and a wrong address can be corrected.
    if present.is_some_and(|member| {
        let same = member.peer_address == peer_address && member.api_address == api_address;
        member.disk.is_some() && !(same && member.replaces == replaces)
    }) {
        return Err(Refusal::MemberExists { member: id });
    }
    let member = Member {
        id,
        disk: present.and_then(|member| member.disk),
        replaces,
        peer_address,
        api_address,
        supports: present.map_or(state.level(), |member| member.supports),
        version: present.map_or_else(String::new, |member| member.version.clone()),
    };
    match member.address_taken(state.members().values().chain([me])) {
        Some(taken) => Err(taken),
        None => Ok(member),
    }
}

pub(crate) fn create_volume(
    state: &State,
    reserved: &BTreeMap<Placement, CommittedSpace>,
    random: &mut dyn Random,
    name: VolumeName,
    uid: Option<ObjectUid>,
    adopt: Option<VolumeId>,
    mut spec: VolumeSpec,
) -> Result<Composed, Refusal> {
    let is_default = spec.replicas == VolumeSpec::REPLICAS_UNSTATED;
    let known = state.volume_named(&name).or_else(|| adopt.and_then(|id| state.volumes().get(&id)));
    state.fill_in_replicas(&mut spec, known.or_else(|| state.trash().volume(adopt?)));
    state.check_replicas(&spec)?;
    spec.settings.checksums = checksums_for(state, &spec, adopt.is_some());
    // The hint stays out of the log, so it needs no feature level.
    let preferred = spec.selector.preferred.take();
    let size = spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(spec.size);
    let id = adopt.unwrap_or_else(|| new_id(random));
    let known = known.map(|volume| (&volume.placement, volume.restored_from));
    let deleted = || adopt.and_then(|id| state.trash().entries().get(&id));
    if let Some((placement, restored_from)) = known.or_else(|| Some((deleted()?.placement(), None))) {
        // The volume exists, and `apply` decides whether this is the same request. If the volume is gone by
        // then, a new one is created, always with a new identity.
        let create = CreateVolume {
            name,
            uid,
            id,
            adopt: adopt.is_some(),
            spec,
            size,
            identity: VolumeIdentity::of(id),
            placement: placement.clone(),
            restored_from,
            mirror: None,
        };
        return Ok(Body::CreateVolume(create).into());
    }
    if let Some(id) = adopt {
        return Err(Refusal::NothingToAdopt { id });
    }
    let source = spec.source.as_ref().map(|name| source_of(state, name)).transpose()?;
    let demand = Demand::of(&spec, size);
    let search = Search {
        state,
        reserved,
        arrivals: state.pools().arrivals(),
        fits: OnceCell::new(),
        spec: &spec,
        is_default,
        demand,
        source,
    };
    let placements = search.all(preferred.as_ref(), random)?;
    let reserved =
        placements.iter().map(|pool| (pool.clone(), state.pools().claim_of(pool, search.demand))).collect();
    let (placement, standbys) = (placements[0].clone(), placements[1..].to_vec());
    // Only a mirror serves another block size than that of the pool.
    let copies = source.and_then(|snapshot| snapshot.replication.as_ref());
    let other_blocks = copies.is_some_and(|copies| {
        copies.at(&placement).and_then(|holder| holder.report()?.block_size) != copies.block_size
    });
    let imported = source.and_then(Snapshot::imported_block_size);
    let other_blocks = other_blocks
        || imported.zip(state.nodes.block_size(&placement)).is_some_and(|(own, pool)| own != pool);
    let mirror = (spec.replicas > 1 || other_blocks).then(|| {
        let is_free =
            source.is_none() && placements.iter().all(|pool| state.nodes.block_size(pool).is_some());
        let block_size = is_free.then(|| placement::smallest_block(&state.nodes, &spec.selector)).flatten();
        CreateMirror { key: new_key(random), standbys, block_size: block_size.or(imported) }
    });
    let (identity, restored_from) = (VolumeIdentity::of(id), source.map(|snapshot| snapshot.id));
    let create =
        CreateVolume { name, uid, id, adopt: false, spec, size, identity, placement, restored_from, mirror };
    Ok(Composed { body: Body::CreateVolume(create), reserved })
}

/// Decides whether a volume gets checksums. The default is part of the command, so that a command without it
/// keeps its meaning.
fn checksums_for(state: &State, spec: &VolumeSpec, is_adopted: bool) -> Option<bool> {
    let source = spec.source.as_ref().and_then(|name| state.snapshot_named(name));
    let has_checksums = match source.map(|snapshot| snapshot.policy.checksums) {
        _ if is_adopted => return spec.settings.checksums,
        Some(true) if spec.is_clone() => true,
        inherited => spec.settings.checksums.or(inherited).unwrap_or(true),
    };
    has_checksums.then_some(true)
}

/// The snapshot that a new volume is restored from.
fn source_of<'a>(state: &'a State, name: &SnapshotName) -> Result<&'a Snapshot, Refusal> {
    let snapshot =
        state.snapshot_named(name).ok_or_else(|| Refusal::NoSuchSnapshot { snapshot: name.clone() })?;
    if snapshot.is_usable() {
        Ok(snapshot)
    } else {
        Err(Refusal::SnapshotNotReady { snapshot: name.clone() })
    }
}

/// Search for the pools of a new volume.
struct Search<'a> {
    state: &'a State,
    reserved: &'a BTreeMap<Placement, CommittedSpace>,
    arrivals: Arrivals,
    /// Pools that fit a replica which is not bound to a node. They are judged once for all replicas.
    fits: OnceCell<Vec<Fit>>,
    spec: &'a VolumeSpec,
    /// True if the request has stated no count.
    is_default: bool,
    demand: Demand,
    source: Option<&'a Snapshot>,
}

impl Search<'_> {
    /// Pools of the first replicas, at least one, the target's first. A restored volume begins on the holders
    /// of its snapshot, and gets further replicas by rebuilds. So does a volume with the default count while
    /// a node is away, or else each reboot in a cluster of three would stop all creations.
    fn all(&self, preferred: Option<&NodeName>, random: &mut dyn Random) -> Result<Vec<Placement>, Refusal> {
        let asked = &self.spec.selector;
        let preferred = preferred.filter(|node| self.service().is_offered_by(&self.state.nodes, node));
        let pinned = asked.node.as_ref().or(preferred);
        if let Some(snapshot) = self.source {
            let named = |held: &Placement| {
                asked.node.iter().all(|node| *node == held.node)
                    && asked.pool.iter().all(|pool| *pool == held.pool)
            };
            if !snapshot.placements().any(named) {
                let Placement { node, pool } = snapshot.placement.clone();
                return Err(Refusal::SnapshotElsewhere { snapshot: snapshot.name.clone(), node, pool });
            }
            // An import was placed for this volume, and holds its space.
            if !snapshot.reserved_for(self.demand).is_zero()
                && self.state.nodes.is_live(&snapshot.placement.node)
            {
                return Ok(vec![snapshot.placement.clone()]);
            }
        }
        let first = self.next(pinned, &[]).or_else(|_| self.next(asked.node.as_ref(), &[]));
        let mut chosen = vec![first.map_err(Refusal::NoFit)?];
        for found in 1..self.spec.replicas {
            match self.next(None, &chosen) {
                Ok(placement) => chosen.push(placement),
                Err(_) if self.source.is_some() => break,
                Err(_) if self.is_default && self.state.nodes.has_absent_node(asked, &chosen) => break,
                Err(no_fit) => {
                    return Err(
                        ReplicaRefusal::TooFewNodes { wanted: self.spec.replicas, found, no_fit }.into()
                    );
                }
            }
        }
        if chosen.len() > 1 {
            // The random part spreads volumes that are proposed together.
            chosen.sort_by_cached_key(|Placement { node, .. }| {
                let is_closed = !self.service().is_offered_by(&self.state.nodes, node);
                let targets =
                    (placement::target_load(self.state.pools(), node), self.state.data.targets_on(node));
                (Some(node) != pinned, is_closed, targets, random.next_u64())
            });
        }
        Ok(chosen)
    }

    fn service(&self) -> Service {
        Service {
            block_size: None,
            size: self.demand.size,
            iscsi: self.spec.iscsi,
            is_single: self.spec.replicas == 1,
        }
    }

    fn next(&self, node: Option<&NodeName>, chosen: &[Placement]) -> Result<Placement, NoFit> {
        let selector = Selector { node: node.cloned(), ..self.spec.selector.clone() };
        let spread = Spread::of(&self.state.nodes, self.spec.replica_policy.spread_label.as_deref(), chosen);
        let has_source = |node: &NodeName, pool: &PoolName| {
            self.source.is_none_or(|snapshot| {
                snapshot.replicas().is_held_in(&Placement { node: node.clone(), pool: pool.clone() })
            })
        };
        let is_free = |node: &NodeName| chosen.iter().all(|other| other.node != *node);
        let open = |node: &NodeName, pool: &PoolName| is_free(node) && has_source(node, pool);
        let request = Request {
            selector: &selector,
            demand: self.demand,
            claimed: &|_| Bytes(0),
            reserved: self.reserved,
            arrivals: &self.arrivals,
            spread: &spread,
            service: self.service(),
            size: &|_| CopySize::default(),
            displaces_bases: true,
        };
        let (pools, nodes) = (self.state.pools(), &self.state.nodes);
        let found = match node {
            Some(node) => request.place_on(pools, nodes.get(node), open).ok(),
            None => {
                let fits = self.fits.get_or_init(|| request.fits(pools, nodes.all().values(), has_source).0);
                spread.choose(pools, fits.iter().filter(|fit| is_free(&fit.placement.node)))
            }
        };
        if let Some(placement) = found {
            return Ok(placement);
        }
        // A refusal counts the reasons of all pools.
        request.place(pools, open).map_err(|mut no_fit| {
            if self.source.is_some() {
                no_fit.not_selected += std::mem::take(&mut no_fit.occupied);
            }
            no_fit
        })
    }
}

/// Node of the member that is to take over: the one that the most hosts reach, then the one with the fewest
/// targets.
fn successor(state: &State, name: &VolumeName) -> Result<NodeName, Refusal> {
    let (_, replication) = state.replicated(name)?;
    let others = replication.online_members().filter(|member| {
        Some(member.id) != replication.target
            && member.role == ReplicaRole::InSync
            && !state.nodes.sheds_targets(&member.placement)
    });
    let best =
        others.min_by_key(|member| (Reverse(member.hosts().count()), state.data.targets_on(member.node())));
    let why = "no other replica is in sync on a node that takes targets; wait for a rebuild, or raise spec.replicas";
    let refusal = || ReplicaRefusal::CannotMove { volume: name.clone(), why: why.to_owned() };
    Ok(best.ok_or_else(refusal)?.node().clone())
}

/// Time between two steps of a key's rotation in milliseconds: half a week.
const KEY_STEP_MS: u64 = 7 * 12 * 3_600_000;

/// Takes one step. The version is its time, and is even while the second key is still to be used.
fn next_login(login: &Login, now: Timestamp, random: &mut dyn Random) -> Login {
    let mut next = login.clone();
    if login.version.is_multiple_of(2) {
        next.keys.reverse();
        next.version = now.0 | 1;
    } else {
        next.keys.truncate(1);
        next.keys.push(LoginKey(new_key(random).0));
        next.version = now.0 & !1;
    }
    next
}

/// Chooses a fitting pool with much free space and few volumes.
///
/// `reserved` is space that commands which are not applied yet will take.
pub fn place(
    state: &State,
    selector: &Selector,
    demand: Demand,
    reserved: &BTreeMap<Placement, CommittedSpace>,
) -> Result<Placement, NoFit> {
    let (arrivals, spread, service) =
        (&state.pools().arrivals(), &Spread::default(), Service { size: demand.size, ..Service::default() });
    let request = Request {
        selector,
        demand,
        claimed: &|_| Bytes(0),
        reserved,
        arrivals,
        spread,
        service,
        size: &|_| CopySize::default(),
        displaces_bases: false,
    };
    request.place(state.pools(), |_, _| true)
}
