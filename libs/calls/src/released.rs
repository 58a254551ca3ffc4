//! Frozen types of release 0.2.0. The product uses those of [`crate::v2`].

use std::fmt;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::str::FromStr;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

use crate::store::{ACCESS_KEY_ID, SECRET_ACCESS_KEY, SESSION_TOKEN, checked_path, is_word};
use crate::{BackupId, BackupWrap, ChangesCall, ConfigError, Credentials, Description, HoldCall};

/// A request to one daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Call {
    /// Starts a job of the mover, or asks how far it is. Answered by `Answer::Job`.
    Job(Box<Job>),
    /// Stops the job with this name. Answered by `Answer::Done` once it does nothing any more.
    Cancel(String),
    /// Lists the data of a snapshot. Answered by `Answer::Changes`.
    Changes(ChangesCall),
    /// Holds or releases the writes of volumes. Answered by `Answer::Hold`.
    Hold(HoldCall),
}

/// Work for a node's mover. The caller repeats it until it has ended, at least once a minute. The end is told
/// once, and the next repetition starts the job again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    /// Name of the job on its node. Another task under the same name replaces it.
    pub name: String,
    /// The target. A repetition renews its credentials and its bandwidth.
    pub store: StoreConfig,
    /// The work.
    pub task: Task,
}

/// Kind and arguments of a job. Every task is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Checks that the target can be read and, unless it is read-only, that it honours conditional writes.
    /// Ends with `Outcome::Probed`.
    Probe,
    /// Backs up a snapshot of this node. Ends with `Outcome::Backup`.
    Backup {
        /// The new backup.
        id: BackupId,
        /// The snapshot to read.
        snapshot: VolumeId,
        /// Time of the snapshot, in milliseconds since the Unix epoch.
        taken_at_ms: u64,
        /// Origin of the data.
        description: Description,
        /// The data key, if the volume is encrypted.
        key: Option<BackupWrap>,
    },
    /// Fills, verifies and seals an imported snapshot of this node. Ends with `Outcome::Restored`.
    Restore {
        /// The backup to read.
        id: BackupId,
        /// The import.
        snapshot: VolumeId,
        /// The backup whose data the import begins with, if the import has a base.
        base: Option<BackupId>,
    },
    /// Deletes a backup, if it exists, and the objects that no other needs. Ends with `Outcome::Deleted`.
    Delete {
        /// The backup.
        id: BackupId,
    },
    /// Reads a catalogue entry. Ends with `Outcome::Backup`.
    Describe {
        /// The backup.
        id: BackupId,
    },
    /// Lists backups. Ends with `Outcome::Page`.
    List {
        /// The only history to list.
        history: Option<VolumeId>,
        /// `BackupPage::next` of the previous page, or empty for the first. `None` asks for the newest
        /// backup alone, and fails if that cannot be read.
        page: Option<String>,
    },
}

/// Everything that is needed to reach a target. Nothing is taken from the environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreConfig {
    /// The bucket or folder.
    pub url: StoreUrl,
    /// URL of the S3 server, without the bucket. Default: Amazon's for the region.
    pub endpoint: Option<String>,
    /// Region that requests are signed for. Default: `us-east-1`.
    pub region: Option<String>,
    /// True if the bucket is named in the host name instead of the path.
    pub virtual_hosted: bool,
    /// Credentials, which a bucket needs.
    pub credentials: Option<Credentials>,
    /// Certificates in PEM that are trusted instead of the system's.
    pub ca: Option<String>,
    /// Limit in bytes per second for all jobs of a node with this target.
    pub bandwidth: Option<NonZeroU64>,
    /// True if nothing may be written or deleted.
    pub read_only: bool,
    /// Identity that a folder must have, from the first probe. A node that sees another file system at the
    /// folder's path then refuses to use it.
    pub folder_id: Option<String>,
}

/// Location of a target: `s3://bucket/prefix` or `file:///path`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum StoreUrl {
    /// A part of a bucket.
    S3 {
        /// The bucket.
        bucket: String,
        /// Prefix of all keys, without a slash at either end. May be empty.
        prefix: String,
    },
    /// A folder, by its absolute path.
    Folder(PathBuf),
}

