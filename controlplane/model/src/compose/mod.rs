//! Commands from mutations: the leader decides identifiers, placement and sizes before it proposes.

mod import;
mod revert;
mod search;

use crate::command::{Body, CreateMirror, CreateSnapshot, CreateVolume, FeatureLevel};
use crate::data::{
    Attachment, AttachmentChange, LinkKey, ReplicaRefusal, Snapshot, Volume, VolumeIdentity, VolumeSpec,
};
use crate::ids::{Bytes, MemberId, NodeName, ObjectUid, SnapshotName, Timestamp, VolumeId, VolumeName};
use crate::mutation::Mutation;
use crate::nodes::{CommittedSpace, Demand, NoFit, Placement, Selector};
use crate::placement::{CopySize, GroupPlan, PoolIndex, Request, Service, Spread};
use crate::refusal::Refusal;
use crate::state::{Member, State};
use basalt_clock::Random;
use basalt_desired::{Login, LoginKey, Proof, ReplicaRole};
use basalt_ids::ReplicaId;
use search::Search;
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

/// Everything that decides where a new volume goes.
#[derive(Clone, Copy)]
pub(crate) struct Site<'a> {
    state: &'a State,
    /// Space of the commands that are proposed and not applied yet.
    reserved: &'a BTreeMap<Placement, CommittedSpace>,
    /// Members of spread groups that those commands add.
    groups: &'a GroupPlan,
    index: Option<&'a PoolIndex>,
}

impl Site<'_> {
    /// Reserves a slot for a further replica in each pool, or refuses it on a node that has none left.
    fn reserve_slots<'p>(
        self,
        pools: impl Iterator<Item = &'p Placement>,
    ) -> Result<Vec<(Placement, CommittedSpace)>, Refusal> {
        let reserve = |pool: &Placement| match self.state.pools().has_slots(&pool.node, 1, self.reserved) {
            true => Ok((pool.clone(), CommittedSpace { replicas: 1, ..CommittedSpace::default() })),
            false => {
                Err(Refusal::NodeFull { node: pool.node.clone(), limit: State::MAX_REPLICAS_ON_NODE as u64 })
            }
        };
        pools.map(reserve).collect()
    }

    /// Reserves the slots of a volume or snapshot that returns from the trash.
    fn reserve_return(self, id: Option<VolumeId>) -> Result<Vec<(Placement, CommittedSpace)>, Refusal> {
        let entry = id.and_then(|id| self.state.trash().entries().get(&id));
        self.reserve_slots(entry.into_iter().flat_map(|entry| entry.data.get().replicas.placements()))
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
        self.compose_indexed(me, reserved, GroupPlan::NONE, None, random, mutation)
    }

    /// Same as [`Self::compose`]. With an index, a new volume is placed from a shortlist of the pools.
    /// `groups` has the members of spread groups that the commands in flight add.
    pub fn compose_indexed(
        &self,
        me: &Member,
        reserved: &BTreeMap<Placement, CommittedSpace>,
        groups: &GroupPlan,
        index: Option<&PoolIndex>,
        random: &mut dyn Random,
        mutation: &Mutation,
    ) -> Result<Composed, Refusal> {
        let site = Site { state: self, reserved, groups, index };
        let body = match mutation.clone() {
            Mutation::PutNode { name, uid, spec } => Body::PutNode { name, uid, spec },
            Mutation::DeleteNode { name, uid } => Body::DeleteNode { name, uid },
            Mutation::UnbindNode { name } => Body::UnbindNode { name },
            Mutation::RenameNode { from, to } => Body::RenameNode { from, to },
            Mutation::AbandonNode { name } => Body::AbandonNode { name },
            Mutation::AbandonPool { node, pool } => Body::AbandonPool { node, pool },
            Mutation::CreateVolume { name, uid, adopt, spec } => {
                return create_volume(site, random, name, uid, adopt, spec);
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
                return create_snapshot(site, random, name, uid, volume, adopt);
            }
            Mutation::ImportSnapshot { name, uid, request } => {
                return import::compose(site, random, name, uid, request);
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
            Mutation::SetQuotas { quotas } => Body::SetQuotas { quotas },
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

    /// Fills in an unstated count and namespace: those of the `existing` volume which the request names, or
    /// the default count. Below the level of quotas the namespace is left out, and its raise makes up for it.
    pub(crate) fn fill_in(&self, spec: &mut VolumeSpec, existing: Option<&Volume>) {
        let namespace = spec.namespace.take().or_else(|| existing?.spec.namespace.clone());
        spec.namespace = namespace.filter(|_| self.level >= FeatureLevel::QUOTAS);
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

fn create_snapshot(
    site: Site<'_>,
    random: &mut dyn Random,
    name: SnapshotName,
    uid: Option<ObjectUid>,
    volume: VolumeName,
    adopt: Option<VolumeId>,
) -> Result<Composed, Refusal> {
    let reserved = match site.state.volume_named(&volume) {
        // `apply` decides whether this is the same request.
        _ if site.state.snapshot_named(&name).is_some() => Vec::new(),
        Some(source) if adopt.is_none() => site.reserve_slots(source.placements())?,
        _ => site.reserve_return(adopt)?,
    };
    let id = adopt.unwrap_or_else(|| new_id(random));
    let (identity, adopt) = (VolumeIdentity::of(id), adopt.is_some());
    let body = Body::CreateSnapshot(CreateSnapshot { name, uid, id, adopt, volume, identity });
    site.state.level.allows(body.level())?;
    Ok(Composed { body, reserved })
}

pub(crate) fn create_volume(
    site @ Site { state, .. }: Site<'_>,
    random: &mut dyn Random,
    name: VolumeName,
    uid: Option<ObjectUid>,
    adopt: Option<VolumeId>,
    mut spec: VolumeSpec,
) -> Result<Composed, Refusal> {
    let is_default = spec.replicas == VolumeSpec::REPLICAS_UNSTATED;
    let known = state.volume_named(&name).or_else(|| adopt.and_then(|id| state.volumes().get(&id)));
    state.fill_in(&mut spec, known.or_else(|| state.trash().volume(adopt?)));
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
        return Ok(Composed { body: Body::CreateVolume(create), reserved: site.reserve_return(adopt)? });
    }
    if let Some(id) = adopt {
        return Err(Refusal::NothingToAdopt { id });
    }
    let source = spec.source.as_ref().map(|name| source_of(state, name)).transpose()?;
    let demand = Demand::of(&spec, size);
    let mut search = Search::new(site, &spec, is_default, demand, source);
    let placements = search.all(preferred.as_ref(), random)?;
    let reserved =
        placements.iter().map(|pool| (pool.clone(), state.pools().claim_of(pool, demand))).collect();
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
        let block_size = is_free.then(|| search.smallest_block()).flatten();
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

/// Node of the member that is to take over: the one that the most hosts reach, then the one with the fewest
/// volumes of the spread group, then the one with the fewest targets.
fn successor(state: &State, name: &VolumeName) -> Result<NodeName, Refusal> {
    let (volume, replication) = state.replicated(name)?;
    let crowd = state.data.crowd_of(volume.id, GroupPlan::NONE);
    let others = replication.online_members().filter(|member| {
        Some(member.id) != replication.target
            && member.role == ReplicaRole::InSync
            && !state.nodes.sheds_targets(&member.placement)
    });
    let best = others.min_by_key(|member| {
        (Reverse(member.hosts().count()), crowd.on(member.node()), state.data.targets_on(member.node()))
    });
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
        replicas: 1,
    };
    request.place(state.pools(), |_, _| true)
}
