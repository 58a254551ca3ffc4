//! Facts about a volume or snapshot that outlive the control plane (docs/internals/newer-disks.md).

use serde::{Deserialize, Serialize};

/// Record that the control plane writes and reads. Nodes store it beside the data, and compare its counters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Provenance {
    /// Generation at which the volume was last adopted, or 0.
    pub adopted: u64,
    /// Number of its last revert, or 0.
    pub reverts: u32,
    /// Facts as JSON, at most [`Self::TEXT_BYTES_MAX`] bytes.
    pub text: String,
}

impl Provenance {
    /// Most bytes of the text. A longer one is refused.
    pub const TEXT_BYTES_MAX: usize = 2048;

    /// Makes a record.
    #[must_use]
    pub fn new(adopted: u64, reverts: u32, text: String) -> Self {
        Self { adopted, reverts, text }
    }

    /// True if it knows an adoption or a revert that `other` does not.
    #[must_use]
    pub fn is_ahead_of(&self, other: Option<&Self>) -> bool {
        let (adopted, reverts) = other.map_or((0, 0), |other| (other.adopted, other.reverts));
        self.adopted > adopted || self.reverts > reverts
    }
}
