//! Specification of a volume, changes to it, and the [`VolumePolicy`] within both.
//!
//! The settings of the policy are plain fields of [`VolumeSpec`] and [`VolumeChange`], because the raft log
//! stores them so and clients write both types as literals. Only this file lists them. Each function here
//! names every field or compares whole values, so a setting that is left out does not compile. Other code
//! passes the policy on as one value (docs/develop/adding-a-volume-setting.md).

use basalt_desired::{IoLimits, SocketProtocol, VolumePolicy};
use serde::{Deserialize, Serialize};

use crate::command::FeatureLevel;
use crate::ids::{Bytes, SnapshotName};
use crate::old_levels;
use crate::placement::Selector;
use crate::replication::ReplicaPolicy;
use crate::volume::{AllowedHosts, ReclaimPolicy};

/// Specification of a volume. A literal that ends with `..VolumeSpec::default()` still compiles when a later
/// release adds a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// Requested size, before rounding.
    pub size: Bytes,
    /// Number of replicas, from 1 to [`Replication::COUNT_MAX`](crate::Replication::COUNT_MAX). In a request,
    /// [`Self::REPLICAS_UNSTATED`] is the default for a new volume and no change for another.
    pub replicas: u8,
    /// True if the count is the default, which rises as storage nodes come. Set by the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicas_rise: bool,
    /// Rules for placing and repairing its replicas.
    #[serde(default, skip_serializing_if = "ReplicaPolicy::is_default")]
    pub replica_policy: ReplicaPolicy,
    /// Thin provisioning: space is taken on first write, and given back when it is discarded.
    pub thin: bool,
    /// Write protection: hosts can only read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Export by iSCSI, in addition to NVMe.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub iscsi: bool,
    /// Hosts that may connect.
    pub allowed_hosts: AllowedHosts,
    /// Pools where it may be placed.
    pub selector: Selector,
    /// Handling of the data when the volume is deleted.
    pub reclaim: ReclaimPolicy,
    /// Snapshot to restore; `None` for an empty volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SnapshotName>,
    /// Encryption at rest. Fixed at creation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// Exemption from the caches of its pools.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uncached: bool,
    /// Checksums of the data. In a request, `None` is the default for a new volume and no change for another.
    /// A volume that exists has `Some(true)` or `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// Seconds between scrubs; 0 for no schedule, and `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval: Option<u64>,
    /// I/O limits.
    #[serde(default, skip_serializing_if = "IoLimits::is_default")]
    pub limits: IoLimits,
    /// Protocol of its sockets for virtual machines.
    #[serde(default, skip_serializing_if = "SocketProtocol::is_default")]
    pub socket_protocol: SocketProtocol,
    /// `writeCache: Unsafe`: a write may complete before it is durable. Otherwise all hosts write through.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_write_cache: bool,
}

/// A thick volume with the default count of replicas, which no host may use. The size is 0, which is refused:
/// the caller sets it.
impl Default for VolumeSpec {
    fn default() -> Self {
        let VolumePolicy {
            read_only,
            iscsi,
            uncached,
            checksums: _,
            scrub_interval,
            scrub_request: _,
            limits,
            socket_protocol,
            unsafe_write_cache,
        } = VolumePolicy::default();
        Self {
            size: Bytes(0),
            replicas: Self::REPLICAS_UNSTATED,
            replicas_rise: false,
            replica_policy: ReplicaPolicy::default(),
            thin: false,
            read_only,
            iscsi,
            uncached,
            allowed_hosts: AllowedHosts::default(),
            selector: Selector::default(),
            reclaim: ReclaimPolicy::default(),
            source: None,
            encrypted: false,
            checksums: None,
            scrub_interval,
            limits,
            socket_protocol,
            unsafe_write_cache,
        }
    }
}

impl VolumeSpec {
    /// Returns true if the volume has checksums, or is getting them.
    pub fn has_checksums(&self) -> bool {
        self.checksums == Some(true)
    }

    /// Returns the seconds between scrubs; 0 for no schedule.
    pub fn scrub_interval_seconds(&self) -> u64 {
        self.scrub_interval.unwrap_or(VolumePolicy::SCRUB_INTERVAL_DEFAULT)
    }

    /// Returns true for a thin restored volume. It shares the checksums of its snapshot, whatever is asked.
    pub(crate) fn is_clone(&self) -> bool {
        self.thin && self.source.is_some()
    }

    /// Returns the form in which a request is stored with a volume.
    pub(crate) fn stored(self, had_checksums: bool) -> Self {
        Self { checksums: (had_checksums || self.has_checksums()).then_some(true), ..self }
    }

