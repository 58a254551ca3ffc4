//! The stored form of commands and states: one byte that names the encoding, then the document.
//!
//! `docs/internals/control-plane-format.md` is the description; golden files in `tests/golden` keep it
//! stable.

use crate::command::{Command, FeatureLevel};
use crate::data::{Data, Measurements, RepairPolicy, Snapshot, Volume};
use crate::ids::{ClusterId, Incarnation, MemberId, NodeName, RequestId, Revision, VolumeId};
use crate::keys::Keys;
use crate::nodes::{Cordon, Node, Nodes};
use crate::placement::{Balance, Policies};
use crate::quota::Quotas;
use crate::state::{Member, RequestRecord, State};
use crate::tables::Table;
use crate::trash::{DroppedReplicas, Trash};
use basalt_desired::Reservation;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Encoding 1: a JSON document. Self-describing, so that a field can be added with a default.
const JSON: u8 = 1;
/// Bytes of a stream that are read at once.
const READ_BYTES: usize = 1 << 20;

/// Reason why stored bytes are not a command or state.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Empty document.
    #[error("the document is empty")]
    Empty,
    /// Document of a later program.
    #[error("the document has encoding {found}, this program knows {JSON}; run a newer version")]
    UnknownEncoding {
        /// The encoding.
        found: u8,
    },
    /// Document of a later program.
    #[error("the command has version {found}, this program knows {known}; run a newer version")]
    UnknownVersion {
        /// The version.
        found: u16,
        /// The newest known one.
        known: u16,
    },
    /// Malformed document.
    #[error("the document is malformed")]
    Malformed(#[from] serde_json::Error),
}

/// Reason why a command or state cannot be encoded.
#[derive(Debug, thiserror::Error)]
#[error("the document cannot be encoded")]
pub struct EncodeError(#[from] serde_json::Error);

impl Command {
    /// The bytes that go into the log.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        encode(self)
    }

    /// Decodes the bytes of [`Command::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        #[derive(serde::Deserialize)]
        struct Envelope {
            version: u16,
        }
        let document = document(bytes)?;
        let found = serde_json::from_slice::<Envelope>(document)?.version;
        if found != Self::VERSION {
            return Err(DecodeError::UnknownVersion { found, known: Self::VERSION });
        }
        Ok(serde_json::from_slice(document)?)
    }
}

pub(crate) fn encode<T: serde::Serialize>(value: &T) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = Vec::new();
    write(value, &mut bytes)?;
    Ok(bytes)
}

pub(crate) fn write<T: serde::Serialize>(value: &T, mut out: impl std::io::Write) -> serde_json::Result<()> {
    out.write_all(&[JSON]).map_err(serde_json::Error::io)?;
    serde_json::to_writer(out, value)
}

/// Decodes a stream without holding its bytes in memory.
pub(crate) fn read<T: serde::de::DeserializeOwned>(mut stream: impl std::io::Read) -> Result<T, DecodeError> {
    let mut encoding = [0];
    stream.read_exact(&mut encoding).map_err(serde_json::Error::io)?;
    document(&encoding)?;
    Ok(serde_json::from_reader(std::io::BufReader::with_capacity(READ_BYTES, stream))?)
}

pub(crate) fn document(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&JSON, document)) => Ok(document),
        Some((&found, _)) => Err(DecodeError::UnknownEncoding { found }),
    }
}

/// Tables of a stored state. `serde(flatten)` cannot read them into the rooms: it would buffer the whole
/// document, and it fails on maps whose keys are numbers.
#[derive(Deserialize)]
pub(crate) struct Stored {
    cluster: Option<ClusterId>,
    incarnation: Incarnation,
    level: FeatureLevel,
    revision: Revision,
    epoch_counter: u64,
    members: BTreeMap<MemberId, Member>,
    retired: BTreeSet<MemberId>,
    nodes: BTreeMap<NodeName, Node>,
    volumes: Table<VolumeId, Volume>,
    requests: BTreeMap<RequestId, RequestRecord>,
    #[serde(default)]
    cordons: BTreeMap<NodeName, Cordon>,
    #[serde(default)]
    snapshots: Table<VolumeId, Snapshot>,
    #[serde(default)]
    expendable: BTreeSet<VolumeId>,
    #[serde(default)]
    space: Table<VolumeId, Measurements>,
    #[serde(default)]
    reservations: BTreeMap<VolumeId, Reservation>,
    #[serde(default)]
    trash: Trash,
    #[serde(default)]
    dropped: DroppedReplicas,
    #[serde(default)]
    repair: RepairPolicy,
    #[serde(default)]
    balance: Balance,
    #[serde(default)]
    keys: Keys,
    #[serde(default)]
    quotas: Quotas,
}

impl From<Stored> for State {
    fn from(mut stored: Stored) -> Self {
        stored.trash.reindex();
        let Stored { volumes, snapshots, expendable, space, reservations, requests, .. } = stored;
        Self {
            cluster: stored.cluster,
            incarnation: stored.incarnation,
            level: stored.level,
            revision: stored.revision,
            epoch_counter: stored.epoch_counter,
            members: stored.members,
            retired: stored.retired,
            nodes: Nodes::restore(stored.nodes, stored.cordons),
            data: Data::restore(volumes, snapshots, expendable, space, reservations),
            trash: stored.trash,
            dropped: stored.dropped,
            policies: Policies::restore(stored.repair, stored.balance),
            keys: stored.keys,
            quotas: stored.quotas,
            expiry: requests.iter().map(|(id, record)| (record.revision, id.clone())).collect(),
            requests,
        }
    }
}
