//! Commands from mutations: the leader decides identifiers, placement and sizes before it proposes.

use crate::command::{Body, CreateSnapshot, CreateVolume, FeatureLevel};
use crate::ids::{MemberId, ObjectUid, VolumeId, VolumeName};
use crate::mutation::Mutation;
use crate::placement::{self, Demand, Placement, Selector};
use crate::refusal::Refusal;
use crate::space::Claim;
use crate::state::{Member, State};
use crate::volume::{Volume, VolumeIdentity, VolumeSpec};
use basalt_clock::{Random, SeededRandom};
use std::collections::BTreeMap;

/// Command with everything decided.
#[derive(Debug)]
pub struct Composed {
    /// Body of the command.
    pub body: Body,
    /// Space that the command will take, and the pool; `None` if it takes none.
    pub reserved: Option<(Placement, Claim)>,
}

impl From<Body> for Composed {
    fn from(body: Body) -> Self {
        Self { body, reserved: None }
    }
}

impl State {
    /// Decides everything that a mutation leaves open. `me` is the member that composes, which may not be listed yet; `reserved` is
    /// the space of commands that are proposed and not applied yet.
    ///
    /// # Errors
    /// [`Refusal`] of a mutation that the state does not allow. Others are refused when the command is applied.
    pub fn compose(
        &self,
        me: &Member,
        reserved: &BTreeMap<Placement, Claim>,
        random: &mut SeededRandom,
        mutation: &Mutation,
    ) -> Result<Composed, Refusal> {
        let body = match mutation.clone() {
            Mutation::PutNode { name, uid, spec } => Body::PutNode { name, uid, spec },
            Mutation::DeleteNode { name, uid } => Body::DeleteNode { name, uid },
            Mutation::UnbindNode { name } => Body::UnbindNode { name },
            Mutation::AbandonNode { name } => Body::AbandonNode { name },
            Mutation::AbandonPool { node, pool } => Body::AbandonPool { node, pool },
            Mutation::CreateVolume { name, uid, adopt, spec } => {
                return create_volume(self, reserved, random, name, uid, adopt, spec);
            }
            Mutation::UpdateVolume { name, uid, change } => Body::UpdateVolume { name, uid, change },
            Mutation::SetAttachments { name, uid, change } => {
                needs(self, FeatureLevel::ATTACHMENTS)?;
                Body::SetAttachments { name, uid, change }
            }
            Mutation::DeleteVolume { name, uid, retention } => {
                let retention = retention.filter(|_| self.level() >= FeatureLevel::TRASH);
                Body::DeleteVolume { name, uid, retention }
            }
            Mutation::ReleaseVolume { name, uid } => Body::ReleaseVolume { name, uid },
            Mutation::CreateSnapshot { name, uid, volume, adopt } => {
                needs(self, FeatureLevel::THIN)?;
                let id = adopt.unwrap_or_else(|| new_id(random));
                let identity = VolumeIdentity::of(id);
                let adopt = adopt.is_some();
                Body::CreateSnapshot(CreateSnapshot { name, uid, id, adopt, volume, identity })
            }
            Mutation::DeleteSnapshot { name, uid } => {
                needs(self, FeatureLevel::THIN)?;
                Body::DeleteSnapshot { name, uid }
            }
            Mutation::ReleaseSnapshot { name, uid } => {
                needs(self, FeatureLevel::THIN)?;
                Body::ReleaseSnapshot { name, uid }
            }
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
            Mutation::PurgeTrash { id } => {
                needs(self, FeatureLevel::TRASH)?;
                Body::PurgeTrash { id }
            }
            Mutation::SetRetention { retention } => {
                needs(self, FeatureLevel::TRASH)?;
                Body::SetRetention { retention }
            }
            Mutation::SetFeatureLevel { level } => Body::SetFeatureLevel { level },
        };
        Ok(body.into())
    }
}

/// Refuses a command that older members could not read.
fn needs(state: &State, needed: FeatureLevel) -> Result<(), Refusal> {
    let level = state.level();
    if level < needed { Err(Refusal::FeatureLevel { needed, level }) } else { Ok(()) }
}

