//! The one rule that says whether replicas suffice.
//!
//! A caller names its [`Need`], and the replicas that it counts on. No caller may assume that one in-sync
//! replica is a whole copy: only this module knows that.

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
    /// The in-sync set has this many replicas, whatever their health. A desired state may depend on this need
    /// alone, because a change of health sends no new desired state.
    Membership(usize),
}

impl Need {
    /// Returns true if this many replicas, all in sync and in service, meet the need. A caller that has a
    /// [`ReplicaSet`](crate::ReplicaSet) asks the set instead.
    pub fn is_met_by(self, count: usize) -> bool {
        let required = match self {
            Self::Keep | Self::Write | Self::Serve => 1,
            Self::Spare(wanted) => wanted.saturating_sub(1).max(1),
            Self::Redundancy(wanted) | Self::Membership(wanted) => wanted,
        };
        count >= required
    }
}

/// Returns true if these replicas meet a need.
pub(crate) fn suffices<'a>(need: Need, replicas: impl Iterator<Item = ReplicaView<'a>>) -> bool {
    let counts = |member: &ReplicaView<'_>| match need {
        Need::Membership(_) => true,
        Need::Keep | Need::Write => !member.is_lost(),
        Need::Serve | Need::Spare(_) | Need::Redundancy(_) => member.is_online,
    };
    need.is_met_by(replicas.filter(|replica| replica.in_sync).filter(counts).count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Links, Replication, Stage, VolumeHealth};
    use crate::ids::Bytes;
    use crate::nodes::Placement;
    use basalt_desired::ReplicaRole;

    #[test]
    fn membership_counts_the_in_sync_replicas_whatever_their_health() {
        let mut set = Replication::new(Links::default(), Stage::Running, Bytes(0), None);
        for (node, role, health) in [
            ("a", ReplicaRole::InSync, VolumeHealth::Online),
            ("b", ReplicaRole::InSync, VolumeHealth::Creating),
            ("c", ReplicaRole::Rebuilding, VolumeHealth::Online),
        ] {
            let placement = Placement { node: node.parse().unwrap(), pool: "pool".parse().unwrap() };
            set.add(placement, role).health = health;
        }
        let needs = [Need::Membership(2), Need::Membership(3), Need::Redundancy(1), Need::Redundancy(2)];
        assert_eq!(needs.map(|need| set.suffices(need, |_| true)), [true, false, true, false]);
    }
}
