//! Error objects (JSON-RPC 2.0, 5.1), with the codes of SPDK's include/spdk/jsonrpc.h.

use std::fmt::Display;

/// Longest message in bytes. The rest is cut off, as a message may quote the request.
const TEXT_BYTES_MAX: usize = 1024;

/// Error of a call, as the client gets it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Code of JSON-RPC, or a negated error number.
    pub code: i32,
    /// Text for people. Clients also search it for the text of an error number.
    pub message: String,
}

/// Error numbers of Linux, with their texts in glibc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each has its text")]
pub enum Errno {
    #[error("Operation not permitted")]
    NotPermitted = 1,
    #[error("No such file or directory")]
    NoEntry = 2,
    #[error("Input/output error")]
    Io = 5,
    #[error("Device or resource busy")]
    Busy = 16,
    #[error("File exists")]
    Exists = 17,
    #[error("No such device")]
    NoDevice = 19,
    #[error("Invalid argument")]
    Invalid = 22,
    #[error("No space left on device")]
    NoSpace = 28,
    #[error("Operation not supported")]
    Unsupported = 95,
    #[error("Operation already in progress")]
    Already = 114,
    #[error("Required key not available")]
    NoKey = 126,
}

impl Error {
    /// Error with any code.
    pub fn new(code: i32, message: impl Display) -> Self {
        let mut message = message.to_string();
        message.truncate(message.floor_char_boundary(TEXT_BYTES_MAX));
        Self { code, message }
    }

    /// Error for invalid parameters.
    pub fn invalid(message: impl Display) -> Self {
        Self::new(-32602, message)
    }

    /// Error for a valid call that has failed.
    pub fn internal(message: impl Display) -> Self {
        Self::new(-32603, message)
    }

    /// Error for a call that the server's state does not allow.
    pub fn state(message: impl Display) -> Self {
        Self::new(-1, message)
    }

    /// Error number. The message begins with its text.
    pub fn errno(errno: Errno, detail: impl Display) -> Self {
        Self::new(-(errno as i32), format!("{errno}: {detail}"))
    }

    /// Refusal of a feature of SPDK.
    pub fn lacks(feature: impl Display) -> Self {
        Self::errno(Errno::Unsupported, format!("Basalt does not support {feature}"))
    }

    /// Error for an unknown method.
    pub fn no_method(detail: impl Display) -> Self {
        Self::new(-32601, format!("Method not found: {detail}"))
    }

    pub(crate) fn parse(detail: impl Display) -> Self {
        Self::new(-32700, format!("Parse error: {detail}"))
    }

    pub(crate) fn request(detail: impl Display) -> Self {
        Self::new(-32600, format!("Invalid request: {detail}"))
    }
}
