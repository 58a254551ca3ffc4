//! The plan for one share: its Service, its companion volume, and the life of its NFS server
//! (docs/internals/shares.md).
//!
//! Two servers must never mount one volume. A server mounts only through its node's attachment, and a node is
//! attached only after the target has confirmed that no other one is. Timeouts therefore decide when a server
//! is replaced, and never whether that is safe.

mod manifests;
mod ovn;
mod placement;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use basalt_crds::share::{Cause, NAME_PREFIX, Phase, Report, Request, STATE_ANNOTATION, State};
use basalt_crds::volume::VolumePhase;
use basalt_crds::{Condition, StorageCluster, Volume};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::{Value, json};

pub use self::placement::{Host, hosts};
pub use self::timers::Timers;
use crate::workloads::REVISION;
use crate::{digest, units};

/// Time without a renewal of its Lease after which a server is replaced.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Time for which a server may start, fail or stop while its volumes are ready. It is replaced then.
const DOWNTIME_MAX: Duration = Duration::from_secs(120);
/// Time between the detaches of the companion and of the volume. A server that has lost only the apiserver
/// notices the first and stops, so that it hands no I/O error to its clients.
const WARNING_TIME: Duration = Duration::from_secs(1);
/// Most characters of a message; the rest is dropped.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// Annotation of a server's pod with the address of its Service, for the firewall.
pub(crate) const ADDRESS_ANNOTATION: &str = "basalt.storage/share-address";

/// State of one share and its surroundings.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    /// The StorageCluster.
    pub cluster: &'a StorageCluster,
    /// All Nodes by name.
    pub hosts: &'a BTreeMap<String, Host<'a>>,
    /// The shared volume.
    pub volume: &'a Volume,
    /// Its companion.
    pub companion: Option<&'a Volume>,
    /// Its Service.
    pub service: Option<&'a Service>,
    /// Its servers' pods.
    pub pods: &'a [&'a Pod],
    /// Their Leases.
    pub leases: &'a [&'a Lease],
    /// Timers of its present server.
    pub timers: &'a Timers,
    /// Failure of the last plan's actions.
    pub failure: Option<&'a str>,
    /// True if an outdated server may be replaced now.
    pub may_upgrade: bool,
    /// Time of the observation.
    pub now: Timestamp,
}

/// Next step of a share.
#[derive(Clone, Debug)]
pub struct Plan {
    /// New state; `None` at the end of the session.
    pub state: Option<State>,
    /// Merge patch of the volume, with its resourceVersion; `None` if there is nothing to do. The actions may
    /// be taken only after it has succeeded, which proves that the observed state was current.
    pub patch: Option<Value>,
    /// Changes of other objects, in order.
    pub actions: Vec<Action>,
}

/// Change of one of a share's objects.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Creates the companion from a manifest.
    CreateCompanion(Value),
    /// Applies a merge patch to the companion.
    PatchCompanion(Value),
    /// Deletes the companion.
    DeleteCompanion,
    /// Applies the manifest of a Service, Lease, PodDisruptionBudget or Pod.
    Apply(Value),
    /// Deletes the pod of this name with its grace period.
    Stop(String),
    /// Deletes the pod of this name by force, then its budget and its Lease.
    Remove(String),
}

/// Returns the name of a volume's Service and companion.
#[must_use]
pub fn name(volume: &str) -> String {
    format!("{NAME_PREFIX}{}", digest(volume))
}

/// Plans the next step of a volume that [is shared](Volume::is_shared).
#[must_use]
pub fn plan(observed: &Observed<'_>) -> Plan {
    let (volume, stored) = (observed.volume, State::of(observed.volume));
    let mut draft = Draft::new(observed, stored.clone());
    let before = draft.state.phase;
    draft.keep_service();
    match before {
        Phase::Starting | Phase::Serving => draft.supervise(),
        Phase::Stopping => draft.stop(),
        _ => draft.place(),
    }
    let spec = draft.converge();
    let Draft { mut state, actions, .. } = draft;
    if (before == Phase::Serving) != (state.phase == Phase::Serving) {
        state.since = observed.now.as_second();
    }
    state.message = observed.failure.unwrap_or(&state.message).chars().take(MESSAGE_CHARS_MAX).collect();
    let is_over = state.phase == Phase::Placing && state.clients.is_empty() && actions.is_empty();
    let state = (!is_over).then_some(state);
    let patch = (is_over || state != stored || spec.is_some() || !actions.is_empty()).then(|| {
        let mut patch = conditional(volume, &spec.unwrap_or_else(|| json!({})));
        let text = state.as_ref().map(|state| json!(state).to_string());
        patch["metadata"]["annotations"] = json!({STATE_ANNOTATION: text});
        patch
    });
    Plan { state, patch, actions }
}

