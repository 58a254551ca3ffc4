//! Tests of each node's firewall by a short-lived pod on the pod network (docs/internals/firewall.md).
//!
//! A listener that is down answers with a reset, as the firewall does. So a pod tries only the listeners of
//! ready storage nodes, and its name has a digest of those nodes' conditions. If one changes meanwhile, the
//! pod no longer has the wanted name, and its result is dropped with it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use basalt_crds::firewall::{Outcome, RECEIPT, TEST_COMPONENT, Test};
use basalt_crds::storage_cluster::COMPONENT_LABEL;
use basalt_crds::{Condition, StorageNode};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::workloads::{HOST_ACCOUNT, NON_ROOT, confined, pull_secrets};
use crate::{Machine, Observed, digest, firewall, metadata};

/// Time between two tests of a node. A change of the network plugin shows after it.
const INTERVAL: SignedDuration = SignedDuration::from_hours(1);
/// Time until a new failure is tested again. A node that has just booted may not have had its rules.
const CONFIRMATION: SignedDuration = SignedDuration::from_mins(1);
/// Age at which a pod without a result is replaced. The node's last result holds meanwhile.
const POD_AGE_MAX: SignedDuration = SignedDuration::from_mins(2);
/// Most pods that one pass starts. The next pass continues.
const STARTS_MAX: usize = 32;
/// Most addresses of one storage node that a pod tries. The rule treats all alike.
const ADDRESSES_MAX: usize = 16;

/// Step of a test. Each can be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum TestStep {
    /// Creation of a pod from its manifest.
    Start(Value),
    /// Update of a Node's [`basalt_crds::firewall::TEST_ANNOTATION`].
    Record {
        /// Name of the Node.
        node: String,
        /// Result.
        test: Test,
    },
    /// Deletion of the pod of this name.
    Remove(String),
}

/// Returns the next steps. `settings` is the data of the firewall's ConfigMap.
pub(crate) fn steps(observed: &Observed, settings: &BTreeMap<String, String>) -> Vec<TestStep> {
    let is_test = |pod: &&Pod| pod.labels().get(COMPONENT_LABEL).is_some_and(|label| label == TEST_COMPONENT);
    let mut spare: BTreeMap<_, _> =
        observed.pods.iter().filter(is_test).map(|it| (it.name_any(), it)).collect();
    let ready = observed.storage_nodes.iter().filter_map(|it| Some((it.name_any(), (it, readiness(it)?))));
    let (ready, served): (BTreeMap<_, _>, _) = (ready.collect(), firewall::served(observed));
    let (mut steps, mut starts) = (Vec::new(), Vec::new());
    for (node, machine) in &observed.machines {
        let last = current(observed, machine);
        let Some(receipt) = settings.get(RECEIPT) else {
            steps.extend(last.is_none().then(|| record(observed, node, machine, Outcome::Waived)));
            continue;
        };
        let has_tried_rules =
            machine.firewall.as_ref().is_some_and(|it| it == receipt || !machine.has_rules());
        // The listeners of its own node are reached by local delivery, and those of another by forwarding.
        let targets = ready.get(node).into_iter().chain(ready.iter().find(|it| it.0 != node).map(|it| it.1));
        let targets: Vec<_> = targets.copied().collect();
        let is_due = last.is_none_or(|test| test.due <= observed.now.as_second());
        if !(is_due && machine.ready && served.contains(node) && has_tried_rules) || targets.is_empty() {
            continue;
        }
        let (name, manifest) = pod(observed, node, machine, &targets);
        let Some(pod) = spare.get(&name) else {
            starts.push(TestStep::Start(manifest));
            continue;
        };
        let is_old = |made: &_| observed.now.duration_since(*made) > POD_AGE_MAX;
        match outcome(observed, pod).filter(|_| pod.metadata.deletion_timestamp.is_none()) {
            Some(outcome) => steps.push(record(observed, node, machine, outcome)),
            None if pod.creation_timestamp().is_some_and(|made| is_old(&made.0)) => (),
            None => drop(spare.remove(&name)),
        }
    }
    spare.retain(|_, pod| pod.metadata.deletion_timestamp.is_none());
    steps.extend(spare.into_keys().map(TestStep::Remove));
    steps.extend(starts.into_iter().take(STARTS_MAX));
    steps
}

