//! Identifiers and units, each a type of its own.

pub use basalt_ids::{ClusterId, Epoch, PoolId, VolumeId};
use compact_str::CompactString;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::num::NonZeroU64;

/// Reason why a string is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// Empty string.
    #[error("a {kind} must not be empty")]
    Empty {
        /// Kind of name.
        kind: &'static str,
    },
    /// String that is longer than the kind allows.
    #[error("a {kind} has at most {max} characters, this one has {length}")]
    TooLong {
        /// Kind of name.
        kind: &'static str,
        /// The longest allowed length in bytes.
        max: usize,
        /// The length in bytes that was given.
        length: usize,
    },
    /// String with a character that the kind does not allow.
    #[error("a {kind} holds only {allowed}; {value:?} does not fit")]
    Character {
        /// Kind of name.
        kind: &'static str,
        /// The characters that are allowed, in words.
        allowed: &'static str,
        /// String that was given.
        value: String,
    },
}

/// Declares a checked name. A short one is stored inline, so that a copy or comparison touches no heap.
macro_rules! string_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal, max $max:literal, $allowed:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(CompactString);

        impl $name {
            /// The longest allowed length in bytes.
            pub const MAX_LENGTH: usize = $max;

            /// Checks and wraps a string.
            pub fn new(value: impl Into<String>) -> Result<Self, InvalidName> {
                let value = value.into();
                let kind = $kind;
                if value.is_empty() {
                    return Err(InvalidName::Empty { kind });
                }
                if value.len() > $max {
                    return Err(InvalidName::TooLong { kind, max: $max, length: value.len() });
                }
                let check: fn(&str) -> bool = $check;
                if !check(&value) {
                    return Err(InvalidName::Character { kind, allowed: $allowed, value });
                }
                Ok(Self(CompactString::new(value)))
            }

            /// The string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;
            fn try_from(value: String) -> Result<Self, InvalidName> {
                Self::new(value)
            }
        }

        impl std::str::FromStr for $name {
            type Err = InvalidName;
            fn from_str(value: &str) -> Result<Self, InvalidName> {
                Self::new(value)
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.0.into_string()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

/// RFC 1123 subdomain, which is what Kubernetes allows as an object name.
fn is_dns_subdomain(value: &str) -> bool {
    value.split('.').all(|label| {
        !label.is_empty()
            && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    })
}

fn is_visible_ascii(value: &str) -> bool {
    value.bytes().all(|b| b.is_ascii_graphic())
}

fn is_printable(value: &str) -> bool {
    value.chars().all(|c| !c.is_control())
}

string_id!(
    /// The name of a storage node, as in Kubernetes.
    NodeName, "node name", max 253, "lower-case letters, digits, '-' and '.'", is_dns_subdomain
);
string_id!(
    /// The name of a volume, as in Kubernetes. The identity of a volume is its [`VolumeId`].
    VolumeName, "volume name", max 253, "lower-case letters, digits, '-' and '.'", is_dns_subdomain
);
string_id!(
    /// The name of a snapshot, as in Kubernetes.
    SnapshotName, "snapshot name", max 253, "lower-case letters, digits, '-' and '.'", is_dns_subdomain
);
string_id!(
    /// The name of a pool, unique on its node.
    PoolName, "pool name", max 63, "lower-case letters, digits, '-' and '.'", is_dns_subdomain
);
string_id!(
    /// The name of a Kubernetes namespace, which is an RFC 1123 label.
    NamespaceName, "namespace name", max 63, "lower-case letters, digits and '-'",
    |value| !value.contains('.') && is_dns_subdomain(value)
);
string_id!(
    /// The name of a spread group: volumes that placement keeps on different nodes.
    GroupName, "spread group", max 317, "visible ASCII characters", is_visible_ascii
);
string_id!(
    /// The UID of the Kubernetes object that stands for a node or volume.
    ObjectUid, "object UID", max 128, "visible ASCII characters", is_visible_ascii
);
string_id!(
    /// A key under which a client sends one mutation, however often it retries.
    RequestId, "request id", max 128, "visible ASCII characters", is_visible_ascii
);
string_id!(
    /// A disk as the node's configuration names it: a persistent device path, a file or an
    /// [`NvmeName`](crate::NvmeName).
    DiskPath, "disk path", max 1024, "printable characters", is_printable
);
string_id!(
    /// The NVMe qualified name of a host (NVMe base specification 2.0, section 4.5). Among allowed hosts also
    /// an iSCSI name, or `*` for any.
    HostNqn, "host NQN", max 223, "visible ASCII characters", is_visible_ascii
);

basalt_ids::uuid_id!(
    /// The identity that a daemon keeps on its own disk; it tells two daemons with one node name apart.
    InstanceId
);
basalt_ids::uuid_id!(
    /// Boot id of a daemon's machine; a new one means that volatile caches are lost.
    BootId
);
basalt_ids::uuid_id!(
    /// The identity of a raft member's disk directory, written when it was first used.
    DiskId
);
basalt_ids::uuid_id!(
    /// Host identifier, which a host gives beside its NQN when it connects.
    HostId
);

/// Id of a raft member. Bound to its disk and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(NonZeroU64);

impl MemberId {
    /// Wraps an id; `None` for zero, which raft reserves for "no member".
    pub fn new(id: u64) -> Option<Self> {
        NonZeroU64::new(id).map(Self)
    }

    /// The number.
    pub fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The raft index of the command after which something is true. Grows also over recoveries of the
    /// cluster.
    Revision
);
number!(
    /// Number of recoveries from a lost majority, plus one.
    Incarnation
);
number!(
    /// Milliseconds since the Unix epoch, as the leader's clock said when it proposed a command. For display,
    /// and for the age of keys.
    Timestamp
);
number!(
    /// Milliseconds that leaders have counted by their monotonic clocks: a length, or a point since the
    /// cluster began to count.
    RunningTime
);
number!(
    /// A size in bytes.
    Bytes
);

impl Bytes {
    /// Returns true for 0.
    pub fn is_zero(&self) -> bool {
        self.0 == 0
    }

    /// Size rounded up to a multiple of `unit`; `None` if the result does not fit.
    pub fn round_up(self, unit: Bytes) -> Option<Bytes> {
        if unit.0 == 0 { Some(self) } else { self.0.checked_next_multiple_of(unit.0).map(Bytes) }
    }

    /// Writes the size for a message, rounded down: `996Mi`, `1.46Ti`.
    pub(crate) fn at_most(self) -> String {
        self.quantity(|size, unit| size / unit)
    }

    /// Writes the size for a message, rounded up.
    pub(crate) fn at_least(self) -> String {
        self.quantity(u128::div_ceil)
    }

    /// Writes the size of a volume for a user to copy: in MiB, if a larger unit would round it.
    pub(crate) fn exactly(self) -> String {
        let short = self.at_least();
        if short == self.at_most() { short } else { format!("{}Mi", self.0.div_ceil(1 << 20)) }
    }

    fn quantity(self, divide: fn(u128, u128) -> u128) -> String {
        let units = [(50_u32, "Pi"), (40, "Ti"), (30, "Gi")];
        let Some((shift, unit)) = units.into_iter().find(|(shift, _)| self.0 >> *shift > 0) else {
            return format!("{}Mi", divide(self.0.into(), 1 << 20));
        };
        let hundredths = divide(u128::from(self.0) * 100, 1 << shift);
        let number = format!("{}.{:02}", hundredths / 100, hundredths % 100);
        format!("{}{unit}", number.trim_end_matches('0').trim_end_matches('.'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_in_messages_have_their_largest_unit() {
        for (mib, expected) in [
            (0, ["0Mi"; 3]),
            (1_000, ["1000Mi"; 3]),
            (1_536, ["1.5Gi"; 3]),
            (102_400, ["100Gi"; 3]),
            (2_097_152, ["2Ti"; 3]),
            (1_025, ["1Gi", "1.01Gi", "1025Mi"]),
        ] {
            let size = Bytes(mib << 20);
            assert_eq!([size.at_most(), size.at_least(), size.exactly()], expected);
        }
        assert_eq!(Bytes(u64::MAX).at_least(), "16384Pi");
    }
}
