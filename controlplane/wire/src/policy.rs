//! The policy of a volume: one message for a specification, a change and a desired state.
//!
//! Every field of the message is optional. In a change an absent field stays as it is, and elsewhere it has
//! its default. So the message is converted to and from a [`VolumeChange`], and a whole policy is the change
//! that leads to it from the default.

use basalt_model::{IoLimits, PolicyPatch, SocketProtocol, VolumeChange, VolumePolicy, VolumeSpec};
use basalt_proto::api;

use crate::WireError;

/// Fields that carry a policy in the message around it.
///
/// Two settings are older than the message and have fields of their own beside it. They are always sent
/// there, where every release reads them, and are accepted in both places.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PolicyFields {
    pub(crate) policy: Option<api::VolumePolicy>,
    pub(crate) read_only: Option<bool>,
    pub(crate) iscsi: Option<bool>,
}

impl PolicyFields {
    /// Encodes a whole policy.
    pub(crate) fn of(policy: VolumePolicy) -> Self {
        let scrub_request = policy.scrub_request;
        let mut fields = Self::encode(&VolumeChange::of_policy(policy));
        if scrub_request.is_some() {
            fields.policy.get_or_insert_default().scrub_request = scrub_request;
        }
        fields
    }

    /// Decodes a whole policy.
    pub(crate) fn into_policy(self) -> Result<VolumePolicy, WireError> {
        let scrub_request = self.policy.and_then(|policy| policy.scrub_request);
        Ok(VolumePolicy { scrub_request, ..VolumeSpec::default().merged(self.decode()?).policy() })
    }

    /// Encodes the settings of the policy in a change.
    pub(crate) fn encode(change: &VolumeChange) -> Self {
        let policy = (change.settings != PolicyPatch::default()).then(|| encode_patch(change.settings));
        Self { policy, read_only: change.read_only, iscsi: change.iscsi }
    }

    /// Decodes the settings, as a change of nothing else.
    pub(crate) fn decode(self) -> Result<VolumeChange, WireError> {
        let policy = self.policy.unwrap_or_default();
        let (read_only, iscsi) = (policy.read_only.or(self.read_only), policy.iscsi.or(self.iscsi));
        Ok(VolumeChange { read_only, iscsi, ..VolumeChange::from(decode_patch(policy)?) })
    }
}

macro_rules! define_conversions {
    ($($name:ident: $type:ty = $default:expr, proto $proto:ident, level $level:literal;)+) => {
        fn encode_patch(patch: PolicyPatch) -> api::VolumePolicy {
            api::VolumePolicy {
                $($proto: patch.$name.map(SentAs::encode),)+
                read_only: None,
                iscsi: None,
                scrub_request: None,
            }
        }

        fn decode_patch(message: api::VolumePolicy) -> Result<PolicyPatch, WireError> {
            Ok(PolicyPatch { $($name: message.$proto.map(<$type as SentAs<_>>::decode).transpose()?),+ })
        }
    };
}

basalt_desired::policy_settings!(define_conversions);

/// Type of a setting whose field in the message has the type `W`.
pub(crate) trait SentAs<W>: Sized {
    fn encode(self) -> W;
    fn decode(field: W) -> Result<Self, WireError>;
}

impl<T> SentAs<T> for T {
    fn encode(self) -> T {
        self
    }

    fn decode(field: T) -> Result<Self, WireError> {
        Ok(field)
    }
}

impl SentAs<i32> for SocketProtocol {
    fn encode(self) -> i32 {
        i32::from(match self {
            Self::VhostBlk => api::SocketProtocol::VhostBlk,
            Self::VhostScsi => api::SocketProtocol::VhostScsi,
            Self::VfioUser => api::SocketProtocol::VfioUser,
        })
    }

    fn decode(value: i32) -> Result<Self, WireError> {
        match api::SocketProtocol::try_from(value) {
            Ok(api::SocketProtocol::VhostBlk) => Ok(Self::VhostBlk),
            Ok(api::SocketProtocol::VhostScsi) => Ok(Self::VhostScsi),
            Ok(api::SocketProtocol::VfioUser) => Ok(Self::VfioUser),
            Err(_) => Err(WireError::Unknown { field: "policy.socket_protocol", value }),
        }
    }
}

impl SentAs<api::IoLimits> for IoLimits {
    fn encode(self) -> api::IoLimits {
        let [iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth] = self.rates();
        let burst_seconds = self.burst_seconds;
        api::IoLimits {
            iops,
            read_iops,
            write_iops,
            bandwidth,
            read_bandwidth,
            write_bandwidth,
            burst_seconds,
        }
    }

    fn decode(sent: api::IoLimits) -> Result<Self, WireError> {
        let api::IoLimits { iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth, .. } =
            sent;
        Ok(Self::new(
            [iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth],
            sent.burst_seconds,
        ))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Policy with settings of every kind, none at its default.
    #[allow(clippy::needless_update, reason = "a new setting needs no edit here")]
    pub(crate) fn full_policy() -> VolumePolicy {
        VolumePolicy {
            read_only: true,
            iscsi: true,
            uncached: true,
            checksums: true,
            scrub_interval: Some(0),
            scrub_request: Some(9),
            limits: IoLimits::new([1, 2, 3, 4, 5, 6], 7),
            socket_protocol: SocketProtocol::VhostScsi,
            unsafe_write_cache: true,
            min_in_sync: Some(2),
            ..VolumePolicy::default()
        }
    }

    #[test]
    fn policies_round_trip() {
        for policy in [VolumePolicy::default(), full_policy()] {
            assert_eq!(PolicyFields::of(policy.clone()).into_policy(), Ok(policy));
        }
    }

    #[test]
    fn an_unknown_protocol_is_refused() {
        let policy = Some(api::VolumePolicy { socket_protocol: Some(3), ..api::VolumePolicy::default() });
        let error = PolicyFields { policy, read_only: None, iscsi: None }.decode().unwrap_err();
        assert_eq!(error.field(), "policy.socket_protocol");
    }

    #[test]
    fn removing_the_limits_differs_from_leaving_them() {
        for limits in [None, Some(IoLimits::default())] {
            let change = VolumeChange::from(PolicyPatch { limits, ..PolicyPatch::default() });
            assert_eq!(PolicyFields::encode(&change).decode(), Ok(change));
        }
    }

    #[test]
    fn the_older_settings_are_sent_where_earlier_releases_read_them() {
        let change = VolumeChange { read_only: Some(true), iscsi: Some(false), ..VolumeChange::default() };
        let sent = PolicyFields { policy: None, read_only: Some(true), iscsi: Some(false) };
        assert_eq!(PolicyFields::encode(&change), sent);
    }

    #[test]
    fn a_setting_in_the_message_overrides_the_older_field() {
        let policy = Some(api::VolumePolicy { read_only: Some(true), ..api::VolumePolicy::default() });
        let decoded = PolicyFields { policy, read_only: Some(false), iscsi: Some(true) }.decode().unwrap();
        assert_eq!((decoded.read_only, decoded.iscsi), (Some(true), Some(true)));
    }
}
