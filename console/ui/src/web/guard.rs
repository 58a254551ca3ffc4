//! Checks that keep other sites and other users of the machine out.
//!
//! - The token stops everybody who has not seen the address. It is in the path and not in a cookie, because
//!   a browser sends a cookie to all ports of a host (RFC 6265, section 8.5).
//! - The `Host` check stops DNS rebinding: a site whose name resolves to loopback.
//! - The `Origin` check stops another site's forms and scripts, even if they know the token.
//! - The content security policy stops markup that got into a page from running or loading anything.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use axum::http::header::{self, HeaderName};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method};
use subtle::ConstantTimeEq as _;

/// Least length of a token.
const TOKEN_BYTES_MIN: usize = 32;

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    // With `no-referrer`, browsers would send `Origin: null` with the page's own forms (Fetch Standard,
    // "append a request Origin header").
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Secret first segment of every path.
#[derive(Clone)]
pub struct Token(String);

/// Error of a token's file.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// File that cannot be read or created.
    #[error("cannot use the token file {}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// File with other content.
    #[error("{} is no token of at least {TOKEN_BYTES_MIN} letters and digits: name a new file", .0.display())]
    Invalid(PathBuf),
}

/// Reason why a request is not served.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("this page answers only under the names 127.0.0.1 and localhost")]
    Host,
    #[error("this page takes requests only from itself: the header Origin is missing or names another site")]
    Origin,
    #[error("the token is missing or wrong: open the whole address that `kubectl basalt ui` has printed")]
    Token,
}

impl Token {
    /// Draws a token of 122 bits from the system's generator.
    pub fn random() -> Self {
        Self(uuid::Uuid::new_v4().simple().to_string())
    }

    /// Reads the token of a file. A missing file is created with a new token, for its owner alone.
    pub fn of_file(path: &Path) -> Result<Self, TokenError> {
        let read = || match fs::File::options().write(true).create_new(true).mode(0o600).open(path) {
            Ok(mut file) => {
                let token = Self::random().0;
                file.write_all(token.as_bytes()).map(|()| token)
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                basalt_input::read_text(path, basalt_input::LINE_BYTES_MAX)
            }
            Err(error) => Err(error),
        };
        let text = read().map_err(|source| TokenError::File { path: path.to_owned(), source })?;
        let token = text.trim();
        let is_valid =
            token.len() >= TOKEN_BYTES_MIN && token.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_valid.then(|| Self(token.to_owned())).ok_or_else(|| TokenError::Invalid(path.to_owned()))
    }

    /// Returns the secret.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Checks a request, and returns its path after the token; `None` if the slash after the token is missing.
pub(super) fn admit<'a>(request: &'a Parts, token: &Token) -> Result<Option<&'a str>, Refusal> {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    // Any port passes, because an SSH tunnel may change it.
    let (name, port) = host.split_once(':').unwrap_or((host, "80"));
    if !["127.0.0.1", "localhost"].contains(&name) || port.parse::<u16>().is_err() {
        return Err(Refusal::Host);
    }
    match request.headers.get(header::ORIGIN) {
        Some(origin) if origin.as_bytes().strip_prefix(b"http://") == Some(host.as_bytes()) => {}
        None if [Method::GET, Method::HEAD].contains(&request.method) => {}
        _ => return Err(Refusal::Origin),
    }
    let mut segments = request.uri.path().splitn(3, '/').skip(1);
    let is_right = segments.next().unwrap_or_default().as_bytes().ct_eq(token.0.as_bytes());
    if is_right.into() { Ok(segments.next()) } else { Err(Refusal::Token) }
}

/// Adds the headers that every response has.
pub(super) fn add_headers(headers: &mut HeaderMap) {
    headers.extend(
        HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))),
    );
}