/// Returns true while a share may be down because of its upgrade. No other server is upgraded then, so a
/// version that cannot serve stops one share only.
#[must_use]
pub fn holds_upgrades(volume: &Volume) -> bool {
    obstacle(volume, "Ready").is_none() && State::of(volume).is_some_and(|state| is_upgrading(&state))
}

fn is_upgrading(state: &State) -> bool {
    state.phase != Phase::Serving && !state.clients.is_empty() && state.cause.is_upgrade()
}

/// Returns the next step towards the deletion of a companion, if one is left.
#[must_use]
pub fn discard(companion: &Volume) -> Option<Action> {
    let patch = detach(companion).map(|spec| Action::PatchCompanion(conditional(companion, &spec)));
    patch.or(companion.metadata.deletion_timestamp.is_none().then_some(Action::DeleteCompanion))
}

/// Plan in the making.
struct Draft<'a> {
    observed: &'a Observed<'a>,
    request: Request,
    state: State,
    actions: Vec<Action>,
}

impl<'a> Draft<'a> {
    fn new(observed: &'a Observed<'a>, stored: Option<State>) -> Self {
        let volume = observed.volume;
        let (request, mut state) = (Request::of(volume).unwrap_or_default(), stored.unwrap_or_default());
        if state.session.is_empty() {
            let seed = [volume.uid(), volume.resource_version()].map(Option::unwrap_or_default).join(" ");
            state.session = digest(&seed).split_off(8);
            state.companion = name(&volume.name_any());
            state.since = observed.now.as_second();
        }
        state.message.clear();
        state.revision = request.revision;
        state.clients.clone_from(&request.clients);
        for (node, client) in &mut state.clients {
            client.addresses = observed.hosts.get(node).map(Host::addresses).unwrap_or_default();
        }
        Self { observed, request, state, actions: Vec::new() }
    }

    /// Creates the Service. One that was deleted gets its address again, because mounts never follow another.
    fn keep_service(&mut self) {
        match self.observed.service {
            Some(service) => {
                self.state.address =
                    service.spec.as_ref().and_then(|it| it.cluster_ip.as_ref()?.parse().ok());
            }
            None if self.state.clients.is_empty() => (),
            None => self.actions.push(Action::Apply(manifests::service(self.observed.volume, &self.state))),
        }
    }

    /// Begins a term, once no node is attached.
    fn place(&mut self) {
        if let Some(held) = self.volumes().filter(|volume| !is_free(volume)).last() {
            if self.volumes().any(|volume| !volume.attached_nodes().is_empty()) {
                self.state.phase = Phase::Fencing;
            }
            self.state.message = obstacle(held, "AttachmentsSynced").unwrap_or_default();
            return;
        }
        (self.state.phase, self.state.confirmed) = (Phase::Placing, self.state.revision);
        if self.state.clients.is_empty() {
            return;
        }
        match self.observed.companion {
            None => self.actions.push(Action::CreateCompanion(manifests::companion(self.observed.volume))),
            Some(companion) if is_lost(companion) => {
                self.state.message = format!("Volume {} is being replaced", self.state.companion);
                self.actions.extend(discard(companion));
            }
            Some(_) => self.state.message = self.outage().or_else(|| self.begin().err()).unwrap_or_default(),
        }
    }

    fn begin(&mut self) -> Result<(), String> {
        let host = self.successor().ok_or(
            "no node can run the server: it needs a ready node with a current basalt-csi-node pod that can \
             attach the volume, and that holds no old connection to it",
        )?;
        let state = &mut self.state;
        (state.phase, state.term, state.node) = (Phase::Starting, state.term + 1, host.node.name_any());
        state.pod = format!("{}-{}-{}", state.companion, state.session, state.term);
        Ok(())
    }

