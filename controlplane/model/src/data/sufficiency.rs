//! The one rule that says whether replicas suffice.
//!
//! A caller names its [`Need`], and the replicas that it counts on. No caller may assume that one in-sync
//! replica is a whole copy: only [`suffices`] knows that.

use super::ReplicaView;

/// Purpose for which replicas must suffice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The replicas have all data, although they may be away.
    Keep,
    /// A target may acknowledge writes with the replicas, although the control plane may not hear them.
    Write,
    /// The replicas can serve hosts and rebuilds now.
    Serve,
    /// The set can spare one further replica. The number is the count that the set should have.
    Spare(usize),
    /// The set has its full redundancy. The number is the count that the set should have.
    Redundancy(usize),
}

/// Returns true if these replicas meet a need.
pub(crate) fn suffices<'a>(need: Need, replicas: impl Iterator<Item = ReplicaView<'a>>) -> bool {
    let members = replicas.filter(|replica| replica.in_sync && !replica.is_lost());
    let required = match need {
        Need::Keep | Need::Write => return members.count() >= 1,
        Need::Serve => 1,
        Need::Spare(wanted) => wanted.saturating_sub(1).max(1),
        Need::Redundancy(wanted) => wanted,
    };
    members.filter(|member| member.is_online).count() >= required
}
