//! Pre-shared keys of NVMe/TCP's TLS: text form, derivations, identities, and a host's file
//! (docs/internals/tls.md).

use std::fmt;
use std::str::FromStr;

use basalt_nvmf_transport::Nqn;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_PAD_INDIFFERENT};
use crc_fast::CrcAlgorithm::Crc32IsoHdlc;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::credentials::{FileError, lines};
use crate::hash::Hash;

/// Key material. It is compared in constant time, wiped when dropped, and never shown.
#[derive(Clone)]
pub struct KeyBytes(pub Zeroizing<Vec<u8>>);

/// Configured key, from its interchange format `NVMeTLSkey-1:XX:BASE64:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredPsk {
    /// False if the configured key is the retained key.
    is_transformed: bool,
    bytes: KeyBytes,
}

/// Key of a handshake, for one host at one subsystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsPsk {
    /// Identity that the host sends.
    pub identity: String,
    /// Key of 32 or 48 bytes; the length chooses the cipher suite.
    pub secret: KeyBytes,
}

/// Version of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityVersion {
    /// Both names. SPDK knows only this one.
    V0,
    /// Both names, and a digest of the key.
    V1,
}

/// Encoding of HKDF's labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Derivation {
    /// `HkdfLabel` of RFC 8446, 7.1.
    Standard,
    /// Encoding of libnvme before 1.16: a little-endian size, and no lengths of label and context
    /// (src/nvme/linux.c, `derive_retained_key_compat`).
    Compat,
}

/// Keys of one host. Both ends have the same value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsKeys {
    /// Key that the host proves.
    pub key: ConfiguredPsk,
    /// Key that a target accepts too, during a rotation. A host ignores it.
    pub previous_key: Option<ConfiguredPsk>,
    /// Version that a host offers. A target accepts both.
    pub version: IdentityVersion,
    /// Derivation that a host uses. A target accepts both.
    pub derivation: Derivation,
}

/// Content of a host's file, in the syntax of [`crate::HostFile`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PskFile {
    /// Name of the host.
    pub host: Nqn,
    /// Keys of the host.
    pub keys: TlsKeys,
}

/// Reason why a text is not a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PskError {
    /// The text has another form.
    #[error("a key has the form NVMeTLSkey-1:XX:BASE64: with XX from 00 to 02; `nvme gen-tls-key` makes one")]
    Form,
    /// The key has another length.
    #[error("a key has 32 bytes (01) or 48 bytes (02): was it copied whole?")]
    Length,
    /// The checksum is wrong.
    #[error("the checksum of the key is wrong: copy it again")]
    Checksum,
}

