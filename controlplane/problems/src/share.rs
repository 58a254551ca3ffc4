//! Shares, from the state that the operator keeps in an annotation of their Volumes.

use basalt_telemetry::Exposition;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::object::text;
use crate::{Finding, Object, printable, some_of};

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
    /// True if its users accept that pods which get around the firewall can use it.
    accepts_exposure: bool,
    /// Protection of its traffic between machines. The NFS server has no TLS, and its node may have.
    pub traffic: &'static str,
    term: f64,
    since: Timestamp,
}

impl Share {
    pub(crate) fn of(metadata: &Value, status: &Value) -> Option<Self> {
        let state: Value =
            serde_json::from_str(metadata["annotations"]["basalt.storage/share"].as_str()?).ok()?;
        // During a move, the former server's node may still be attached too.
        let mut attachments = status["attachments"].as_array().into_iter().flatten();
        let server = attachments.find(|attachment| attachment["node"] == state["node"]);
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
            accepts_exposure: metadata["annotations"]["basalt.storage/expose-to-pods"] == "true",
            traffic: match server.and_then(|attachment| attachment["authentication"].as_str()) {
                Some("Tls") => "NFS in clear text, volume by TLS",
                _ => "NFS and volume in clear text",
            },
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

    /// Returns the finding of a share in a cluster whose pods get around the firewall.
    pub(crate) fn exposure(&self, volume: &Object) -> Option<Finding> {
        let details = format!("other pods on {} may read and write its files", some_of(&self.clients));
        (!self.accepts_exposure && !self.clients.is_empty()).then(|| volume.finding("ShareExposed", &details))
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
