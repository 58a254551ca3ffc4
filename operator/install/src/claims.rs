//! The rule that makes pools of blank disks (docs/internals/machines.md).
//!
//! A daemon reports the disks that are vacant as far as its machine can tell. This module adds what only
//! Kubernetes knows: which of them may belong to a PersistentVolume. In doubt it claims nothing on the node.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::nodes::DiskRule;
use basalt_crds::storage_node::{POOLS_MAX, PoolState};
use basalt_crds::{Size, StorageNode};
use glob::Pattern;
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;
use serde_json::json;

use crate::nodes::Changes;
use crate::workloads::WORKLOAD;
use crate::{ControlView, Holder, LocalVolume, Machine, NodeAction, Observed};

/// Time for which a disk must be a candidate. It is longer than the daemon's interval between scans, so the
/// disk was scanned after another driver's volume had left the node.
const SETTLE: SignedDuration = SignedDuration::from_secs(90);
/// Most pools in a StorageNode of release 0.3.0, and the feature level that rules a return to it out.
const POOLS_MAX_OF_0_3: usize = 8;
const MORE_POOLS_LEVEL: u32 = 21;
const SIZE_MIN_DEFAULT: u64 = 1 << 30;

/// Disk that its daemon has found blank, local and unused.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Persistent path.
    pub path: String,
    /// Name of the pool that would be made of it.
    pub pool: String,
    /// Size in bytes.
    pub size: u64,
    /// Model; empty if the disk states none.
    pub model: String,
    /// Device node and all links to it.
    pub paths: BTreeSet<String>,
}

/// Parsed [`DiskRule`].
struct Selector {
    models: Vec<Pattern>,
    paths: Vec<Pattern>,
    sizes: std::ops::RangeInclusive<u64>,
}

impl Selector {
    fn of(rule: &DiskRule) -> Result<Self, String> {
        let patterns = |texts: &[String]| -> Result<Vec<_>, String> {
            texts
                .iter()
                .map(|text| {
                    Pattern::new(text).map_err(|error| format!("{text:?} is no pattern: {}", error.msg))
                })
                .collect()
        };
        let bytes = |size: &Option<String>, absent| {
            size.clone()
                .map_or(Ok(absent), |text| Size::Text(text).bytes())
                .map_err(|error| error.to_string())
        };
        let sizes = bytes(&rule.min_size, SIZE_MIN_DEFAULT)?..=bytes(&rule.max_size, u64::MAX)?;
        if sizes.is_empty() {
            return Err("maxSize is below minSize, which is 1Gi by default".to_owned());
        }
        Ok(Self { models: patterns(&rule.models)?, paths: patterns(&rule.paths)?, sizes })
    }

    fn selects(&self, disk: &Candidate) -> bool {
        let matches = |patterns: &[Pattern], text: &str| {
            patterns.is_empty() || patterns.iter().any(|one| one.matches(text))
        };
        self.sizes.contains(&disk.size)
            && matches(&self.models, &disk.model)
            && disk.paths.iter().any(|path| matches(&self.paths, path))
    }
}

/// Takes back the claims that a daemon has refused, also while the rule is off. The daemon would otherwise
/// format the disk as soon as its user closes it. A pool to which a person has added disks stays.
pub(crate) fn withdraw(observed: &Observed, control: &ControlView, changes: &mut Changes) {
    for object in &observed.storage_nodes {
        let node = object.name_any();
        let Some(refused) = control.machines.refused_claims.get(&node) else { continue };
        let mut pools = object.spec.pools.iter().enumerate();
        if let Some((index, pool)) =
            pools.find(|(_, pool)| refused.contains(&pool.name) && pool.disks.len() == 1)
        {
            let (version, pool) = (object.resource_version(), pool.name.clone());
            changes.act(NodeAction::WithdrawClaim { node, version, pool, index });
        }
    }
}

/// Creates the StorageNodes that the rule needs, and claims at most one disk on each.
pub(crate) fn plan(observed: &Observed, control: &ControlView, changes: &mut Changes) {
    let spec = &observed.cluster.spec;
    let Some(rule) = spec.nodes.claim_disks.as_ref().filter(|rule| rule.enabled) else { return };
    let selector = match Selector::of(rule) {
        Ok(selector) => selector,
        Err(why) => return drop(changes.notes.insert("spec.nodes.claimDisks".to_owned(), why)),
    };
    let objects: BTreeMap<_, _> =
        observed.storage_nodes.iter().map(|object| (object.name_any(), object)).collect();
    let is_chosen = |machine: &Machine| {
        machine.is_labelled_for_storage()
            && machine.ready
            && machine.matches(&rule.node_selector)
            && machine.matches(&spec.pods.daemon.node_selector)
    };
    for (node, machine) in observed.machines.iter().filter(|(_, machine)| is_chosen(machine)) {
        let outcome = match objects.get(node) {
            // The control plane knows a node whose object was lost with Kubernetes. That one is restored by a
            // person, with its pools.
            None if control.nodes.contains(node) => Ok(()),
            None if node.len() > 63 => Err("a StorageNode's name has at most 63 characters".to_owned()),
            None => {
                changes.act(NodeAction::Create(node.clone()));
                Ok(())
            }
            Some(object) => {
                let offered = control.machines.disks.get(node).into_iter().flatten();
                let is_named = |disk: &Candidate| {
                    object.spec.pools.iter().any(|pool| {
                        pool.name == disk.pool || pool.all_disks().any(|path| disk.paths.contains(path))
                    })
                };
                let disks: Vec<_> =
                    offered.filter(|disk| selector.selects(disk) && !is_named(disk)).collect();
                claim(observed, control, rule, (object, machine), &disks, changes)
            }
        };
        changes
            .notes
            .extend(outcome.err().map(|why| (format!("disks/{node}"), format!("none is claimed: {why}"))));
    }
}

