//! One reconcile pass over the installation.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::storage_cluster::{COMPONENT_LABEL, ClusterPhase, MemberStatus};
use basalt_crds::{Conditions, StorageCluster, StorageClusterStatus, ZONE_LABEL};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::repair;
use crate::scheduling::{Requests, Storage};
use crate::units::{self, Slot, Stored};
use crate::upgrade::{self, CONTROL_PLANE, Health, Situation, Step, Unit};
use crate::workloads::{self, Component, PULL, Workload};
use crate::{
    Detail, Holder, MEMBERS_ANNOTATION, Machine, NodeAction, Observed, Problems, TestStep, Timers, digest,
    firewall, firewall_tests, members, nodes, upgrade_cordons,
};

/// Type of the condition that the phase sums up. It is the first of the list.
const READY: &str = "Ready";
/// Lowest feature level from which pods are upgraded one by one. It guarantees release 0.3.0 or later.
const LEVEL_MIN: i64 = 20;
/// Most image-pull pods that one pass creates, and most that it deletes. The next pass continues.
const PULLS_MAX: usize = 32;
/// Age at which an image-pull pod that its kubelet rejected is re-created.
const PULL_RETRY: SignedDuration = SignedDuration::from_secs(60);

/// Result of a pass, to be carried out in the order of its fields.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Lists that the plan relies on. It must be discarded if the observation lacked one.
    pub needs: Detail,
    /// Status of the StorageCluster. The rest of the plan may be executed only after this has been stored, by
    /// compare-and-swap against the observed status.
    pub status: StorageClusterStatus,
    /// Processes that need a certificate.
    pub holders: Vec<Holder>,
    /// Data of the ConfigMap [`crate::RELEASE`]; `None` leaves it as it is.
    pub member_settings: Option<BTreeMap<String, String>>,
    /// Data of the firewall's ConfigMap, which is written whenever `member_settings` is.
    pub firewall: BTreeMap<String, String>,
    /// Steps in the tests of the nodes' firewalls. Their failure holds nothing else back.
    pub firewall_tests: Vec<TestStep>,
    /// Other changes.
    pub actions: Vec<Action>,
    /// Timers for the [memory](crate::Memory) of the next pass.
    pub timers: Timers,
}

/// Change in Kubernetes or in the control plane. Each can be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Server-side apply of a manifest.
    Apply(Value),
    /// Strategic merge patch of a pod.
    PatchPod {
        /// Name of the pod.
        name: String,
        /// The patch.
        patch: Value,
    },
    /// Deletion of the pod of this name.
    DeletePod(String),
    /// Deletion of the DaemonSet and the Secret of this name. The directory on its node stays.
    Retire(String),
    /// Update of [`MEMBERS_ANNOTATION`].
    RecordMembers {
        /// Name of the StorageNode.
        node: String,
        /// Value of the annotation.
        members: String,
    },
    /// Update of a StorageNode's [`repair::RECOVERY_ANNOTATION`].
    RecordRecovery {
        /// Name of the StorageNode.
        node: String,
        /// Value of the annotation.
        recovery: String,
    },
    /// Update of a StorageNode's [`ZONE_LABEL`].
    RecordZone {
        /// Name of the StorageNode.
        node: String,
        /// Zone of the Node of that name.
        zone: String,
    },
    /// Change that follows a machine.
    Node(NodeAction),
    /// Move of the target of the volume of this name to another in-sync replica.
    MoveTarget(String),
    /// Cordon in the control plane for the daemon of this node, and not for its members.
    Cordon(String),
    /// End of such a cordon.
    Uncordon(String),
    /// Entry of a member that a recovery has placed into the raft group.
    AddMember {
        /// Id of the member.
        id: i64,
        /// Address for the other members.
        peer_address: String,
        /// Address for clients and daemons.
        api_address: String,
    },
    /// Rise of the feature level.
    RaiseLevel(u32),
}

