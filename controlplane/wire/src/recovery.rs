//! Documents of a recovery from the disks: JSON, as daemons and members store their parts.

use basalt_proto::recovery::Document;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::WireError;

/// Encodes a document. One that JSON cannot hold becomes an empty text, which [`decode`] refuses.
pub fn encode(value: &impl Serialize) -> Document {
    Document { json: serde_json::to_string(value).unwrap_or_default() }
}

/// Decodes a document.
pub fn decode<T: DeserializeOwned>(document: &Document) -> Result<T, WireError> {
    serde_json::from_str(&document.json)
        .map_err(|error| WireError::Json { field: "json", why: error.to_string() })
}
