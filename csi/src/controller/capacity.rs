//! `GetCapacity`: the room for new volumes of a class, estimated from the statuses of the `StorageNode`s.

use basalt_crds::StorageNode;
use basalt_crds::storage_node::{Pool, PoolState, PoolStatus};
use basalt_crds::volume::Topology;
use basalt_model::{Bytes, Claim, OverProvisioning, Room};
use kube::Api;
use kube::api::ListParams;
use tonic::Status;

use super::Call;
use super::parameters::Parameters;
use super::size::{MIB, bytes};
use crate::errors::apiserver;
use crate::{signed, v1};

pub(super) async fn get(
    call: Call,
    request: v1::GetCapacityRequest,
) -> Result<v1::GetCapacityResponse, Status> {
    let Parameters { thin, topology, .. } = Parameters::parse(&request.parameters)?;
    let nodes = Api::<StorageNode>::all(call.kube).list(&ListParams::default()).await.map_err(apiserver)?;
    let pools = nodes.iter().flat_map(|node| eligible_pools(node, &topology));
    let free: Vec<u64> =
        pools.map(|(pool, status)| free(pool, status, thin.unwrap_or(call.default_thin))).collect();
    Ok(v1::GetCapacityResponse {
        available_capacity: signed(free.iter().copied().fold(0, u64::saturating_add)),
        // A volume lies in one pool.
        maximum_volume_size: Some(signed(free.into_iter().max().unwrap_or(0))),
    })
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
        (takes_volumes && is_selected && status.state == PoolState::Online).then_some((pool, status))
    })
}

/// Returns the size of the largest volume that the pool would take.
fn free(pool: &Pool, status: &PoolStatus, thin: bool) -> u64 {
    let [capacity, used, guaranteed, provisioned] =
        [&status.capacity, &status.used, &status.committed, &status.provisioned]
            .map(|quantity| Bytes(bytes(quantity.as_ref())));
    // A status does not say how much of the guaranteed space is taken. Thick volumes take theirs at creation.
    let claim =
        Claim { guaranteed, promised: Bytes(provisioned.0.saturating_sub(guaranteed.0)), held: guaranteed };
    let over = pool.over_provisioning_percent.map(|percent| OverProvisioning(percent.unsigned_abs()));
    let room = Room::of(capacity, used, over.unwrap_or_default(), claim);
    let free = if thin { room.for_promise() } else { room.for_guarantee() };
    free.0 / MIB * MIB
}
