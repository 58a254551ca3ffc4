//! Shares, from the state that the operator keeps in an annotation of their Volumes.

use basalt_telemetry::Exposition;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::object::text;
use crate::{Finding, Object, printable};

/// Time that a start or a move may take. After it the share is down.
const MOVE_TIME_MAX: SignedDuration = SignedDuration::from_mins(1);

/// Volume that an NFS server exports. Absent texts are empty.
#[derive(Clone, Debug)]
pub struct Share {
    /// Name of the volume.
    pub volume: String,
    /// Phase of the server.
    pub phase: String,
    /// Reason why the server waits, or its fault.
    pub message: String,
    /// Node of the server.
    pub node: String,
    /// Pod of the server.
    pub pod: String,
    /// Address that nodes mount.
    pub address: String,
    /// Nodes to which the volume is published.
    pub clients: Vec<String>,
    /// Name of the volume with the recovery records.
    pub companion: String,
    /// Reason why the last server was replaced.
    pub cause: String,
    term: f64,
    since: Timestamp,
}

impl Share {
    pub(crate) fn of(metadata: &Value) -> Option<Self> {
        let state: Value =
            serde_json::from_str(metadata["annotations"]["basalt.storage/share"].as_str()?).ok()?;
        Some(Self {
            volume: text(&metadata["name"]),
            phase: text(&state["phase"]),
            message: text(&state["message"]),
            node: text(&state["node"]),
            pod: text(&state["pod"]),
            address: text(&state["address"]),
            clients: state["clients"].as_object()?.keys().map(|node| printable(node)).collect(),
            companion: text(&state["companion"]),
            cause: text(&state["cause"]),
            term: state["term"].as_f64().unwrap_or(0.0),
            since: Timestamp::from_second(state["since"].as_i64()?).ok()?,
        })
    }

    /// Adds the metrics of all shares.
    pub fn expose(all: &[Self], exposition: &mut Exposition) {
        let mut gauge = |name, help, value: fn(&Self) -> f64| {
            let mut family = exposition.family(name, help);
            for share in all {
                family.sample(&[("volume", &share.volume)], value(share));
            }
        };
        gauge("basalt_share_serving", "1 while the NFS server answers", |it| (it.phase == "Serving").into());
        gauge("basalt_share_clients", "Nodes to which the share is published", |it| it.clients.len() as f64);
        gauge("basalt_share_term", "Servers since the first mount", |it| it.term);
    }

    pub(crate) fn finding(&self, volume: &Object, now: Timestamp) -> Option<Finding> {
        let reason = match &*self.phase {
            "Serving" if self.message.is_empty() => return None,
            "Serving" => "ShareImpaired",
            _ if self.clients.is_empty() => "Detaching",
            _ if now.duration_since(self.since) > MOVE_TIME_MAX => "ShareDown",
            _ => "Attaching",
        };
        let colon = if self.message.is_empty() { "" } else { ": " };
        let details = format!("its share is {}{colon}{}", self.phase, self.message);
        Some(volume.finding(reason, &details).begun_at(Some(self.since)))
    }
}