/// Decides the next changes.
#[must_use]
pub fn plan(observed: &Observed) -> Plan {
    let mut plan = Plan { firewall: firewall::settings(observed), ..plan_installation(observed) };
    // A pause may last, and cordons would hold back drains and new replicas.
    if plan.status.phase == Some(ClusterPhase::Paused)
        && let Some(progress) = &mut plan.status.upgrade
    {
        progress.batch.clear();
    }
    plan.actions.extend(ended_cordons(observed, &plan.status));
    plan.firewall_tests = firewall_tests::steps(observed, &plan.firewall);
    let generation = observed.cluster.metadata.generation.unwrap_or_default();
    let mut conditions = Conditions::new(&plan.status.conditions, generation, observed.now);
    conditions.keep(READY);
    firewall::report(observed, &plan.firewall, &mut conditions);
    plan.status.conditions = conditions.finish();
    plan.status.unprotected_nodes = firewall::unprotected(observed, &plan.firewall, storage(observed));
    plan
}

fn plan_installation(observed: &Observed) -> Plan {
    let Observed { cluster, now, .. } = observed;
    let mut plan = Plan { status: cluster.status.clone().unwrap_or_default(), ..Plan::default() };
    plan.status.awaited_nodes.clear();
    if let Some(why) = repair::hold(cluster) {
        plan.holders = plan.status.members.iter().cloned().map(Holder::Member).collect();
        conclude(&mut plan.status, cluster, ClusterPhase::Paused, &why, *now);
        return plan;
    }
    match members::place(observed) {
        Ok(members) => plan.status.members = members,
        Err(error) => {
            // Certificates are renewed also while the spec cannot be followed.
            plan.holders.extend(plan.status.members.iter().cloned().map(Holder::Member));
            plan.holders.extend(storage(observed).into_iter().map(Holder::Daemon));
            return Plan { status: failed(cluster, plan.status, &error.to_string(), *now), ..plan };
        }
    }
    if let Ok(control) = &observed.control {
        if let Some(known) = observed.known_cluster().filter(|known| *known != control.id) {
            let message = format!(
                "the members are of cluster {}, and the data is of {known}: correct spec.members",
                control.id
            );
            return Plan { status: failed(cluster, plan.status, &message, *now), ..Plan::default() };
        }
        plan.status.cluster_id = Some(control.id.clone());
        plan.status.feature_level = Some(control.level.into());
    }
    let changes = nodes::follow(observed, &mut plan.status);
    let members = &plan.status.members;
    let daemons: Vec<_> = storage(observed).iter().map(|node| Storage::on(node, observed)).collect();
    let workloads = workloads::all(&cluster.spec, members, &daemons);
    let is_new = observed.known_cluster().is_none() && observed.control.is_err();
    plan.member_settings = Some(workloads::member_settings(members, is_new.then(|| wanted_level(observed))));
    plan.holders = workloads.iter().filter_map(|workload| workload.holder.clone()).collect();
    plan.actions = non_disruptive_actions(observed, members, &workloads);
    let (phase, message) = advance_upgrade(observed, &workloads, &mut plan);
    conclude(&mut plan.status, cluster, phase, &changes.annotate(&message), *now);
    plan.actions.extend(changes.actions);
    plan.timers = changes.timers;
    plan
}

/// Returns `status` with the reason why the spec cannot be followed at the moment.
#[must_use]
pub fn failed(
    cluster: &StorageCluster,
    mut status: StorageClusterStatus,
    why: &str,
    now: Timestamp,
) -> StorageClusterStatus {
    let phase = if status.upgrade.is_some() { ClusterPhase::Paused } else { unready(&status) };
    status.awaited_nodes.clear();
    conclude(&mut status, cluster, phase, why, now);
    status
}

fn unready(status: &StorageClusterStatus) -> ClusterPhase {
    if status.version.is_some() { ClusterPhase::Degraded } else { ClusterPhase::Installing }
}

fn conclude(
    status: &mut StorageClusterStatus,
    cluster: &StorageCluster,
    phase: ClusterPhase,
    message: &str,
    now: Timestamp,
) {
    let before = cluster.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let mut conditions = Conditions::new(before, cluster.metadata.generation.unwrap_or_default(), now);
    conditions.set(READY, (phase == ClusterPhase::Ready).into(), &format!("{phase:?}"), message);
    conditions.keep(firewall::CONDITION);
    status.conditions = conditions.finish();
    status.phase = Some(phase);
    status.observed_generation = cluster.metadata.generation;
}

