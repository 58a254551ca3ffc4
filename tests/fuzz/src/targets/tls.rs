//! TLS: the files of hosts, and identities.

use basalt_nvmf_auth::psk::{Derivation, IdentityVersion, PskFile};
use basalt_nvmf_transport::Nqn;

use super::controller::SUBSYSTEM;

const FILE: &str = "# A host
host = nqn.2026-01.io.basalt:host
key = NVMeTLSkey-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:
previous-key = NVMeTLSkey-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:
identity-version = 0
derivation = compat
";

/// Reads a host's file. A target accepts the key that its host offers, and no error shows a part of it.
pub(super) fn file(bytes: &[u8]) {
    match String::from_utf8_lossy(bytes).parse::<PskFile>() {
        Ok(PskFile { host, keys }) => {
            let offered = keys.offered(&host, &subsystem());
            assert!(offered.is_none_or(|psk| keys.accepted(psk.identity.as_bytes()).contains(&psk)));
        }
        Err(error) => {
            assert!(!["IiIi", "ERER"].iter().any(|part| format!("{error} {error:?}").contains(part)))
        }
    }
}

/// Looks an identity up. Only keys of exactly that identity are found.
pub(super) fn identity(bytes: &[u8]) {
    let found = valid().keys.accepted(bytes);
    assert!(found.len() <= 4 && found.iter().all(|psk| psk.identity.as_bytes() == bytes));
}

fn valid() -> PskFile {
    FILE.parse().expect("the file is valid")
}

fn subsystem() -> Nqn {
    Nqn::new(SUBSYSTEM).expect("the name is valid")
}

/// Generated inputs: target, name, bytes.
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let PskFile { host, keys } = valid();
    let mut seeds = vec![("tls-file", "rotating", FILE.into())];
    for (name, version) in [("version-0", IdentityVersion::V0), ("version-1", IdentityVersion::V1)] {
        let psk = keys.key.derive(&host, &subsystem(), version, Derivation::Standard);
        seeds.extend(psk.map(|psk| ("tls-identity", name, psk.identity.into_bytes())));
    }
    seeds
}