    /// Follows a server's reports, and decides on its end.
    fn supervise(&mut self) {
        let report = self.report().unwrap_or_default();
        let serves = report.serving && !self.is_silent() && self.pod().is_some_and(|pod| !has_ended(pod));
        let is_suspect = !serves && is_upgrading(&self.state);
        self.state.phase = if serves { Phase::Serving } else { Phase::Starting };
        self.state.confirmed = self.state.confirmed.max(report.revision);
        self.state.size_bytes = self.state.size_bytes.max(report.size_bytes);
        self.state.message = if serves { report.message } else { self.why_down(report.message) };
        let end = self.failure().map(|cause| (Phase::Fencing, cause));
        if let Some((phase, cause)) = end.or_else(|| Some((Phase::Stopping, self.planned_end()?))) {
            self.state.phase = phase;
            self.state.cause = if is_suspect { Cause::failed_upgrade(&cause) } else { cause };
        } else if serves && self.host().is_some_and(Host::is_shunned) && !self.has_better_host() {
            self.state.message = format!(
                "the server cannot leave node {}: uncordon another node, or stop the claim's pods",
                self.state.node
            );
        }
    }

    fn why_down(&self, reported: String) -> String {
        let State { pod, node, .. } = &self.state;
        let of_kubelet = self.pod().and_then(|pod| units::rejection(pod).or(units::waiting(pod)));
        match (self.outage(), of_kubelet) {
            (Some(outage), _) => outage,
            (_, Some(why)) => format!("pod {pod} on node {node} is in {why}"),
            _ if self.is_silent() => format!("pod {pod} on node {node} does not renew its Lease"),
            _ => reported,
        }
    }

    /// Returns the reason to cut the server off without its help.
    fn failure(&self) -> Option<Cause> {
        let (node, has_run) = (&self.state.node, self.report().is_some());
        let Some(host) = self.attached_host() else {
            return Some(Cause::other(format!("node {node} or its attachment was removed")));
        };
        if self.pod().is_none() && has_run {
            return Some(Cause::deleted());
        }
        // A kubelet that has rejected this pod may reject the next one, so that case waits.
        if self.pod().is_some_and(|pod| has_ended(pod) && pod.metadata.deletion_timestamp.is_none()) {
            return (has_run || self.is_silent())
                .then(|| Cause::other(format!("its pod on node {node} has ended")));
        }
        // A silent server may still serve. It is left alone unless another can take over.
        let is_replaceable = self.outage().is_none() && (host.is_ready() || self.successor().is_some());
        (self.is_silent() && (has_run || !host.is_ready()) && is_replaceable)
            .then(|| Cause::other(format!("it was silent on node {node}")))
    }

    /// Returns the reason to ask the server to stop.
    fn planned_end(&self) -> Option<Cause> {
        let State { node, message, clients, phase, .. } = &self.state;
        Some(if clients.is_empty() {
            Cause::unused()
        } else if self.pod().is_some_and(|pod| pod.metadata.deletion_timestamp.is_some()) {
            Cause::deleted()
        } else if self.observed.companion.is_none_or(is_lost) {
            Cause::other("its recovery records were lost")
        } else if self.outage().is_some() {
            return None;
        } else if *phase == Phase::Starting && self.observed.timers.downtime >= DOWNTIME_MAX {
            let reason = format!("it did not serve on node {node}: {message}");
            Cause::other(reason.chars().take(MESSAGE_CHARS_MAX).collect::<String>())
        } else if self.host()?.is_shunned() && self.has_better_host() {
            Cause::other(format!("node {node} was cordoned or excluded"))
        } else if self.observed.may_upgrade && *phase == Phase::Serving && self.is_outdated()? {
            Cause::outdated()
        } else {
            return None;
        })
    }

    fn is_outdated(&self) -> Option<bool> {
        let wanted = manifests::pod(self.observed, &self.state, self.host()?.image?);
        Some(wanted["metadata"]["annotations"][REVISION] != *self.pod()?.annotations().get(REVISION)?)
    }

    /// Waits until the server has unmounted. Its node's connections end some seconds before its pod does.
    fn stop(&mut self) {
        let is_late = self.is_silent() || self.observed.timers.downtime >= DOWNTIME_MAX;
        if !self.is_mounted() || is_late || self.pod().is_none_or(has_ended) {
            self.state.phase = Phase::Fencing;
        }
    }

