//! Targets of `basaltd serve`, and SPDK's methods for them (docs/reference/spdk-rpc.md).
//!
//! Each protocol keeps what it was told, in SPDK's terms, and derives the settings of the running target from
//! that. Objects that flags made are listed too. Calls cannot change them, and they are not saved.

pub(super) mod exports;
pub(super) mod iscsi;
mod keyring;
pub(super) mod nvmf;
pub(super) mod socket;
pub(super) mod vhost;

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use basalt_spdk_rpc::{Call, Errno, Error, Params};
use serde_json::Value;

use self::exports::Exports;
use self::iscsi::Iscsi;
use self::keyring::Keyring;
use self::nvmf::Nvmf;
use self::vhost::Vhost;
use super::registry::Method;

/// Longest wait of a removal for I/O that devices still have; then the call fails.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const DRAIN_POLL: Duration = Duration::from_millis(1);

type Result<T = Value> = std::result::Result<T, Error>;

/// Answer of a call that has no other result.
const DONE: Result = Ok(Value::Bool(true));

/// The targets' part of the registry.
pub(crate) struct Targets {
    pub(super) nvmf: Nvmf,
    pub(super) iscsi: Iscsi,
    pub(super) vhost: Vhost,
    pub(super) exports: Exports,
    keyring: Keyring,
}

pub(crate) fn methods() -> impl Iterator<Item = Method> {
    [keyring::METHODS, vhost::METHODS]
        .into_iter()
        .chain(nvmf::METHODS)
        .chain(iscsi::METHODS)
        .flatten()
        .copied()
}

impl Targets {
    pub(super) fn new(nvmf: Nvmf, iscsi: Iscsi, vhost: Vhost, exports: Exports) -> Self {
        Self { nvmf, iscsi, vhost, exports, keyring: Keyring::default() }
    }

    /// Takes a device out of every target, and waits for its I/O.
    pub(crate) fn release(&mut self, device: &str) -> Result<()> {
        let export = self.exports.find(device);
        self.nvmf.release(device)?;
        self.iscsi.release(device);
        let closed = self.vhost.release(device);
        let Some(export) = export else { return closed };
        export.drain(closed)
    }

    /// Tells hosts that a device has grown. This wakes every reactor, so guests learn of it too.
    pub(crate) fn note_resize(&self) {
        self.nvmf.target.note_resize();
    }

    /// Calls that make one of SPDK's subsystems again.
    pub(crate) fn config(&self, subsystem: &str) -> Vec<Call> {
        match subsystem {
            "keyring" => self.keyring.config(),
            "nvmf" => self.nvmf.config(),
            "iscsi" => self.iscsi.config(),
            "vhost_blk" => self.vhost.block_config(),
            "vhost_scsi" => self.vhost.scsi_config(),
            _ => Vec::new(),
        }
    }
}

/// SPDK's usual refusal, with its cause. spdk-csi looks for the first two words (pkg/util/jsonrpc.go).
fn invalid(cause: impl Display) -> Error {
    Error::invalid(format!("Invalid parameters: {cause}"))
}

fn made_by_flags(name: impl Display) -> Error {
    Error::errno(Errno::NotPermitted, format!("{name} comes from the daemon's flags: change those instead"))
}

/// Answers a method that has only tuning.
fn tune(mut params: Params, names: &[&'static str]) -> Result {
    params.tuning(names);
    params.finish()?;
    DONE
}

/// Reads an array of objects.
fn objects<T>(params: &mut Params, key: &str, read: fn(&mut Params) -> Result<T>) -> Result<Vec<T>> {
    let values = params.optional::<Vec<Value>>(key)?.unwrap_or_default();
    let read = |value| {
        let mut fields = params.nested(value)?;
        let object = read(&mut fields)?;
        fields.finish().map(|()| object)
    };
    values.into_iter().map(read).collect()
}

/// Drops the fields of an object that are null, since SPDK leaves them out.
fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

/// Reads an IP address, with or without brackets.
fn ip_address(host: &str) -> Result<IpAddr> {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    bare.parse().map_err(|_| invalid(format!("{host:?} is not an IP address")))
}

fn socket_address(host: &str, port: &str) -> Result<SocketAddr> {
    let port = port.parse().map_err(|_| invalid(format!("{port:?} is not a port number")))?;
    Ok(SocketAddr::new(ip_address(host)?, port))
}

/// Waits until the I/O of something that was removed has ended.
pub(super) fn drain(is_busy: impl Fn() -> bool) -> Result<()> {
    let start = Instant::now();
    while is_busy() {
        if start.elapsed() > DRAIN_TIMEOUT {
            return Err(still_draining());
        }
        std::thread::sleep(DRAIN_POLL);
    }
    Ok(())
}

/// Drains, unless closing the sockets has failed. After a failure, a thread keeps the `claims` until the I/O
/// has ended, so that no later call takes the devices for idle.
fn drain_holding(
    claims: impl Send + 'static,
    closed: Result<()>,
    is_busy: impl Fn() -> bool + Send + 'static,
) -> Result<()> {
    closed.and_then(|()| drain(&is_busy)).inspect_err(|_| {
        std::thread::spawn(move || {
            while drain(&is_busy).is_err() {}
            drop((is_busy, claims));
        });
    })
}

fn still_draining() -> Error {
    let seconds = DRAIN_TIMEOUT.as_secs();
    Error::errno(Errno::Busy, format!("access is removed, but earlier I/O has not ended within {seconds} s"))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn a_failed_removal_keeps_its_claim_until_the_io_ends() {
        let (claim, (command, in_flight)) = (Arc::new(()), mpsc::sync_channel(0));
        drain_holding(Arc::clone(&claim), Err(still_draining()), move || in_flight.recv().is_ok())
            .unwrap_err();
        command.send(()).unwrap();
        assert_eq!(Arc::strong_count(&claim), 2);
        drop(command);
        drain(|| Arc::strong_count(&claim) > 1).unwrap();
    }
}
