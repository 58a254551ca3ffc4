//! Reasons for which a login is refused or a connection is ended.

/// Reason why a login is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the request breaks the login's rules: {0}")]
    Malformed(&'static str),
    #[error("only version 0 of iSCSI exists")]
    Version,
    #[error("the first request lacks {0}")]
    Missing(&'static str),
    #[error("the session type is neither Normal nor Discovery")]
    SessionType,
    #[error("a session has one connection: log in with a new session")]
    SecondConnection,
    #[error("no target has this name")]
    NotFound,
    #[error("the target is not served here now")]
    Unavailable,
    #[error("the target was deleted")]
    Deleted,
    #[error("the target does not allow this initiator")]
    NotAllowed,
    #[error("no initiator group of the target allows this name and address at this portal")]
    NotGranted,
    #[error(
        "its name is attached to a node that has not announced this address for iSCSI: if it is that node, \
         behind a NAT, annotate its Node with basalt.storage/nat-addresses"
    )]
    OtherAddress,
    #[error("the target has reached its limit of sessions")]
    TooManySessions,
    #[error("the target requires CHAP, and the initiator does not offer it")]
    ChapRequired,
    #[error("the initiator requires authentication, and none is set up for its target")]
    ChapNotSetUp,
    #[error("the initiator offers none of MD5, SHA-1 and SHA-256 for CHAP")]
    ChapAlgorithm,
    #[error("the initiator's CHAP keys are incomplete, invalid or out of order")]
    ChapSequence,
    #[error("the initiator's CHAP name or secret is wrong")]
    ChapCredential,
    #[error("the initiator asks for mutual CHAP, and the target has no credential of its own")]
    ChapNotMutual,
    #[error("the target requires mutual CHAP, and the initiator does not ask for it")]
    ChapOneWay,
    #[error("the system did not provide random bytes for a CHAP challenge")]
    NoRandomness,
}

impl Refusal {
    pub(crate) fn is_of_authentication(self) -> bool {
        self.status() == Self::ChapCredential.status()
    }

    /// Status class and detail (RFC 7143 11.13.5). Initiators try again after class 3.
    pub(crate) fn status(self) -> u16 {
        match self {
            Self::Malformed(_) => 0x0200,
            Self::ChapRequired
            | Self::ChapNotSetUp
            | Self::ChapAlgorithm
            | Self::ChapSequence
            | Self::ChapCredential
            | Self::ChapOneWay
            | Self::ChapNotMutual => 0x0201,
            Self::NotAllowed | Self::NotGranted => 0x0202,
            Self::NotFound => 0x0203,
            Self::Deleted => 0x0204,
            Self::Version => 0x0205,
            Self::Missing(_) => 0x0207,
            Self::SessionType => 0x0209,
            Self::SecondConnection => 0x020a,
            Self::NoRandomness => 0x0300,
            Self::Unavailable | Self::OtherAddress => 0x0301,
            Self::TooManySessions => 0x0302,
        }
    }
}

/// Fault of an initiator that ends its connection. At error recovery level 0 it then logs in anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("a header has the wrong digest")]
    HeaderDigest,
    #[error("data has the wrong digest")]
    DataDigest,
    #[error("{0}")]
    Protocol(&'static str),
}