    /// Adds the actions that make the other objects match the state. Returns the change of the volume's spec.
    fn converge(&mut self) -> Option<Value> {
        let (observed, phase) = (self.observed, self.state.phase);
        let has_server = matches!(phase, Phase::Starting | Phase::Serving | Phase::Stopping);
        let host = self.host().filter(|_| has_server);
        let attachments = |volume: &Volume| match host {
            Some(host) => (phase == Phase::Starting && is_free(volume)).then(|| host.attach(volume)),
            None => detach(volume),
        };
        if let Some(companion) = observed.companion {
            let spec =
                attachments(companion).or_else(|| manifests::companion_change(observed.volume, companion));
            self.actions.extend(spec.map(|spec| Action::PatchCompanion(conditional(companion, &spec))));
        }
        let pods = observed.pods.iter().map(|pod| pod.name_any());
        let mut strays: BTreeSet<_> = pods.chain(observed.leases.iter().map(|it| it.name_any())).collect();
        strays.retain(|name| !has_server || *name != self.state.pod);
        self.actions.extend(strays.into_iter().map(Action::Remove));
        if phase == Phase::Starting {
            self.start();
        }
        if phase == Phase::Stopping && self.pod().is_some_and(|it| it.metadata.deletion_timestamp.is_none()) {
            self.actions.push(Action::Stop(self.state.pod.clone()));
        }
        // A server may outlive its Node, and then nothing tells whether it has unmounted.
        let has_unmounted = self.attached_host().is_some() && !self.is_mounted();
        let is_due = has_server || has_unmounted || observed.timers.warned >= Some(WARNING_TIME);
        attachments(observed.volume).filter(|_| is_due)
    }

    /// Creates the missing objects of a server. The Lease comes first and goes last, so it stands for the
    /// budget, which is not observed.
    fn start(&mut self) {
        let (observed, state) = (self.observed, &self.state);
        let mut missing =
            Vec::from_iter(self.lease().is_none().then(|| manifests::lease(observed.volume, state)));
        let image = self.host().and_then(|host| host.image);
        if let (None, Some(image), Some(_)) = (self.pod(), image, state.address) {
            missing
                .extend([manifests::budget(observed.volume, state), manifests::pod(observed, state, image)]);
        }
        self.actions.extend(missing.into_iter().map(Action::Apply));
    }

    fn successor(&self) -> Option<&'a Host<'a>> {
        let is_blamed = self.state.cause.blames_node();
        placement::choose(self.observed, &self.request, is_blamed.then_some(&self.state.node))
    }

    fn has_better_host(&self) -> bool {
        self.successor().is_some_and(|host| !host.is_shunned())
    }

    fn volumes(&self) -> impl Iterator<Item = &'a Volume> + use<'a> {
        std::iter::once(self.observed.volume).chain(self.observed.companion)
    }

    /// Returns the reason why no server could use the volumes now.
    fn outage(&self) -> Option<String> {
        self.volumes().find_map(|volume| obstacle(volume, "Ready"))
    }

    fn host(&self) -> Option<&'a Host<'a>> {
        self.observed.hosts.get(&self.state.node)
    }

    /// Returns the server's Node, unless it was deleted, replaced or detached.
    fn attached_host(&self) -> Option<&'a Host<'a>> {
        self.host().filter(|host| {
            let mut attachments = self.observed.volume.spec.attachments.iter();
            attachments.any(|it| Some(&it.host_id) == host.node.metadata.uid.as_ref())
        })
    }

    fn pod(&self) -> Option<&'a Pod> {
        self.observed.pods.iter().copied().find(|pod| pod.name_any() == self.state.pod)
    }

    fn lease(&self) -> Option<&'a Lease> {
        self.observed.leases.iter().copied().find(|lease| lease.name_any() == self.state.pod)
    }

    fn report(&self) -> Option<Report> {
        Report::of(self.lease()?)
    }

    fn is_mounted(&self) -> bool {
        self.host().is_some_and(|host| host.is_connected(self.observed.volume))
    }

    fn is_silent(&self) -> bool {
        self.observed.timers.silence >= SILENCE_MAX
    }
}

fn detach(volume: &Volume) -> Option<Value> {
    (!volume.spec.attachments.is_empty()).then(|| json!({"attachments": null, "logins": null}))
}

fn conditional(volume: &Volume, spec: &Value) -> Value {
    json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": spec})
}

/// Returns true if it is certain that no node can write.
fn is_free(volume: &Volume) -> bool {
    volume.is_observed() && volume.attached_nodes().is_empty()
}

fn is_lost(companion: &Volume) -> bool {
    companion.metadata.deletion_timestamp.is_some()
        || companion.status.as_ref().is_some_and(|status| status.phase == Some(VolumePhase::Faulted))
}

fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Failed" | "Succeeded"))
}

fn condition<'a>(volume: &'a Volume, name: &str) -> Option<&'a Condition> {
    volume.status.as_ref()?.conditions.iter().find(|condition| condition.type_ == name)
}

/// Returns the message of a condition that is not true.
fn obstacle(volume: &Volume, name: &str) -> Option<String> {
    let unmet = condition(volume, name).filter(|condition| condition.status != "True")?;
    Some(format!("Volume {}: {}", volume.name_any(), unmet.message))
}
