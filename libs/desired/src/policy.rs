//! Settings that say how a volume is served (docs/develop/adding-a-volume-setting.md).

use serde::{Deserialize, Serialize};

use crate::{IoLimits, SocketProtocol};

/// Settings of one volume that its nodes act on. The target and every other replica get the same value.
///
/// The default is a volume for which nothing was asked. A new field has `#[serde(default)]` and is left out
/// while it has its default, so that stored desired states stay readable. The value is stored on every node,
/// so it never holds a data key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePolicy {
    /// Write protection: hosts can only read.
    #[serde(default)]
    pub read_only: bool,
    /// Export by iSCSI, in addition to NVMe.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub iscsi: bool,
    /// Exemption from the caches of its pools.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uncached: bool,
    /// Checksums of the data. A copy that has them never loses them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
    /// Seconds from the end of one scrub to the start of the next; 0 for no schedule, and `None` for
    /// [`Self::SCRUB_INTERVAL_DEFAULT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval: Option<u64>,
    /// Number of the last scrub on demand. One is due while the last complete scrub began with another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_request: Option<u64>,
    /// I/O limits.
    #[serde(default, skip_serializing_if = "IoLimits::is_default")]
    pub limits: IoLimits,
    /// Protocol of its sockets for virtual machines.
    #[serde(default, skip_serializing_if = "SocketProtocol::is_default")]
    pub socket_protocol: SocketProtocol,
    /// `writeCache: Unsafe`: a write may complete before it is durable. Otherwise all hosts write through.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_write_cache: bool,
    /// Least number of in-sync replicas with which writes complete; `None` for 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_in_sync: Option<u32>,
}

impl VolumePolicy {
    /// Default of [`Self::scrub_interval`]: a week.
    pub const SCRUB_INTERVAL_DEFAULT: u64 = 7 * 24 * 3600;

    /// Returns the seconds between scrubs; 0 for no schedule.
    #[must_use]
    pub fn scrub_seconds(&self) -> u64 {
        self.scrub_interval.unwrap_or(Self::SCRUB_INTERVAL_DEFAULT)
    }

    /// Returns the least number of in-sync replicas with which writes complete.
    #[must_use]
    pub fn in_sync_min(&self) -> u32 {
        self.min_in_sync.unwrap_or(1)
    }

    /// Returns the settings that a volume shares with its snapshots.
    #[must_use]
    pub fn for_snapshots(&self) -> Self {
        Self { checksums: self.checksums, scrub_interval: self.scrub_interval, ..Self::default() }
    }
}

/// Passes the table of settings to the macro `$user`. [`PolicyPatch`] and its gRPC conversion are made of it.
///
/// A row has a setting's name, type and default, its field in the gRPC message, and the feature level that
/// another value needs. The order of the rows is part of request digests, so a new row comes last.
#[macro_export]
macro_rules! policy_settings {
    ($user:ident) => {
        $user! {
            uncached: bool = false, proto uncached, level 1;
            checksums: bool = false, proto checksums, level 1;
            scrub_interval: u64 = VolumePolicy::SCRUB_INTERVAL_DEFAULT, proto scrub_interval_seconds, level 1;
            limits: IoLimits = IoLimits::default(), proto limits, level 1;
            socket_protocol: SocketProtocol = SocketProtocol::VhostBlk, proto socket_protocol, level 1;
            unsafe_write_cache: bool = false, proto unsafe_write_cache, level 21;
            min_in_sync: u32 = 1, proto min_in_sync, level 21;
        }
    };
}

macro_rules! define_patch {
    ($($name:ident: $type:ty = $default:expr, proto $proto:ident, level $level:literal;)+) => {
        /// Merge patch of a [`VolumePolicy`]. In a change an absent setting stays as it is, and in a
        /// specification it has its default.
        ///
        /// `read_only` and `iscsi` are older than the patch. The raft log and gRPC carry them beside it.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        pub struct PolicyPatch {
            $(
                #[doc = concat!("Value of [`VolumePolicy::", stringify!($name), "`].")]
                #[serde(default, skip_serializing_if = "Option::is_none")]
                pub $name: Option<$type>,
            )+
        }

        impl PolicyPatch {
            /// Returns the settings in which `policy` differs from the default policy.
            #[must_use]
            pub fn of(policy: VolumePolicy) -> Self {
                let VolumePolicy { read_only: _, iscsi: _, scrub_request: _, $($name),+ } = policy;
                let plain = VolumePolicy::default();
                Self { $($name: if $name == plain.$name { None } else { $name.into() }),+ }
            }

            /// Returns the default policy with these settings.
            #[must_use]
            pub fn policy(self) -> VolumePolicy {
                let plain = VolumePolicy::default();
                VolumePolicy { $($name: self.$name.map_or(plain.$name, Into::into),)+ ..plain }
            }

            /// Merges a change into a specification. A setting that gets its default becomes absent.
            #[must_use]
            pub fn merged(self, change: Self) -> Self {
                Self { $($name: change.$name.map_or(self.$name, |new| (new != $default).then_some(new))),+ }
            }

            /// Returns the change that leads from this specification to `wanted`.
            #[must_use]
            pub fn change_to(self, wanted: Self) -> Self {
                Self { $($name: {
                    let (old, new) = (self.$name.unwrap_or($default), wanted.$name.unwrap_or($default));
                    (old != new).then_some(new)
                }),+ }
            }

            /// Returns one patch for each setting; that of an absent setting is empty.
            pub fn split(self) -> impl Iterator<Item = Self> {
                [$(Self { $name: self.$name, ..Self::default() }),+].into_iter()
            }

            /// Returns the feature level that the settings need.
            #[must_use]
            pub fn level(self) -> u32 {
                let used = Self::default().merged(self);
                [$(used.$name.and(Some($level))),+].into_iter().flatten().max().unwrap_or(1)
            }
        }
    };
}

policy_settings!(define_patch);