fn wanted_level(observed: &Observed) -> u32 {
    observed.cluster.spec.feature_level.map_or(u32::MAX, i32::unsigned_abs).min(observed.supported_level)
}

/// Returns the nodes that run a daemon: those with the label, and the storage nodes. No daemon is removed
/// while the control plane does not answer.
fn storage(observed: &Observed) -> Vec<String> {
    let existing: BTreeSet<String> = observed.daemon_sets.iter().map(|set| set.name_any()).collect();
    let stays = |node: &String| match &observed.control {
        Ok(control) => control.nodes.contains(node),
        Err(_) => existing.contains(&Holder::Daemon(node.clone()).name()),
    };
    let selector = &observed.cluster.spec.pods.daemon.node_selector;
    observed
        .machines
        .iter()
        .filter(|(node, machine)| {
            (machine.is_labelled_for_storage() && machine.matches(selector)) || stays(node)
        })
        .map(|(node, _)| node.clone())
        .collect()
}

/// Returns the non-disruptive changes: those that stop no process in use.
fn non_disruptive_actions(
    observed: &Observed,
    members: &[MemberStatus],
    workloads: &[Workload],
) -> Vec<Action> {
    let absent = workloads.iter().filter(|workload| Stored::of(workload, observed) == Stored::Absent);
    let mut actions: Vec<_> = absent.map(|workload| Action::Apply(workload.manifest.clone())).collect();
    actions.extend(zones(observed));
    actions.extend(repair::copies(observed));
    let Ok(control) = &observed.control else { return actions };
    actions.extend(repair::additions(observed, members, control));
    let mut in_use: BTreeSet<String> = workloads.iter().map(|workload| workload.name.clone()).collect();
    in_use.extend(control.members.keys().map(|id| workloads::member_name(*id)));
    in_use.extend(control.nodes.iter().map(|node| Holder::Daemon(node.clone()).name()));
    let existing = observed.daemon_sets.iter().map(|set| set.name_any());
    actions.extend(existing.filter(|name| !in_use.contains(name)).map(Action::Retire));
    if control.members.keys().eq(members.iter().map(|member| &member.id)) {
        let members = json!(members).to_string();
        let stale = observed
            .storage_nodes
            .iter()
            .filter(|node| node.annotations().get(MEMBERS_ANNOTATION) != Some(&members));
        actions.extend(
            stale.map(|node| Action::RecordMembers { node: node.name_any(), members: members.clone() }),
        );
    }
    actions
}

/// Returns the changes that copy the zone labels of Nodes to their StorageNodes. Nothing is copied in a
/// cluster with one zone, where every replicated volume would be reported for sharing it.
fn zones(observed: &Observed) -> Vec<Action> {
    if observed.machines.values().filter_map(Machine::zone).collect::<BTreeSet<_>>().len() < 2 {
        return Vec::new();
    }
    let stale = observed.storage_nodes.iter().filter_map(|object| {
        let node = object.name_any();
        let zone = observed.machines.get(&node)?.zone()?;
        (object.labels().get(ZONE_LABEL) != Some(zone))
            .then(|| Action::RecordZone { node, zone: zone.clone() })
    });
    stale.collect()
}