    /// Returns the settings that the volume's nodes act on. A request for a scrub is no setting.
    pub fn policy(&self) -> VolumePolicy {
        VolumePolicy {
            read_only: self.read_only,
            iscsi: self.iscsi,
            uncached: self.uncached,
            checksums: self.has_checksums(),
            scrub_interval: self.scrub_interval,
            limits: self.limits,
            socket_protocol: self.socket_protocol,
            unsafe_write_cache: self.unsafe_write_cache,
            scrub_request: None,
        }
    }

    /// Replaces all settings of the policy.
    #[must_use]
    pub fn with_policy(self, policy: VolumePolicy) -> Self {
        let VolumePolicy {
            read_only,
            iscsi,
            uncached,
            checksums,
            scrub_interval,
            scrub_request: _,
            limits,
            socket_protocol,
            unsafe_write_cache,
        } = policy;
        Self {
            read_only,
            iscsi,
            uncached,
            checksums: checksums.then_some(true),
            scrub_interval,
            limits,
            socket_protocol,
            unsafe_write_cache,
            ..self
        }
    }

    /// Merges a change into the specification. The result is not validated.
    #[must_use]
    pub fn merged(self, change: VolumeChange) -> Self {
        let VolumeChange {
            allowed_hosts,
            reclaim,
            size,
            read_only,
            replicas,
            replica_policy,
            iscsi,
            uncached,
            checksums,
            scrub_interval,
            limits,
            socket_protocol,
            unsafe_write_cache,
        } = change;
        let stated = |seconds| (seconds != VolumePolicy::SCRUB_INTERVAL_DEFAULT).then_some(seconds);
        Self {
            size: size.unwrap_or(self.size),
            replicas: replicas.unwrap_or(self.replicas),
            replicas_rise: self.replicas_rise && replicas.is_none(),
            replica_policy: replica_policy.unwrap_or(self.replica_policy),
            read_only: read_only.unwrap_or(self.read_only),
            iscsi: iscsi.unwrap_or(self.iscsi),
            uncached: uncached.unwrap_or(self.uncached),
            checksums: checksums.or(self.checksums),
            scrub_interval: scrub_interval.map_or(self.scrub_interval, stated),
            limits: limits.unwrap_or(self.limits),
            socket_protocol: socket_protocol.unwrap_or(self.socket_protocol),
            unsafe_write_cache: unsafe_write_cache.unwrap_or(self.unsafe_write_cache),
            allowed_hosts: allowed_hosts.unwrap_or(self.allowed_hosts),
            reclaim: reclaim.unwrap_or(self.reclaim),
            thin: self.thin,
            selector: self.selector,
            source: self.source,
            encrypted: self.encrypted,
        }
    }

    /// Returns the change that leads to `wanted`. Fields that are fixed at creation are not compared.
    pub fn change_to(&self, wanted: &Self) -> VolumeChange {
        fn changed<T: Clone + PartialEq>(present: &T, wanted: &T) -> Option<T> {
            (present != wanted).then(|| wanted.clone())
        }
        VolumeChange {
            allowed_hosts: changed(&self.allowed_hosts, &wanted.allowed_hosts),
            reclaim: changed(&self.reclaim, &wanted.reclaim),
            size: changed(&self.size, &wanted.size),
            read_only: changed(&self.read_only, &wanted.read_only),
            replicas: wanted.stated_replicas().filter(|count| Some(*count) != self.stated_replicas()),
            replica_policy: changed(&self.replica_policy, &wanted.replica_policy),
            iscsi: changed(&self.iscsi, &wanted.iscsi),
            uncached: changed(&self.uncached, &wanted.uncached),
            checksums: wanted.checksums.filter(|on| *on != self.has_checksums() && (*on || !self.is_clone())),
            scrub_interval: changed(&self.scrub_interval_seconds(), &wanted.scrub_interval_seconds()),
            limits: changed(&self.limits, &wanted.limits),
            socket_protocol: changed(&self.socket_protocol, &wanted.socket_protocol),
            unsafe_write_cache: changed(&self.unsafe_write_cache, &wanted.unsafe_write_cache),
        }
    }

    /// Returns true if the volume's nodes need a new desired state after a change from `before`. Every field
    /// counts unless it is exempted here. The size is exempt because only the rounded size matters to nodes.
    pub(crate) fn differs_for_nodes(&self, before: &Self, is_replicated: bool) -> bool {
        let mut after = Self { size: before.size, reclaim: before.reclaim, ..self.clone() };
        after.replicas_rise = before.replicas_rise;
        // With replicas, a new count must raise the generation: that voids pending decisions of the
        // scheduler, which might remove a replica that is wanted again.
        if !is_replicated {
            (after.replicas, after.replica_policy) = (before.replicas, before.replica_policy.clone());
        }
        after != *before
    }
}

