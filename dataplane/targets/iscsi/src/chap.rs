//! CHAP (RFC 7143 9.2.1 and 12.1.3, RFC 1994): credentials, and the target's side of the exchange.

use std::fmt;

use sha2::Digest;
use subtle::ConstantTimeEq;

use crate::refusal::Refusal;
use crate::text::{self, Pairs};

/// Fewest bytes of a secret: the 96 bits that the standard asks for.
const SECRET_BYTES_MIN: usize = 12;
/// Most bytes of a name or a secret.
const BYTES_MAX: usize = 255;
/// Most bytes of an initiator's challenge.
const CHALLENGE_BYTES_MAX: usize = 1024;

/// Name and secret of one side. `Debug` does not show the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    name: String,
    secret: Vec<u8>,
}

/// Reason why credentials cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    /// The text is not two lines.
    #[error("CHAP credentials are two lines: the name, then the secret")]
    Form,
    /// The lines are settings, as in `iscsid.conf`.
    #[error(
        "CHAP credentials are the bare name and secret: remove labels such as `username =` from both lines"
    )]
    Labels,
    /// The name is empty, too long, or has a control character.
    #[error("a CHAP name has 1 to {BYTES_MAX} bytes, and no control character")]
    Name,
    /// The secret is too short or too long.
    #[error(
        "a CHAP secret has {SECRET_BYTES_MIN} to {BYTES_MAX} bytes (Windows takes up to 16), and this one has {0}"
    )]
    Secret(usize),
    /// Both directions have one secret, so that either side's answers could be replayed to it.
    #[error("initiator and target have the same CHAP secret: give each its own")]
    SameSecret,
}

impl Credential {
    /// Checks a name and a secret.
    ///
    /// # Errors
    /// [`CredentialError::Name`], [`CredentialError::Secret`].
    pub fn new(name: &str, secret: &[u8]) -> Result<Self, CredentialError> {
        if !(1..=BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            return Err(CredentialError::Name);
        }
        if !(SECRET_BYTES_MIN..=BYTES_MAX).contains(&secret.len()) {
            return Err(CredentialError::Secret(secret.len()));
        }
        Ok(Self { name: name.to_owned(), secret: secret.to_vec() })
    }

    /// Reads the text of a file: the name on the first line, the secret on the second. Blanks around them do
    /// not count.
    ///
    /// # Errors
    /// [`CredentialError`].
    pub fn parse(text: &str) -> Result<Self, CredentialError> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        match (lines.next(), lines.next(), lines.next()) {
            (Some(name), Some(secret), None) if has_label(name) && has_label(secret) => {
                Err(CredentialError::Labels)
            }
            (Some(name), Some(secret), None) => Self::new(name, secret.as_bytes()),
            _ => Err(CredentialError::Form),
        }
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Response to a challenge (RFC 1994 4.1).
    pub(crate) fn respond(&self, algorithm: Algorithm, identifier: u8, challenge: &[u8]) -> Vec<u8> {
        let message = [&[identifier], &self.secret[..], challenge].concat();
        match algorithm {
            Algorithm::Md5 => md5::Md5::digest(message).to_vec(),
            Algorithm::Sha1 => sha1::Sha1::digest(message).to_vec(),
            Algorithm::Sha256 => sha2::Sha256::digest(message).to_vec(),
        }
    }
}

/// True if a line begins like `username =` or `password:`. Names and secrets may have both signs too, so only
/// known words count.
fn has_label(line: &str) -> bool {
    line.split_once(['=', ':']).is_some_and(|(label, _)| {
        let label = label.trim_end().to_ascii_lowercase();
        ["user", "name", "password", "secret"]
            .iter()
            .any(|word| label.trim_end_matches("_in").ends_with(word))
    })
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Credentials of a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chap {
    initiator: Credential,
    target: Option<Credential>,
    requires_mutual: bool,
}

impl Chap {
    /// Initiators must prove that they know `initiator`. With `target`, the target proves itself to those
    /// that ask.
    ///
    /// # Errors
    /// [`CredentialError::SameSecret`].
    pub fn new(initiator: Credential, target: Option<Credential>) -> Result<Self, CredentialError> {
        if target.as_ref().is_some_and(|target| target.secret == initiator.secret) {
            return Err(CredentialError::SameSecret);
        }
        Ok(Self { initiator, target, requires_mutual: false })
    }

    /// With `requires_mutual`, an initiator that does not ask for the target's proof is refused.
    #[must_use]
    pub fn requiring_mutual(self, requires_mutual: bool) -> Self {
        Self { requires_mutual, ..self }
    }

    /// Credential that initiators must know.
    pub(crate) fn initiator(&self) -> &Credential {
        &self.initiator
    }
}

/// Hash function, with its number in `CHAP_A` (open-iscsi, `usr/auth.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Md5 = 5,
    Sha1 = 6,
    Sha256 = 7,
}

impl Algorithm {
    /// First of an initiator's list that is known.
    pub(crate) fn choose(list: &str) -> Option<Self> {
        let known =
            |number| [Self::Md5, Self::Sha1, Self::Sha256].into_iter().find(|known| *known as u32 == number);
        list.split(',').filter_map(text::number).find_map(known)
    }

    /// Bytes of a challenge: as many as the hash has, which is what Linux's own target sends.
    fn challenge_bytes(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
        }
    }
}

