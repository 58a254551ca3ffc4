//! Typed calls to an initiator.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::protocol::{self, Attach, Attachment, Call, Failure, Key, Offer, Reply, Request};

/// Deadline of a call. The initiator finishes a call that it has begun, whether or not its caller waits.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Reason why a call has no result.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No answer came; the call may have had its effect.
    #[error("basalt-initiator does not answer at {} ({source}): check that its pod runs on this node", socket.display())]
    Unreachable {
        /// The socket.
        socket: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The initiator answered with a failure.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// Client of one initiator. Each call has a connection of its own, can be repeated, and fails with a
/// [`ClientError`].
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// A client of the initiator at `socket`, which need not run yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// Probes the kernel's methods.
    pub async fn offer(&self) -> Result<Offer, ClientError> {
        self.call(Call::Offer).await
    }

    /// Presents a volume as a block device. A repeated call gives the same device, and sets its paths.
    pub async fn attach(&self, attach: Attach) -> Result<Attachment, ClientError> {
        self.call(Call::Attach(attach)).await
    }

    /// Replaces the addresses of a volume's target, the best first.
    pub async fn set_paths(
        &self,
        volume: &str,
        paths: Vec<SocketAddr>,
        rdma_paths: Vec<SocketAddr>,
    ) -> Result<Attachment, ClientError> {
        self.call(Call::SetPaths { volume: volume.to_owned(), paths, rdma_paths }).await
    }

    /// Replaces the key for the later connections of a volume.
    pub async fn set_key(&self, volume: &str, key: Key) -> Result<Attachment, ClientError> {
        self.call(Call::SetKey { volume: volume.to_owned(), key }).await
    }

    /// Asks the target for the volume's size, and grows the device to it.
    pub async fn refresh_size(&self, volume: &str) -> Result<Attachment, ClientError> {
        self.call(Call::RefreshSize { volume: volume.to_owned() }).await
    }

    /// Removes a volume's device, also without its target. Remaining users of the device get errors. An
    /// unknown volume is no failure.
    pub async fn detach(&self, volume: &str) -> Result<(), ClientError> {
        self.call(Call::Detach { volume: volume.to_owned() }).await
    }

    /// Lists the attachments by name, lost ones too.
    pub async fn list(&self) -> Result<Vec<Attachment>, ClientError> {
        self.call(Call::List).await
    }

    async fn call<T: DeserializeOwned>(&self, call: Call) -> Result<T, ClientError> {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.socket).await?;
            protocol::send(&mut stream, &Request { version: call.version(), call }).await?;
            io::Result::Ok(serde_json::from_slice::<Reply<T>>(&protocol::receive(&mut stream).await?)?)
        };
        match tokio::time::timeout(CALL_TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(Reply::Ok(result)) => Ok(result),
            Ok(Reply::Error(failure)) => Err(failure.into()),
            Err(source) => Err(ClientError::Unreachable { socket: self.socket.clone(), source }),
        }
    }
}