/// Reason why a text is not a host's file. No variant quotes the text, since any part may be a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PskFileError {
    /// A line has no known name.
    #[error("line {0} is not NAME = VALUE with one of the names {names}", names = NAMES.join(", "))]
    Name(usize),
    /// A key is invalid.
    #[error("line {0}: {1}")]
    Key(usize, PskError),
    /// A value is not among its choices.
    #[error("line {0} needs the value {1}")]
    Choice(usize, &'static str),
    /// A line is repeated or missing, or the host's name is invalid.
    #[error(transparent)]
    Other(#[from] FileError),
}

const NAMES: [&str; 5] = ["host", "key", "previous-key", "identity-version", "derivation"];

/// Returns the host and the subsystem that an identity names.
pub fn identity_names(identity: &[u8]) -> Option<(Nqn, Nqn)> {
    let mut words = str::from_utf8(identity).ok()?.strip_prefix("NVMe")?.split(' ').skip(1);
    Some((Nqn::new(words.next()?).ok()?, Nqn::new(words.next()?).ok()?))
}

impl TlsKeys {
    /// Key that a host offers; `None` as in [`ConfiguredPsk::derive`].
    pub fn offered(&self, host: &Nqn, subsystem: &Nqn) -> Option<TlsPsk> {
        self.key.derive(host, subsystem, self.version, self.derivation)
    }

    /// Keys that a target accepts under an identity; at most four.
    pub fn accepted(&self, identity: &[u8]) -> Vec<TlsPsk> {
        let Some((host, subsystem)) = identity_names(identity) else { return Vec::new() };
        let version = if identity.starts_with(b"NVMe0") { IdentityVersion::V0 } else { IdentityVersion::V1 };
        let keys = std::iter::once(&self.key).chain(&self.previous_key);
        keys.flat_map(|key| [Derivation::Standard, Derivation::Compat].map(|derivation| (key, derivation)))
            .filter_map(|(key, derivation)| key.derive(&host, &subsystem, version, derivation))
            .filter(|psk| psk.identity.as_bytes() == identity)
            .collect()
    }
}

impl ConfiguredPsk {
    /// Key that is its own retained key, as in `NVMeTLSkey-1:00`.
    pub(crate) fn retained(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self { is_transformed: false, bytes: KeyBytes(bytes) }
    }

    /// Derives identity and key of a handshake (libnvme, src/nvme/linux.c, `derive_nvme_keys`). `None` if an
    /// identity of version 0 is longer than the 255 bytes that its derivation can take.
    pub fn derive(
        &self,
        host: &Nqn,
        subsystem: &Nqn,
        version: IdentityVersion,
        derivation: Derivation,
    ) -> Option<TlsPsk> {
        let hash = if self.bytes.0.len() == 32 { Hash::Sha256 } else { Hash::Sha384 };
        let retained = match self.is_transformed {
            true => derivation.expand(hash, &self.bytes.0, "tls13 HostNQN", host.as_str())?,
            false => self.bytes.0.clone(),
        };
        let (code, names) = (hash as u8, format!("{host} {subsystem}"));
        let (identity, context) = match version {
            IdentityVersion::V0 => (format!("NVMe0R{code:02} {names}"), None),
            IdentityVersion::V1 => {
                let digest =
                    STANDARD.encode(&*hash.hmac(&retained, &[names.as_bytes(), b" NVMe-over-Fabrics"]));
                (format!("NVMe1R{code:02} {names} {digest}"), Some(format!("{code:02} {digest}")))
            }
        };
        let context = context.as_ref().unwrap_or(&identity);
        let secret = KeyBytes(derivation.expand(hash, &retained, "tls13 nvme-tls-psk", context)?);
        Some(TlsPsk { identity, secret })
    }
}

impl Derivation {
    /// HKDF (RFC 5869) without a salt, for one block of output.
    fn expand(self, hash: Hash, key: &[u8], label: &str, context: &str) -> Option<Zeroizing<Vec<u8>>> {
        let [size, label_bytes, context_bytes] =
            [hash.bytes(), label.len(), context.len()].map(|bytes| u8::try_from(bytes).ok());
        let (extracted, label, context) = (hash.hmac(&[], &[key]), label.as_bytes(), context.as_bytes());
        Some(match self {
            Self::Standard => {
                hash.hmac(&extracted, &[&[0, size?, label_bytes?], label, &[context_bytes?], context, &[1]])
            }
            Self::Compat => hash.hmac(&extracted, &[&[size?, 0], label, context, &[1]]),
        })
    }
}

impl FromStr for ConfiguredPsk {
    type Err = PskError;

    fn from_str(text: &str) -> Result<Self, PskError> {
        let fields = text.strip_prefix("NVMeTLSkey-1:").and_then(|rest| rest.split_once(':'));
        let (transform, encoded) = fields.ok_or(PskError::Form)?;
        let lengths: &[usize] = match transform {
            "00" => &[32, 48],
            "01" => &[32],
            "02" => &[48],
            _ => return Err(PskError::Form),
        };
        let decoded = STANDARD_PAD_INDIFFERENT.decode(encoded.strip_suffix(':').unwrap_or(encoded));
        let decoded = Zeroizing::new(decoded.map_err(|_| PskError::Form)?);
        let parts = decoded.split_last_chunk().filter(|(bytes, _)| lengths.contains(&bytes.len()));
        let (bytes, checksum) = parts.ok_or(PskError::Length)?;
        if crc_fast::checksum(Crc32IsoHdlc, bytes) != u64::from(u32::from_le_bytes(*checksum)) {
            return Err(PskError::Checksum);
        }
        Ok(Self { is_transformed: transform != "00", bytes: KeyBytes(Zeroizing::new(bytes.to_vec())) })
    }
}

impl FromStr for PskFile {
    type Err = PskFileError;

    fn from_str(text: &str) -> Result<Self, PskFileError> {
        let [host, key, previous, version, derivation] =
            lines(text, &NAMES).map_err(|error| match error {
                FileError::Key(number) => PskFileError::Name(number),
                other => other.into(),
            })?;
        let (number, host) = host.ok_or(FileError::Missing("host"))?;
        let host = Nqn::new(host).map_err(|error| FileError::Host(number, error))?;
        let parse =
            |(number, value): (usize, &str)| value.parse().map_err(|error| PskFileError::Key(number, error));
        let keys = TlsKeys {
            key: parse(key.ok_or(FileError::Missing("key"))?)?,
            previous_key: previous.map(parse).transpose()?,
            version: match version {
                Some((_, "0")) => IdentityVersion::V0,
                Some((_, "1")) | None => IdentityVersion::V1,
                Some((number, _)) => return Err(PskFileError::Choice(number, "0 or 1")),
            },
            derivation: match derivation {
                Some((_, "standard")) | None => Derivation::Standard,
                Some((_, "compat")) => Derivation::Compat,
                Some((number, _)) => return Err(PskFileError::Choice(number, "standard or compat")),
            },
        };
        Ok(Self { host, keys })
    }
}

impl PartialEq for KeyBytes {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for KeyBytes {}

impl fmt::Debug for KeyBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyBytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys of libnvme's test/psk.c.
    const SHORT: &str = "NVMeTLSkey-1:01:VRLbtnN9AQb2WXW3c9+wEf/DRLz0QuLdbYvEhwtdWwNf9LrZ:";
    const LONG: &str =
        "NVMeTLSkey-1:02:VRLbtnN9AQb2WXW3c9+wEf/DRLz0QuLdbYvEhwtdWwP/w0S89ELi3W2LxIcLXVsDn8kXZQ==:";

    fn derive(
        key: &str,
        subsystem: &str,
        version: IdentityVersion,
        derivation: Derivation,
    ) -> Option<TlsPsk> {
        let [host, subsystem] = ["nqn.psk-test-host", subsystem].map(|name| Nqn::new(name).unwrap());
        key.parse::<ConfiguredPsk>().unwrap().derive(&host, &subsystem, version, derivation)
    }

    #[test]
    fn identities_are_those_of_libnvmes_tests() {
        let cases = [
            (SHORT, Derivation::Standard, "iSbjiStwJ/1TrTvDlt2fjFmzvsytOJelidNnA+X5lEU="),
            (SHORT, Derivation::Compat, "66GuqV08TsAGII39teWUfwQwizjv06Jy8jOcX3NAAzM="),
            (LONG, Derivation::Standard, "QhW2+Rp6RzHlNtCslyRxMnwJ11tKKhz8JCAQpQ+XUD8f9td1VeH5h53yz2wKJG1a"),
            (LONG, Derivation::Compat, "RsKmYJ3nAn1ApjjMloJFbAkLPivONDAX/xW327YBUsn2eGShXSjCZvBaOxscLqmz"),
        ];
        for (key, derivation, digest) in cases {
            let psk = derive(key, "nqn.psk-test-subsys", IdentityVersion::V1, derivation).unwrap();
            assert_eq!(
                psk.identity,
                format!("NVMe1R{} nqn.psk-test-host nqn.psk-test-subsys {digest}", &key[13..15])
            );
        }
    }

    #[test]
    fn only_version_1_takes_the_longest_names() {
        let name = format!("nqn.{}", "a".repeat(219));
        let host = Nqn::new(&name).unwrap();
        let derive = |version| {
            SHORT.parse::<ConfiguredPsk>().unwrap().derive(&host, &host, version, Derivation::Standard)
        };
        assert!(derive(IdentityVersion::V0).is_none() && derive(IdentityVersion::V1).is_some());
    }

    #[test]
    fn a_wrong_file_is_explained_and_no_key_is_shown() {
        let file = |rest: &str| format!("host = nqn.a\nkey = {rest}").parse::<PskFile>();
        assert!(!format!("{:?}", file(SHORT).unwrap()).contains("85, 18"));
        let cases = [
            (SHORT.replace("VR", "vR"), "checksum"),
            (SHORT.replace(":01:", ":02:"), "copied whole"),
            (SHORT.replace(":01:", ":03:"), "gen-tls-key"),
            (format!("{SHORT}\n{SHORT}"), "line 3 is not NAME = VALUE"),
            (format!("{SHORT}\nidentity-version = 2"), "0 or 1"),
            (format!("{SHORT}\nderivation = {SHORT}"), "standard or compat"),
        ];
        for (rest, expected) in cases {
            let said = file(&rest).unwrap_err().to_string();
            assert!(said.contains(expected) && !said.contains("Lbtn"), "{said}");
        }
    }
}