/// Claims the first of `disks` that has settled. Fails with the reason why none may be claimed.
fn claim(
    observed: &Observed,
    control: &ControlView,
    rule: &DiskRule,
    (object, machine): (&StorageNode, &Machine),
    disks: &[&Candidate],
    changes: &mut Changes,
) -> Result<(), String> {
    let node = object.name_any();
    let is_closed = object.spec.unschedulable || object.metadata.deletion_timestamp.is_some();
    if disks.is_empty() || is_closed || !sees_all_processes(observed, &node) {
        return Ok(());
    }
    check_attachments(machine)?;
    let mut settled = disks.to_vec();
    settled.retain(|disk| changes.held(format!("vacant/{node}/{}", disk.path), observed) >= SETTLE);
    spare_volumes(&node, machine, &observed.memory.local_volumes, &mut settled)?;
    let Some(disk) = settled.first() else { return Ok(()) };
    let count = object.spec.pools.len();
    if count >= POOLS_MAX {
        return Err(format!("it has {POOLS_MAX} pools already; add the other disks to them in spec.pools"));
    }
    if count >= POOLS_MAX_OF_0_3 && control.level < MORE_POOLS_LEVEL {
        return Err(format!("it has {count} pools, and gets more at feature level {MORE_POOLS_LEVEL}"));
    }
    // A pool that is not in service may wait for this very disk, under a name that is no path.
    let reported = object.status.iter().flat_map(|status| &status.pools);
    let online: BTreeSet<_> =
        reported.filter(|pool| pool.state == PoolState::Online).map(|pool| &pool.name).collect();
    if let Some(pool) = object.spec.pools.iter().find(|pool| !online.contains(&pool.name)) {
        return Err(format!("pool {} is not online", pool.name));
    }
    let mut pool = json!({"name": disk.pool, "disks": [disk.path]});
    if !rule.pool_labels.is_empty() {
        pool["labels"] = json!(rule.pool_labels);
    }
    changes.act(NodeAction::ClaimDisk { node, version: object.resource_version(), pool });
    Ok(())
}

/// Returns the disks that a rule selects, for a person who asks for them once. In Kubernetes, `place` has the
/// node's name, its machine and the cluster's volumes.
///
/// # Errors
///
/// The reason why none may be taken: the rule is invalid, or a PersistentVolume may be one of them.
pub fn select_disks<'a>(
    rule: &DiskRule,
    offered: &'a [Candidate],
    place: Option<(&str, &Machine, &[LocalVolume])>,
) -> Result<Vec<&'a Candidate>, String> {
    let selector = Selector::of(rule)?;
    let mut disks = Vec::from_iter(offered.iter().filter(|disk| selector.selects(disk)));
    if let Some((node, machine, volumes)) = place.filter(|_| !disks.is_empty()) {
        check_attachments(machine)?;
        spare_volumes(node, machine, volumes, &mut disks)?;
    }
    Ok(disks)
}

fn check_attachments(machine: &Machine) -> Result<(), String> {
    let Some(volume) = &machine.foreign_volume else { return Ok(()) };
    Err(format!(
        "volume {volume} of another driver is attached, and may be one of them; name the disks in spec.pools"
    ))
}

/// Takes the disks of PersistentVolumes out of `disks`. Fails if the disk of one is not known.
fn spare_volumes(
    node: &str,
    machine: &Machine,
    volumes: &[LocalVolume],
    disks: &mut Vec<&Candidate>,
) -> Result<(), String> {
    for volume in volumes.iter().filter(|volume| volume.may_be_on(node, machine)) {
        if !volume.is_comparable() {
            let name = &volume.name;
            return Err(format!(
                "PersistentVolume {name} may stand for one of them; name the disks in spec.pools"
            ));
        }
        disks.retain(|disk| volume.path.as_ref().is_none_or(|path| !disk.paths.contains(path)));
    }
    Ok(())
}

/// Returns true if the node's daemon was restarted for the rule. Before that it cannot see which disks other
/// processes have open.
fn sees_all_processes(observed: &Observed, node: &str) -> bool {
    let name = Holder::Daemon(node.to_owned()).name();
    let own = observed.pods.iter().filter(|pod| pod.labels().get(WORKLOAD) == Some(&name));
    own.map(|pod| pod.spec.as_ref().and_then(|spec| spec.host_pid) == Some(true)).min().unwrap_or(false)
}
