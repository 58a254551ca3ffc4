//! Inventory of this node, for a control plane that is recovered from the disks (docs/operate/recovery.md).
//! Taking it writes nothing.

use basalt_desired::{
    DesiredNode, FoundCopy, FoundKind, FoundPool, FoundReplica, Inventory, NodeReport, PoolDisks,
};
use basalt_lvol::id::SetVersion;
use basalt_lvol::{InspectedVolume, PoolDisk, inspect};
use basalt_reactor::Handle;

use crate::pools::Pools;

/// Lists the pools of the desired state, or, if there is none, those on the `named` disks.
pub(crate) async fn take(
    handle: &Handle,
    pools: &Pools,
    desired: Option<DesiredNode>,
    report: &NodeReport,
    named: PoolDisks,
) -> Inventory {
    let mut inventory = Inventory { orders: desired, ..Inventory::default() };
    for pool in inventory.orders.iter().flat_map(|desired| &desired.pools) {
        inventory.pools.insert(pool.name.clone(), open_pool(pools, report, &pool.name));
    }
    if inventory.orders.is_none() {
        for (name, paths) in named {
            inventory.pools.insert(name, closed_pool(handle, pools, paths).await);
        }
    }
    inventory
}

fn open_pool(pools: &Pools, report: &NodeReport, name: &str) -> Result<FoundPool, String> {
    let pool = pools.get(name).ok_or_else(|| {
        let problem =
            report.pools.iter().find(|pool| pool.name == name).and_then(|pool| pool.problem.clone());
        problem.map_or_else(|| "it is not open yet".to_owned(), |problem| problem.message)
    })?;
    let copies = pool.inspect_volumes().into_iter().filter_map(copy).collect();
    Ok(FoundPool { cluster: pool.cluster(), id: pool.id(), revision: pool.revision(), copies })
}

async fn closed_pool(handle: &Handle, pools: &Pools, paths: Vec<String>) -> Result<FoundPool, String> {
    let mut disks = Vec::new();
    for name in paths {
        let device = pools.disks().open(&name).await.map_err(|error| format!("{name}: {error}"))?;
        disks.push(PoolDisk { name, device });
    }
    let found = inspect(handle, disks).await.map_err(|error| error.to_string())?;
    let copies = found.volumes.into_iter().filter_map(copy).collect();
    Ok(FoundPool { cluster: found.cluster, id: found.pool, revision: found.revision, copies })
}

fn copy(InspectedVolume { id, generation, detail, .. }: InspectedVolume) -> Option<FoundCopy> {
    let detail = detail.filter(|detail| !detail.hidden)?;
    let kind = match (detail.kind, detail.origin) {
        ("thick", _) => FoundKind::Thick,
        ("thin", _) => FoundKind::Thin,
        (_, Some(origin)) if origin != basalt_replica::partial_id(id) => FoundKind::SnapshotOf(origin),
        _ => FoundKind::CopiedSnapshot,
    };
    let replica = detail.replica.map(|replica| FoundReplica {
        id: replica.id,
        block_size: replica.block_bytes,
        damaged: replica.damaged,
        version: SetVersion(detail.set_version),
        members: replica.members,
    });
    let (name, epoch, size, deleted) = (detail.name, detail.epoch, detail.size, detail.deleted.is_some());
    Some(FoundCopy {
        id,
        name,
        generation,
        epoch,
        size,
        kind,
        deleted,
        replica,
        key: detail.key,
        checksums: detail.checksums,
    })
}
