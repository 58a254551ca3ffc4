//! Decisions of a session that quiesces volumes for a snapshot (docs/internals/quiescing.md): the nodes to
//! ask, the meaning of their reports and of their silence, and the outcome that a status may claim.

use std::time::Duration;

use basalt_crds::quiesce::{
    CONNECTED_PREFIX, Mode, NODE_LABEL, OUTCOME_ANNOTATION, Report, Request, State, Step, client_id,
};
use basalt_crds::volume::Attachment;
use basalt_crds::{Condition, Conditions, Volume, share};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Type of the condition with the outcome.
pub(crate) const FLUSHED: &str = "WritesFlushed";
/// Longest wait for a node's report. Then the session goes on without that node.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// The same for a sync that the node has acknowledged. It is shorter than the timeout of a CSI call.
const SYNC_TIME_MAX: Duration = Duration::from_secs(45);
/// The part of that time which the NFS clients of a share may use. Its server has the rest.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(30);

/// A node that may have cached writes of a volume.
#[derive(Debug)]
pub struct Writer {
    /// Names of the volume and the node, for messages.
    title: String,
    host_id: String,
    /// True for an NFS client, whose only step is `SyncClients`.
    is_client: bool,
    sync_time_max: Duration,
    /// Last step that the node has completed.
    done: Option<Step>,
    end: Option<End>,
}

/// Reason why a writer takes no further step.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Unmounted,
    Failed(String),
}

impl Writer {
    /// Returns the writer of an attachment whose Node cannot be read.
    #[must_use]
    pub fn presumed(volume: &str, attachment: &Attachment) -> Self {
        let title = format!("volume {volume} on node {}", attachment.node);
        let host_id = attachment.host_id.clone();
        Self { title, host_id, is_client: false, sync_time_max: SYNC_TIME_MAX, done: None, end: None }
    }

    /// Returns the writer of a share's client whose Node cannot be read.
    #[must_use]
    pub fn presumed_client(volume: &str, name: &str) -> Self {
        let (title, host_id) = (format!("the NFS mount of volume {volume} on node {name}"), client_id(name));
        Self { title, host_id, is_client: true, sync_time_max: CLIENT_TIME_MAX, done: None, end: None }
    }

    /// Returns the writer of an attachment, unless its Node has no connection to the volume.
    #[must_use]
    pub fn on(node: Option<&Node>, volume: &str, attachment: &Attachment) -> Option<Self> {
        if let Some(node) = node {
            node.metadata.annotations.as_ref()?.get(&format!("{CONNECTED_PREFIX}{volume}"))?;
        }
        Some(Self::presumed(volume, attachment).checked(node, NODE_LABEL))
    }

    /// Returns the writer of a share's client, unless its kernel cannot mount NFS.
    #[must_use]
    pub fn client_on(node: Option<&Node>, volume: &str, name: &str) -> Option<Self> {
        let has_nfs = node.and_then(|node| node.metadata.labels.as_ref()?.get(share::NODE_LABEL));
        let may_mount = has_nfs.is_none_or(|value| value != "false");
        may_mount.then(|| Self::presumed_client(volume, name).checked(node, share::NODE_LABEL))
    }

    /// Fails at once if the node cannot answer. A node service that can has set `label`.
    fn checked(mut self, node: Option<&Node>, label: &str) -> Self {
        let Some(node) = node else {
            self.fail("the Node is gone");
            return self;
        };
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if conditions.any(|it| it.type_ == "Ready" && it.status == basalt_crds::Status::Unknown.as_str()) {
            self.fail("the node is unreachable");
        } else if !node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(label)) {
            self.fail("its node service has not started: check its basalt-csi pod");
        }
        self
    }

    /// Takes the time that the volume's NFS clients have used off the time for its sync.
    pub fn deduct(&mut self, used: Duration) {
        self.sync_time_max = self.sync_time_max.saturating_sub(used).max(ANSWER_TIME_MAX);
    }

    /// Returns true if the node has yet to complete the session's present step.
    #[must_use]
    pub fn owes(&self, step: Step) -> bool {
        self.end.is_none() && self.done != Some(step) && self.is_client == (step == Step::SyncClients)
    }

    /// Takes the node's report from the volume, if that could be read. `waited` is the age of the request.
    pub fn observe(&mut self, request: &Request, volume: Option<&Volume>, waited: Duration) {
        if !self.owes(request.step) {
            return;
        }
        let report = volume.and_then(|it| Report::of(it, &self.host_id)).filter(|it| it.id == request.id);
        let step = if self.is_client { Step::Sync } else { request.step };
        match (step, report.map(|report| report.state)) {
            (Step::Sync, Some(State::Synced))
            | (Step::Freeze, Some(State::Frozen))
            | (Step::Thaw, Some(State::Thawed)) => self.done = Some(request.step),
            (Step::Sync, Some(State::Unmounted)) => self.end = Some(End::Unmounted),
            (_, Some(State::Failed { message })) => self.fail(&message),
            (Step::Sync, Some(State::Syncing)) if waited < self.sync_time_max => (),
            (Step::Sync, Some(State::Syncing)) => self.fail("the sync did not end in time"),
            _ if waited < ANSWER_TIME_MAX => (),
            // A node that has unmounted a share no longer watches it.
            _ if volume.is_some_and(|it| self.has_left(it)) => self.end = Some(End::Unmounted),
            (_, _) if volume.is_none() => {
                self.fail("the operator could not annotate the Volume: see its log")
            }
            _ => self.fail("the node did not answer in time: see the log of its csi-node"),
        }
    }

    /// Goes on without this node. The first reason stays.
    pub fn fail(&mut self, why: &str) {
        self.end.get_or_insert_with(|| End::Failed(why.to_owned()));
    }

    fn has_left(&self, volume: &Volume) -> bool {
        self.is_client && !writing_clients(volume).iter().any(|name| client_id(name) == self.host_id)
    }
}

