//! Configuration of a backup target.

use std::fmt;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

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

/// Credentials for S3. `Debug` shows nothing of them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// `AWS_ACCESS_KEY_ID`.
    pub access_key_id: String,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub secret_access_key: String,
    /// `AWS_SESSION_TOKEN`, for temporary credentials.
    pub session_token: Option<String>,
}

/// Error in a target's configuration. The messages repeat no input, because a URL may hold a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The URL has another form.
    #[error(
        "the URL must be s3://bucket, s3://bucket/prefix or file:///path: a server's address is the endpoint"
    )]
    Url,
    /// The bucket's name is invalid.
    #[error(
        "the bucket's name must have 3 to 255 letters, digits, dots, hyphens or underscores: give the endpoint, \
         the region and the credentials separately"
    )]
    Bucket,
    /// The prefix or path is invalid.
    #[error("the URL's path must have at most 512 bytes, no empty part, no `.` or `..`, and none of `?#%\\`")]
    Path,
    /// The endpoint is invalid.
    #[error("the endpoint must be a URL such as https://s3.example.com:9000, without a user or a query")]
    Endpoint,
    /// The region is invalid.
    #[error("the region must have only letters, digits, hyphens and underscores, for example eu-west-1")]
    Region,
    /// An entry of the credentials is absent.
    #[error("{0} is missing: a bucket needs credentials with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    Missing(&'static str),
    /// An entry of the credentials is not text.
    #[error("{0} has characters that are not printable ASCII: check how it was encoded")]
    Malformed(&'static str),
}

const ACCESS_KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_ACCESS_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
/// Longest prefix. It leaves half of S3's 1,024 bytes for the names of objects.
const PATH_BYTES_MAX: usize = 512;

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

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn checked_path(path: &str) -> Result<&str, ConfigError> {
    let path = path.trim_end_matches('/');
    let invalid = path.len() > PATH_BYTES_MAX
        || path.contains(|c: char| c.is_control() || "?#%\\".contains(c))
        || path.split_terminator('/').any(|part| matches!(part, "" | "." | ".."));
    if invalid { Err(ConfigError::Path) } else { Ok(path) }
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
