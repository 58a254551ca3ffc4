//! The default replica count: three, or as many as there are storage nodes (docs/guide/replicas.md).
//!
//! Clients leave the count unstated, and the leader fills it in before it proposes. The volume is then marked
//! as [`VolumeSpec::replicas_rise`], and the scheduler raises its count as nodes come. Only a user lowers a
//! count, by stating one, which also removes the mark.

use crate::command::FeatureLevel;
use crate::ids::PoolName;
use crate::node::{Node, PoolSpec};
use crate::placement::{Placement, Selector};
use crate::replication::Stage;
use crate::state::State;
use crate::volume::{Volume, VolumeSpec};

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

impl Node {
    /// Returns the pools that make this a storage node: those that exist and are meant to take replicas. An
    /// outage or a cordon passes, so it changes nothing here.
    pub(crate) fn lasting_pools(&self) -> impl Iterator<Item = (&PoolName, &PoolSpec)> {
        self.spec.pools.iter().filter(|(pool, _)| {
            self.pool_ids.contains_key(*pool)
                && !self.spec.unschedulable
                && !self.is_lost(pool)
                && !self.is_drained(pool)
        })
    }
}

impl State {
    /// Returns the default count of a volume with this selector, whose node binds only the first replica.
    pub(crate) fn default_replicas(&self, selector: &Selector) -> u8 {
        let selector = Selector { node: None, ..selector.clone() };
        let fits =
            |node: &&Node| node.lasting_pools().any(|(pool, spec)| selector.chooses(&node.name, pool, spec));
        let counts = (1..=VolumeSpec::REPLICAS_DEFAULT).zip(self.nodes.values().filter(fits));
        counts.last().map_or(1, |(count, _)| count)
    }

    /// Returns true if a storage node without one of the `chosen` replicas is away, and may take one later.
    pub(crate) fn has_absent_node(&self, selector: &Selector, chosen: &[Placement]) -> bool {
        let selector = Selector { node: None, ..selector.clone() };
        self.nodes.values().filter(|node| chosen.iter().all(|taken| taken.node != node.name)).any(|node| {
            let is_away = !node.liveness.is_live() || self.cordons.contains_key(&node.name);
            let serves = |pool: &PoolName| {
                node.has_online(pool)
                    && node.pool(pool).is_some_and(|seen| seen.other_disks().or(seen.unfit()).is_none())
            };
            node.lasting_pools()
                .any(|(pool, spec)| selector.chooses(&node.name, pool, spec) && (is_away || !serves(pool)))
        })
    }

    /// Fills in an unstated count: that of the `existing` volume which the request names, or the default.
    pub(crate) fn fill_in_replicas(&self, spec: &mut VolumeSpec, existing: Option<&Volume>) {
        if spec.replicas == VolumeSpec::REPLICAS_UNSTATED {
            (spec.replicas, spec.replicas_rise) = match existing {
                Some(Volume { spec, .. }) => (spec.replicas, spec.replicas_rise),
                None => (self.default_replicas(&spec.selector), self.level >= FeatureLevel::DEFAULT_REPLICAS),
            };
        }
    }

    /// Returns the higher count that a volume is due. After a recovery, its replicas are verified first.
    pub(crate) fn raised_replicas(&self, volume: &Volume) -> Option<u8> {
        let is_verifying = volume.replicas().stage() == Stage::Verifying;
        let count =
            (volume.awaits_nodes() && !is_verifying).then(|| self.default_replicas(&volume.spec.selector))?;
        (count > volume.spec.replicas).then_some(count)
    }
}