/// Returns a node's last test, if it was made under the present settings.
pub(crate) fn current<'a>(observed: &Observed, machine: &'a Machine) -> Option<&'a Test> {
    machine.firewall_test.as_ref().filter(|test| test.settings == settings_digest(observed, machine))
}

/// Leaves the listeners out: each start of a share changes them, and would start a pod on every node.
fn settings_digest(observed: &Observed, machine: &Machine) -> String {
    digest(&json!([observed.cluster.spec.firewall, machine.has_rules()]).to_string())
}

fn readiness(node: &StorageNode) -> Option<&Condition> {
    node.status.as_ref()?.conditions.iter().find(|it| it.type_ == "Ready" && it.status == "True")
}

fn record(observed: &Observed, node: &str, machine: &Machine, outcome: Outcome) -> TestStep {
    let is_new = machine.firewall_test.as_ref().is_none_or(|last| last.outcome != outcome);
    let pause = if is_new && outcome.failure().is_some() { CONFIRMATION } else { INTERVAL };
    let due = observed.now.as_second() + pause.as_secs();
    let test = Test { outcome, settings: settings_digest(observed, machine), due };
    TestStep::Record { node: node.to_owned(), test }
}

/// Returns the result of a pod that has made its test.
fn outcome(observed: &Observed, pod: &Pod) -> Option<Outcome> {
    let status = pod.status.as_ref()?;
    let code = status.container_statuses.as_ref()?.first()?.state.as_ref()?.terminated.as_ref()?.exit_code;
    let all = [Outcome::Refused, Outcome::Reached, Outcome::Unanswered];
    let outcome = all.into_iter().find(|outcome| i32::from(outcome.exit_status()) == code)?;
    let mut addresses = status.pod_ips.iter().flatten().filter_map(|it| it.ip.parse::<IpAddr>().ok());
    let is_exempt = addresses.any(|address| firewall::exempt(observed).any(|net| net.contains(&address)));
    Some(if is_exempt { Outcome::Waived } else { outcome })
}

/// Returns the name and the manifest of a node's pod. It has no more rights than any workload, and no
/// priority, for which a full kubelet would evict one.
fn pod(
    observed: &Observed,
    node: &str,
    machine: &Machine,
    targets: &[(&StorageNode, &Condition)],
) -> (String, Value) {
    let spec = &observed.cluster.spec;
    let listeners = targets.iter().flat_map(|(target, _)| {
        let all = BTreeSet::<SocketAddr>::from_iter(firewall::protected(target, observed));
        all.into_iter().filter(|listener| !listener.ip().is_loopback()).take(ADDRESSES_MAX)
    });
    let mut args = vec![TEST_COMPONENT.to_owned()];
    args.extend(listeners.map(|listener| format!("--listener={listener}")));
    let pod = json!({
        "nodeName": node,
        "restartPolicy": "Never",
        "serviceAccountName": HOST_ACCOUNT,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": 0,
        "tolerations": [{"operator": "Exists"}],
        "imagePullSecrets": pull_secrets(spec),
        "containers": [{
            "name": TEST_COMPONENT,
            "image": format!("{}/basalt-csi:{}", spec.image.repository, spec.image.tag),
            "imagePullPolicy": spec.image.pull_policy,
            "args": args,
            "securityContext": confined(NON_ROOT),
        }],
    });
    let since: Vec<_> = targets.iter().map(|(_, ready)| &ready.last_transition_time).collect();
    let inputs = json!([pod, since, settings_digest(observed, machine)]);
    let name = format!("basalt-{TEST_COMPONENT}-{}", digest(&inputs.to_string()));
    let mut metadata = metadata(&name, TEST_COMPONENT);
    // The proxy of a service mesh would accept every connection.
    metadata["labels"]["sidecar.istio.io/inject"] = json!("false");
    metadata["annotations"] = json!({"linkerd.io/inject": "disabled"});
    (name, json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod}))
}
