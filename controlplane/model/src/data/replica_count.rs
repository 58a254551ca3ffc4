//! The default replica count: three, or as many as there are storage nodes (docs/guide/replicas.md).
//!
//! Clients leave the count unstated, and the leader fills it in before it proposes. The volume is then marked
//! as [`VolumeSpec::replicas_rise`], and the scheduler raises its count as nodes come. Only a user lowers a
//! count, by stating one, which also removes the mark.

use super::{Volume, VolumeSpec};

impl VolumeSpec {
    /// Value of `replicas` in a request that leaves the count to the control plane. No volume has it.
    pub const REPLICAS_UNSTATED: u8 = 0;
    /// Replica count of a volume that states none, where there are enough storage nodes.
    pub const REPLICAS_DEFAULT: u8 = 3;

    /// Returns the count that a user has asked for; `None` for the default.
    pub fn stated_replicas(&self) -> Option<u8> {
        (self.replicas != Self::REPLICAS_UNSTATED && !self.replicas_rise).then_some(self.replicas)
    }
}

impl Volume {
    /// Returns true if further storage nodes would raise its count. A released volume is repaired like any
    /// other, and its only replica holds a drain, so it gains replicas too.
    pub(crate) fn awaits_nodes(&self) -> bool {
        self.spec.replicas_rise && self.spec.replicas < VolumeSpec::REPLICAS_DEFAULT && !self.is_going()
    }
}
