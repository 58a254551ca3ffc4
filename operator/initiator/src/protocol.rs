//! Control protocol: one request and one reply for each connection to a unix socket, each a line of JSON.
//!
//! An initiator outlives many versions of the driver, so fields are only added, and both sides ignore those
//! that they do not know. A request with a field that an older initiator must not ignore names a higher
//! version.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fmt, io};

use basalt_desired::LoginKey;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use uuid::Uuid;

/// Highest version that this build serves.
pub const VERSION: u32 = 2;
/// First version that authenticates to targets.
pub const VERSION_WITH_KEYS: u32 = 2;
/// Longest message; a longer one ends the connection.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;

/// A call with its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Lowest version that has all that the call needs.
    pub version: u32,
    /// The call.
    #[serde(flatten)]
    pub call: Call,
}

/// Call to the initiator. Each is idempotent; [`Client`](crate::Client) documents them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "camelCase")]
pub enum Call {
    /// Lists the methods that this kernel supports.
    Offer,
    /// Presents a volume as a block device.
    Attach(Attach),
    /// Replaces the addresses of a volume.
    SetPaths {
        /// Name of the attachment.
        volume: String,
        /// Addresses, the best first.
        paths: Vec<SocketAddr>,
        /// Addresses for RDMA.
        #[serde(default, rename = "rdmaPaths", skip_serializing_if = "Vec::is_empty")]
        rdma_paths: Vec<SocketAddr>,
    },
    /// Replaces the key for the later connections of a volume.
    SetKey {
        /// Name of the attachment.
        volume: String,
        /// The new key.
        key: Key,
    },
    /// Grows a device to the volume's current size.
    RefreshSize {
        /// Name of the attachment.
        volume: String,
    },
    /// Removes a device.
    Detach {
        /// Name of the attachment.
        volume: String,
    },
    /// Lists all attachments.
    List,
    /// A call of a later version.
    #[serde(other)]
    Unknown,
}

/// Answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply<T> {
    /// Result of the call.
    Ok(T),
    /// Reason why there is none.
    Error(Failure),
}

/// Kernel interface behind a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Method {
    /// `/dev/ublkbNp1`.
    Ublk,
    /// `/dev/loopN` over a file on FUSE.
    Fuse,
    /// A method of a later version.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ublk => "ublk",
            Self::Fuse => "fuse",
            Self::Unknown => "unknown",
        })
    }
}

/// Capabilities of an initiator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    /// Highest version of the protocol that it serves.
    pub version: u32,
    /// Methods that work on this kernel now.
    pub methods: Vec<Method>,
    /// The other methods, each with cause and remedy.
    pub missing: BTreeMap<Method, String>,
    /// Most attachments.
    pub volumes_max: usize,
}

/// Description of a volume to present.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attach {
    /// Name of the attachment: 1 to 253 lower-case letters, digits, `-` and `.`, as the name of a Volume.
    pub volume: String,
    /// Kernel interface.
    pub method: Method,
    /// NQN of the subsystem.
    pub nqn: String,
    /// UUID of the namespace, checked at every connection.
    pub uuid: Uuid,
    /// NQN of this host.
    pub host_nqn: String,
    /// Identifier of this host.
    pub host_id: Uuid,
    /// Addresses of the target, the best first.
    pub paths: Vec<SocketAddr>,
    /// Addresses for RDMA, which are preferred where the node has a device.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_paths: Vec<SocketAddr>,
    /// Set if the device refuses writes.
    pub read_only: bool,
    /// Key that this host proves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
}

/// Key of a host, with the way in which it is proved (docs/internals/logins.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Key {
    /// DH-HMAC-CHAP.
    DhChap(LoginKey),
    /// TLS. The host then never connects in clear text.
    Tls(LoginKey),
}

impl Call {
    /// Returns the lowest version that has all that the call needs.
    #[must_use]
    pub fn version(&self) -> u32 {
        match self {
            Self::Attach(Attach { key: Some(_), .. }) | Self::SetKey { .. } => VERSION_WITH_KEYS,
            _ => 1,
        }
    }
}

/// A volume that has a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attachment {
    /// Name of the attachment.
    pub volume: String,
    /// Kernel interface.
    pub method: Method,
    /// Block device under `/dev`.
    pub device: PathBuf,
    /// Size of the device; zero if it is lost.
    pub size_bytes: u64,
    /// Set if the device refuses writes.
    pub read_only: bool,
    /// State of the connection.
    pub state: State,
    /// Cause of the state in words; empty while connected.
    pub message: String,
}

/// State of a device's connection, which decides what happens to its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// Requests are served.
    Connected,
    /// Requests wait for the target.
    Reconnecting,
    /// Requests fail permanently: the host's access was revoked, the volume was deleted, or the initiator
    /// ended. Unmount, detach, and attach again.
    Lost,
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

/// A call that the initiator refused or could not finish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Kind of the cause.
    pub code: Code,
    /// Cause and remedy.
    pub message: String,
}

impl Failure {
    /// A failure of kind `code`.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// Kind of a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Code {
    /// The request is malformed.
    Invalid,
    /// The initiator or the kernel cannot do it.
    Unsupported,
    /// No attachment has this name.
    NotFound,
    /// The volume is attached with other settings.
    Conflict,
    /// The attachment is [`State::Lost`].
    Lost,
    /// The target does not serve this host now; a later try may succeed.
    Unavailable,
    /// The limit of attachments is reached.
    Exhausted,
    /// The kernel refused, or the kind is of a later version.
    #[serde(other)]
    System,
}

/// Sends one message.
///
/// # Errors
/// The socket's error.
pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

/// Receives the line of one message.
///
/// # Errors
/// The socket's error, or a line without an end.
pub async fn receive(stream: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    if line.ends_with(b"\n") { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
