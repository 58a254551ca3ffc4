//! Checks of an installed cluster: its pods and claims, and risks that are no problem yet.

use basalt_crds::firewall::TEST_COMPONENT;
use basalt_crds::storage_cluster::COMPONENT_LABEL;
use basalt_model::space;
use basalt_problems::Subject;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;

use super::facts::label;
use super::{Facts, Findings};
use crate::output::bytes;
use crate::release::is_ready;

const GROW: &str = "delete snapshots or volumes, or add disks; see docs/operate/pools.md";

pub(super) fn with_claim(facts: &Facts, subject: &Subject) -> String {
    let claim = subject.volume().and_then(|name| facts.claims.named(name));
    claim.map_or_else(|| subject.to_string(), |claim| format!("{subject} (claim {claim})"))
}

/// Lists the attachments that a host gets by a name alone, and secrets that keep nobody out.
pub(super) fn logins(facts: &Facts, findings: &mut Findings) -> Option<()> {
    for volume in &facts.control.as_ref()?.volumes {
        let subject = || with_claim(facts, &Subject::new("volume", &volume.name));
        if volume.spec.allowed_hosts.any() && !volume.attachments.secrets.is_empty() {
            let message = "it has spec.hostSecrets, but any other host gets in without a secret";
            findings.warn(&subject(), message, "remove \"*\" from spec.allowedHosts");
        }
        for attachment in volume.attachments.unauthenticated() {
            let (message, remedy) = match (volume.attachments.login(attachment), attachment.vhost) {
                (Some(_), _) => (
                    "is attached without a secret",
                    "its kernel cannot authenticate, or it needs a restart of its pods; see docs/operate/security.md",
                ),
                (None, true) => ("has a socket without a secret", "close and open the socket"),
                (None, false) => ("is attached by its name alone", "restart the volume's pods"),
            };
            findings.warn(&subject(), &format!("node {} {message}", attachment.node), remedy);
        }
    }
    Some(())
}

/// Suspects a firewall where a process runs and is not heard.
pub(super) fn ports(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let control = facts.control.as_ref()?;
    // Only its kubelet updates a container's state, so the pods of a dead machine still show as running.
    let is_stale = |pod: &Pod| {
        let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let mut nodes = facts.nodes.iter().flatten();
        nodes.any(|node| node.metadata.name.as_ref() == name && !super::machines::is_ready(node))
    };
    let pods = facts.pods.iter().flatten();
    let running: Vec<_> = pods.filter(|pod| has_running_container(pod) && !is_stale(pod)).collect();
    for member in control.members.iter().filter(|member| member.active == Some(false)) {
        let workload = format!("basalt-control-{}", member.id);
        if running.iter().any(|pod| label(*pod, "basalt.storage/workload") == Some(&workload)) {
            let remedy = "if its machine is on, open TCP ports 7440 and 7441 between the members' nodes; \
                --probe tests them";
            findings.warn(
                &format!("member {}", member.id),
                "its pod was last seen running, and the leader does not hear it",
                remedy,
            );
        }
    }
    for node in control.nodes.iter().filter(|node| !node.liveness.is_live()) {
        let is_there =
            |pod: &Pod| pod.spec.iter().any(|spec| spec.node_name.as_deref() == Some(node.name.as_str()));
        if running.iter().any(|pod| label(*pod, COMPONENT_LABEL) == Some("daemon") && is_there(pod)) {
            let remedy = "if the machine is on, open TCP port 7440 of the members' nodes; --probe tests it";
            let message = "its daemon was last seen running, and is not connected";
            findings.warn(&format!("node {}", node.name), message, remedy);
        }
    }
    Some(())
}

fn has_running_container(pod: &Pod) -> bool {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.any(|container| container.state.iter().any(|state| state.running.is_some()))
}

pub(super) fn versions(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let control = facts.control.as_ref()?;
    let version = &control.status.version;
    let minor = |version: &str| version.split('.').take(2).map(str::to_owned).collect::<Vec<_>>();
    if minor(version) != minor(env!("CARGO_PKG_VERSION")) {
        let message =
            format!("it is version {}, and the control plane is {version}", env!("CARGO_PKG_VERSION"));
        findings.warn("this plugin", &message, "install the plugin of the cluster's version");
    }
    let members = control.members.iter().map(|member| (format!("member {}", member.id), &member.version));
    let daemons = control.nodes.iter().map(|node| (format!("node {}", node.name), &node.observed.version));
    let mut is_mixed = false;
    for (subject, other) in members.chain(daemons).filter(|(_, other)| !other.is_empty() && *other != version)
    {
        let remedy = "let the upgrade finish; `kubectl get bsc` says what it waits for";
        findings.warn(&subject, &format!("it runs version {other}, and the control plane {version}"), remedy);
        is_mixed = true;
    }
    let (level, supported) =
        (control.status.level, control.members.iter().map(|member| member.supports).min());
    if let Some(supported) = supported.filter(|supported| *supported > level && !is_mixed) {
        let message =
            format!("its feature level is {}, so the features up to level {} are off", level.0, supported.0);
        findings.warn(
            "the control plane",
            &message,
            "raise the level once you will not roll back; see docs/operate/upgrade.md",
        );
    }
    Some(())
}

