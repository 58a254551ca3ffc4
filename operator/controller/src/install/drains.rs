//! The loop that guards nodes against `kubectl drain`, by the plans of [`basalt_plan::drains`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use basalt_client::{Client as ControlClient, ClientError};
use basalt_crds::storage_cluster::{COMPONENT_LABEL, DrainPolicy, NAME};
use basalt_crds::{StorageCluster, StorageNode};
use basalt_install::guard::{self, HOLD_PREFIX, NOTICE_PREFIX, OPERATOR_BUDGET};
use basalt_model::{self as model, Cordon, CordonPhase, CordonRequest, MemberId, Mutation, NodeName};
use basalt_plan::drains::{self, Guard, Observed, Plan, Removal, Request};
use basalt_plan::{Event, EventKind};
use basalt_telemetry::sentence;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use kube_runtime::reflector::Store;
use kube_runtime::watcher;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::{InstallError, Objects, PASS_DEADLINE};
use crate::events::Recorder;

/// Interval at which the cached Nodes are searched for a new cordon.
const POLL: Duration = Duration::from_millis(250);
/// Pause between passes while a node is cordoned or a guard does not run, and after a failure.
const BUSY_PAUSE: Duration = Duration::from_secs(2);
/// Pause between other passes.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Age at which a guard that does not run is reported, or is replaced if it has ended.
const START_TIME_MAX: SignedDuration = SignedDuration::from_secs(60);
/// Shortest time between two events of a node with the same reason.
const EVENT_PAUSE: Duration = Duration::from_secs(30);
/// Time after which a warning is repeated, so that it does not expire while it holds.
const EVENT_REPEAT: Duration = Duration::from_secs(300);
/// Most nodes with a notice, and its most characters: all annotations of an object share 256 KiB. Further
/// nodes have only their events.
const NOTICES_MAX: (usize, usize) = (128, 1_000);
/// Most nodes that are offered to autoscalers, for the same reason. Further nodes keep their budgets.
const OFFERED_MAX: usize = 512;

/// The control plane's cordons.
pub trait Cordons {
    /// Returns all cordons, by a linearizable read.
    fn list(&self) -> impl Future<Output = Result<BTreeMap<NodeName, Cordon>, ClientError>>;
    /// Carries out a [`Mutation::SetCordon`].
    fn set(&self, mutation: Mutation) -> impl Future<Output = Result<(), ClientError>>;
}

impl Cordons for Option<ControlClient> {
    async fn list(&self) -> Result<BTreeMap<NodeName, Cordon>, ClientError> {
        self.as_ref().ok_or(ClientError::NoEndpoints)?.cordons().await
    }

    async fn set(&self, mutation: Mutation) -> Result<(), ClientError> {
        self.as_ref().ok_or(ClientError::NoEndpoints)?.change_once(&mutation).await.map(drop)
    }
}

/// Keeper of guards, budgets and marks for autoscalers.
pub struct Drains {
    objects: Objects,
    /// Name of the operator's own pod.
    identity: String,
    events: Recorder,
    /// Last event of each node.
    told: BTreeMap<String, (Event, Instant)>,
}

/// Observations and results of one pass.
struct Pass {
    cluster: StorageCluster,
    /// Guards and budgets by name. Those that are left at the end are deleted.
    guards: BTreeMap<String, Pod>,
    budgets: BTreeSet<String>,
    /// Node and id of each member that has a pod.
    members: Vec<(String, MemberId)>,
    /// Node of the operator's pod.
    home: Option<String>,
    events: BTreeMap<String, Event>,
    notices: BTreeMap<String, String>,
    /// Nodes that autoscalers may choose.
    offered: BTreeSet<String>,
    /// Annotations by which the admission policy holds guards.
    holds: BTreeSet<String>,
    is_busy: bool,
    /// Last failure. One node's failure holds no other node back.
    failure: Option<InstallError>,
}

