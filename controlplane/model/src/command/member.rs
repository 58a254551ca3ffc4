//! Record of a member of the control plane, which [`Body::PutMember`](super::Body::PutMember) carries.

use super::FeatureLevel;
use crate::ids::{DiskId, MemberId};
use crate::refusal::Refusal;
use serde::{Deserialize, Serialize};

/// A member of the raft group, as the others reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Id.
    pub id: MemberId,
    /// The disk that it is bound to; `None` until it first announced itself. It joins the group only after
    /// that.
    pub disk: Option<DiskId>,
    /// The member that it replaces once it has caught up.
    pub replaces: Option<MemberId>,
    /// Address for the other members: `host:port`.
    pub peer_address: String,
    /// Address for clients and daemons: `host:port`.
    pub api_address: String,
    /// The highest feature level that it supports.
    pub supports: FeatureLevel,
    /// Version of its program.
    pub version: String,
}

impl Member {
    /// Returns the refusal if one of these members has an address of this one. A member may have those of the
    /// one that it replaces.
    pub fn address_taken<'a>(&self, others: impl IntoIterator<Item = &'a Member>) -> Option<Refusal> {
        let ours = [&self.peer_address, &self.api_address];
        others.into_iter().filter(|other| other.id != self.id && Some(other.id) != self.replaces).find_map(
            |other| {
                let theirs = [&other.peer_address, &other.api_address];
                let taken = ours.into_iter().find(|address| theirs.contains(address))?;
                Some(Refusal::AddressTaken { address: taken.clone(), member: other.id })
            },
        )
    }
}
