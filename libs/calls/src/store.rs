//! Parts of a backup target's configuration that all its versions share.

use std::fmt;

use serde::{Deserialize, Serialize};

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

pub(crate) const ACCESS_KEY_ID: &str = "AWS_ACCESS_KEY_ID";
pub(crate) const SECRET_ACCESS_KEY: &str = "AWS_SECRET_ACCESS_KEY";
pub(crate) const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
/// Longest prefix. It leaves half of S3's 1,024 bytes for the names of objects.
const PATH_BYTES_MAX: usize = 512;

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

pub(crate) fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

pub(crate) fn checked_path(path: &str) -> Result<&str, ConfigError> {
    let path = path.trim_end_matches('/');
    let invalid = path.len() > PATH_BYTES_MAX
        || path.contains(|c: char| c.is_control() || "?#%\\".contains(c))
        || path.split_terminator('/').any(|part| matches!(part, "" | "." | ".."));
    if invalid { Err(ConfigError::Path) } else { Ok(path) }
}
