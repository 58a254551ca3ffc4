//! Failures of a transaction.

/// Reason code explanation of a failure message (include/linux/nvme.h, `NVME_AUTH_DHCHAP_FAILURE_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// Authentication failed. Unknown codes are read as this one.
    #[error("a secret is wrong or missing: both ends need the same secrets")]
    Failed = 1,
    /// The authentication protocol is not usable.
    #[error("DH-HMAC-CHAP was not offered")]
    Protocol = 2,
    /// Secure channel concatenation does not match.
    #[error("secure channel concatenation is not supported: connect without it")]
    Concatenation = 3,
    /// No hash function is usable.
    #[error("the two ends allow no common hash: compare their lists of hashes")]
    Hash = 4,
    /// No Diffie-Hellman group is usable.
    #[error("the two ends allow no common Diffie-Hellman group: compare their lists of groups")]
    Group = 5,
    /// A payload is incorrect.
    #[error("a message is malformed")]
    Payload = 6,
    /// A message is not the expected one.
    #[error("a message is out of order")]
    Order = 7,
}

impl Reason {
    pub(crate) fn from_code(code: u8) -> Self {
        let known =
            [Self::Protocol, Self::Concatenation, Self::Hash, Self::Group, Self::Payload, Self::Order];
        known.into_iter().find(|reason| *reason as u8 == code).unwrap_or(Self::Failed)
    }
}

/// Reason why a queue did not authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The host's response fits none of its secrets.
    #[error("the host's secret is wrong: both ends need the same one")]
    HostSecret,
    /// The controller's response is wrong or missing.
    #[error("the controller did not prove the controller secret: check the secret and the address")]
    ControllerSecret,
    /// The host sent a challenge that the controller has no secret for.
    #[error("the host asks the controller to authenticate, which has no controller secret for that host")]
    NoControllerSecret,
    /// The host has no secret, or sent another command first.
    #[error("authentication is required: give the host its DH-HMAC-CHAP secret")]
    Required,
    /// The host has a controller secret, and the controller refuses the commands of a transaction.
    #[error("the controller does not authenticate: give it the secrets of this host, or check the address")]
    NotOffered,
    /// The host's secret was removed from its credentials.
    #[error("the secret that the host has proved was withdrawn: give it the current one")]
    Withdrawn,
    /// Our own side cannot accept a message.
    #[error(transparent)]
    Unacceptable(#[from] Reason),
    /// The other end sent a failure message.
    #[error("the other end refused, because {0}")]
    Refused(Reason),
    /// The transaction took too long.
    #[error("the transaction did not end in time")]
    TimedOut,
    /// The helper thread's queue is full.
    #[error("too many transactions are under way: try again")]
    Overloaded,
}

impl AuthError {
    /// Reason that the other end is told.
    pub(crate) fn reason(self) -> Reason {
        if let Self::Unacceptable(reason) = self { reason } else { Reason::Failed }
    }
}