/// Adds the next step of an upgrade to the plan. Returns the phase and its message.
fn advance_upgrade(observed: &Observed, workloads: &[Workload], plan: &mut Plan) -> (ClusterPhase, String) {
    let spec = &observed.cluster.spec;
    if let Some(why) = plan.status.feature_level.and_then(|level| unsupported_level(level, observed)) {
        return (ClusterPhase::Paused, why);
    }
    let slots: Vec<Slot<'_>> =
        workloads.iter().flat_map(|workload| units::slots(workload, observed)).collect();
    let mut problems = match &observed.control {
        Ok(control) => members::problems(&plan.status, control),
        Err(why) => Problems::from([(CONTROL_PLANE.to_owned(), why.clone())]),
    };
    let units = units_of(&slots, &mut problems);
    // Pools and volumes have objects of their own; their problems matter here only to an upgrade.
    let trouble = upgrade::summary(problems.iter());
    let control = observed.control.as_ref().ok();
    problems.extend(control.into_iter().flat_map(|control| control.problems.clone()));
    let target = target(observed, &plan.status.members);
    let (level, now) = (wanted_level(observed), observed.now);
    let policy = spec.upgrade.clone().unwrap_or_default();
    let situation = Situation {
        target: &target,
        policy: &policy,
        units: &units,
        problems: &problems,
        control,
        level,
        now,
    };
    plan.actions.extend(pulls(observed, &slots));
    let step = upgrade::next(&situation, &mut plan.status.upgrade);
    plan.needs = needs(observed, &plan.status, &step);
    // An upgrade that the spec has paused waits for no pod.
    if step == Step::Done || !policy.paused {
        let unready = units.iter().filter(|unit| unit.health != Health::Ready);
        plan.status.awaited_nodes = unready.filter_map(|unit| unit.storage_node.clone()).collect();
    }
    match step {
        Step::Wait(message) => (ClusterPhase::Upgrading, message),
        Step::Pause(message) => (ClusterPhase::Paused, message),
        Step::Restart(indexes) => {
            plan.actions.extend(indexes.iter().flat_map(|index| slots[*index].restart()));
            (ClusterPhase::Upgrading, format!("restarting {}", upgrade::subjects(&units, &indexes)))
        }
        Step::Cordon(nodes) => {
            plan.actions.extend(nodes.iter().cloned().map(Action::Cordon));
            (ClusterPhase::Upgrading, format!("cordoning the nodes {} for a restart", nodes.join(", ")))
        }
        Step::MoveTargets { from, volumes } => {
            plan.actions.extend(volumes.into_iter().map(Action::MoveTarget));
            (ClusterPhase::Upgrading, format!("moving targets away from daemon/{from}"))
        }
        Step::RaiseLevel(level) => {
            plan.actions.push(Action::RaiseLevel(level));
            (ClusterPhase::Upgrading, format!("raising the feature level to {level}"))
        }
        Step::Done => finish_upgrade(observed, workloads, trouble, plan),
    }
}

/// Completes the plan of a cluster whose pods need no restart. Returns the phase and its message.
fn finish_upgrade(
    observed: &Observed,
    workloads: &[Workload],
    trouble: Option<String>,
    plan: &mut Plan,
) -> (ClusterPhase, String) {
    // Apply the templates that no restart applies: the initiator's, and those that select no node.
    let outdated = workloads.iter().filter(|workload| Stored::of(workload, observed) == Stored::Outdated);
    plan.actions.extend(outdated.map(|workload| Action::Apply(workload.manifest.clone())));
    if trouble.is_none() || plan.status.version.is_some() {
        plan.status.version = Some(observed.cluster.spec.image.tag.clone());
    }
    trouble.map_or_else(
        || steady_state(observed),
        |message| (unready(&plan.status), message + admission_hint(observed)),
    )
}

/// Returns the lists that a step relies on. The last step of an upgrade still waits for the volumes' health.
fn needs(observed: &Observed, status: &StorageClusterStatus, step: &Step) -> Detail {
    match step {
        Step::Cordon(_) => Detail::Snapshots,
        Step::Restart(indexes) if indexes.len() > 1 && !upgrade_cordons(status).is_empty() => {
            Detail::Snapshots
        }
        _ if observed.cluster.status.iter().chain([status]).any(|it| it.upgrade.is_some()) => Detail::Volumes,
        _ => Detail::Nodes,
    }
}

/// Returns the ends of the cordons that the upgrade no longer needs, unless a drain has taken one over. If
/// they are not carried out, the loop of drains ends these cordons.
fn ended_cordons(observed: &Observed, status: &StorageClusterStatus) -> Vec<Action> {
    let before = observed.cluster.status.as_ref().map(upgrade_cordons).unwrap_or_default();
    let ends = |node: &&String| {
        observed.control.is_ok()
            && !upgrade_cordons(status).contains(*node)
            && !observed.machines.get(*node).is_some_and(Machine::is_drained)
    };
    before.iter().filter(ends).cloned().map(Action::Uncordon).collect()
}