/// Returns the names of the nodes that may write to a volume by NFS.
#[must_use]
pub fn writing_clients(volume: &Volume) -> Vec<String> {
    let share = share::State::of(volume).filter(|_| !volume.spec.read_only).unwrap_or_default();
    share.clients.into_iter().filter(|(_, client)| !client.read_only).map(|(name, _)| name).collect()
}

/// Voids the syncs of one volume's NFS clients unless its server has synced after them. Their writes may
/// otherwise be in the cache of a server that was not asked.
pub fn require_server(writers: &mut [Writer]) {
    if writers.iter().any(|writer| writer.done == Some(Step::Sync)) {
        return;
    }
    for client in writers.iter_mut().filter(|writer| writer.is_client) {
        client.done = None;
        client.fail("its NFS server has not synced: see `kubectl basalt doctor`");
    }
}

/// Outcome of a session, as its condition shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    reason: String,
    message: String,
}

impl Outcome {
    /// Returns the least that holds for all writers so far; `None` if none has mounted its volume.
    pub fn of<'a>(mode: Mode, writers: impl IntoIterator<Item = &'a Writer>) -> Option<Self> {
        let writers: Vec<_> = writers.into_iter().filter(|it| it.end != Some(End::Unmounted)).collect();
        let all = match writers[..] {
            [] => return None,
            [only] => format!("{} was", only.title),
            _ => format!("all {} mounts were", writers.len()),
        };
        let explain = |writer: &Writer, what| match &writer.end {
            Some(End::Failed(why)) => format!("{} {what}: {why}", writer.title),
            _ => format!("{} {what}", writer.title),
        };
        let (reason, message) = if let Some(writer) = writers.iter().find(|it| it.done.is_none()) {
            ("NotSynced", explain(writer, "was not synced, so cached writes may be missing"))
        } else if mode != Mode::Freeze {
            ("Synced", format!("{all} synced before the snapshot"))
        } else if let Some(writer) = writers.iter().find(|it| !it.is_client && it.done != Some(Step::Thaw)) {
            ("NotFrozen", explain(writer, "was synced, but no freeze is confirmed"))
        } else if writers.iter().any(|it| it.is_client) {
            ("Frozen", format!("{all} synced, and all but the NFS mounts were frozen during the snapshot"))
        } else {
            ("Frozen", format!("{all} frozen during the snapshot"))
        };
        Some(Self { reason: reason.to_owned(), message })
    }

    /// Returns the value for [`OUTCOME_ANNOTATION`].
    #[must_use]
    pub fn annotation(&self) -> String {
        json!(self).to_string()
    }

    pub(crate) fn among(conditions: &[Condition]) -> Option<Self> {
        let found = conditions.iter().find(|condition| condition.type_ == FLUSHED)?;
        Some(Self { reason: found.reason.clone(), message: found.message.clone() })
    }

    /// Sets the condition. An unknown reason is left out, because the apiserver might refuse the status.
    pub(crate) fn show(&self, conditions: &mut Conditions<'_>) {
        let holds = match self.reason.as_str() {
            "Synced" | "Frozen" => true,
            "NotSynced" | "NotFrozen" => false,
            _ => return,
        };
        conditions.set(FLUSHED, holds.into(), &self.reason, &self.message);
    }
}