/// Challenge that the target has sent.
#[derive(Debug)]
pub(crate) struct Challenge {
    algorithm: Algorithm,
    identifier: u8,
    bytes: Vec<u8>,
}

impl Challenge {
    /// Answers `CHAP_A` with a challenge. The bytes come from the operating system, since a reactor's
    /// generator is predictable. Only the response depends on them, so a simulation stays repeatable.
    pub(crate) fn issue(algorithms: &str, answer: &mut Vec<u8>) -> Result<Self, Refusal> {
        let algorithm = Algorithm::choose(algorithms).ok_or(Refusal::ChapAlgorithm)?;
        let mut bytes = vec![0; 1 + algorithm.challenge_bytes()];
        getrandom::fill(&mut bytes).map_err(|_| Refusal::NoRandomness)?;
        // Always three digits, so that the answer's length is not random.
        let identifier = bytes.remove(0) | 0x80;
        text::append(answer, "CHAP_A", algorithm as u8);
        text::append(answer, "CHAP_I", identifier);
        text::append(answer, "CHAP_C", text::hexadecimal(&bytes));
        Ok(Self { algorithm, identifier, bytes })
    }

    /// Checks the initiator's response. Only then is the initiator's own challenge answered, if it sent one.
    pub(crate) fn verify(&self, chap: &Chap, pairs: &Pairs<'_>, answer: &mut Vec<u8>) -> Result<(), Refusal> {
        let response = pairs.get("CHAP_R").and_then(text::binary).filter(|bytes| !bytes.is_empty());
        let response = response.ok_or(Refusal::ChapSequence)?;
        let expected = chap.initiator.respond(self.algorithm, self.identifier, &self.bytes);
        if !bool::from(expected.ct_eq(&response)) || pairs.get("CHAP_N") != Some(chap.initiator.name()) {
            return Err(Refusal::ChapCredential);
        }
        let (identifier, challenge) = match (pairs.get("CHAP_I"), pairs.get("CHAP_C")) {
            (None, None) if chap.requires_mutual => return Err(Refusal::ChapOneWay),
            (None, None) => return Ok(()),
            (identifier, challenge) => (
                identifier.and_then(text::number).and_then(|number| u8::try_from(number).ok()),
                challenge
                    .and_then(text::binary)
                    .filter(|bytes| (1..=CHALLENGE_BYTES_MAX).contains(&bytes.len())),
            ),
        };
        // The target's own challenge, sent back, is a reflection attack.
        let challenge = challenge.filter(|challenge| *challenge != self.bytes);
        let (identifier, challenge) = identifier.zip(challenge).ok_or(Refusal::ChapSequence)?;
        let own = chap.target.as_ref().ok_or(Refusal::ChapNotMutual)?;
        text::append(answer, "CHAP_N", own.name());
        text::append(
            answer,
            "CHAP_R",
            text::hexadecimal(&own.respond(self.algorithm, identifier, &challenge)),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_two_lines_whatever_ends_them() {
        let credential = Credential::new("iqn.2026-01.a:b", b"twelve bytes").unwrap();
        for text in ["iqn.2026-01.a:b\ntwelve bytes", "iqn.2026-01.a:b\r\ntwelve bytes\r\n\r\n"] {
            assert_eq!(Credential::parse(text).as_ref(), Ok(&credential));
        }
        assert_eq!(
            Credential::parse("name \n twelve bytes\t\n \n"),
            Credential::new("name", b"twelve bytes")
        );
        assert_eq!(Credential::parse("name:twelve bytes\n"), Err(CredentialError::Form));
        assert_eq!(Credential::parse("name\nshort\n"), Err(CredentialError::Secret(5)));
        assert_eq!(Credential::new("a\0b", b"twelve bytes"), Err(CredentialError::Name));
        assert!(!format!("{credential:?}").contains("secret"));
        assert_eq!(Chap::new(credential.clone(), Some(credential)), Err(CredentialError::SameSecret));
    }

    #[test]
    fn labels_are_not_taken_for_name_and_secret() {
        for text in [
            "username = alice\npassword = twelve bytes",
            "Secret: twelve bytes\nUser: alice",
            "node.session.auth.username_in=alice\nnode.session.auth.password_in=twelve bytes",
        ] {
            assert_eq!(Credential::parse(text), Err(CredentialError::Labels));
        }
        for text in ["cn=alice\nERERERERERERER==", "alice\nsecret=twelve bytes"] {
            assert!(Credential::parse(text).is_ok());
        }
    }

    /// The values are those of `printf '\x01twelve bytesabc' | md5sum`, and likewise.
    #[test]
    fn a_response_is_the_hash_of_identifier_secret_and_challenge() {
        let credential = Credential::new("name", b"twelve bytes").unwrap();
        let respond = |list| hex::encode(credential.respond(Algorithm::choose(list).unwrap(), 1, b"abc"));
        assert_eq!(respond("5,7"), "3266fece200d70ec4b08962a9d36864c");
        assert_eq!(respond("6"), "67eb1a93cf0677cf2f48cd7a2834548650ac62f3");
        assert_eq!(respond("8,7,5"), "a0e574c1184cf4123168cdceda7136a70d3cb6e84413ee26a15a28f2c5411491");
    }
}