/// Checks that there are pools, and that the other nodes could take over the replicas of the fullest one.
pub(super) fn room(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let control = facts.control.as_ref()?;
    if control.nodes.iter().all(|node| node.spec.pools.is_empty()) {
        findings.warn(
            "the cluster",
            "it has no pool, so no volume can be created",
            "give a StorageNode disks; see docs/guide/disks.md",
        );
    }
    let free = |node: &basalt_model::Node| -> u64 {
        let pools = node.observed.pools.values().filter(|_| node.liveness.is_live());
        pools.map(|pool| (pool.capacity.0 / 100 * space::REBUILD_STOP).saturating_sub(pool.used.0)).sum()
    };
    let all_free: u64 = control.nodes.iter().map(free).sum();
    // A volume with a replica on every node has nowhere to go, however much room there is.
    let movable = control
        .volumes
        .iter()
        .filter(|volume| (2..control.nodes.len()).contains(&volume.spec.replicas.into()));
    let mut held = std::collections::BTreeMap::<_, u64>::new();
    for volume in movable {
        let size = crate::cluster::used(volume).unwrap_or(0).max(volume.footprint.0);
        volume.placements().for_each(|place| *held.entry(&place.node).or_default() += size);
    }
    for node in &control.nodes {
        let (held, elsewhere) = (held.get(&node.name).copied().unwrap_or(0), all_free - free(node));
        if held > elsewhere {
            let message = format!(
                "its replicas take {}, and the other nodes have {} to rebuild them",
                bytes(held),
                bytes(elsewhere)
            );
            findings.warn(&format!("node {}", node.name), &message, GROW);
        }
    }
    Some(())
}

pub(super) fn pods(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let (pods, namespace) = (facts.pods.as_ref()?, &facts.release.as_ref()?.namespace);
    // The pod of a firewall's test is never ready. The condition `StorageIsolated` has its outcome.
    let lasting = pods.iter().filter(|pod| label(*pod, COMPONENT_LABEL) != Some(TEST_COMPONENT));
    for pod in lasting.filter(|pod| !is_ready(pod) && pod.metadata.deletion_timestamp.is_none()) {
        let Some(why) = why_not_ready(pod) else { continue };
        let remedy = format!("read its events and log with `kubectl -n {namespace} describe pod` and `logs`");
        findings.fail(&format!("pod {}", pod.name_any()), &why, &remedy);
    }
    if !pods.iter().any(|pod| label(pod, COMPONENT_LABEL) == Some("operator")) {
        let remedy =
            format!("read the events with `kubectl -n {namespace} describe deployment basalt-operator`");
        findings.fail("the operator", &format!("it has no pod in namespace {namespace}"), &remedy);
    }
    Some(())
}

/// Returns `None` for a pod that has done its work.
fn why_not_ready(pod: &Pod) -> Option<String> {
    let status = pod.status.clone().unwrap_or_default();
    let waiting = status.container_statuses.iter().flatten().find_map(|container| {
        let reason = container.state.as_ref()?.waiting.as_ref()?.reason.as_ref()?;
        Some(format!("container {} waits: {reason}", container.name))
    });
    let mut unmet = status.conditions.iter().flatten().filter(|condition| condition.status == "False");
    let why =
        waiting.or(status.message.clone()).or_else(|| unmet.find_map(|condition| condition.message.clone()));
    (status.phase.as_deref() != Some("Succeeded"))
        .then(|| why.unwrap_or_else(|| "it is not ready".to_owned()))
}

/// Finds claims that wait for a volume, and attachments that fail.
pub(super) fn stuck_claims(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let (classes, pending) = (facts.classes.as_ref()?, facts.pending.as_ref()?);
    for claim in pending.iter().filter(|claim| is_stuck(facts, claim.metadata.creation_timestamp.as_ref())) {
        let Some(class) = classes
            .iter()
            .find(|class| claim.spec.iter().any(|spec| spec.storage_class_name == class.metadata.name))
        else {
            continue;
        };
        // Such a claim waits by design until the scheduler has chosen a node for a pod.
        if class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer")
            || claim.annotations().contains_key("volume.kubernetes.io/selected-node")
        {
            let subject = format!("claim {}/{}", claim.namespace().unwrap_or_default(), claim.name_any());
            findings.warn(
                &subject,
                "it has no volume",
                "read its events with `kubectl describe pvc`; see docs/operate/pods.md",
            );
        }
    }
    for attachment in facts.attachments.iter().flatten() {
        let Some(status) = &attachment.status else { continue };
        let Some(error) = status.detach_error.as_ref().or(status.attach_error.as_ref()) else { continue };
        let metadata = &attachment.metadata;
        if is_stuck(facts, metadata.deletion_timestamp.as_ref().or(metadata.creation_timestamp.as_ref())) {
            let volume = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
            let subject = format!(
                "{} on node {}",
                with_claim(facts, &Subject::new("volume", volume)),
                attachment.spec.node_name
            );
            findings.warn(
                &subject,
                error.message.as_deref().unwrap_or("its attachment fails"),
                "see docs/operate/pods.md",
            );
        }
    }
    Some(())
}

fn is_stuck(facts: &Facts, since: Option<&Time>) -> bool {
    since.is_some_and(|since| since.0 <= facts.stuck_since)
}
