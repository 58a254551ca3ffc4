//! Specification of a volume, changes to it, and the [`VolumePolicy`] within both.
//!
//! Both types hold the settings as one [`PolicyPatch`] (docs/develop/adding-a-volume-setting.md). The raft
//! log and request digests have its fields among their own, and last.

use super::{AllowedHosts, ReclaimPolicy, ReplicaPolicy};
use crate::ids::{Bytes, NamespaceName, SnapshotName};
use crate::nodes::{Demand, Selector};
use basalt_desired::{PolicyPatch, VolumePolicy};
use serde::{Deserialize, Serialize};

/// Specification of a volume. A literal that ends with `..VolumeSpec::default()` still compiles when a later
/// release adds a setting.
///
/// The default is a thick volume with the default count of replicas, which no host may use. Its size is 0,
/// which is refused: the caller sets it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Namespace against whose quota it counts. It follows the claim of [`crate::Volume::claim_record`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<NamespaceName>,
    /// Handling of the data when the volume is deleted.
    pub reclaim: ReclaimPolicy,
    /// Snapshot to restore; `None` for an empty volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SnapshotName>,
    /// Encryption at rest. Fixed at creation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// Other settings that its nodes act on; read them through [`Self::policy`]. In a request, absent
    /// `checksums` are the default for a new volume and no change for another. A volume that exists has
    /// `Some(true)` or `None` there.
    #[serde(flatten)]
    pub settings: PolicyPatch,
}

impl VolumeSpec {
    /// Returns true if the volume has checksums, or is getting them.
    pub fn has_checksums(&self) -> bool {
        self.settings.checksums == Some(true)
    }

    /// Replaces the request for checksums.
    #[must_use]
    pub fn with_checksums(self, checksums: Option<bool>) -> Self {
        Self { settings: PolicyPatch { checksums, ..self.settings }, ..self }
    }

    /// Returns true for a thin restored volume. It shares the checksums of its snapshot, whatever is asked.
    pub(crate) fn is_clone(&self) -> bool {
        self.thin && self.source.is_some()
    }

    /// Returns the form in which a request is stored with a volume.
    pub(crate) fn stored(self, had_checksums: bool) -> Self {
        let has_checksums = had_checksums || self.has_checksums();
        self.with_checksums(has_checksums.then_some(true))
    }

    /// Returns the settings that the volume's nodes act on. A request for a scrub is no setting.
    pub fn policy(&self) -> VolumePolicy {
        VolumePolicy { read_only: self.read_only, iscsi: self.iscsi, ..self.settings.policy() }
    }

    /// Replaces all settings of the policy.
    #[must_use]
    pub fn with_policy(self, policy: VolumePolicy) -> Self {
        Self { read_only: policy.read_only, iscsi: policy.iscsi, settings: PolicyPatch::of(policy), ..self }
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
            settings,
        } = change;
        // A refusal of checksums is kept, because absent checksums are on for a new volume.
        let checksums = settings.checksums.or(self.settings.checksums);
        Self {
            size: size.unwrap_or(self.size),
            replicas: replicas.unwrap_or(self.replicas),
            replicas_rise: self.replicas_rise && replicas.is_none(),
            replica_policy: replica_policy.unwrap_or(self.replica_policy),
            read_only: read_only.unwrap_or(self.read_only),
            iscsi: iscsi.unwrap_or(self.iscsi),
            settings: PolicyPatch { checksums, ..self.settings.merged(settings) },
            allowed_hosts: allowed_hosts.unwrap_or(self.allowed_hosts),
            reclaim: reclaim.unwrap_or(self.reclaim),
            ..self
        }
    }

    /// Returns the change that leads to `wanted`. Fields that are fixed at creation are not compared.
    pub fn change_to(&self, wanted: &Self) -> VolumeChange {
        fn changed<T: Clone + PartialEq>(present: &T, wanted: &T) -> Option<T> {
            (present != wanted).then(|| wanted.clone())
        }
        let checksums =
            wanted.settings.checksums.filter(|on| *on != self.has_checksums() && (*on || !self.is_clone()));
        VolumeChange {
            allowed_hosts: changed(&self.allowed_hosts, &wanted.allowed_hosts),
            reclaim: changed(&self.reclaim, &wanted.reclaim),
            size: changed(&self.size, &wanted.size),
            read_only: changed(&self.read_only, &wanted.read_only),
            replicas: wanted.stated_replicas().filter(|count| Some(*count) != self.stated_replicas()),
            replica_policy: changed(&self.replica_policy, &wanted.replica_policy),
            iscsi: changed(&self.iscsi, &wanted.iscsi),
            settings: PolicyPatch { checksums, ..self.settings.change_to(wanted.settings) },
        }
    }

    /// Returns true if the volume's nodes need a new desired state after a change from `before`. Every field
    /// counts unless it is exempted here. The size is exempt because only the rounded size matters to nodes.
    pub(crate) fn differs_for_nodes(&self, before: &Self, is_replicated: bool) -> bool {
        let mut after = Self { size: before.size, reclaim: before.reclaim, ..self.clone() };
        after.replicas_rise = before.replicas_rise;
        after.replica_policy.group.clone_from(&before.replica_policy.group);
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
    /// Other settings that its nodes act on. Limits replace all present ones, and checksums cannot be turned
    /// off.
    #[serde(flatten)]
    pub settings: PolicyPatch,
}

