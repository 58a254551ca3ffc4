//! Identifiers, and a few more plain values, that the control plane, the daemons, the disks and the wire
//! share.
//!
//! Plain values without I/O and policy. Their JSON form is stored, in raft logs and in the state of nodes.

mod counters;
mod epoch;
mod key;
mod layout;
mod provenance;
mod replica;

pub use counters::{Generation, PurgeOrder, Revision};
pub use epoch::Epoch;
pub use key::{DataKey, KeyCheck, WrappedKey};
pub use layout::PoolLayout;
pub use provenance::Provenance;
pub use replica::{ReplicaId, SetVersion};

/// Declares an identifier that is a UUID. The crate that uses it needs `serde` and `uuid`.
#[macro_export]
macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub ::uuid::Uuid);

        /// The order of the bytes, without a call to `memcmp`: ids are the keys of most maps.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> ::std::cmp::Ordering {
                u128::from_be_bytes(*self.0.as_bytes()).cmp(&u128::from_be_bytes(*other.0.as_bytes()))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<::std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Identifier made of random bits (a UUID of version 4).
            #[must_use]
            pub fn from_random(bits: u128) -> Self {
                Self(::uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid())
            }

            /// Identifier with these 16 bytes, in RFC 9562 order.
            #[must_use]
            pub fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(::uuid::Uuid::from_bytes(bytes))
            }

            /// The 16 bytes, in RFC 9562 order.
            #[must_use]
            pub fn to_bytes(self) -> [u8; 16] {
                self.0.into_bytes()
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                self.0.fmt(f)
            }
        }

        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl ::std::str::FromStr for $name {
            type Err = ::uuid::Error;

            fn from_str(text: &str) -> Result<Self, ::uuid::Error> {
                ::uuid::Uuid::parse_str(text).map(Self)
            }
        }
    };
}

uuid_id! {
    /// Cluster: one raft group and everything that it drives, from its bootstrap on and through recoveries.
    ClusterId
}
uuid_id! {
    /// Volume or snapshot for its whole life: the same on each node that holds a replica, and when it is
    /// renamed or adopted.
    VolumeId
}
uuid_id! {
    /// Key of a family of encrypted volumes and snapshots. It has the bytes of the id of the first volume.
    KeyId
}
uuid_id! {
    /// Pool, as its superblocks name it. Follows its disks when they move to another node.
    PoolId
}
