//! Contexts: the values that Kubernetes carries from the controller service to the node service.

use std::collections::BTreeMap;

use basalt_model::Proof;
use tonic::Status;

/// Key of the node's host NQN in the publish context.
pub const HOST_NQN: &str = "hostNqn";
/// Key of the node's host identifier, a UUID, in the publish context.
pub const HOST_ID: &str = "hostId";
/// Key in the publish context that is `true` if the target refuses the node's writes.
pub const READ_ONLY: &str = "readOnly";
/// Key in the publish context with the IP address of a share's NFS server; absent for other volumes.
pub const SHARE_ADDRESS: &str = "shareAddress";
/// Key of [`Attach`] in the volume context and in a class's parameters.
pub const ATTACH: &str = "attach";
/// Key whose value `iscsi` stands for [`Attach::Iscsi`], as in a `Volume`.
pub const TRANSPORT: &str = "transport";
/// Key of the [least proof](required_proof) in the volume context and in a class's parameters.
pub const AUTHENTICATION: &str = "authentication";
/// Prefix of the annotation that a Node has, with a volume's name, while it may hold a connection to that
/// volume.
pub const CONNECTED_PREFIX: &str = basalt_crds::quiesce::CONNECTED_PREFIX;

/// Reads the least proof that nodes must give from a volume context or a class's parameters.
///
/// # Errors
/// `INVALID_ARGUMENT` for an unknown word, or a way to attach that cannot give the proof.
pub fn required_proof(values: &BTreeMap<String, String>) -> Result<Proof, Status> {
    let refusal = match (values.get(AUTHENTICATION).map_or("auto", String::as_str), Attach::of(values)?) {
        ("auto", _) => return Ok(Proof::None),
        ("tls", Attach::Iscsi) => "iSCSI has no TLS: set the parameter authentication to required",
        ("required", _) => return Ok(Proof::Chap),
        ("tls", _) => return Ok(Proof::Tls),
        (other, _) => &format!("the parameter authentication must be auto, required or tls, not {other:?}"),
    };
    Err(Status::invalid_argument(refusal))
}

/// A class's choice of how nodes attach its volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attach {
    /// nvme-tcp if the kernel has it, else ublk. An encrypted volume prefers the first that has TLS.
    #[default]
    Auto,
    /// The kernel's NVMe/TCP host.
    NvmeTcp,
    /// A ublk device of the initiator.
    Ublk,
    /// A loop device over a FUSE file of the initiator.
    Fuse,
    /// The node's open-iscsi, under dm-multipath.
    Iscsi,
}

impl Attach {
    /// Reads the choice from a volume context or a class's parameters.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for an unknown word, or two that exclude each other.
    pub fn of(values: &BTreeMap<String, String>) -> Result<Self, Status> {
        let word = values.get(ATTACH).map_or("auto", String::as_str);
        let known = [Self::Auto, Self::NvmeTcp, Self::Ublk, Self::Fuse, Self::Iscsi];
        let choice = known.into_iter().find(|choice| choice.as_str() == word).ok_or_else(|| {
            Status::invalid_argument(format!(
                "the parameter attach must be auto, nvme-tcp, ublk, fuse or iscsi, not {word:?}"
            ))
        })?;
        match (values.get(TRANSPORT).map(String::as_str), choice) {
            (Some("iscsi"), Self::Auto | Self::Iscsi) => Ok(Self::Iscsi),
            (Some(transport @ "iscsi"), _) | (Some(transport @ "tcp"), Self::Iscsi) => {
                Err(Status::invalid_argument(format!(
                    "the parameters transport: {transport} and attach: {word} exclude each other: leave attach out"
                )))
            }
            (Some("tcp") | None, _) => Ok(choice),
            (Some(other), _) => Err(Status::invalid_argument(format!(
                "the parameter transport must be tcp or iscsi, not {other:?}; with tcp, nodes use RDMA where both ends have it"
            ))),
        }
    }

    /// Returns the word for the choice.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::NvmeTcp => "nvme-tcp",
            Self::Ublk => "ublk",
            Self::Fuse => "fuse",
            Self::Iscsi => "iscsi",
        }
    }
}
