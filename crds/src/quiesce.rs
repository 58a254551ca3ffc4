//! Syncs and freezes before a snapshot: the user's choice, and the messages between the operator and the CSI
//! node service. `docs/internals/quiescing.md` has the protocol.

use std::hash::Hasher;
use std::str::FromStr;

use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::Volume;

/// Annotation of a Snapshot, GroupSnapshot, Backup or Schedule with its [`Mode`].
pub const MODE_ANNOTATION: &str = "basalt.storage/quiesce";
/// Annotation of a Snapshot or Backup, in which the operator records the outcome.
pub const OUTCOME_ANNOTATION: &str = "basalt.storage/quiesced";
/// Annotation of a Volume with the [`Request`] as JSON.
pub const REQUEST_ANNOTATION: &str = "basalt.storage/quiesce-request";
/// Prefix of a Volume's annotation with a [`Report`] as JSON. A host id or a [`client_id`] follows.
pub const REPORT_PREFIX: &str = "attach.basalt.storage/quiesce-";
/// Label of a Node whose node service answers requests.
pub const NODE_LABEL: &str = "attach.basalt.storage/quiesce";
/// Prefix of a Node's annotation for a volume to which it may be connected. The Volume's name follows.
pub const CONNECTED_PREFIX: &str = "connected.basalt.storage/";

/// Returns the id under which a node reports as an NFS client. It is the FNV-1a hash of the Node's name,
/// which may be too long for an annotation's key.
#[must_use]
pub fn client_id(node: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(node.as_bytes());
    format!("nfs-{:016x}", hasher.finish())
}

/// Treatment of a mounted volume before its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// The node is not asked.
    None,
    /// The node writes its cache back.
    Sync,
    /// The node also freezes the file system until the snapshot is taken.
    Freeze,
}

/// Error for a word that is no [`Mode`].
#[derive(Debug, thiserror::Error)]
#[error("the annotation {MODE_ANNOTATION} must be sync, freeze or none")]
#[non_exhaustive]
pub struct InvalidMode;

impl Mode {
    /// Returns the mode that an object asks for; `Sync` if it names none.
    ///
    /// # Errors
    /// [`InvalidMode`].
    pub fn of(metadata: &ObjectMeta) -> Result<Self, InvalidMode> {
        let given = metadata.annotations.as_ref().and_then(|all| all.get(MODE_ANNOTATION));
        given.map_or(Ok(Self::Sync), |word| word.parse())
    }
}

impl FromStr for Mode {
    type Err = InvalidMode;

    fn from_str(word: &str) -> Result<Self, InvalidMode> {
        match word {
            "none" => Ok(Self::None),
            "sync" => Ok(Self::Sync),
            "freeze" => Ok(Self::Freeze),
            _ => Err(InvalidMode),
        }
    }
}

/// The operator's request to the nodes of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Request {
    /// Id of the session.
    pub id: String,
    /// Present step.
    pub step: Step,
}

impl Request {
    /// Creates a request.
    #[must_use]
    pub fn new(id: &str, step: Step) -> Self {
        Self { id: id.to_owned(), step }
    }

    /// Returns a volume's request; `None` if it is missing or malformed.
    #[must_use]
    pub fn of(volume: &Volume) -> Option<Self> {
        serde_json::from_str(volume.annotations().get(REQUEST_ANNOTATION)?).ok()
    }
}

/// Step of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Step {
    /// Write the cache back.
    Sync,
    /// Freeze the file system.
    Freeze,
    /// Thaw it, because the snapshot is taken.
    Thaw,
    /// Write the caches of a share's NFS clients back to its server. This step comes before `Sync`.
    SyncClients,
}

/// A node's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Id of the session.
    pub id: String,
    /// Progress or outcome.
    #[serde(flatten)]
    pub state: State,
}

impl Report {
    /// Creates a report.
    #[must_use]
    pub fn new(id: &str, state: State) -> Self {
        Self { id: id.to_owned(), state }
    }

    /// Returns a host's latest report, which may be of another session; `None` if it is missing or malformed.
    #[must_use]
    pub fn of(volume: &Volume, host_id: &str) -> Option<Self> {
        serde_json::from_str(volume.annotations().get(&format!("{REPORT_PREFIX}{host_id}"))?).ok()
    }
}

/// State of a session on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state")]
#[non_exhaustive]
pub enum State {
    /// The sync is under way.
    Syncing,
    /// All writes from before the request have reached the volume, or an NFS client's server.
    Synced,
    /// The node has not mounted the volume for writing.
    Unmounted,
    /// The file system is frozen.
    Frozen,
    /// The file system was frozen without a break until the step `Thaw`.
    Thawed,
    /// The step has failed, and the session is over.
    Failed {
        /// The reason.
        message: String,
    },
}
