//! Enums whose variants have the same names in the domain and on the wire.

use basalt_desired::{CacheState, MirrorPhase, Proof, Provision};
use basalt_model::{AnaState, CordonPhase, DiskHealth, IntegrityState, KeyStage, PoolHealth};
use basalt_proto::{api, node};

use crate::WireError;

/// Domain enum with a protobuf counterpart.
pub(crate) trait WireEnum: Sized {
    /// The protobuf enum.
    type Wire;

    fn encode(self) -> Self::Wire;

    /// Decodes the number in `field`. An unspecified or unknown value is an error.
    fn decode(field: &'static str, value: i32) -> Result<Self, WireError>;
}

/// Implements [`WireEnum`]. Both matches are exhaustive, so a variant that one side lacks does not compile.
macro_rules! wire_enums {
    ($($name:ident in $package:ident { $($variant:ident),+ })+) => {$(
        impl WireEnum for $name {
            type Wire = $package::$name;

            fn encode(self) -> Self::Wire {
                match self {
                    $(Self::$variant => $package::$name::$variant,)+
                }
            }

            fn decode(field: &'static str, value: i32) -> Result<Self, WireError> {
                match $package::$name::try_from(value) {
                    $(Ok($package::$name::$variant) => Ok(Self::$variant),)+
                    Ok($package::$name::Unspecified) | Err(_) => Err(WireError::Unknown { field, value }),
                }
            }
        }
    )+};
}

wire_enums! {
    AnaState in api { Optimized, NonOptimized, Inaccessible }
    CacheState in api { Online, Draining, Offline, Lost }
    CordonPhase in api { Waiting, Stopping, Released, Returning }
    DiskHealth in api { Online, Suspected, Faulted, Offline }
    IntegrityState in api { Verified, Verifying, Repairing, Conflicting, Damaged }
    KeyStage in api { Creating, Ready, Rotating, Retiring, Destroying }
    MirrorPhase in node { Fencing, Serving, NeedsEpoch }
    PoolHealth in api { Pending, Online, ReadOnly, Faulted }
    Proof in api { None, Chap, DhChap, Tls }
    Provision in node { Create, Expect }
}
