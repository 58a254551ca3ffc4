//! `GetCapacity`: the free space for new volumes of a class, estimated from the statuses of the
//! `StorageNode`s.
//!
//! Kubernetes does not schedule a pod while the estimate is too small, whereas `CreateVolume` checks again.
//! So the estimate errs on the high side.

use std::sync::Arc;
use std::time::{Duration, Instant};

use basalt_crds::StorageNode;
use basalt_crds::cache::Cache;
use basalt_crds::storage_node::{Pool, PoolState, PoolStatus};
use basalt_crds::volume::Topology;
use basalt_model::{
    Bytes, CommittedSpace, DiskHealth, DiskObserved, OverProvisioning, PoolHealth, PoolObserved, Room,
    VolumeSpec,
};
use kube::Api;
use kube::api::ListParams;
use tokio::sync::Mutex;
use tonic::Status;

use super::parameters::Parameters;
use super::size::{MIB, bytes};
use super::{Call, Defaults};
use crate::errors::apiserver;
use crate::{TOPOLOGY_KEY, signed, v1};

/// Time for which a list of the nodes answers further calls. It is short, because the provisioner keeps each
/// answer for a minute.
const LIST_AGE_MAX: Duration = Duration::from_secs(2);

/// All StorageNodes, each with its zone in its specification.
type Nodes = Arc<[StorageNode]>;

/// Cache of the StorageNodes. The provisioner asks for each node and class, and those calls share a list.
#[derive(Default)]
pub(super) struct NodeCache {
    /// The last list, and the time at which it arrived.
    last: Mutex<Option<(Instant, Nodes)>>,
}

impl NodeCache {
    /// Returns the nodes for a call that came at `asked`. Calls that come during a list wait for that list.
    async fn get(&self, kube: kube::Client, asked: Instant) -> Result<Nodes, Status> {
        let mut last = self.last.lock().await;
        if let Some((listed, nodes)) = &*last
            && asked < *listed + LIST_AGE_MAX
        {
            return Ok(Arc::clone(nodes));
        }
        // The apiserver answers from its own cache.
        let cached = ListParams::default().match_any();
        let mut nodes = Api::<StorageNode>::all(kube).list(&cached).await.map_err(apiserver)?.items;
        nodes.iter_mut().for_each(|node| node.spec = node.zoned_spec());
        let nodes: Nodes = nodes.into();
        *last = Some((Instant::now(), Arc::clone(&nodes)));
        Ok(nodes)
    }
}

pub(super) async fn get(
    call: Call,
    cache: &NodeCache,
    request: v1::GetCapacityRequest,
) -> Result<v1::GetCapacityResponse, Status> {
    // Only `CreateVolume` can tell the claim's owner what is wrong with its class.
    let Ok(parameters) = Parameters::parse(&request.parameters) else {
        return Ok(v1::GetCapacityResponse { available_capacity: i64::MAX, maximum_volume_size: None });
    };
    let nodes = cache.get(call.kube, Instant::now()).await?;
    let pod_node = request.accessible_topology.as_ref().and_then(|place| place.segments.get(TOPOLOGY_KEY));
    let (total, largest) = estimate(&nodes, &parameters, call.defaults, pod_node);
    Ok(v1::GetCapacityResponse {
        available_capacity: signed(total),
        maximum_volume_size: Some(signed(largest)),
    })
}

/// Returns a class's room for all volumes and for the largest one, as a pod on `pod_node` has it.
fn estimate(
    nodes: &[StorageNode],
    parameters: &Parameters,
    defaults: Defaults,
    pod_node: Option<&String>,
) -> (u64, u64) {
    let thin = parameters.thin.unwrap_or(defaults.thin);
    let replicas = parameters.replicas_or(defaults.replicas).unwrap_or(VolumeSpec::REPLICAS_DEFAULT);
    let topology = parameters.spec.topology.clone().unwrap_or_default();
    let pools = |node| {
        eligible_pools(node, &topology)
            .filter(|(pool, _)| replicas > 1 || !pool.cache.as_ref().is_some_and(Cache::bars_single_replicas))
            .map(|(pool, status)| free(pool, status, thin, parameters.spec.checksums.unwrap_or(true)))
            .collect()
    };
    let all: Vec<Vec<u64>> = nodes.iter().map(pools).collect();
    // A volume starts with fewer replicas while nodes are away. `CreateVolume` reports if too many are.
    let eligible = all.iter().filter(|pools| !pools.is_empty()).take(replicas.into()).count();
    let (total, largest) = room(&all, u8::try_from(eligible).unwrap_or(replicas).max(1));
    let Some(pinned) = pod_node.filter(|_| parameters.strict_locality) else { return (total, largest) };
    let own = nodes.iter().filter(|node| node.metadata.name.as_ref() == Some(pinned));
    let own = room(&Vec::from_iter(own.map(pools)), 1);
    (total.min(own.0), largest.min(own.1))
}

/// Returns the room for all volumes and for the largest one, from the free bytes of each node's pools. Each
/// replica lies in one pool, on a node of its own.
fn room(nodes: &[Vec<u64>], replicas: u8) -> (u64, u64) {
    let descending = |combine: fn(u64, u64) -> u64| {
        let mut sizes: Vec<_> = nodes.iter().map(|pools| pools.iter().copied().fold(0, combine)).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        sizes.into_iter()
    };
    // The `large` largest nodes take at most one replica each; the others share the rest.
    let bounds = (0..replicas).map(|large| {
        let rest = descending(u64::saturating_add).skip(large.into());
        rest.fold(0, u64::saturating_add) / u64::from(replicas - large)
    });
    (bounds.min().unwrap_or(0), descending(u64::max).nth(replicas.saturating_sub(1).into()).unwrap_or(0))
}

