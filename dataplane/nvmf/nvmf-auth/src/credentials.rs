//! Credentials of one host, and the file that holds them (docs/guide/hosts.md, "Authentication").

use std::str::FromStr;

use basalt_nvmf_transport::{Nqn, NqnError};

use crate::group::Group;
use crate::hash::Hash;
use crate::secret::{Secret, SecretError};

/// Secrets and algorithms of one host. Both ends have the same value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Secret that the host proves.
    pub secret: Secret,
    /// Secret that a controller accepts too, during a rotation. A host ignores it.
    pub previous_secret: Option<Secret>,
    /// Secret that the controller proves. A host that has it accepts no controller without it.
    pub controller_secret: Option<Secret>,
    /// Allowed hashes, the preferred one first.
    pub hashes: Vec<Hash>,
    /// Allowed groups, the preferred one first.
    pub groups: Vec<Group>,
}

impl Credentials {
    /// Credentials for one direction, with all algorithms.
    pub fn new(secret: Secret) -> Self {
        let (hashes, groups) = (Hash::ALL.to_vec(), Group::ALL.to_vec());
        Self { secret, previous_secret: None, controller_secret: None, hashes, groups }
    }

    /// True if a transaction may need an exponentiation. Otherwise it is a few HMACs, and fits into a turn.
    pub fn may_exponentiate(&self) -> bool {
        self.groups.iter().any(|group| *group != Group::Null)
    }

    /// Secrets that a controller accepts from the host.
    pub fn host_secrets(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.secret).chain(&self.previous_secret)
    }
}

/// Content of a host's file: lines of `key = value`, blank lines, and comment lines that begin with `#`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFile {
    /// Name of the host.
    pub host: Nqn,
    /// Credentials of the host.
    pub credentials: Credentials,
}

/// Reason why a text is not a host's file. No variant quotes the text, since any part may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// A line has no known key.
    #[error("line {0} is not KEY = VALUE with one of the keys {keys}", keys = KEYS.join(", "))]
    Key(usize),
    /// A value is in quotes.
    #[error("line {0} has its value in quotes: remove them")]
    Quoted(usize),
    /// A comment follows a value.
    #[error("line {0} has a comment behind its value: move it to a line of its own")]
    Comment(usize),
    /// A key is given twice.
    #[error("line {0} repeats a key: each host needs a file of its own")]
    Repeated(usize),
    /// A required key is missing.
    #[error("the line `{0} = ...` is missing")]
    Missing(&'static str),
    /// The host's name is invalid.
    #[error("line {0}: {1}")]
    Host(usize, NqnError),
    /// A secret is invalid.
    #[error("line {0}: {1}")]
    Secret(usize, SecretError),
    /// A list of algorithms is invalid.
    #[error(
        "line {0} needs names with commas between them: hashes are sha256, sha384 and sha512; groups are null, \
         ffdhe2048, ffdhe3072, ffdhe4096, ffdhe6144 and ffdhe8192"
    )]
    Algorithms(usize),
    /// Both directions have the same secret.
    #[error("the controller secret must differ from the host's secrets")]
    SameSecret,
}

const KEYS: [&str; 6] = ["host", "secret", "previous-secret", "controller-secret", "hashes", "groups"];

/// Number of a line, and its value.
type Line<'a> = (usize, &'a str);

impl HostFile {
    /// Most bytes of a file that programs read.
    pub const BYTES_MAX: u64 = 16 << 10;
}

impl FromStr for HostFile {
    type Err = FileError;

    fn from_str(text: &str) -> Result<Self, FileError> {
        let [host, secret, previous, controller, hashes, groups] = lines(text, &KEYS)?;
        let (number, host) = host.ok_or(FileError::Missing("host"))?;
        let host = Nqn::new(host).map_err(|error| FileError::Host(number, error))?;
        let parse =
            |(number, value): Line<'_>| value.parse().map_err(|error| FileError::Secret(number, error));
        let credentials = Credentials {
            secret: parse(secret.ok_or(FileError::Missing("secret"))?)?,
            previous_secret: previous.map(parse).transpose()?,
            controller_secret: controller.map(parse).transpose()?,
            hashes: algorithms(hashes, &Hash::ALL, Hash::name)?,
            groups: algorithms(groups, &Group::ALL, Group::name)?,
        };
        if credentials.host_secrets().any(|secret| Some(secret) == credentials.controller_secret.as_ref()) {
            return Err(FileError::SameSecret);
        }
        Ok(Self { host, credentials })
    }
}

/// Finds the line of each key.
pub(crate) fn lines<'a, const N: usize>(
    text: &'a str,
    keys: &[&str; N],
) -> Result<[Option<Line<'a>>; N], FileError> {
    let mut found = [None; N];
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (key, value) = line.split_once('=').ok_or(FileError::Key(number))?;
        let index = keys.iter().position(|known| *known == key.trim()).ok_or(FileError::Key(number))?;
        if value.trim_start().starts_with(['"', '\'']) {
            return Err(FileError::Quoted(number));
        }
        if value.split_whitespace().any(|word| word.starts_with('#')) {
            return Err(FileError::Comment(number));
        }
        if found[index].replace((number, value.trim())).is_some() {
            return Err(FileError::Repeated(number));
        }
    }
    Ok(found)
}

/// Reads a list without its repetitions. Without a line, all algorithms are allowed.
fn algorithms<T: Copy + PartialEq>(
    line: Option<Line<'_>>,
    all: &[T],
    name: fn(T) -> &'static str,
) -> Result<Vec<T>, FileError> {
    let Some((number, value)) = line else { return Ok(all.to_vec()) };
    let mut listed = Vec::new();
    for word in value.split(',') {
        let known = all.iter().find(|known| name(**known).eq_ignore_ascii_case(word.trim()));
        let known = known.ok_or(FileError::Algorithms(number))?;
        if !listed.contains(known) {
            listed.push(*known);
        }
    }
    Ok(listed)
}
