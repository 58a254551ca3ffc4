//! Parser of a host's Secret (docs/guide/hosts.md, "Authentication").
//!
//! The operator refuses a Secret that this parser refuses, so a daemon can use every one that it gets. No
//! error quotes a value. Begin reading at [`Host::parse`].

use std::collections::BTreeMap;

use basalt_desired::IQN_PREFIX;
use basalt_iscsi::{Chap, Credential, CredentialError, Iqn};
use basalt_nvmf_auth::psk::{PskFile, PskFileError, TlsKeys};
use basalt_nvmf_auth::{Credentials, FileError, HostFile};
use basalt_nvmf_transport::Nqn;

const NVME_KEYS: [&str; 2] = ["dhchap", "tls-psk"];
const ISCSI_KEYS: [&str; 3] = ["initiator", "chap", "target-chap"];

/// Host with the secrets that it must prove.
#[derive(Debug)]
pub enum Host {
    /// NVMe host. It has at least one kind of secret.
    Nvme {
        /// Name of the host.
        name: Nqn,
        /// Secrets of DH-HMAC-CHAP.
        credentials: Option<Box<Credentials>>,
        /// Keys of TLS.
        tls: Option<TlsKeys>,
    },
    /// iSCSI initiator.
    Iscsi {
        /// Name of the initiator.
        name: Iqn,
        /// Credentials of both directions.
        chap: Chap,
    },
}

/// Reason why a Secret admits no host.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The keys are unknown, incomplete, or those of both protocols.
    #[error(
        "its keys must be dhchap, tls-psk or both for an NVMe host; or initiator, chap and optionally \
         target-chap for an iSCSI host"
    )]
    Keys,
    /// The text under `dhchap` is invalid.
    #[error("dhchap: {0}")]
    DhChap(#[from] FileError),
    /// The text under `tls-psk` is invalid.
    #[error("tls-psk: {0}")]
    Tls(#[from] PskFileError),
    /// The two NVMe texts differ in their host.
    #[error("dhchap and tls-psk name different hosts: each host needs a Secret of its own")]
    TwoHosts,
    /// The text under `initiator` is no name of a foreign initiator.
    #[error("initiator must be the host's own iSCSI name, as in its /etc/iscsi/initiatorname.iscsi")]
    Initiator,
    /// A CHAP text is invalid.
    #[error("{0}: {1}")]
    Chap(&'static str, CredentialError),
}

impl Host {
    /// Reads the texts of a Secret, by their keys.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn parse(files: &BTreeMap<String, String>) -> Result<Self, ParseError> {
        let has_only = |keys: &[&str]| files.keys().all(|key| keys.contains(&key.as_str()));
        match (NVME_KEYS.map(|key| files.get(key)), ISCSI_KEYS.map(|key| files.get(key))) {
            ([dhchap, tls], _) if has_only(&NVME_KEYS) => Self::nvme(
                dhchap.map(|text| text.parse()).transpose()?,
                tls.map(|text| text.parse()).transpose()?,
            ),
            (_, [Some(name), Some(chap), target]) if has_only(&ISCSI_KEYS) => Self::iscsi(name, chap, target),
            _ => Err(ParseError::Keys),
        }
    }

    /// Returns the host's NQN or iSCSI name.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Nvme { name, .. } => name.as_str(),
            Self::Iscsi { name, .. } => name.as_str(),
        }
    }

    fn nvme(dhchap: Option<HostFile>, tls: Option<PskFile>) -> Result<Self, ParseError> {
        let name = match (&dhchap, &tls) {
            (Some(one), Some(other)) if one.host != other.host => return Err(ParseError::TwoHosts),
            (Some(HostFile { host, .. }), _) | (None, Some(PskFile { host, .. })) => host.clone(),
            (None, None) => return Err(ParseError::Keys),
        };
        let credentials = dhchap.map(|file| Box::new(file.credentials));
        Ok(Self::Nvme { name, credentials, tls: tls.map(|file| file.keys) })
    }

    fn iscsi(name: &str, chap: &str, target: Option<&String>) -> Result<Self, ParseError> {
        let name = name.trim();
        let name = Iqn::new(name.strip_prefix("InitiatorName=").unwrap_or(name)).ok();
        let name = name.filter(|name| !name.as_str().starts_with(IQN_PREFIX)).ok_or(ParseError::Initiator)?;
        let in_target = |error| ParseError::Chap("target-chap", error);
        let own = Credential::parse(chap).map_err(|error| ParseError::Chap("chap", error))?;
        let target = target.map(|text| Credential::parse(text)).transpose().map_err(in_target)?;
        Ok(Self::Iscsi { name, chap: Chap::new(own, target).map_err(in_target)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DHCHAP: (&str, &str) = (
        "dhchap",
        "host = nqn.2026-01.io.example:a\nsecret = DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    );
    const CHAP: (&str, &str) = ("chap", "user\nERERERERERERER\n");

    fn parse(files: &[(&str, &str)]) -> Result<Host, ParseError> {
        Host::parse(&files.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect())
    }

    fn psk(host: &str) -> String {
        format!(
            "host = nqn.2026-01.io.example:{host}\nkey = NVMeTLSkey-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:"
        )
    }

    #[test]
    fn a_secret_names_one_host() {
        let both = parse(&[DHCHAP, ("tls-psk", &psk("a"))]).unwrap();
        assert!(matches!(both, Host::Nvme { credentials: Some(_), tls: Some(_), .. }));
        assert_eq!(parse(&[("tls-psk", &psk("b"))]).unwrap().name(), "nqn.2026-01.io.example:b");
        for name in ["iqn.2026-01.io.example:a\n", "InitiatorName=iqn.2026-01.io.example:A"] {
            assert_eq!(parse(&[("initiator", name), CHAP]).unwrap().name(), "iqn.2026-01.io.example:a");
        }
    }

    #[test]
    fn a_mistake_is_told_without_the_secret() {
        let initiator = ("initiator", "iqn.2026-01.io.example:a");
        for (files, expected) in [
            (&[][..], "its keys must be"),
            (&[DHCHAP, ("tls", &psk("a"))], "its keys must be"),
            (&[DHCHAP, initiator, CHAP], "its keys must be"),
            (&[CHAP], "its keys must be"),
            (&[DHCHAP, ("tls-psk", &psk("b"))], "different hosts"),
            (&[("dhchap", &psk("a"))], "dhchap: line 2"),
            (&[("initiator", CHAP.1), CHAP], "own iSCSI name"),
            (&[("initiator", "iqn.2026-01.storage.basalt:host:1"), CHAP], "own iSCSI name"),
            (&[initiator, ("chap", "ERERERERERERER")], "chap: CHAP credentials are two lines"),
            (&[initiator, CHAP, ("target-chap", CHAP.1)], "target-chap: initiator and target have the same"),
        ] {
            let said = parse(files).unwrap_err().to_string();
            assert!(said.contains(expected) && !said.contains("ERER"), "{said}");
        }
    }
}
