//! Errors of requests: which of them pass, and what the user can do about the others.

use std::error::Error;
use std::iter;
use std::time::Duration;

use basalt_calls::{Failure, FailureKind};
use http::HeaderMap;
use rustls::CertificateError;

/// Code of an answer that has none, as from a proxy.
const NO_CODE: &str = "no error code";
/// Our code for Google's refusal of a federated token on a bucket with ACLs. Google sends the status and code
/// of a conditional write that has found its object, so only its message tells the two apart.
const NOT_UNIFORM: &str = "the bucket lacks uniform bucket-level access";
/// Words of that message, which Google's troubleshooting guide for its Cloud Storage FUSE driver quotes.
const NOT_UNIFORM_WORDS: &str = "Uniform Bucket Level Access";

/// Failure of one attempt at a request.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RequestError {
    /// An answer other than 2xx. Only the code is kept of its body, which may echo the session token.
    #[error("the server answered {status} ({code})")]
    Refused { status: u16, code: String, retry_after: Duration },
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("the server's certificate is refused: {0}")]
    Certificate(String),
    #[error("the TLS handshake failed: {0}")]
    Handshake(String),
    #[error("the answer is not that of an object store")]
    Foreign,
    #[error("the server was silent for {0:?}")]
    Idle(Duration),
    #[error("no valid answer: {0}")]
    Broken(String),
    #[error("the object is longer than any that a backup has")]
    TooLong,
    #[error("{0}")]
    Config(String),
    #[error("the proxy opens no connection: {0}")]
    Tunnel(String),
    /// Failure of the token service or metadata service at this address.
    #[error("no credentials from {0}: {1}")]
    Identity(String, Box<Self>),
}

impl RequestError {
    pub(crate) fn refusal(status: u16, headers: &HeaderMap, body: &[u8]) -> Self {
        let body = String::from_utf8_lossy(body);
        // Token services answer in JSON (RFC 6749, 5.2).
        let json: serde_json::Value = body.parse().unwrap_or_default();
        let code = body.split_once("<Code>").map(|(_, rest)| rest).or(json["error"].as_str()).map_or_else(
            || NO_CODE.to_owned(),
            |rest| rest.chars().take_while(|it| it.is_ascii_alphanumeric() || *it == '_').take(64).collect(),
        );
        let code =
            if status == 412 && body.contains(NOT_UNIFORM_WORDS) { NOT_UNIFORM.to_owned() } else { code };
        let seconds =
            headers.get(http::header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        Self::Refused { status, code, retry_after: Duration::from_secs(seconds.unwrap_or(0)) }
    }

    /// Returns true if the store says that the object is absent. A bare 404, as from a gateway that has lost
    /// its route, does not.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { status: 404, code, .. } if code == "NoSuchKey" || code == "BlobNotFound")
    }

    /// Returns true if a conditional write has found its object. Some stores answer 304 (object_store 0.14,
    /// `AmazonS3::put_opts`), and Azure answers 409 with a code of its own.
    pub(crate) fn is_present(&self) -> bool {
        let Self::Refused { status, code, .. } = self else { return false };
        (matches!(status, 304 | 412) && code != NOT_UNIFORM) || code == "BlobAlreadyExists"
    }

    /// Returns true if a server has answered.
    pub(crate) fn is_answer(&self) -> bool {
        match self {
            Self::Identity(_, cause) => cause.is_answer(),
            other => matches!(other, Self::Refused { .. }),
        }
    }

    pub(crate) fn kind(&self) -> FailureKind {
        self.judge().0
    }

    /// Returns the failure of `request`, with its remedy.
    pub(crate) fn failure(&self, request: &str) -> Failure {
        let (kind, remedy) = self.judge();
        Failure::new(kind, format!("cannot {request}: {self}; {remedy}"))
    }

