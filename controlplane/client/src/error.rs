//! Errors of the client.

use std::{error::Error, io, time::Duration};

use basalt_identity::IdentityError;
use basalt_model::ClusterId;
use basalt_proto::api::{ErrorDetail, Reason};
use basalt_wire::WireError;
use prost::Message;
use tonic::{Code, Status};

/// Errors of the client.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No endpoint was given.
    #[error("no address of a control-plane member is configured")]
    NoEndpoints,
    /// An endpoint is not `host:port`.
    #[error("{endpoint:?} is not host:port: {source}")]
    Endpoint {
        /// Endpoint as given.
        endpoint: String,
        /// Cause.
        source: tonic::codegen::http::uri::InvalidUri,
    },
    /// The control plane understood the request and will not do it. Retrying the same does not help.
    #[error("{message}")]
    Refused {
        /// The cause, for programs.
        reason: Reason,
        /// The field of the request that is wrong, if one is.
        field: String,
        /// The cause, for people.
        message: String,
    },
    /// No member could do it before the deadline. Whether a mutation happened is not known; the same request
    /// id is safe.
    #[error("no member of the control plane answered within {} s; the last one: {last}", deadline.as_secs())]
    Unavailable {
        /// Total time of all tries.
        deadline: Duration,
        /// The last member that was asked, with what it answered or why it was not reached.
        last: String,
    },
    /// The members that answered are of another cluster than the one that this client knows. Nothing was
    /// done.
    #[error(
        "the control plane at {endpoint} does not belong to cluster {cluster}: {found}; if the cluster was recreated on purpose, \
         restart this program, with the new cluster id if one is configured"
    )]
    OtherCluster {
        /// The cluster that this client is bound to.
        cluster: ClusterId,
        /// The last member that was asked.
        endpoint: String,
        /// Its answer.
        found: String,
    },
    /// A member answered something that this version does not understand.
    #[error("the control plane's answer cannot be understood")]
    Answer(#[from] WireError),
    /// A plaintext endpoint off loopback.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl ClientError {
    /// The machine-readable cause of a refusal.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            ClientError::Refused { reason, .. } => Some(*reason),
            _ => None,
        }
    }

    /// Returns true if the named object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.reason() == Some(Reason::NotFound)
    }

    pub(crate) fn refused(status: &Status) -> Self {
        let detail = detail(status);
        let reason = match detail.reason() {
            Reason::Unspecified if status.code() == Code::PermissionDenied => Reason::Forbidden,
            Reason::Unspecified if status.code() == Code::Unauthenticated => Reason::Forbidden,
            Reason::Unspecified if status.code() == Code::NotFound => Reason::NotFound,
            reason => reason,
        };
        ClientError::Refused { reason, field: detail.field, message: status.message().to_owned() }
    }
}

/// Makes the error that replaces an answer of a member of another cluster.
pub(crate) fn other_cluster(message: &str) -> Status {
    let detail = ErrorDetail { reason: Reason::OtherCluster.into(), ..ErrorDetail::default() };
    Status::with_details(Code::Unavailable, message, detail.encode_to_vec().into())
}

/// Returns true if an answer is from a member of another cluster.
pub(crate) fn is_other_cluster(status: &Status) -> bool {
    detail(status).reason() == Reason::OtherCluster
}

/// Returns the refusal for a connection that could not be opened for lack of rights.
pub(crate) fn denial(status: &Status) -> Option<ClientError> {
    let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
    let cause = causes.find_map(|cause| cause.downcast_ref::<io::Error>())?;
    (cause.kind() == io::ErrorKind::PermissionDenied).then(|| ClientError::Refused {
        reason: Reason::Forbidden,
        field: String::new(),
        message: cause.to_string(),
    })
}

/// Returns the innermost cause of an error, for people: the layers of a transport say nothing more.
pub fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    for_people(cause.to_string())
}

/// Prefixes of the errors that the HTTP/2 libraries give for bytes of another protocol (hyper 1,
/// `Kind::Http2`; tonic 0.14, `Status::from_h2_error`; h2 0.4, `Display` of `Error`). They choose only the
/// advice.
const NOT_HTTP2: [&str; 3] = ["http2 error", "h2 protocol error", "connection error detected"];

fn for_people(words: String) -> String {
    if NOT_HTTP2.iter().any(|beginning| words.starts_with(beginning)) {
        return format!(
            "the server does not speak gRPC as this program does ({words}): if one side uses TLS and the other does not, configure \
             both alike"
        );
    }
    basalt_wire::reword_disconnect(words)
}

/// Returns the message of a status for people: a member's own words, or why it was not reached.
pub fn status_words(status: &Status) -> String {
    status.source().map_or_else(|| for_people(status.message().to_owned()), root_cause)
}

/// The details of an error status; empty when it has none that this version understands.
pub(crate) fn detail(status: &Status) -> ErrorDetail {
    ErrorDetail::decode(status.details()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use basalt_identity::{Identity, Role, Security};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use crate::{Client, ClientConfig};

    /// Answer of a TLS server to somebody who does not speak TLS: a fatal alert, unexpected message.
    const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 10];

    #[test]
    fn a_closed_tls_connection_is_reported_without_a_link() {
        let cause = |message: &str| super::root_cause(&std::io::Error::other(message));
        let closed = "peer closed connection without sending TLS close_notify: https://docs.rs/rustls";
        assert_eq!(cause(closed), "the peer closed the connection");
        assert_eq!(cause("broken pipe"), "broken pipe");
    }

    #[tokio::test]
    async fn a_server_that_speaks_tls_is_told_from_one_that_is_not_there() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 64]).await;
                let _ = stream.write_all(&ALERT).await;
            }
        });
        let security = Security::Plaintext(Identity::new("cluster", Role::Cli, "cli").unwrap());
        let mut config = ClientConfig::new(vec![endpoint], security);
        config.deadline = std::time::Duration::from_millis(500);
        let error = Client::new(config).unwrap().cluster_status().await.unwrap_err().to_string();
        assert!(error.contains("if one side uses TLS"), "{error}");
        server.abort();
    }
}
