//! The operator's record of a volume's objects, with the two facts that the control plane needs of it.

use super::Volume;
use crate::ids::RunningTime;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use std::sync::Arc;

/// Record of a volume's object, PersistentVolume and claim. Its stored form is the operator's text, byte for
/// byte. The text is parsed when the value is made, so `apply` and the metrics parse nothing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct RecordedClaim(Arc<Parsed>);

#[derive(Debug, PartialEq, Eq)]
struct Parsed {
    text: String,
    retention: Option<RunningTime>,
    claim: Option<String>,
}

impl RecordedClaim {
    /// Returns the operator's text.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Returns the volume's own retention in the trash.
    pub(crate) fn retention(&self) -> Option<RunningTime> {
        self.0.retention
    }

    pub(crate) fn new(text: String, retention: Option<RunningTime>) -> Self {
        Self(Arc::new(Parsed { claim: claim_in(&text), retention, text }))
    }
}

/// Conversion of a record that is stored already. Release 0.3.0 stored any text, and an unreadable one gave
/// the volume no retention of its own. All members must agree on that, so this conversion cannot fail.
impl From<String> for RecordedClaim {
    fn from(text: String) -> Self {
        let retention = retention_in(&text).unwrap_or_default();
        Self::new(text, retention)
    }
}

impl From<&str> for RecordedClaim {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Serialize for RecordedClaim {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl Volume {
    /// Returns the volume's present or last claim as `NAMESPACE/NAME`, if the operator has recorded one.
    #[must_use]
    pub fn last_claim(&self) -> Option<&str> {
        self.claim_record.as_ref()?.0.claim.as_deref()
    }
}

pub(crate) fn retention_in(text: &str) -> serde_json::Result<Option<RunningTime>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Fields {
        retention_ms: Option<RunningTime>,
    }
    serde_json::from_str(text).map(|fields: Fields| fields.retention_ms)
}

/// Returns the claim's name, for display. The binding ends with the claim, and the annotation outlasts it.
fn claim_in(text: &str) -> Option<String> {
    let record: Value = serde_json::from_str(text).ok()?;
    let binding = record["binding"]["namespace"].as_str().zip(record["binding"]["claim"].as_str());
    let annotation = || record["volume"]["annotations"]["basalt.storage/claim"].as_str().map(str::to_owned);
    binding.map(|(namespace, claim)| format!("{namespace}/{claim}")).or_else(annotation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_keeps_the_name_of_its_last_claim() {
        for (record, claim) in [
            (r#"{"volume":{"annotations":{"basalt.storage/claim":"a/b"}},"binding":null}"#, Some("a/b")),
            (r#"{"binding":{"namespace":"c","claim":"d"}}"#, Some("c/d")),
            ("{}", None),
            ("damaged", None),
        ] {
            let volume = Volume { claim_record: Some(record.into()), ..Volume::default() };
            assert_eq!(volume.last_claim(), claim);
        }
    }

    #[test]
    fn a_request_must_be_readable_and_a_stored_record_keeps_its_bytes() {
        let long = format!("{{{}}}", " ".repeat(Volume::CLAIM_RECORD_BYTES_MAX));
        for (text, is_accepted, retention) in [
            ("", true, None),
            ("{}", true, None),
            (r#"{ "retentionMs": 5, "binding": null }"#, true, Some(RunningTime(5))),
            ("{", false, None),
            (r#"{"retentionMs":"7d"}"#, false, None),
            (r#"{"retentionMs":-1}"#, false, None),
            (long.as_str(), false, None),
        ] {
            let bytes = serde_json::to_string(text).unwrap();
            let stored: RecordedClaim = serde_json::from_str(&bytes).unwrap();
            assert_eq!(stored.retention(), retention, "{text}");
            assert_eq!(serde_json::to_string(&stored).unwrap(), bytes);
            assert_eq!(RecordedClaim::parse(text.to_owned()).ok(), is_accepted.then_some(stored), "{text}");
        }
    }
}
