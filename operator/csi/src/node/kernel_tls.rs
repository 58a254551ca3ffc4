//! TLS for Linux's NVMe host. The node's `tlshd` makes the handshakes, with keys from the keyring `.nvme`.
//!
//! A controller is not bound to one key. At each reconnect Linux takes a key whose identity begins with the
//! controller's two names (`nvme_tls_psk_default` in drivers/nvme/common/keyring.c), and it removes the
//! controller if there is none. So a new key is added before the old one is removed.

use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use basalt_model::{LoginKey, Proof};
use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_transport::Nqn;
use tonic::Status;

use super::records::Record;
use super::system::{self, cannot, reach};
use super::{Result, fabrics};

const KEYS: &str = "/proc/keys";
/// The keyring, as keyctl(1) names it.
const KEYRING: &str = "%:.nvme";
/// Name of the probe's host, and of its subsystem.
const PROBE_NQN: &str = "nqn.2026-01.storage.basalt:tls-probe";
/// Loopback address of the probe's listener. A node may route 127.0.0.1 elsewhere, as the tests' guests do.
const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Longest wait for the probe's handshake, which is also that of the kernel.
const HELLO_TIME_MAX: Duration = Duration::from_secs(10);
/// Content type of the record that opens a handshake (RFC 8446, 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// Returns true if the kernel can connect with TLS now.
pub(super) fn is_usable() -> bool {
    let probed = probe().inspect_err(|error| tracing::info!(reason = error.message(), "nvme-tcp has no TLS"));
    probed.is_ok()
}

/// Makes the record's TLS key, if it has one, the only key of its names.
pub(super) fn set_key(record: &Record) -> Result<()> {
    let key = record.key_for(Proof::Tls);
    key.map_or(Ok(()), |key| replace(&record.host_nqn, &record.nqn, Some(key)))
}

/// Removes the keys of a record that has no controller any more.
pub(super) fn forget(record: &Record) -> Result<()> {
    record.key_for(Proof::Tls).map_or(Ok(()), |_| replace(&record.host_nqn, &record.nqn, None))
}

/// Lets the kernel connect to a listener of this process, which must then get the beginning of a handshake.
/// That needs the kernel's support for TLS and for our identities, and a `tlshd` that can read the keyring.
/// The key is no secret, and stays for the next probe.
fn probe() -> Result<()> {
    replace(PROBE_NQN, PROBE_NQN, Some(LoginKey([0; 16])))?;
    let attempt = || {
        let listener = TcpListener::bind((PROBE_ADDRESS, 0))?;
        let address = listener.local_addr()?;
        let options = format!(
            "transport=tcp,traddr={},trsvcid={},nqn={PROBE_NQN},hostnqn={PROBE_NQN},hostid={},tls",
            address.ip(),
            address.port(),
            uuid::Uuid::max()
        );
        std::thread::scope(|scope| {
            let hello = scope.spawn(|| {
                let (mut stream, mut first) = (listener.accept()?.0, [0]);
                stream.set_read_timeout(Some(HELLO_TIME_MAX))?;
                stream.read_exact(&mut first).map(|()| first)
            });
            let refusal = fabrics::create_controller(&options);
            // This ends the listener's wait if the kernel has not connected.
            reach(address)?;
            if matches!(hello.join(), Ok(Ok([HANDSHAKE_RECORD]))) { Ok(()) } else { refusal }
        })
    };
    attempt().map_err(|error| Status::unavailable(format!("no handshake begins ({error}): does tlshd run?")))
}

/// Leaves this key, or none, in the keyring for a host at a subsystem.
fn replace(host: &str, subsystem: &str, key: Option<LoginKey>) -> Result<()> {
    let derive = |key: LoginKey| {
        let names = Nqn::new(host).ok().zip(Nqn::new(subsystem).ok());
        let psk = names.and_then(|names| SharedKey(&key.0).for_tls_login(None).offered(&names.0, &names.1));
        psk.ok_or_else(|| Status::internal(format!("{host} or {subsystem} is not an NQN")))
    };
    let wanted = key.map(derive).transpose()?;
    let listed = fs::read(KEYS).map_err(cannot("read", Path::new(KEYS)))?;
    let listed = String::from_utf8_lossy(&listed);
    let (kept, old): (Vec<_>, Vec<_>) = keys_of(&listed, host, subsystem)
        .partition(|(_, identity)| wanted.as_ref().is_some_and(|psk| psk.identity == *identity));
    if let Some(psk) = wanted.filter(|_| kept.is_empty()) {
        let mut add = Command::new("keyctl");
        system::output_for("keyctl", add.args(["padd", "psk", &psk.identity, KEYRING]), &psk.secret.0)?;
    }
    old.iter().try_for_each(|(serial, _)| {
        system::run("keyctl", &["unlink", &format!("0x{serial}")], KEYRING, &[]).map(drop)
    })
}

/// Returns the serial number and the identity of each key of these names in the text of `/proc/keys`
/// (keyrings(7)).
fn keys_of<'a>(listed: &'a str, host: &str, subsystem: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let names = format!("NVMe1R01 {host} {subsystem} ");
    listed.lines().filter_map(move |line| {
        let identity = line[line.find(&names)?..].rsplit_once(": ")?.0;
        Some((line.split(' ').next()?, identity))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_of_both_names_are_found() {
        let listed = "0a1b2c3d I------     1 perm 1f1f0000     0     0 keyring   .nvme: 2\n\
            11111111 I--Q---     1 perm 3b010000     0     0 psk       NVMe1R01 nqn.h:1 nqn.v:1 a+b=: 32\n\
            22222222 I--Q---     1 perm 3b010000     0     0 psk       NVMe1R01 nqn.h:1 nqn.v:12 c/d=: 32\n";
        let found = Vec::from_iter(keys_of(listed, "nqn.h:1", "nqn.v:1"));
        assert_eq!(found, [("11111111", "NVMe1R01 nqn.h:1 nqn.v:1 a+b=")]);
    }
}