impl Drains {
    /// Returns a keeper for the release in `namespace`, which runs in the pod `identity`.
    #[must_use]
    pub fn new(kube: Client, namespace: &str, identity: &str) -> Self {
        let events = Recorder::new(kube.clone(), identity.to_owned());
        Self {
            objects: Objects::new(kube, namespace),
            identity: identity.to_owned(),
            events,
            told: BTreeMap::new(),
        }
    }

    /// Makes pass after pass. A cordon, an uncordon or the StorageCluster's deletion cuts a pause short.
    pub(super) async fn run(
        &mut self,
        nodes: &Store<Node>,
        clients: &watch::Receiver<Option<ControlClient>>,
    ) {
        let cordoned = || -> BTreeMap<String, Removal> {
            let all = nodes.state().into_iter().filter(|node| guard::is_cordoned(node));
            all.map(|node| (node.name_any(), removal(&node))).collect()
        };
        let changes = super::follow(self.objects.global::<StorageCluster>());
        let mut deletions = pin!(changes.filter(|it| ready(matches!(it, Ok(watcher::Event::Delete(_))))));
        while nodes.wait_until_ready().await.is_ok() {
            let (before, control) = (cordoned(), clients.borrow().clone());
            let mut pause = BUSY_PAUSE;
            match tokio::time::timeout(PASS_DEADLINE, self.pass(&nodes.state(), &control)).await {
                Ok(Ok(wanted)) => pause = wanted,
                Ok(Err(error)) => {
                    tracing::warn!(why = sentence(&error), "the guards of drains are not up to date")
                }
                Err(_) => tracing::warn!("a pass over the guards of drains did not end in time"),
            }
            let end = Instant::now() + pause;
            while Instant::now() < end && cordoned() == before {
                tokio::select! {
                    Some(_) = deletions.next() => break,
                    () = tokio::time::sleep(POLL) => (),
                }
            }
        }
    }

    /// Makes one pass over all Nodes. Returns the pause before the next.
    ///
    /// # Errors
    /// A failed call to the apiserver, or a change that the control plane has not taken.
    pub async fn pass(
        &mut self,
        nodes: &[Arc<Node>],
        control: &impl Cordons,
    ) -> Result<Duration, InstallError> {
        let cluster = self.objects.global::<StorageCluster>().get_opt(NAME).await?;
        // A StorageCluster that was created again knows its members once it has the control plane's level.
        if cluster.and_then(|cluster| cluster.status?.feature_level).is_none() {
            return self.restore_budgets().await.map(|()| BUSY_PAUSE);
        }
        let known = control.list().await.map_err(|error| error.to_string());
        // Read after the cordons, so that it shows each restart that was decided without knowing of them.
        let cluster = self.objects.global::<StorageCluster>().get(NAME).await?;
        let (policy, status) = (policy(&cluster), cluster.status.clone().unwrap_or_default());
        let mut pass = self.observe(cluster).await?;
        let hosts = self.hosts(&pass).await?;
        let mut guarded = BTreeSet::new();
        // An upgrade stores its batch before it sets the cordons, so none of them is taken for a leftover.
        let is_upgraded = |node: &str| basalt_install::upgrade_cordons(&status).iter().any(|it| it == node);
        for node in nodes {
            let (name, cordoned) = (node.name_any(), guard::is_cordoned(node));
            let Some((members, policy)) = hosts.get(&name).zip(policy) else { continue };
            let id: NodeName = name.parse()?;
            if policy == model::DrainPolicy::Evict && guard::allows_removal(node) {
                pass.offered.extend((pass.offered.len() < OFFERED_MAX).then(|| name.clone()));
            }
            let policy = if guard::is_being_removed(node) { model::DrainPolicy::Evict } else { policy };
            let is_for_drain = cordoned || !is_upgraded(&name);
            let observed = Observed {
                cordoned,
                removal: removal(node),
                guard: pass.guards.get(&guard::name(&name)).map_or(Guard::Absent, state),
                wanted: CordonRequest { policy, members: members.clone(), unguarded: false },
                known: known
                    .as_ref()
                    .map(|all| all.get(&id).filter(|_| is_for_drain))
                    .map_err(String::as_str),
                restarting: basalt_install::recent_restart(&status, Timestamp::now()),
            };
            pass.is_busy |= cordoned || observed.guard != Guard::Running || observed.known != Ok(None);
            let outcome = self.carry_out(&id, &observed, &mut pass, control).await;
            pass.failure = outcome.err().or(pass.failure.take());
            guarded.insert(id);
        }
        for (node, cordon) in known.iter().flatten() {
            if !guarded.contains(node)
                && !is_upgraded(node.as_str())
                && cordon.phase != CordonPhase::Returning
            {
                control.set(Mutation::SetCordon { node: node.clone(), cordon: None }).await?;
            }
        }
        self.tell(nodes, std::mem::take(&mut pass.events)).await;
        let outcome = self.conclude(pass).await;
        for node in nodes {
            if let Some(patch) = guard::marks_patch(node, hosts.contains_key(&node.name_any())) {
                let (api, patch) = (self.objects.global::<Node>(), Patch::Merge(patch));
                api.patch(&node.name_any(), &PatchParams::default(), &patch).await?;
            }
        }
        outcome
    }

