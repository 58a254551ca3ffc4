//! Scenarios, and the choice of one for each seed.

use crate::run::{Scenario, Seed};
use crate::{attach, backup, cache, cluster, control, data, iscsi, limits, nvme, rdma, replication, vhost};

/// Control plane: members, clients, and stand-ins for daemons.
const CONTROL: Scenario = Scenario { name: "control", run: control::run };

/// Data plane: agents, pools, targets and hosts; a script stands for the control plane.
const DATA: Scenario = Scenario { name: "data", run: data::run };

/// Control plane and data plane together.
const CLUSTER: Scenario = Scenario { name: "cluster", run: cluster::run };

/// Attachments of one volume. Runs only when it is named.
const ATTACH: Scenario = Scenario { name: "attach", run: attach::run };

/// Backups in an object store. Runs only when it is named.
pub const BACKUP: Scenario = Scenario { name: "backup", run: |seed| Ok(backup::run(seed)) };

/// A cache alone. Runs only when it is named.
const CACHE: Scenario = Scenario { name: "cache", run: cache::run };

/// The data plane with caches. Runs only when it is named.
const CACHED_POOLS: Scenario = Scenario { name: "cached-pools", run: data::run_cached };

/// Imports and reads of snapshots on one node. Runs only when it is named.
const IMPORTS: Scenario = Scenario { name: "imports", run: data::imports::run };

/// Initiators of an iSCSI target. Runs only when it is named.
const ISCSI: Scenario = Scenario { name: "iscsi", run: iscsi::run };

/// The NVMe driver on a simulated controller. Runs only when it is named.
const NVME: Scenario = Scenario { name: "nvme", run: nvme::run };

/// Replicated volumes in a whole cluster. Runs only when it is named.
pub const REPLICATION: Scenario = Scenario { name: "replication", run: replication::run };

/// Wrong data on the disks of that cluster. Runs only when it is named.
pub const ROT: Scenario = Scenario { name: "rot", run: replication::rot::run };

/// Features and faults of that cluster together. Runs only when it is named.
pub const EVERYTHING: Scenario = Scenario { name: "everything", run: replication::everything::run };

/// Many volumes on nodes that are starved of CPU. Runs only when it is named.
const OVERLOAD: Scenario = Scenario { name: "overload", run: replication::overload::run };

/// NVMe over RDMA on the fake provider. Runs only when it is named.
const RDMA: Scenario = Scenario { name: "rdma", run: rdma::run };

/// A guest on a vhost-user-blk socket. Runs only when it is named.
const VHOST: Scenario = Scenario { name: "vhost", run: |seed| Ok(vhost::run(seed)) };
/// The same guest on a vhost-user-scsi socket.
const VHOST_SCSI: Scenario = Scenario { name: "vhost-scsi", run: |seed| Ok(vhost::run_scsi(seed)) };

/// I/O limits over NVMe/TCP. Runs only when it is named.
pub const LIMITS: Scenario = Scenario { name: "limits", run: |seed| Ok(limits::run(seed)) };

/// All scenarios.
pub const ALL: &[Scenario] = &[
    CONTROL,
    DATA,
    CLUSTER,
    ATTACH,
    BACKUP,
    CACHE,
    CACHED_POOLS,
    IMPORTS,
    ISCSI,
    NVME,
    RDMA,
    REPLICATION,
    ROT,
    EVERYTHING,
    OVERLOAD,
    VHOST,
    VHOST_SCSI,
    Scenario { name: "vhost-migration", run: |seed| Ok(vhost::run_migration(seed)) },
    LIMITS,
    Scenario { name: "limited-iscsi", run: iscsi::run_limited },
    Scenario { name: "limited-rdma", run: rdma::run_limited },
    Scenario { name: "limited-vhost", run: vhost::run_limited },
    Scenario { name: "limited-vhost-scsi", run: vhost::run_limited_scsi },
];

/// Scenarios in rotation, indexed by the seed modulo their number.
const TURNS: &[Scenario] = &[CONTROL, DATA, CONTROL, DATA, CLUSTER];

/// Scenario of a seed, unless another one is asked for.
pub fn of(seed: Seed) -> Scenario {
    let count = TURNS.len() as u64;
    TURNS[usize::try_from(seed.0 % count).unwrap_or(0)]
}

/// Scenario with this name. The name of a retired scenario gives the one that covers it.
pub fn named(name: &str) -> Option<Scenario> {
    let name = if name == "limited-replication" { EVERYTHING.name } else { name };
    ALL.iter().copied().find(|scenario| scenario.name == name)
}

/// Scenarios that can show a planted bug of a crate's folder, the most fitting first.
pub fn exercising(bug: &str, folder: &str) -> Vec<Scenario> {
    if bug.starts_with("mixed-") {
        vec![EVERYTHING]
    } else if replication::rot::owns(bug) {
        vec![ROT]
    } else if replication::owns(bug) {
        vec![REPLICATION]
    } else if limits::owns(bug) {
        vec![LIMITS]
    } else if bug.starts_with("attachment") {
        vec![ATTACH]
    } else if bug.starts_with("import-") {
        vec![IMPORTS]
    } else if backup::owns(bug) {
        vec![BACKUP]
    } else if folder == cache::FOLDER {
        vec![CACHE]
    } else if folder == iscsi::FOLDER {
        vec![ISCSI]
    } else if folder.starts_with("controlplane") {
        vec![CONTROL]
    } else if bug.starts_with("reservation") {
        // Only the hosts of a whole cluster reserve volumes.
        vec![CLUSTER]
    } else {
        vec![DATA, CLUSTER]
    }
}
