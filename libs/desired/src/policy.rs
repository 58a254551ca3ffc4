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
}

impl VolumePolicy {
    /// Default of [`Self::scrub_interval`]: a week.
    pub const SCRUB_INTERVAL_DEFAULT: u64 = 7 * 24 * 3600;
}
