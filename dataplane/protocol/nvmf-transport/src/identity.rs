//! Identity of the hosts that connect.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use basalt_ids::Epoch;
use basalt_nvme_wire::fabrics::NQN_LEN_MAX;

/// Position of a host's instance number in the reserved bytes of the Connect data, after the epoch.
/// Little-endian; zero is none.
pub const INSTANCE_FIELD: std::ops::Range<usize> = 16..24;
/// Position of the byte after it, which is 1 if the host takes over from its siblings.
pub const TAKEOVER_FIELD: usize = 24;

/// An NVMe qualified name (Base 4.5): 1 to 223 bytes of UTF-8 without control characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nqn(Arc<str>);

/// Reason why a text is not a valid NQN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NqnError {
    /// Empty.
    #[error("the NQN is empty")]
    Empty,
    /// Longer than 223 bytes.
    #[error("the NQN has {0} bytes, at most 223 are allowed")]
    Long(usize),
    /// A control character or a blank.
    #[error("the NQN contains a control character or a space")]
    Character,
    /// Does not begin with `nqn.`.
    #[error("an NQN begins with \"nqn.\", as in nqn.2026-01.io.example:name")]
    Prefix,
}

impl Nqn {
    /// Checks `text`.
    ///
    /// # Errors
    /// [`NqnError`].
    pub fn new(text: &str) -> Result<Self, NqnError> {
        match text {
            "" => Err(NqnError::Empty),
            text if text.len() > NQN_LEN_MAX => Err(NqnError::Long(text.len())),
            text if text.chars().any(|c| c.is_control() || c == ' ') => Err(NqnError::Character),
            text if !text.starts_with("nqn.") => Err(NqnError::Prefix),
            text => Ok(Self(Arc::from(text))),
        }
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Nqn {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A host identifier (oF 3.3, figure 19): which host, apart from its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub [u8; 16]);

impl fmt::Debug for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Proof that a host gave of its identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authentication {
    /// None: the name is only claimed.
    Claimed,
    /// DH-HMAC-CHAP, on each queue before it has joined the controller.
    DhHmacChap,
}

/// A host, checked before any of its commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIdentity {
    /// Name.
    pub nqn: Nqn,
    /// Identifier.
    pub id: HostId,
    /// Proof of the name.
    pub authentication: Authentication,
}

/// One host's connection set to one controller; for replica traffic with the epoch that it was opened at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Association {
    /// The host.
    pub host: HostIdentity,
    /// The epoch, where the host is a mirror.
    pub epoch: Option<Epoch>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        assert!(Nqn::new("nqn.2014-08.org.nvmexpress:uuid:1").is_ok());
        assert_eq!(Nqn::new(""), Err(NqnError::Empty));
        assert_eq!(Nqn::new(&format!("nqn.{}", "a".repeat(220))), Err(NqnError::Long(224)));
        assert_eq!(Nqn::new("nqn.a b"), Err(NqnError::Character));
        assert_eq!(Nqn::new("iqn.2014"), Err(NqnError::Prefix));
    }
}
