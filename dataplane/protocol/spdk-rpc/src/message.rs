//! Requests and responses (JSON-RPC 2.0, 4 to 6).

use serde::Serialize;
use serde_json::{Value, json};

use crate::Error;

/// A method with its parameters, in a request or in a saved configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Call {
    /// Name of the method.
    pub method: String,
    /// Parameters by name, or null.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub params: Value,
}

/// One request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Identifier for the response. `None`: it is a notification, and gets none.
    pub id: Option<Value>,
    /// The call, or the reason why the request is invalid.
    pub call: Result<Call, Error>,
}

/// One JSON value of the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// One request.
    Single(Request),
    /// Requests whose responses form one array.
    Batch(Vec<Request>),
}

impl Call {
    /// Call of `method`.
    #[must_use]
    pub fn new(method: &str, params: Value) -> Self {
        Self { method: method.to_owned(), params }
    }

    pub(crate) fn of(mut value: Value) -> Option<Self> {
        let params = value.get_mut("params").map(Value::take).unwrap_or_default();
        Some(Self::new(value["method"].as_str()?, params))
    }
}

impl Message {
    pub(crate) fn of(value: Value) -> Self {
        match value {
            Value::Array(all) if !all.is_empty() => Self::Batch(all.into_iter().map(Request::of).collect()),
            value => Self::Single(Request::of(value)),
        }
    }
}

impl Request {
    /// The version is optional, and a null id counts as none, as in SPDK's lib/jsonrpc/jsonrpc_server.c.
    fn of(value: Value) -> Self {
        let invalid = |id, detail| Self { id: Some(id), call: Err(Error::request(detail)) };
        let id = value["id"].clone();
        if !(id.is_null() || id.is_string() || id.is_number()) {
            return invalid(Value::Null, "id must be a string or a number");
        }
        if value.get("jsonrpc").is_some_and(|version| version != "2.0") {
            return invalid(id, "jsonrpc must be \"2.0\"");
        }
        match Call::of(value) {
            Some(call) => Self { id: Some(id).filter(|id| !id.is_null()), call: Ok(call) },
            None => invalid(id, "it names no method"),
        }
    }
}

/// Encodes a response in ASCII, which is all that SPDK's scripts/rpc_http_proxy.py decodes.
#[must_use]
pub fn response(id: &Value, result: Result<Value, Error>) -> String {
    let (key, value) = match result {
        Ok(value) => ("result", value),
        Err(Error { code, message }) => ("error", json!({ "code": code, "message": message })),
    };
    let text = format!(r#"{{"jsonrpc":"2.0","id":{id},"{key}":{value}}}"#);
    if text.is_ascii() {
        return text;
    }
    let mut ascii = String::new();
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            _ => ascii.push_str(&format!("\\u{unit:04x}")),
        }
    }
    ascii
}