    fn judge(&self) -> (FailureKind, &'static str) {
        use FailureKind::{Damaged, Denied, Invalid, Unavailable};
        match self {
            Self::Refused { status, code, .. } => Self::judge_answer(*status, code),
            Self::Connect(_) => (Unavailable, "check the endpoint or the proxy, and the DNS and route to it"),
            Self::Tunnel(_) => {
                (Unavailable, "check the proxy's address and rules, PROXY_USERNAME and PROXY_PASSWORD")
            }
            Self::Idle(_) | Self::Broken(_) => (Unavailable, "check the server and the network"),
            Self::Certificate(_) => (
                Invalid,
                "put it or its authority into ca.crt, and check its dates and that it names the endpoint",
            ),
            Self::Handshake(_) => {
                (Unavailable, "check that the port speaks TLS; a key on P-521 needs TLS 1.3 and ca.crt")
            }
            Self::Foreign => (Unavailable, "check the endpoint's port, and any proxy before the store"),
            Self::TooLong => (Damaged, "let no other program write to the target"),
            Self::Config(_) => (Invalid, "correct the target"),
            Self::Identity(_, cause) => match **cause {
                Self::Refused { status: 400..=404, .. } if cause.kind() != Unavailable => {
                    (Denied, "check spec.identity, and that the cloud gives this account or machine the role")
                }
                _ => cause.judge(),
            },
        }
    }

    fn judge_answer(status: u16, code: &str) -> (FailureKind, &'static str) {
        use FailureKind::{Denied, Invalid, NoSpace, Unavailable, Unsupported};
        match (status, code) {
            (407, _) => (Denied, "give the proxy's login as PROXY_USERNAME and PROXY_PASSWORD"),
            (_, "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken") => {
                (Denied, "renew the credentials")
            }
            (_, NOT_UNIFORM) => (
                Denied,
                "a web identity needs it: run `gcloud storage buckets update gs://BUCKET \
                 --uniform-bucket-level-access`",
            ),
            (_, "RequestTimeTooSkewed") => (Denied, "set the clocks of this machine and of the store"),
            (_, "NoSuchBucket" | "ContainerNotFound") => (Invalid, "create the bucket, or correct the URL"),
            (_, "InvalidObjectState" | "BlobArchived") => {
                (Unsupported, "bring the object back from its archive storage class")
            }
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
                (NoSpace, "free space in the store")
            }
            (413, _) | (_, "EntityTooLarge") => {
                (Invalid, "let the store, and any proxy before it, take requests of 32 MiB")
            }
            (501, _) => (Unsupported, "use a store that has conditional writes (If-None-Match)"),
            // 409 is a race of two conditional writes, and does not say that either has succeeded.
            (408 | 409 | 429 | 500.., _)
            | (_, "SlowDown" | "RequestTimeout" | "IncompleteBody" | "XAmzContentSHA256Mismatch") => {
                (Unavailable, "check the server's health and load")
            }
            (_, NO_CODE) if !matches!(status, 401 | 403) => {
                (Invalid, "check the endpoint, and any proxy before the store")
            }
            (401 | 403, _) => {
                (Denied, "check the credentials, and their rights to list, get, put and delete")
            }
            _ => (Invalid, "check the endpoint, and for S3 the region"),
        }
    }
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        // The URL may hold a shared access signature.
        let error = error.without_url();
        let cause = root_cause(&error);
        let of_tls = causes(&error).find_map(tls_error);
        match of_tls {
            Some(rustls::Error::InvalidCertificate(reason)) => Self::Certificate(match reason {
                CertificateError::Other(words) => words.to_string(),
                known => known.to_string(),
            }),
            _ if !error.is_connect() => Self::Broken(cause),
            Some(_) => Self::Handshake(cause),
            // The type is private (hyper-util 0.1, `TunnelError`). Its text chooses only the advice, as both
            // failures are of one kind.
            None if causes(&error).any(|it| it.to_string().starts_with("tunnel error")) => {
                Self::Tunnel(cause)
            }
            None => Self::Connect(cause),
        }
    }
}

impl From<object_store::Error> for RequestError {
    /// Finds the transport's error below the layers of `object_store`.
    fn from(error: object_store::Error) -> Self {
        let ours = causes(&error).find_map(|cause| cause.downcast_ref::<Self>());
        ours.cloned().unwrap_or_else(|| Self::Broken(root_cause(&error)))
    }
}

pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// Looks inside I/O errors, whose `source` skips the error that they wrap.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    error.downcast_ref::<rustls::Error>().or_else(|| tls_error(inner?))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}