fn new_id(random: &mut SeededRandom) -> VolumeId {
    VolumeId::from_random((u128::from(random.next_u64()) << 64) | u128::from(random.next_u64()))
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
        supports: present.map_or(FeatureLevel::FIRST.max(state.level()), |member| member.supports),
        version: present.map_or_else(String::new, |member| member.version.clone()),
    };
    match member.address_taken(state.members().values().chain([me])) {
        Some(taken) => Err(taken),
        None => Ok(member),
    }
}

fn create_volume(
    state: &State,
    reserved: &BTreeMap<Placement, Claim>,
    random: &mut SeededRandom,
    name: VolumeName,
    uid: Option<ObjectUid>,
    adopt: Option<VolumeId>,
    mut spec: VolumeSpec,
) -> Result<Composed, Refusal> {
    // The hint stays out of the log, so it needs no feature level.
    let preferred = spec.selector.preferred.take();
    let size = spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(spec.size);
    let id = adopt.unwrap_or_else(|| new_id(random));
    let known = state.volume_named(&name).or_else(|| adopt.and_then(|id| state.volumes().get(&id)));
    let known = known.map(|volume| (&volume.placement, volume.restored_from));
    let deleted = || adopt.and_then(|id| state.trash().entries().get(&id));
    if let Some((placement, restored_from)) = known.or_else(|| Some((deleted()?.placement(), None))) {
        // The volume exists: `apply` says whether this is the same request. Should the volume be gone by then, a new one
        // takes its place, and never its identity.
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
        };
        return Ok(Body::CreateVolume(create).into());
    }
    if let Some(id) = adopt {
        return Err(Refusal::NothingToAdopt { id });
    }
    let demand = Demand { size, thin: spec.thin };
    let (selector, restored_from) = selector_of(state, &spec)?;
    let place = |selector: &Selector| placement::place(state, selector, demand, reserved);
    let first_choice = Selector { node: selector.node.clone().or(preferred), ..selector.clone() };
    let placement = place(&first_choice).or_else(|_| place(&selector)).map_err(Refusal::NoFit)?;
    let unit = state
        .nodes()
        .get(&placement.node)
        .and_then(|node| node.pool(&placement.pool))
        .map_or(Volume::SIZE_UNIT, |pool| pool.allocation_unit);
    let claim = demand.claim(unit).unwrap_or_default();
    let create = CreateVolume {
        name,
        uid,
        id,
        adopt: false,
        spec,
        size,
        identity: VolumeIdentity::of(id),
        placement: placement.clone(),
        restored_from,
    };
    Ok(Composed { body: Body::CreateVolume(create), reserved: Some((placement, claim)) })
}

/// Selector for the pool of a new volume, and the snapshot that it is restored from. A restored volume goes to its snapshot's pool.
fn selector_of(state: &State, spec: &VolumeSpec) -> Result<(Selector, Option<VolumeId>), Refusal> {
    let Some(name) = &spec.source else { return Ok((spec.selector.clone(), None)) };
    needs(state, FeatureLevel::THIN)?;
    let missing = || Refusal::NoSuchSnapshot { snapshot: name.clone() };
    let snapshot = state.snapshot_named(name).ok_or_else(missing)?;
    if !snapshot.is_usable() {
        return Err(Refusal::SnapshotNotReady { snapshot: name.clone() });
    }
    let Placement { node, pool } = snapshot.placement.clone();
    let asked = &spec.selector;
    let elsewhere = asked.node.as_ref().is_some_and(|asked| *asked != node)
        || asked.pool.as_ref().is_some_and(|asked| *asked != pool);
    if elsewhere {
        return Err(Refusal::SnapshotElsewhere { snapshot: name.clone(), node, pool });
    }
    let labels = asked.labels.clone();
    Ok((Selector { node: Some(node), pool: Some(pool), labels, preferred: None }, Some(snapshot.id)))
}