    /// Gives each guard its budget. The holds have gone with a deleted StorageCluster.
    async fn restore_budgets(&self) -> Result<(), InstallError> {
        let selector = format!("app.kubernetes.io/name={NAME},{COMPONENT_LABEL}={}", guard::COMPONENT);
        let params = ListParams::default().labels(&selector);
        let guards = self.objects.local::<Pod>().list_metadata(&params).await?;
        let budgets = self.objects.local::<PodDisruptionBudget>().list_metadata(&params).await?;
        let present: BTreeSet<_> = budgets.iter().map(|budget| budget.name_any()).collect();
        let missing: Vec<_> =
            guards.iter().map(|pod| pod.name_any()).filter(|it| !present.contains(it)).collect();
        for name in missing {
            self.objects.apply::<PodDisruptionBudget>(guard::budget(&name)).await?;
        }
        Ok(())
    }

    /// Returns the storage nodes and the members' nodes, each with its members. A member that is moved or
    /// replaced leaves the status before it leaves the group, and keeps its pod until then.
    async fn hosts(&self, pass: &Pass) -> Result<BTreeMap<String, BTreeSet<MemberId>>, InstallError> {
        let storage = self.objects.global::<StorageNode>().list_metadata(&ListParams::default()).await?;
        let mut hosts: BTreeMap<_, _> =
            storage.iter().map(|node| (node.name_any(), BTreeSet::new())).collect();
        for member in pass.cluster.status.iter().flat_map(|status| &status.members) {
            hosts.entry(member.node.clone()).or_default().extend(MemberId::new(member.id.unsigned_abs()));
        }
        for (node, id) in &pass.members {
            hosts.entry(node.clone()).or_default().insert(*id);
        }
        Ok(hosts)
    }

    async fn observe(&self, cluster: StorageCluster) -> Result<Pass, InstallError> {
        let selector = format!(
            "app.kubernetes.io/name={NAME},{COMPONENT_LABEL} in ({},operator,control)",
            guard::COMPONENT
        );
        let params = ListParams::default().labels(&selector);
        let pods = self.objects.local::<Pod>().list(&params).await?;
        let budgets = self.objects.local::<PodDisruptionBudget>().list_metadata(&params).await?;
        let own = pods.iter().find(|pod| pod.name_any() == self.identity);
        let is_guard =
            |pod: &Pod| pod.labels().get(COMPONENT_LABEL).is_some_and(|label| label == guard::COMPONENT);
        let member = |pod: &Pod| {
            Some((
                pod.spec.as_ref()?.node_name.clone()?,
                MemberId::new(basalt_install::member_of(pod.labels())?)?,
            ))
        };
        Ok(Pass {
            cluster,
            members: pods.iter().filter_map(member).collect(),
            home: own.and_then(|pod| pod.spec.as_ref()?.node_name.clone()),
            guards: pods.into_iter().filter(is_guard).map(|pod| (pod.name_any(), pod)).collect(),
            budgets: budgets.iter().map(|budget| budget.name_any()).collect(),
            events: BTreeMap::new(),
            notices: BTreeMap::new(),
            offered: BTreeSet::new(),
            holds: BTreeSet::new(),
            is_busy: false,
            failure: None,
        })
    }

