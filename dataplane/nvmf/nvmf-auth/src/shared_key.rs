//! Names and secrets that two ends derive from the key of a link (docs/internals/links.md) or of a login
//! (docs/internals/logins.md).

use basalt_nvmf_transport::HostId;
use zeroize::Zeroizing;

use crate::credentials::Credentials;
use crate::group::Group;
use crate::hash::Hash;
use crate::psk::{ConfiguredPsk, Derivation, IdentityVersion, TlsKeys};
use crate::secret::Secret;

/// Random key that both ends have. Nothing that is derived from it reveals it.
#[derive(Clone, Copy)]
pub struct SharedKey<'a>(pub &'a [u8; 16]);

impl SharedKey<'_> {
    /// Identifier and key of the host that uses TLS. The identifier is no secret.
    pub fn for_tls(self) -> (HostId, TlsKeys) {
        let keys = TlsKeys {
            key: ConfiguredPsk::retained(self.derive("tls key")),
            previous_key: None,
            version: IdentityVersion::V1,
            derivation: Derivation::Standard,
        };
        (self.name("tls name"), keys)
    }

    /// Identifier and secrets of the host that uses DH-HMAC-CHAP, in both directions and the null group.
    pub fn for_chap(self) -> (HostId, Credentials) {
        let credentials = Credentials {
            secret: Secret::untransformed(self.derive("chap host")),
            previous_secret: None,
            controller_secret: Some(Secret::untransformed(self.derive("chap controller"))),
            hashes: vec![Hash::Sha256],
            groups: vec![Group::Null],
        };
        (self.name("chap name"), credentials)
    }

    /// Secret of an attached host. A target accepts that of `other` too. The target proves nothing, so the
    /// host also gets along with one that asks for no secret.
    pub fn for_login(self, other: Option<Self>) -> Credentials {
        Credentials {
            secret: self.login_secret(),
            previous_secret: other.map(Self::login_secret),
            controller_secret: None,
            hashes: vec![Hash::Sha256],
            groups: vec![Group::Null],
        }
    }

    /// The secret of [`Self::for_login`] as Linux takes it.
    pub fn login_text(self) -> Zeroizing<String> {
        self.login_secret().expose()
    }

    /// CHAP secret of an attached host that uses iSCSI: 32 hexadecimal digits.
    pub fn iscsi_secret(self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(&self.derive("iscsi secret")[..16]))
    }

    /// Key of an attached host that uses TLS. A target accepts that of `other` too.
    pub fn for_tls_login(self, other: Option<Self>) -> TlsKeys {
        TlsKeys { previous_key: other.map(|other| other.for_tls().1.key), ..self.for_tls().1 }
    }

    fn login_secret(self) -> Secret {
        Secret::untransformed(self.derive("chap host"))
    }

    fn name(self, label: &str) -> HostId {
        let derived = self.derive(label);
        HostId(std::array::from_fn(|index| derived[index]))
    }

    fn derive(self, label: &str) -> Zeroizing<Vec<u8>> {
        Hash::Sha256.hmac(self.0, &[b"basalt link ", label.as_bytes()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values come from Python's module `hmac`. Releases that differ in one cannot link.
    #[test]
    fn the_derivations_are_those_of_the_manual() {
        let ((tls, keys), (chap, credentials)) =
            (SharedKey(&[7; 16]).for_tls(), SharedKey(&[7; 16]).for_chap());
        assert_eq!(hex::encode(tls.0), "54b0a0bc815474ea72d2e07d59eadd3d");
        assert_eq!(hex::encode(chap.0), "9bff5a71c718ba7d0602744298a1992b");
        assert_eq!(Ok(keys.key), "NVMeTLSkey-1:00:lehk1KQLvdL8KzRbSUgayIjzf1QB01Ikfw5JM7ItVOa0ml59:".parse());
        assert_eq!(
            Ok(credentials.secret),
            "DHHC-1:00:L3gOg2IVV51PmzIHVLlVcGCSXLvydgyHqjhU+sI4B12mPXLg:".parse()
        );
        assert_eq!(
            *SharedKey(&[7; 16]).login_text(),
            "DHHC-1:00:L3gOg2IVV51PmzIHVLlVcGCSXLvydgyHqjhU+sI4B12mPXLg:"
        );
        assert_eq!(*SharedKey(&[7; 16]).iscsi_secret(), "bb34e1472c17f0ea24ae8868005ae895");
        assert_eq!(
            credentials.controller_secret,
            "DHHC-1:00:fSQpF7m9SGqSYP03ocpYdWSvIU6l39/XIdub5rIGi3jgYYf4:".parse().ok()
        );
    }
}
