//! Raise of an older state to [`FeatureLevel::FLOOR`].
//!
//! A member replays a state of any level, but a leader serves only from the floor on: below it there are no
//! sessions, no decisions and no changes by clients. The leader raises the level as soon as every listed
//! member has announced a release that supports it. It must wait for them, because an older member would
//! misread later entries, and might lead with the result. So the list of members is still kept below the
//! floor, and a member that is gone can be removed.

use crate::api::RequestError;
use crate::member::Member;
use crate::pending::Topic;
use basalt_model::{Body, FeatureLevel, Member as Listed, Mutation, Refusal};
use basalt_raft::Disk;

impl<D: Disk> Member<D> {
    /// Returns true if the state has a level at which a cluster runs.
    pub(crate) fn has_reached_floor(&self) -> bool {
        self.state.level() >= FeatureLevel::FLOOR
    }

    /// Proposes the raise, if this member leads below the floor, and the members are listed and not too old.
    pub(crate) fn tick_floor(&mut self) {
        let is_listed = self.state.members().contains_key(&self.config.member.id);
        if !self.has_reached_floor() && self.leads() && is_listed && self.member_below_floor().is_none() {
            self.propose_own(Topic::Floor, Body::SetFeatureLevel { level: FeatureLevel::FLOOR });
        }
    }

    /// Returns the error of a mutation that must wait for the raise. Members get the time to start and to
    /// announce themselves, in which clients try again.
    pub(crate) fn floor_error(&self, mutation: &Mutation) -> Option<RequestError> {
        if self.has_reached_floor() || matches!(mutation, Mutation::RemoveMember { .. }) {
            return None;
        }
        let has_waited = self.now.monotonic.since(self.opened) >= self.config.timing.node_timeout;
        Some(match self.member_below_floor().filter(|_| has_waited) {
            Some(old) => RequestError::Refused(too_old(old)),
            None => RequestError::NotLeader { leader: None },
        })
    }

    /// Logs a member of an unsupported release, once for each run of this member.
    pub(crate) fn warn_if_too_old(&mut self, member: &Listed) {
        if member.supports < FeatureLevel::FLOOR && self.too_old.insert(member.id) {
            tracing::warn!(version = %member.version, "releases before 0.3.0 are refused: {}", too_old(member));
        }
    }

    fn member_below_floor(&self) -> Option<&Listed> {
        self.state.members().values().find(|member| member.supports < FeatureLevel::FLOOR)
    }
}

fn too_old(member: &Listed) -> Refusal {
    Refusal::MemberTooOld { member: member.id, supported: member.supports, needed: FeatureLevel::FLOOR }
}
