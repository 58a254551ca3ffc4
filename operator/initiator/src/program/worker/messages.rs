//! Messages between supervisor and worker. Each holds the whole state, so only the latest counts. Both ends
//! are one build.

use std::net::SocketAddr;

use basalt_initiator::{Key, State};
use serde::{Deserialize, Serialize};

use crate::kernel::{Geometry, Server};

/// Desired state of a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Wanted {
    /// Addresses of the target, the best first.
    pub(crate) paths: Vec<SocketAddr>,
    pub(crate) rdma_paths: Vec<SocketAddr>,
    pub(crate) key: Option<Key>,
    /// Sequence number of the last request to read the volume's size.
    pub(crate) measurement: u64,
}

/// Observed state of a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) state: State,
    /// Cause of the state; empty while connected, and before the first attempt has ended.
    pub(crate) message: String,
    /// Known from the first connection until the volume is lost.
    pub(crate) geometry: Option<Geometry>,
    /// Last [`Wanted::measurement`] that `geometry` answers.
    pub(crate) measurement: u64,
    pub(crate) server: Server,
}

impl Report {
    pub(crate) fn new(state: State, message: &str) -> Self {
        Self { state, message: message.to_owned(), geometry: None, measurement: 0, server: Server::default() }
    }
}