/// Sets the condition of an object whose snapshot exists. It stays if the annotation is removed.
pub(crate) fn show(conditions: &mut Conditions<'_>, metadata: &ObjectMeta) {
    let recorded = metadata.annotations.as_ref().and_then(|all| all.get(OUTCOME_ANNOTATION));
    match recorded.and_then(|text| serde_json::from_str::<Outcome>(text).ok()) {
        Some(outcome) => outcome.show(conditions),
        None => conditions.keep(FLUSHED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a writer that has seen these reports, each for a step and after some seconds.
    fn after(reports: &[(Step, &str, u64)]) -> Writer {
        let attachment = serde_json::from_value(json!({"node": "n", "hostNqn": "", "hostId": "h"})).unwrap();
        let mut writer = Writer::presumed("v", &attachment);
        for (step, report, seconds) in reports {
            let metadata = json!({"annotations": {"attach.basalt.storage/quiesce-h": report}});
            let volume = serde_json::from_value(json!({"metadata": metadata, "spec": {"size": "1Gi"}}));
            writer.observe(&Request::new("1", *step), Some(&volume.unwrap()), Duration::from_secs(*seconds));
        }
        writer
    }

    #[test]
    fn every_wait_ends_and_another_sessions_report_proves_nothing() {
        for (report, limit) in
            [("{", 10), (r#"{"id":"0","state":"Synced"}"#, 10), (r#"{"id":"1","state":"Syncing"}"#, 45)]
        {
            assert!(after(&[(Step::Sync, report, limit - 1)]).owes(Step::Sync));
            let late = after(&[(Step::Sync, report, limit)]);
            assert!(!late.owes(Step::Sync) && !late.owes(Step::Freeze));
            assert_eq!(Outcome::of(Mode::Sync, [&late]).unwrap().reason, "NotSynced");
        }
    }

    /// Returns a share with the writer `a`, which reports a state, and the reader `b`.
    fn shared(state: &str) -> Volume {
        let clients = json!({"clients": {"a": {}, "b": {"readOnly": true}}}).to_string();
        let key = "attach.basalt.storage/quiesce-nfs-af63dc4c8601ec8c";
        let report = json!({"id": "1", "state": state}).to_string();
        let metadata = json!({"annotations": {share::STATE_ANNOTATION: clients, key: report}});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"size": "1Gi"}})).unwrap()
    }

    fn client(name: &str, state: &str, seconds: u64) -> Writer {
        let (mut writer, request) =
            (Writer::presumed_client("v", name), Request::new("1", Step::SyncClients));
        writer.observe(&request, Some(&shared(state)), Duration::from_secs(seconds));
        writer
    }

    #[test]
    fn only_clients_that_can_write_and_answer_are_awaited() {
        assert_eq!(writing_clients(&shared("")), ["a"]);
        let is_awaited = |labels: serde_json::Value| {
            let node: Node = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
            Writer::client_on(Some(&node), "v", "a").map(|it| it.owes(Step::SyncClients))
        };
        assert_eq!(is_awaited(json!({share::NODE_LABEL: "true"})), Some(true));
        assert_eq!(is_awaited(json!({share::NODE_LABEL: "false"})), None);
        assert_eq!(is_awaited(json!({})), Some(false));
        assert_eq!(client("unpublished", "", 10).end, Some(End::Unmounted));
        assert!(!after(&[]).owes(Step::SyncClients));
        assert!(![Step::Sync, Step::Freeze, Step::Thaw].iter().any(|it| client("a", "Synced", 0).owes(*it)));
    }

    #[test]
    fn a_late_client_is_named_and_leaves_its_server_the_rest_of_the_time() {
        let synced = after(&[(Step::Sync, r#"{"id":"1","state":"Synced"}"#, 0)]);
        for (state, limit) in [("", 10), ("Syncing", 30)] {
            assert!(client("a", state, limit - 1).owes(Step::SyncClients));
            let late = client("a", state, limit);
            assert!(!late.owes(Step::SyncClients));
            let outcome = Outcome::of(Mode::Sync, [&synced, &late]).unwrap();
            assert!(outcome.reason == "NotSynced" && outcome.message.contains("on node a"), "{outcome:?}");
        }
        let mut server = after(&[]);
        server.deduct(CLIENT_TIME_MAX);
        assert_eq!(server.sync_time_max, Duration::from_secs(15));
    }

    #[test]
    fn synced_clients_prove_nothing_without_their_server() {
        for (report, synced, frozen) in [
            (r#"{"id":"1","state":"Synced"}"#, "Synced", "Frozen"),
            (r#"{"id":"1","state":"Unmounted"}"#, "NotSynced", "NotSynced"),
        ] {
            let mut writers = [after(&[(Step::Sync, report, 0)]), client("a", "Synced", 0)];
            require_server(&mut writers);
            assert_eq!(Outcome::of(Mode::Sync, &writers).unwrap().reason, synced);
            writers[0].done = Some(Step::Thaw);
            assert_eq!(Outcome::of(Mode::Freeze, &writers).unwrap().reason, frozen);
        }
    }

    #[test]
    fn a_group_claims_only_what_holds_for_all_its_mounts() {
        let steps = [
            (Step::Sync, r#"{"id":"1","state":"Synced"}"#, 0),
            (Step::Freeze, r#"{"id":"1","state":"Frozen"}"#, 0),
            (Step::Thaw, r#"{"id":"1","state":"Thawed"}"#, 0),
        ];
        let (whole, idle) = (after(&steps), after(&[(Step::Sync, r#"{"id":"1","state":"Unmounted"}"#, 0)]));
        assert_eq!(Outcome::of(Mode::Freeze, [&idle]), None);
        for (count, reason) in ["NotSynced", "NotFrozen", "NotFrozen", "Frozen"].into_iter().enumerate() {
            let outcome = Outcome::of(Mode::Freeze, [&whole, &idle, &after(&steps[..count])]);
            assert_eq!(outcome.unwrap().reason, reason);
        }
    }
}
