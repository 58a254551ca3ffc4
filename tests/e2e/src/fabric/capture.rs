//! Packets between the storage nodes, as the hub's bridge passes them on (packet(7)).

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketType, eth, socket};

use super::{Network, Node};

/// Receive buffer of the socket. Packets beyond it are missed.
const BUFFER_BYTES: usize = 64 << 20;

/// Running capture. Its thread ends when this is dropped.
#[derive(Debug)]
pub struct Capture(Arc<Mutex<Vec<Vec<u8>>>>);

impl Capture {
    /// Begins to collect the IPv4 packets from one node to another.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn start(_: Network) -> Result<Self> {
        let socket = socket(AddressFamily::PACKET, SocketType::DGRAM, Some(eth::ALL))?;
        sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES)?;
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(Duration::from_millis(100)))?;
        let packets = Arc::<Mutex<Vec<Vec<u8>>>>::default();
        let wanted = Arc::downgrade(&packets);
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 17];
            while let Some(packets) = wanted.upgrade() {
                if let Ok(bytes) = rustix::io::read(&socket, &mut buffer[..])
                    && is_between_nodes(&buffer[..bytes])
                {
                    packets.lock().unwrap_or_else(PoisonError::into_inner).push(buffer[..bytes].to_vec());
                }
            }
        });
        Ok(Self(packets))
    }

    /// Takes the packets since the last call. The bridge shows each one as it comes and as it goes.
    #[must_use]
    pub fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// True if both addresses of an IPv4 header are those of nodes (RFC 791, 3.1).
fn is_between_nodes(packet: &[u8]) -> bool {
    let is_node = |at: usize| {
        let address = packet.get(at..).and_then(<[u8]>::first_chunk::<4>).map(|bytes| IpAddr::from(*bytes));
        Node::ALL.iter().any(|node| Some(node.address().ip()) == address)
    };
    packet.first().is_some_and(|first| first >> 4 == 4) && is_node(12) && is_node(16)
}