/// Returns the reason why no pod may be upgraded at a feature level. The chart refuses a low level earlier,
/// unless it is rendered without the cluster, as by Argo CD.
fn unsupported_level(level: i64, observed: &Observed) -> Option<String> {
    let remedy = if level < LEVEL_MIN {
        "roll back, then follow docs/operate/upgrade.md"
    } else if level > i64::from(observed.supported_level) {
        "install the newer one again"
    } else {
        return None;
    };
    Some(format!("this version cannot run at feature level {level}: {remedy}"))
}

/// Returns the unit of each slot, and adds their problems to `problems`.
fn units_of(slots: &[Slot<'_>], problems: &mut Problems) -> Vec<Unit> {
    let mut units = Vec::new();
    for (unit, problem) in slots.iter().map(Slot::unit) {
        if let Some(message) = problem {
            problems
                .entry(unit.subject.clone())
                .and_modify(|earlier| *earlier = format!("{message}, {earlier}"))
                .or_insert(message);
        }
        units.push(unit);
    }
    units
}

/// Returns a hint if Kubernetes has admitted the unprivileged pod, and none of the privileged ones.
fn admission_hint(observed: &Observed) -> &'static str {
    let is_confined = |pod: &Pod| {
        pod.labels().get(COMPONENT_LABEL).is_some_and(|label| label == Component::CsiController.label())
    };
    if !observed.pods.is_empty() && observed.pods.iter().all(is_confined) {
        "; if Pod Security refuses them, label Basalt's namespace with pod-security.kubernetes.io/enforce=privileged"
    } else {
        ""
    }
}

/// Returns phase and message of a cluster whose pods are all current and ready.
fn steady_state(observed: &Observed) -> (ClusterPhase, String) {
    let level = wanted_level(observed);
    match &observed.control {
        Ok(control) if control.level < level => (
            ClusterPhase::Paused,
            format!(
                "feature level {level} waits for a member or daemon of another version: see kubectl get bsn"
            ),
        ),
        Ok(control) if control.nodes.is_empty() => {
            (ClusterPhase::Ready, "no storage yet: apply a StorageNode for each labelled node".to_owned())
        }
        _ => (ClusterPhase::Ready, "all pods are ready".to_owned()),
    }
}

/// Returns the digest of all pod templates. One placeholder replaces the storage nodes, so that adding a node
/// starts no upgrade.
fn target(observed: &Observed, members: &[MemberStatus]) -> String {
    let any = Storage { node: String::new(), reactors: 1, requests: Requests::SMALL, polling: None };
    let workloads = workloads::all(&observed.cluster.spec, members, &[any]);
    digest(
        &workloads.into_iter().flat_map(|workload| [workload.image, workload.revision]).collect::<String>(),
    )
}

/// Returns the changes that leave one pod for each image that a node waits for.
fn pulls(observed: &Observed, slots: &[Slot<'_>]) -> Vec<Action> {
    let needed = slots.iter().filter_map(Slot::needs_image);
    let mut missing: BTreeMap<_, _> =
        needed.map(|(image, node)| (workloads::pull_name(image, node), (image, node))).collect();
    let mut actions = Vec::new();
    for pod in observed
        .pods
        .iter()
        .filter(|pod| pod.labels().get(COMPONENT_LABEL).is_some_and(|label| label == PULL))
    {
        let is_old =
            pod.creation_timestamp().is_some_and(|made| observed.now.duration_since(made.0) > PULL_RETRY);
        let is_retried = is_old && units::rejection(pod).is_some();
        if (missing.remove(&pod.name_any()).is_none() || is_retried)
            && pod.metadata.deletion_timestamp.is_none()
        {
            actions.push(Action::DeletePod(pod.name_any()));
        }
    }
    actions.truncate(PULLS_MAX);
    let pods = missing
        .into_values()
        .take(PULLS_MAX)
        .map(|(image, node)| workloads::pull(&observed.cluster.spec, image, node));
    actions.extend(pods.map(Action::Apply));
    actions
}
