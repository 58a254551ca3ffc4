//! Number of reactors of a new StorageNode that states none (docs/guide/production.md, "Sizing a node").

use basalt_crds::StorageNode;
use basalt_crds::storage_node::CoreSet;
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;
use serde_json::Value;

use crate::nodes::Changes;
use crate::{ControlView, Machine, NodeAction, Observed};

/// Age up to which a StorageNode is new. An upgrade resizes no older one.
const NEW_FOR: SignedDuration = SignedDuration::from_hours(1);
const CORES_PER_REACTOR: u32 = 4;
const REACTORS_PER_DISK: u32 = 2;
/// Most reactors that a node gets unasked. Further pools share them.
const REACTORS_MAX: u32 = 8;
/// Annotation in which `kubectl apply` keeps the manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

impl Machine {
    /// Returns the number of reactors that suits the machine with so many disks in its pools.
    #[must_use]
    pub fn suitable_reactors(&self, disks: usize) -> u32 {
        let for_disks = u32::try_from(disks).unwrap_or(u32::MAX).saturating_mul(REACTORS_PER_DISK);
        let cores = self.cpu_millis.unwrap_or(0).div_ceil(1000);
        (cores / CORES_PER_REACTOR).min(for_disks).clamp(1, REACTORS_MAX)
    }
}

/// Sizes each new StorageNode once, before it has volumes, because its daemon restarts. Resources that a
/// person has given the daemons may be meant for one reactor, so nothing is sized then.
pub(crate) fn plan(observed: &Observed, control: &ControlView, changes: &mut Changes) {
    let spec = &observed.cluster.spec;
    if spec.pods.daemon.resources != Default::default() {
        return;
    }
    let rule = spec.nodes.claim_disks.as_ref().filter(|rule| rule.enabled);
    for object in observed.storage_nodes.iter().filter(|object| is_new(object, observed, control)) {
        let node = object.name_any();
        let Some(machine) = observed.machines.get(&node) else { continue };
        let disks = match object.spec.pools.iter().map(|pool| pool.disks.len()).sum() {
            // The rule finds its disks later, one at a time.
            0 if rule.is_some_and(|rule| machine.matches(&rule.node_selector)) => usize::MAX,
            disks => disks,
        };
        let cores = machine.suitable_reactors(disks);
        if cores > 1 && !states_cores(object) {
            changes.act(NodeAction::SetCores { node, version: object.resource_version(), cores });
        }
    }
}

fn is_new(object: &StorageNode, observed: &Observed, control: &ControlView) -> bool {
    let volumes = object.status.as_ref().and_then(|status| status.volumes);
    object.metadata.generation == Some(1)
        && object.creation_timestamp().is_some_and(|at| observed.now.duration_since(at.0) < NEW_FOR)
        && (volumes == Some(0) || !control.nodes.contains(&object.name_any()))
}

/// Returns true if the manifest had `spec.cores`, or may have had it.
///
/// The API server fills in 1. After a server-side apply that default has no field manager, and a client-side
/// apply keeps its manifest. After any other creation the default cannot be told from a stated 1.
#[must_use]
pub fn states_cores(object: &StorageNode) -> bool {
    let mut owned = object.managed_fields().iter().filter_map(|entry| entry.fields_v1.as_ref());
    let applied = object.annotations().get(LAST_APPLIED).and_then(|text| text.parse::<Value>().ok());
    object.spec.cores != CoreSet::default()
        || (owned.any(|fields| !fields.0["f:spec"]["f:cores"].is_null())
            && applied.is_none_or(|manifest| !manifest["spec"]["cores"].is_null()))
}