impl StoreConfig {
    /// Makes a configuration with defaults and without credentials.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn new(url: &str) -> Result<Self, ConfigError> {
        Ok(Self {
            url: url.parse()?,
            endpoint: None,
            region: None,
            virtual_hosted: false,
            credentials: None,
            ca: None,
            bandwidth: None,
            read_only: false,
            folder_id: None,
        })
    }

    /// Takes `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN` and `ca.crt` from the entries
    /// of a Secret, without the white space around them. A folder needs none.
    ///
    /// # Errors
    /// An entry is missing, or [`Self::validate`] fails.
    pub fn with_secret(mut self, entry: impl Fn(&str) -> Option<Vec<u8>>) -> Result<Self, ConfigError> {
        let text = |name: &str| {
            let text = entry(name).map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
            text.filter(|text| !text.is_empty())
        };
        if let StoreUrl::S3 { .. } = self.url {
            self.credentials = Some(Credentials {
                access_key_id: text(ACCESS_KEY_ID).ok_or(ConfigError::Missing(ACCESS_KEY_ID))?,
                secret_access_key: text(SECRET_ACCESS_KEY).ok_or(ConfigError::Missing(SECRET_ACCESS_KEY))?,
                session_token: text(SESSION_TOKEN),
            });
            self.ca = text("ca.crt").or(self.ca);
        }
        self.validate().map(|()| self)
    }

    /// Checks the endpoint, the region and the credentials of a bucket.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if let StoreUrl::Folder(_) = self.url {
            return Ok(());
        }
        if let Some(endpoint) = &self.endpoint {
            let rest = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://"));
            if !rest.is_some_and(|rest| is_word(rest, ".-_:/[]") && !rest.starts_with(['/', ':'])) {
                return Err(ConfigError::Endpoint);
            }
        }
        if self.region.as_ref().is_some_and(|region| !is_word(region, "-_")) {
            return Err(ConfigError::Region);
        }
        let credentials = self.credentials.as_ref().ok_or(ConfigError::Missing(ACCESS_KEY_ID))?;
        // These two become HTTP headers.
        let token = credentials.session_token.as_deref().unwrap_or_default();
        for (name, value) in [(ACCESS_KEY_ID, credentials.access_key_id.as_str()), (SESSION_TOKEN, token)] {
            if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(ConfigError::Malformed(name));
            }
        }
        Ok(())
    }
}

impl FromStr for StoreUrl {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        if let Some(path) = text.strip_prefix("file:///") {
            return Ok(Self::Folder(format!("/{}", checked_path(path)?).into()));
        }
        let rest = text.strip_prefix("s3://").ok_or(ConfigError::Url)?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !(3..=255).contains(&bucket.len()) || !is_word(bucket, ".-_") {
            return Err(ConfigError::Bucket);
        }
        Ok(Self::S3 { bucket: bucket.to_owned(), prefix: checked_path(prefix)?.to_owned() })
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::Folder(path) => write!(f, "file://{}", path.display()),
        }
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        text.parse()
    }
}

impl From<StoreUrl> for String {
    fn from(url: StoreUrl) -> Self {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalised_or_refused() {
        for (text, expected) in [
            ("s3://bucket/", Ok("s3://bucket")),
            ("s3://bucket/a/b/", Ok("s3://bucket/a/b")),
            ("file:///mnt/backups/", Ok("file:///mnt/backups")),
            ("file://mnt/backups", Err(ConfigError::Url)),
            ("s3://bucket@us-east-1/", Err(ConfigError::Bucket)),
            ("s3://bucket//a", Err(ConfigError::Path)),
            ("file:///mnt/../other", Err(ConfigError::Path)),
        ] {
            assert_eq!(text.parse::<StoreUrl>().map(String::from), expected.map(String::from), "{text}");
        }
    }

    #[test]
    fn credentials_are_trimmed_checked_and_never_shown() {
        let with = |value: &str| {
            let entry = |name: &str| name.starts_with("AWS").then(|| value.as_bytes().to_vec());
            StoreConfig::new("s3://bucket").unwrap().with_secret(entry)
        };
        let config = with("hidden\n").unwrap();
        assert!(!format!("{config:?}").contains("hidden"));
        assert_eq!(config.credentials.unwrap().secret_access_key, "hidden");
        assert_eq!(with(""), Err(ConfigError::Missing(ACCESS_KEY_ID)));
        assert_eq!(with("a\nb"), Err(ConfigError::Malformed(ACCESS_KEY_ID)));
    }
}
