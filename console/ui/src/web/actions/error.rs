//! Reasons why an action is not carried out.

use axum::http::StatusCode;
use basalt_client::ClientError;
use basalt_crds::SizeError;
use basalt_crds::limits::InvalidRate;
use basalt_model::{Bytes, InvalidName};

use super::paths::{field_in, reworded, words_for};
use crate::kubernetes::api_words;
use crate::web::CommandError;
use crate::web::widgets::PAGE_ROWS;
use crate::words::size;

#[derive(Debug, thiserror::Error)]
pub(in crate::web) enum ActionError {
    #[error("There is no such action.")]
    NoSuchAction,
    #[error("The object of this action does not exist any more.")]
    Gone,
    #[error("Nothing was changed: type {0} to confirm.")]
    Unconfirmed(String),
    #[error(
        "Correct {}: {given:?} cannot be a name. Use lower-case letters, digits, dashes and dots.",
        words_for(.field)
    )]
    NotAName { field: &'static str, given: String },
    #[error("Correct {}: {cause}.", words_for(.field))]
    Name { field: &'static str, cause: InvalidName },
    #[error("The name {0} is taken: choose another one.")]
    NameTaken(String),
    #[error(transparent)]
    Size(#[from] SizeError),
    #[error("The volume has {} already, and cannot shrink: ask for more.", size(*.0))]
    NotLarger(Bytes),
    #[error("Correct {}: {cause}.", words_for(.field))]
    Rate { field: &'static str, cause: InvalidRate },
    #[error("Correct the host {given:?}: {cause}.")]
    Host { given: String, cause: CommandError },
    #[error("There is nothing to save: change a field first.")]
    Unedited,
    #[error("Fill in the {0}.")]
    Empty(&'static str),
    #[error("Correct {}: {given:?} is not {wanted}.", words_for(.field))]
    Malformed { field: &'static str, given: String, wanted: &'static str },
    #[error("Select between 1 and {PAGE_ROWS} rows first.")]
    Selection,
    #[error("Name one of Basalt's StorageClasses: {0}.")]
    NoClass(String),
    #[error("The node has the disk {0} already.")]
    DiskTaken(String),
    #[error("The object has data by now. If you are sure, run `kubectl delete {0}`.")]
    HasData(String),
    #[error("This snapshot is the {0}. The operator deletes it when it is no longer needed.")]
    Internal(&'static str),
    #[error("{0} is an iSCSI name: give the volume the transport iSCSI, or do without this host.")]
    NeedsIscsi(String),
    #[error(
        "Pods reach a claim as its class says: leave the hosts and the transport out, or restore a volume."
    )]
    ClaimWithHosts,
    #[error("This needs Kubernetes and the operator.")]
    NeedsOperator,
    #[error("The object has just changed: open its page again.")]
    Changed,
    #[error("Too many actions are under way: wait until one has ended.")]
    Busy,
    #[error("The command has failed: {}", command_words(.0))]
    Command(#[from] CommandError),
    #[error("The archive cannot be kept in the temporary folder: {0}")]
    Archive(#[from] std::io::Error),
    #[error("Choose one of the options.")]
    NoChoice,
    #[error("{volume} is in use by {user}: stop that first.")]
    InUse { volume: String, user: String },
    #[error("The volume belongs to the PersistentVolume {0}, so delete its claim, or else that.")]
    Unclaimed(String),
    #[error(
        "The claims are not known, so the right object cannot be chosen: check that you may watch \
         PersistentVolumes."
    )]
    ClaimsUnknown,
    #[error(
        "No {0} object stands for this data: `kubectl basalt adopt` gives a re-created object its data back."
    )]
    NoObject(&'static str),
    #[error(
        "The control plane does not know how the volume was made: restore it as docs/guide/deletion.md \
         describes."
    )]
    FormerSpecUnknown,
    #[error("Kubernetes has not made the change: {}", reworded(&api_words(.0)))]
    Kubernetes(#[from] kube::Error),
    #[error("The control plane does not answer, so nothing was changed: {}", basalt_telemetry::sentence(.0))]
    ControlPlane(#[from] ClientError),
    #[error("There was no answer in time. The change may have been made: look before you repeat it.")]
    Timeout,
}

impl ActionError {
    /// Returns the name of the form's field that the user has to correct, if that is known.
    pub(in crate::web) fn field(&self) -> Option<&'static str> {
        match self {
            Self::Empty(field)
            | Self::Rate { field, .. }
            | Self::NotAName { field, .. }
            | Self::Name { field, .. }
            | Self::Malformed { field, .. } => Some(*field),
            Self::Host { .. } | Self::NeedsIscsi(_) | Self::ClaimWithHosts => Some("hosts"),
            Self::NameTaken(_) => Some("name"),
            Self::DiskTaken(_) => Some("disk"),
            Self::Unconfirmed(_) => Some("confirm"),
            Self::Size(_) | Self::NotLarger(_) => Some("size"),
            Self::NoClass(_) => Some("class"),
            Self::Command(error) => field_in(&error.0),
            Self::Kubernetes(error) => field_in(&api_words(error)),
            _ => None,
        }
    }

    pub(in crate::web) fn status(&self) -> StatusCode {
        match self {
            Self::Kubernetes(kube::Error::Api(status)) if status.code == 403 => StatusCode::FORBIDDEN,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        }
    }
}

fn command_words(error: &CommandError) -> String {
    reworded(&error.0)
}