fn eligible_pools<'a>(
    node: &'a StorageNode,
    topology: &'a Topology,
) -> impl Iterator<Item = (&'a Pool, &'a PoolStatus)> {
    let takes_volumes = !node.spec.unschedulable
        && node.metadata.deletion_timestamp.is_none()
        && (topology.node.is_none() || topology.node == node.metadata.name);
    node.spec.pools.iter().filter_map(move |pool| {
        let status = node.status.as_ref()?.pools.iter().find(|status| status.name == pool.name)?;
        let is_selected = topology.pool.as_ref().is_none_or(|name| *name == pool.name)
            && topology.pool_labels.iter().all(|(key, value)| pool.labels.get(key) == Some(value));
        (takes_volumes && is_selected && matches!(status.state, PoolState::Online | PoolState::Degraded))
            .then_some((pool, status))
    })
}

/// Returns the size of the largest volume that the pool would take.
fn free(pool: &Pool, status: &PoolStatus, thin: bool, checksums: bool) -> u64 {
    let [capacity, used, guaranteed, provisioned] =
        [&status.capacity, &status.used, &status.committed, &status.provisioned]
            .map(|quantity| Bytes(bytes(quantity.as_ref())));
    // A status does not say how much of the guaranteed space is taken. Thick volumes take theirs at creation.
    let claim = CommittedSpace {
        guaranteed,
        promised: Bytes(provisioned.0.saturating_sub(guaranteed.0)),
        held: guaranteed,
        checksummed: checksums.into(),
        ..CommittedSpace::default()
    };
    let over = pool.over_provisioning_percent.map(|percent| OverProvisioning(percent.unsigned_abs()));
    // The size of the checksum table follows from the allocation unit and the number of disks.
    let disk = DiskObserved { health: DiskHealth::Online, capacity: Bytes(0), problem: None, nvme: None };
    let observed = PoolObserved {
        id: None,
        health: PoolHealth::Online,
        capacity,
        used,
        reclaimable: Bytes(0),
        allocation_unit: Bytes(pool.allocation_unit.bytes()),
        disks: pool.disks.iter().filter_map(|name| Some((name.parse().ok()?, disk.clone()))).collect(),
        problem: None,
        block_size: None,
        cache: None,
        foreign_id: None,
    };
    let room = Room::new(&observed, over.unwrap_or_default(), claim);
    let free = if thin { room.for_promise() } else { room.for_guarantee() };
    free.0 / MIB * MIB
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kube::client::Body;
    use serde_json::{from_value, json};

    use super::*;
    use crate::controller::Service;
    use crate::v1::controller_server::Controller as _;

    #[tokio::test]
    async fn calls_share_one_list_until_it_is_old() {
        let lists = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&lists);
        let server = tower::service_fn(move |_: http::Request<Body>| {
            counter.fetch_add(1, Ordering::Relaxed);
            let list = json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": []});
            async move { Ok::<_, Infallible>(http::Response::new(Body::from(list.to_string().into_bytes()))) }
        });
        let kube = kube::Client::new(server, "default");
        let service = Service::new(kube.clone(), Defaults { thin: false, replicas: None });

        let calls =
            (0..20).map(|_| service.get_capacity(tonic::Request::new(v1::GetCapacityRequest::default())));
        for answer in futures::future::join_all(calls).await {
            assert_eq!(answer.unwrap().into_inner().available_capacity, 0);
        }
        assert_eq!(lists.load(Ordering::Relaxed), 1);

        service.nodes.get(kube, Instant::now() + LIST_AGE_MAX).await.unwrap();
        assert_eq!(lists.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn the_largest_thick_volume_leaves_room_for_its_checksums() {
        let pool = from_value(json!({"name": "p", "disks": ["/a"]})).unwrap();
        let status = from_value(json!({"name": "p", "state": "Online", "capacity": "1Gi"})).unwrap();
        assert_eq!([false, true].map(|checksums| free(&pool, &status, false, checksums) / MIB), [1024, 1022]);
    }

    #[test]
    fn a_node_that_is_down_holds_no_pod_back_unless_the_volume_would_be_pinned_to_it() {
        let nodes = [("a", "Online", "1Gi"), ("b", "Online", "2Gi"), ("c", "Unknown", "3Gi")];
        let nodes = nodes.map(|(name, state, capacity)| {
            let (pool, status) = (
                json!({"name": "p", "disks": ["/a"]}),
                json!({"name": "p", "state": state, "capacity": capacity}),
            );
            let node =
                json!({"metadata": {"name": name}, "spec": {"pools": [pool]}, "status": {"pools": [status]}});
            from_value::<StorageNode>(node).unwrap()
        });
        let largest_mib = |replicas: &str, is_strict: &str, node: &str| {
            let class = json!({"replicas": replicas, "strictLocality": is_strict, "checksums": "false"});
            let class = Parameters::parse(&from_value(class).unwrap()).unwrap();
            estimate(&nodes, &class, Defaults { thin: false, replicas: None }, Some(&node.to_owned())).1 / MIB
        };
        assert_eq!(largest_mib("3", "false", "c"), 1024);
        assert_eq!(["a", "b", "c", "worker"].map(|node| largest_mib("1", "true", node)), [1024, 2048, 0, 0]);
    }

    #[test]
    fn one_large_node_makes_no_room_for_replicas() {
        let nodes = [vec![100], vec![6, 4], vec![8]];
        assert_eq!([1, 2, 3].map(|replicas| room(&nodes, replicas)), [(118, 100), (18, 8), (8, 6)]);
        assert_eq!(room(&nodes[..2], 3), (0, 0));
    }
}