    /// Carries out the plan for one node, except that it deletes no budget.
    async fn carry_out(
        &self,
        node: &NodeName,
        observed: &Observed<'_>,
        pass: &mut Pass,
        control: &impl Cordons,
    ) -> Result<(), InstallError> {
        let (name, Plan { holds, creates_guard, request, event }) =
            (guard::name(node.as_str()), drains::plan(observed));
        if let Some(event) = event {
            let is_warning = event.kind == EventKind::Warning;
            let notice = if is_warning {
                format!("node {node}: {}: {}", event.reason, event.note)
            } else {
                String::new()
            };
            pass.notices.extend(observed.cordoned.then(|| (format!("{NOTICE_PREFIX}{name}"), notice)));
            pass.events.insert(node.to_string(), event);
        }
        let pod = pass.guards.remove(&name);
        self.protect(node.as_str(), holds, observed, pass).await?;
        if let Some(request) = request {
            let cordon = match request {
                Request::Set(cordon) => Some(cordon),
                Request::End => None,
            };
            control.set(Mutation::SetCordon { node: node.clone(), cordon }).await?;
        }
        let is_offered = pass.offered.contains(node.as_str());
        if let Some(patch) = pod.as_ref().and_then(|pod| guard::offer_patch(pod, is_offered)) {
            self.objects.local::<Pod>().patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        let StorageCluster { spec, status, .. } = &pass.cluster;
        if creates_guard {
            self.objects.delete::<Pod>(&name).await?;
            self.objects.apply_evictable(guard::pod(spec, node.as_str())).await?;
        } else if let Some(patch) = pod.and_then(|pod| guard::image_patch(spec, &pod)) {
            let is_rolled_out = status
                .as_ref()
                .is_some_and(|it| it.upgrade.is_none() && it.version.as_ref() == Some(&spec.image.tag));
            if is_rolled_out || observed.guard != Guard::Running {
                self.objects
                    .local::<Pod>()
                    .patch(&name, &PatchParams::default(), &Patch::Strategic(patch))
                    .await?;
            }
        }
        Ok(())
    }

    /// Keeps a guard that `holds` from being evicted. Autoscalers choose no node with an exhausted budget
    /// (Karpenter's `ValidatePodsDisruptable`), so an offered node has a hold instead, until its drain
    /// begins. Either one ends only after the other is stored.
    async fn protect(
        &self,
        node: &str,
        holds: bool,
        observed: &Observed<'_>,
        pass: &mut Pass,
    ) -> Result<(), InstallError> {
        let (name, is_running) = (guard::name(node), observed.guard == Guard::Running);
        let hold = format!("{HOLD_PREFIX}{name}");
        let has_hold = pass.cluster.annotations().contains_key(&hold);
        let wants_hold = pass.offered.contains(node) && !observed.cordoned && observed.known == Ok(None);
        pass.holds.extend((has_hold || wants_hold).then(|| hold.clone()));
        if holds && !(has_hold && wants_hold) {
            let own = (is_running && pass.home.as_deref() == Some(node)).then_some(OPERATOR_BUDGET);
            let budgets = [name.as_str()].into_iter().chain(own);
            let missing: Vec<_> = budgets.filter(|budget| !pass.budgets.remove(*budget)).collect();
            for budget in missing {
                self.objects.apply::<PodDisruptionBudget>(guard::budget(budget)).await?;
            }
        }
        if !wants_hold {
            pass.holds.remove(&hold);
        }
        Ok(())
    }

    /// Writes the notices and holds, and deletes the budgets and guards that no plan has kept. The operator's
    /// own budget goes last: this process may end with it.
    async fn conclude(&self, pass: Pass) -> Result<Duration, InstallError> {
        let present = pass.cluster.annotations();
        let old = present.keys().filter(|key| key.starts_with(NOTICE_PREFIX) || key.starts_with(HOLD_PREFIX));
        let mut patch: Map<_, _> = old.map(|key| (key.clone(), Value::Null)).collect();
        let holds = pass.holds.into_iter().map(|key| (key, "true".to_owned()));
        for (key, notice) in pass.notices.into_iter().take(NOTICES_MAX.0).chain(holds) {
            // The apiserver drops a policy's message that has a line break.
            let notice: String = notice.replace('\n', " ").chars().take(NOTICES_MAX.1).collect();
            match present.get(&key) == Some(&notice) {
                true => patch.remove(&key),
                false => patch.insert(key, json!(notice)),
            };
        }
        if !patch.is_empty() {
            let patch = Patch::Merge(json!({"metadata": {"annotations": patch}}));
            self.objects.global::<StorageCluster>().patch(NAME, &PatchParams::default(), &patch).await?;
        }
        for name in pass.guards.keys() {
            self.objects.delete::<Pod>(name).await?;
        }
        let (own, others): (Vec<_>, Vec<_>) = pass.budgets.iter().partition(|name| *name == OPERATOR_BUDGET);
        for name in others.into_iter().chain(own) {
            self.objects.delete::<PodDisruptionBudget>(name).await?;
        }
        pass.failure.map_or(Ok(if pass.is_busy { BUSY_PAUSE } else { IDLE_PAUSE }), Err)
    }

    /// Publishes the events that are news.
    async fn tell(&mut self, nodes: &[Arc<Node>], mut events: BTreeMap<String, Event>) {
        self.told.retain(|node, _| events.contains_key(node));
        for node in nodes {
            let Some((name, event)) = events.remove_entry(&node.name_any()) else { continue };
            let is_news = self.told.get(&name).is_none_or(|(last, at)| {
                last.reason != event.reason
                    || (*last != event && at.elapsed() >= EVENT_PAUSE)
                    || (event.kind == EventKind::Warning && at.elapsed() >= EVENT_REPEAT)
            });
            if !is_news {
                continue;
            }
            tracing::info!(node = name, reason = event.reason, "{}", event.note);
            match self.events.publish(node.as_ref(), &event).await {
                Ok(()) => drop(self.told.insert(name, (event, Instant::now()))),
                Err(error) => tracing::warn!(%error, "an event was not written"),
            }
        }
    }
}

/// Returns the policy for the control plane; `None` if drains are not guarded.
fn policy(cluster: &StorageCluster) -> Option<model::DrainPolicy> {
    match cluster.spec.drain_policy {
        None | Some(DrainPolicy::Standard) => Some(model::DrainPolicy::Standard),
        Some(DrainPolicy::Strict) => Some(model::DrainPolicy::Strict),
        Some(DrainPolicy::Evict) => Some(model::DrainPolicy::Evict),
        Some(DrainPolicy::Unguarded) => None,
    }
}

fn removal(node: &Node) -> Removal {
    match (guard::is_being_removed(node), guard::allows_removal(node)) {
        (true, _) => Removal::Begun,
        (false, true) => Removal::Allowed,
        (false, false) => Removal::Forbidden,
    }
}

/// Returns the state of a guard. The apiserver asks no budget for a pod that is pending, has ended or is
/// being deleted (`canIgnorePDB` in Kubernetes' `pkg/registry/core/pod/storage/eviction.go`). A young pod
/// that has ended is not replaced yet, since its kubelet may reject the next one too.
fn state(pod: &Pod) -> Guard {
    let is_old =
        pod.creation_timestamp().is_some_and(|made| Timestamp::now().duration_since(made.0) > START_TIME_MAX);
    match pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Running") if pod.metadata.deletion_timestamp.is_none() => Guard::Running,
        _ if !is_old => Guard::Starting,
        Some("Failed" | "Succeeded") => Guard::Absent,
        _ => Guard::Stuck,
    }
}
