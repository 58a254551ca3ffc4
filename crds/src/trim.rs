//! Trims on request: one annotation of a [`Volume`] asks, and the CSI node service answers in another.
//! `docs/guide/trim.md` has the rules.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use crate::Volume;

/// Annotation that asks for one trim whenever it gets a new value.
pub const REQUEST_ANNOTATION: &str = "basalt.storage/trim";
/// Annotation with the [`Report`] as JSON. The admission policy opens its prefix to the node service.
pub const REPORT_ANNOTATION: &str = "attach.basalt.storage/trim";

/// A node's answer to a request. Other versions of the driver read it, so fields are only added.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Value of the request.
    pub request: String,
    /// Node that took the request.
    pub node: String,
    /// Time at which the state was entered, by a node's clock.
    pub time: Time,
    /// Progress or outcome.
    #[serde(flatten)]
    pub state: State,
}

/// State of a request that a node has taken. Only `Running` is followed by another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state")]
pub enum State {
    /// The trim is under way.
    Running,
    /// The whole file system was trimmed.
    Trimmed {
        /// Free space that was discarded, including space that the volume had not allocated.
        bytes: u64,
    },
    /// The volume has nothing that can be trimmed.
    Skipped {
        /// The reason.
        message: String,
    },
    /// The trim ended early, and is not repeated.
    Failed {
        /// The reason.
        message: String,
    },
}

/// Returns the latest report, which may answer an earlier request; `None` if it is missing or malformed.
#[must_use]
pub fn report(volume: &Volume) -> Option<Report> {
    serde_json::from_str(volume.annotations().get(REPORT_ANNOTATION)?).ok()
}

/// Returns the request, unless a node has taken it.
#[must_use]
pub fn pending(volume: &Volume) -> Option<&str> {
    let request = volume.annotations().get(REQUEST_ANNOTATION)?.as_str();
    report(volume).is_none_or(|report| report.request != request).then_some(request)
}

/// Returns the reason to skip a volume, if its spec shows one. Only its node knows whether it is mounted.
#[must_use]
pub fn why_skipped(volume: &Volume) -> Option<&'static str> {
    let spec = &volume.spec;
    if !spec.thin {
        Some("the volume is thick, and keeps its space")
    } else if spec.attachments.is_empty() {
        Some("the volume is not attached to a node")
    } else if spec.read_only || spec.attachments.iter().all(|attachment| attachment.read_only) {
        Some("the volume is read-only")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FIRST_VERSION: &str =
        r#"{"request":"1","node":"n","time":"2026-01-04T03:00:02Z","state":"Trimmed","bytes":4096}"#;

    fn volume(annotations: &Value, spec: &Value) -> Volume {
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_request_is_pending_until_a_report_names_it() {
        let with = |request: &str, report: &str| {
            volume(&json!({REQUEST_ANNOTATION: request, REPORT_ANNOTATION: report}), &json!({"size": "1Gi"}))
        };
        assert_eq!(serde_json::to_string(&report(&with("1", FIRST_VERSION))).unwrap(), FIRST_VERSION);
        assert_eq!(pending(&with("1", FIRST_VERSION)), None);
        assert_eq!(pending(&with("2", FIRST_VERSION)), Some("2"));
        assert_eq!(pending(&with("1", "{")), Some("1"));
    }

    #[test]
    fn only_a_thin_volume_with_a_writer_is_trimmed() {
        let on = |read_only: bool| json!([{"node": "n", "hostNqn": "", "hostId": "", "readOnly": read_only}]);
        let why = |thin: bool, attachments: Value| {
            why_skipped(&volume(
                &json!({}),
                &json!({"size": "1Gi", "thin": thin, "attachments": attachments}),
            ))
        };
        assert_eq!(why(true, on(false)), None);
        assert!(why(false, on(false)).unwrap().contains("thick"));
        assert!(why(true, on(true)).unwrap().contains("read-only"));
        assert!(why(true, json!([])).unwrap().contains("not attached"));
    }
}