impl From<PolicyPatch> for VolumeChange {
    fn from(settings: PolicyPatch) -> Self {
        Self { settings, ..Self::default() }
    }
}

impl VolumeChange {
    /// Returns the change that turns the default policy into `policy`.
    pub fn of_policy(policy: VolumePolicy) -> Self {
        VolumeSpec::default().change_to(&VolumeSpec::default().with_policy(policy))
    }

    /// Splits the change into one change per field. Access comes first, and fields that need space last.
    pub fn split(self) -> impl Iterator<Item = Self> {
        let Self { allowed_hosts, reclaim, size, read_only, replicas, replica_policy, iscsi, mut settings } =
            self;
        let checksums = settings.checksums.take();
        let first = [
            Self { allowed_hosts, ..Self::default() },
            Self { read_only, ..Self::default() },
            Self { iscsi, ..Self::default() },
        ];
        let last = [
            Self { reclaim, ..Self::default() },
            Self { replica_policy, ..Self::default() },
            Self::from(PolicyPatch { checksums, ..PolicyPatch::default() }),
            Self { replicas, ..Self::default() },
            Self { size, ..Self::default() },
        ];
        let fields = first.into_iter().chain(settings.split().map(Self::from)).chain(last);
        fields.filter(|field| *field != Self::default())
    }
}

impl Demand {
    /// The demand of a volume with this specification, at a size.
    pub(crate) fn of(spec: &VolumeSpec, size: Bytes) -> Self {
        Self { size, thin: spec.thin, checksums: spec.has_checksums() }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use basalt_desired::{IoLimits, SocketProtocol};

    use super::*;

    /// Policy with settings of every kind, none at its default.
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
            ..VolumePolicy::default()
        }
    }

    #[test]
    fn a_policy_survives_a_specification_and_a_change() {
        assert_eq!(VolumeSpec::default().with_policy(full_policy()).policy(), full_policy());
        assert_eq!(
            VolumeSpec::default().merged(VolumeChange::of_policy(full_policy())).policy(),
            full_policy()
        );
        assert_eq!(VolumeChange::of_policy(VolumePolicy::default()), VolumeChange::default());
    }

    /// Request digests are taken of this text.
    #[test]
    fn settings_keep_their_stored_names_and_order() {
        let tail = concat!(
            r#""uncached":true,"checksums":true,"scrub_interval":0,"limits":{"iops":1000,"read_iops":2000,"#,
            r#""write_iops":3000,"bandwidth":4294967296,"read_bandwidth":5368709120,"#,
            r#""write_bandwidth":6442450944,"burst_seconds":7},"socket_protocol":"vfio_user","#,
            r#""unsafe_write_cache":true}"#,
        );
        let spec = VolumeSpec { encrypted: true, ..VolumeSpec::default().with_policy(full_policy()) };
        let text = serde_json::to_string(&spec).unwrap();
        assert!(text.ends_with(&format!(r#""encrypted":true,{tail}"#)), "{text}");
        assert_eq!(serde_json::from_str::<VolumeSpec>(&text).unwrap(), spec);
        let head = r#"{"allowed_hosts":null,"reclaim":null,"size":null,"read_only":true,"iscsi":true,"#;
        let change = VolumeChange::of_policy(full_policy());
        assert_eq!(serde_json::to_string(&change).unwrap(), format!("{head}{tail}"));
        assert_eq!(change.settings.level(), crate::FeatureLevel::WRITE_CACHE.0);
    }

    #[test]
    fn each_setting_can_be_set_and_reset_alone_and_nodes_hear_of_it() {
        let plain = VolumeSpec::default().with_checksums(Some(false));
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
