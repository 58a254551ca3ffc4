//! Nodes of a recovered state, and those that the recovery waits for.

use super::{Recovery, RecoveryError};
use crate::data::merge::Evidence;
use crate::ids::{DiskPath, InvalidName, NodeName, PoolName};
use crate::nodes::{AllocationUnit, CacheSpec, Node, NodeSpec, OverProvisioning, PoolSpec};
use basalt_desired::{Cores, DesiredNode, Inventory};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

impl Recovery<'_> {
    /// Adds every node that a person, a daemon or a desired state names. The operator takes them over, as
    /// they have no UID.
    pub(super) fn add_nodes(&mut self, all: &[Evidence<'_>]) -> Result<(), RecoveryError> {
        let Self { inventories, request, .. } = *self;
        let mut names: BTreeSet<NodeName> = request.nodes.keys().cloned().collect();
        names.extend(
            inventories.iter().filter(|(_, found)| found.orders.is_some()).map(|(name, _)| name.clone()),
        );
        names.extend(all.iter().flat_map(|evidence| evidence.places.keys()).cloned());
        if let Some(unknown) = request.without.difference(&names).next() {
            return Err(RecoveryError::UnknownNode(unknown.clone()));
        }
        for name in names {
            let inventory = inventories.get(&name);
            let orders = inventory.and_then(|inventory| inventory.orders.as_ref());
            let spec = spec_of(orders, request.nodes.get(&name).and_then(Option::as_ref))?;
            let mut node = Node::new(name.clone(), None, spec, self.state.revision);
            for pool in node.spec.pools.keys() {
                let found = inventory
                    .and_then(|inventory| Some(inventory.pools.get(pool.as_str())?.as_ref().ok()?.id));
                let ordered = || orders?.pools.iter().find(|ordered| ordered.name == pool.as_str())?.id;
                node.pool_ids.extend(found.or_else(ordered).map(|id| (pool.clone(), id)));
            }
            let lack = lack(inventory, &node.spec);
            self.unread.extend(lack.is_some().then(|| name.clone()));
            if !request.without.contains(&name) {
                self.plan.waiting.extend(lack.map(|lack| (name.clone(), lack)));
            } else if inventory.is_none() {
                node.abandoned = true;
                self.plan.abandoned.insert(name.clone());
            }
            self.state.nodes.insert(node);
        }
        Ok(())
    }
}

/// Reason why an inventory is not complete.
fn lack(inventory: Option<&Inventory>, spec: &NodeSpec) -> Option<String> {
    let Some(inventory) = inventory else { return Some("its daemon has not answered".to_owned()) };
    if spec.listeners.is_empty() {
        return Some("its daemon has lost its desired state, and no StorageNode names its disks".to_owned());
    }
    spec.pools.keys().find_map(|pool| match inventory.pools.get(pool.as_str()) {
        None => Some(format!("pool {pool} was not read yet")),
        Some(Err(why)) => Some(format!("pool {pool} cannot be read: {why}")),
        Some(Ok(_)) => None,
    })
}

/// Specification from the stored desired state: the object may ask for a change that was refused. The object
/// adds what no desired state has.
fn spec_of(orders: Option<&DesiredNode>, object: Option<&NodeSpec>) -> Result<NodeSpec, InvalidName> {
    let listener = orders.and_then(|orders| orders.listeners.first());
    let mut spec = object.cloned().unwrap_or_else(|| NodeSpec {
        address: listener.map_or(Ipv4Addr::UNSPECIFIED.into(), |listener| listener.advertise.ip()),
        listeners: Vec::new(),
        pools: BTreeMap::new(),
        cores: Cores::Count(1),
        unschedulable: false,
        unsafe_no_iommu: false,
    });
    let Some(orders) = orders else { return Ok(spec) };
    let asked = std::mem::take(&mut spec.pools);
    for pool in &orders.pools {
        let name = PoolName::new(&pool.name)?;
        let asked = asked.get(&name);
        let consents =
            asked.and_then(|asked| asked.cache.as_ref()).is_some_and(|it| it.allow_single_replicas);
        let ordered = PoolSpec {
            disks: pool.disks.iter().map(|disk| DiskPath::new(&disk.path)).collect::<Result<_, _>>()?,
            labels: asked.map(|asked| asked.labels.clone()).unwrap_or_default(),
            over_provisioning: asked.map_or_else(OverProvisioning::default, |asked| asked.over_provisioning),
            layout: pool.layout,
            driver: pool.driver,
            allocation_unit: AllocationUnit(pool.extent_bytes),
            cache: pool.cache.as_ref().map(|cache| CacheSpec::of(cache, consents)).transpose()?,
        };
        spec.pools.insert(name, ordered);
    }
    let cores = orders.cores.clone().unwrap_or(spec.cores);
    Ok(NodeSpec {
        listeners: orders.listeners.clone(),
        cores,
        unsafe_no_iommu: orders.unsafe_no_iommu,
        ..spec
    })
}
