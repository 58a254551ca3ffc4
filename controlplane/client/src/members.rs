//! Members of the control plane.

use basalt_model::{DiskId, FeatureLevel, MemberId, Revision};
use basalt_proto::membership as proto;
use basalt_wire::{self as wire, WireError};

use crate::{
    Client, ClientError,
    client::{call, membership},
};

/// Role of a member in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    /// Leader.
    Leader,
    /// Voter that follows.
    Voter,
    /// Member that receives the log and does not vote.
    Learner,
    /// Member that is known and not in the group: it has not announced itself yet.
    Waiting,
}

/// Member as the one that answered sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Id.
    pub id: MemberId,
    /// Role.
    pub role: MemberRole,
    /// Address for the other members.
    pub peer_address: String,
    /// Address for clients and daemons.
    pub api_address: String,
    /// The disk that it is bound to, once it has announced itself.
    pub disk: Option<DiskId>,
    /// Version of its program.
    pub version: String,
    /// The highest feature level that it supports.
    pub supports: FeatureLevel,
    /// The last log entry that it is known to hold; only the leader knows.
    pub matched: Option<u64>,
    /// Number of entries that it is behind; only the leader knows.
    pub lag: Option<u64>,
    /// True if the leader heard of it lately; only the leader knows.
    pub active: Option<bool>,
}

/// The members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembersInfo {
    /// Members by id.
    pub members: Vec<MemberInfo>,
    /// The leader, when one is known.
    pub leader: Option<MemberId>,
    /// The highest id that a member has or had. Any higher id is free for a new member.
    pub highest_id: Option<MemberId>,
    /// The raft term.
    pub term: u64,
    /// The revision of the answer.
    pub revision: Revision,
}

impl Client {
    /// The members.
    pub async fn list_members(&self) -> Result<MembersInfo, ClientError> {
        let answer = call!(self, membership.list_members, proto::ListMembersRequest {});
        Ok(MembersInfo {
            members: answer.members.into_iter().map(decode).collect::<Result<_, _>>()?,
            leader: MemberId::new(answer.leader_id),
            highest_id: MemberId::new(answer.highest_id),
            term: answer.term,
            revision: Revision(answer.revision),
        })
    }

    /// Makes another voter the leader; `None` chooses the one that is furthest. The transfer is under way
    /// when this returns.
    pub async fn transfer_leadership(&self, to: Option<MemberId>) -> Result<MemberId, ClientError> {
        let request = proto::TransferLeadershipRequest { to: to.map_or(0, MemberId::get) };
        let answer = call!(self, membership.transfer_leadership, request);
        MemberId::new(answer.to).ok_or_else(|| WireError::Missing { field: "to" }.into())
    }
}

fn decode(member: proto::Member) -> Result<MemberInfo, WireError> {
    let role = match member.role() {
        proto::MemberRole::Leader => MemberRole::Leader,
        proto::MemberRole::Voter => MemberRole::Voter,
        proto::MemberRole::Learner => MemberRole::Learner,
        proto::MemberRole::Waiting => MemberRole::Waiting,
        proto::MemberRole::Unspecified => {
            return Err(WireError::Unknown { field: "members.role", value: member.role });
        }
    };
    Ok(MemberInfo {
        id: MemberId::new(member.id).ok_or(WireError::Range { field: "members.id" })?,
        role,
        disk: wire::optional_uuid("members.disk", &member.disk)?,
        peer_address: member.peer_address,
        api_address: member.api_address,
        version: member.version,
        supports: FeatureLevel(member.feature_level),
        matched: member.matched_index,
        lag: member.lag,
        active: member.active,
    })
}
