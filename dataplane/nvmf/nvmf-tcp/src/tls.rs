//! TLS for both ends: NVMe's keys as those of a [`TlsWire`] (docs/internals/tls.md).

use std::sync::Arc;
use std::task::Waker;

use basalt_nvmf_auth::psk::{KeyBytes, TlsPsk};
use basalt_nvmf_host::{HostOptions, QueueError};
use basalt_nvmf_target::Target;
use basalt_reactor::Handle;
use basalt_stream::{AnySocket, Wire};
use basalt_tls::{Psk, TlsError, TlsWire};

/// Start of the host NQN of a link between nodes (docs/reference/nvme.md, "Links between nodes").
pub const LINK_HOST_PREFIX: &str = "nqn.2026-01.storage.basalt:mirror:";

/// Wraps the socket of a target. TLS and clear text share a listener: an ICReq begins with 00h.
pub(crate) fn accept<W: Wire>(socket: W, handle: &Handle, target: &Arc<Target>, waker: &Waker) -> TlsWire<W> {
    if !target.has_tls_keys() {
        return TlsWire::plain(socket);
    }
    let target = Arc::clone(target);
    let lookup = move |identity: &[u8]| target.tls_psks(identity).into_iter().map(for_wire).collect();
    let wire = TlsWire::server(socket, handle, Arc::new(lookup));
    wire.wake_after_steps(waker);
    wire
}

/// Wraps the socket of a host.
pub(crate) fn connect(
    socket: AnySocket,
    handle: &Handle,
    host: &HostOptions,
) -> Result<TlsWire<AnySocket>, QueueError> {
    const TOO_LONG: &str = "the two NQNs are too long for a TLS identity of version 0: use version 1";
    let Some(keys) = &host.tls else { return Ok(TlsWire::plain(socket)) };
    let psk = keys.offered(&host.host, &host.subsystem).ok_or(QueueError::Socket(TOO_LONG))?;
    let wire = TlsWire::client(socket, handle, for_wire(psk));
    share(&wire, wire.inner());
    Ok(wire)
}

/// Gives a wire the pair secrets of its socket's connection, if that is shared.
pub(crate) fn share<W: Wire>(wire: &TlsWire<W>, socket: &AnySocket) {
    if let Some(pair) = socket.attachment() {
        wire.share(pair);
    }
}

/// True if healthy links fail like this. Nodes get their desired states independently, so a mirror may dial
/// before the replica has its key, or after it has lost it. A mirror also drops a dial that it no longer
/// needs. If a link keeps failing, its mirror reports that in the status of the volume.
pub(crate) fn is_usual_failure(host: &str, error: TlsError, has_keys: bool) -> bool {
    host.starts_with(LINK_HOST_PREFIX)
        && (error == TlsError::Ended || (error == TlsError::UnknownIdentity && !has_keys))
}

/// Only links renew their traffic keys. Any other peer may be Linux, which resets its queue at a `KeyUpdate`.
fn for_wire(psk: TlsPsk) -> Psk {
    let is_link = psk.identity.split(' ').nth(1).is_some_and(|host| host.starts_with(LINK_HOST_PREFIX));
    Psk { identity: psk.identity.into_bytes(), secret: psk.secret.0, allows_key_update: is_link }
}

pub(crate) fn for_queue(psk: Psk) -> TlsPsk {
    TlsPsk { identity: String::from_utf8_lossy(&psk.identity).into_owned(), secret: KeyBytes(psk.secret) }
}

#[cfg(test)]
mod tests {
    use super::{KeyBytes, TlsError, TlsPsk, for_wire, is_usual_failure};

    #[test]
    fn a_link_without_its_key_is_usual_and_a_wrong_key_is_not() {
        let (link, other) = ("nqn.2026-01.storage.basalt:mirror:07", "nqn.2026-01.storage.basalt:other");
        for (host, error, has_keys, is_usual) in [
            (link, TlsError::UnknownIdentity, false, true),
            (link, TlsError::Ended, true, true),
            (link, TlsError::UnknownIdentity, true, false),
            (link, TlsError::WrongKey, true, false),
            (link, TlsError::TimedOut, true, false),
            (other, TlsError::UnknownIdentity, false, false),
            (other, TlsError::Ended, true, false),
        ] {
            assert_eq!(is_usual_failure(host, error, has_keys), is_usual, "{host}: {error}");
        }
    }

    #[test]
    fn only_links_renew_their_traffic_keys() {
        let (link, other) = ("nqn.2026-01.storage.basalt:mirror:07", "nqn.2026-01.storage.basalt:other");
        for (host, subsystem, renews) in [(link, other, true), (other, link, false)] {
            let identity = format!("NVMe1R01 {host} {subsystem} digest");
            let psk = TlsPsk { identity, secret: KeyBytes(vec![7_u8; 32].into()) };
            assert_eq!(for_wire(psk).allows_key_update, renews);
        }
    }
}