/// Change to a volume. `None` leaves a field as it is, so a client never resets a setting that it does not
/// know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeChange {
    /// Hosts that may connect.
    pub allowed_hosts: Option<AllowedHosts>,
    /// Handling of the data when the volume is deleted.
    pub reclaim: Option<ReclaimPolicy>,
    /// New size; never less than the present one.
    pub size: Option<Bytes>,
    /// Write protection: hosts can only read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// Number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Rules for placing and repairing its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_policy: Option<ReplicaPolicy>,
    /// Export by iSCSI, in addition to NVMe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iscsi: Option<bool>,
    /// Exemption from the caches of its pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncached: Option<bool>,
    /// Checksums of the data. They cannot be turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// Seconds between scrubs; 0 for no schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval: Option<u64>,
    /// I/O limits. They replace all present ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<IoLimits>,
    /// Protocol of its sockets for virtual machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_protocol: Option<SocketProtocol>,
    /// `writeCache: Unsafe`: a write may complete before it is durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsafe_write_cache: Option<bool>,
}

impl VolumeChange {
    /// Returns the change that turns the default policy into `policy`.
    pub fn of_policy(policy: VolumePolicy) -> Self {
        VolumeSpec::default().change_to(&VolumeSpec::default().with_policy(policy))
    }

    /// Returns the default policy with this change merged into it.
    pub fn to_policy(&self) -> VolumePolicy {
        VolumeSpec::default().merged(self.clone()).policy()
    }

    /// Splits the change into one change per field. Access comes first, and fields that need space last.
    pub fn split(self) -> impl Iterator<Item = Self> {
        let Self {
            allowed_hosts,
            reclaim,
            size,
            read_only,
            replicas,
            replica_policy,
            iscsi,
            uncached,
            checksums,
            scrub_interval,
            limits,
            socket_protocol,
            unsafe_write_cache,
        } = self;
        let fields = [
            Self { allowed_hosts, ..Self::default() },
            Self { read_only, ..Self::default() },
            Self { iscsi, ..Self::default() },
            Self { socket_protocol, ..Self::default() },
            Self { unsafe_write_cache, ..Self::default() },
            Self { uncached, ..Self::default() },
            Self { limits, ..Self::default() },
            Self { reclaim, ..Self::default() },
            Self { replica_policy, ..Self::default() },
            Self { scrub_interval, ..Self::default() },
            Self { checksums, ..Self::default() },
            Self { replicas, ..Self::default() },
            Self { size, ..Self::default() },
        ];
        fields.into_iter().filter(|field| *field != Self::default())
    }
}

/// Returns the feature level that the settings in use need.
pub(crate) fn feature_level(policy: VolumePolicy) -> FeatureLevel {
    let VolumePolicy {
        read_only: _,
        iscsi: _,
        uncached: _,
        checksums: _,
        scrub_interval: _,
        scrub_request: _,
        limits: _,
        socket_protocol: _,
        unsafe_write_cache,
    } = policy;
    if unsafe_write_cache { FeatureLevel::WRITE_CACHE } else { old_levels::FIRST }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Policy in which no setting has its default.
    pub(crate) fn full_policy() -> VolumePolicy {
        VolumePolicy {
            read_only: true,
            iscsi: true,
            uncached: true,
            checksums: true,
            scrub_interval: Some(0),
            limits: IoLimits::new([1000, 2000, 3000, 4 << 30, 5 << 30, 6 << 30], 7),
            socket_protocol: SocketProtocol::VfioUser,
            unsafe_write_cache: true,
            scrub_request: None,
        }
    }

    #[test]
    fn a_policy_survives_a_specification_and_a_change() {
        assert_eq!(VolumeSpec::default().with_policy(full_policy()).policy(), full_policy());
        assert_eq!(VolumeChange::of_policy(full_policy()).to_policy(), full_policy());
        assert_eq!(VolumeChange::of_policy(VolumePolicy::default()), VolumeChange::default());
    }

    #[test]
    fn each_setting_can_be_set_and_reset_alone_and_nodes_hear_of_it() {
        let plain = VolumeSpec { checksums: Some(false), ..VolumeSpec::default() };
        let full = VolumeSpec::default().with_policy(full_policy());
        for (mut spec, wanted) in [(plain.clone(), &full), (full.clone(), &plain)] {
            for change in spec.change_to(wanted).split() {
                let after = spec.clone().merged(change.clone());
                assert_eq!(spec.change_to(&after), change);
                assert!(after.differs_for_nodes(&spec, false), "{change:?}");
                spec = after;
            }
            assert_eq!(spec, *wanted);
        }
    }

    #[test]
    fn nodes_hear_of_the_replica_count_only_with_replicas_and_never_of_the_reclaim_policy() {
        let before = VolumeSpec::default();
        let retained = VolumeSpec { reclaim: ReclaimPolicy::Retain, ..before.clone() };
        assert!(!retained.differs_for_nodes(&before, true));
        let mirrored = VolumeSpec { replicas: 2, ..before.clone() };
        assert!(mirrored.differs_for_nodes(&before, true) && !mirrored.differs_for_nodes(&before, false));
    }
}
