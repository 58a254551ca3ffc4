//! Checks for nodes that are sized too small for their machines and pools.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_crds::storage_cluster::COMPONENT_LABEL;
use basalt_install::Machine;
use basalt_model::{Cores, DATA_PER_CHECKSUM_MEMORY};
use futures::{StreamExt as _, stream};
use kube::ResourceExt as _;

use super::facts::label;
use super::{Facts, Findings};
use crate::output::{bytes, counted};

/// Use of a pool below which its daemon is not asked for metrics.
const USED_MIN: u64 = 16 << 30;
/// Daemons that are asked at a time, and the time for all of them. Later ones are left out.
const PARALLEL: usize = 16;
const READ_MAX: Duration = Duration::from_secs(20);

/// Memory for the checksums of one pool, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChecksumMemory {
    used: u64,
    limit: u64,
}

/// Reads the checksum memory of each pool from the daemons that hold much data, by node and pool.
pub(super) async fn read(facts: &mut Facts) {
    let (Some(release), Some(control), Some(pods)) = (&facts.release, &facts.control, &facts.pods) else {
        return;
    };
    let daemons =
        pods.iter().filter(|pod| label(*pod, COMPONENT_LABEL) == Some("daemon")).filter_map(|pod| {
            let name = pod.spec.as_ref()?.node_name.as_ref()?;
            let node =
                control.nodes.iter().find(|node| node.name.as_str() == name && node.liveness.is_live())?;
            node.observed.pools.values().any(|pool| pool.used.0 >= USED_MIN).then_some((name, pod))
        });
    let daemons: Vec<_> = daemons.collect();
    let reads = stream::iter(&daemons)
        .map(async |(name, pod)| Some(((*name).clone(), parse(&release.metrics(pod).await.ok()?))))
        .buffer_unordered(PARALLEL);
    let read: Vec<_> = reads.take_until(tokio::time::sleep(READ_MAX)).collect().await;
    facts.checksum_memory = read.into_iter().flatten().collect();
    for (name, _) in daemons.iter().filter(|(name, _)| !facts.checksum_memory.contains_key(*name)) {
        let message = "its metrics were not read, so its memory for checksums is not checked";
        facts.gaps.warn(&format!("node {name}"), message, "check `kubectl port-forward` to its daemon's pod");
    }
}

/// Extracts the checksum memory of each pool from a daemon's metrics.
pub(super) fn parse(page: &str) -> BTreeMap<String, ChecksumMemory> {
    let mut pools = BTreeMap::<_, ChecksumMemory>::new();
    let samples = page.lines().filter_map(|line| {
        let (name, rest) = line.split_once("{pool=\"")?;
        let (pool, value) = rest.split_once("\"} ")?;
        Some((name, pool, value.parse().ok()?))
    });
    for (name, pool, value) in samples {
        let memory = pools.entry(pool.to_owned()).or_default();
        match name {
            "basalt_pool_checksum_memory_bytes" => memory.used = value,
            "basalt_pool_checksum_memory_limit_bytes" => memory.limit = value,
            _ => {}
        }
    }
    pools
}

/// Names the nodes that have less than half of the reactors that a new node would get.
pub(super) fn reactors(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let machines: BTreeMap<_, _> = facts.nodes.as_ref()?.iter().map(|node| (node.name_any(), node)).collect();
    for node in &facts.control.as_ref()?.nodes {
        let Some(machine) = machines.get(node.name.as_str()) else { continue };
        let disks = node.spec.pools.values().map(|pool| pool.disks.len()).sum();
        let suitable = Machine::from(*machine).suitable_reactors(disks) as usize;
        let reactors = match &node.spec.cores {
            Cores::Count(count) => *count as usize,
            Cores::List(list) => list.len(),
        };
        if 2 * reactors < suitable {
            findings.warn(
                &format!("node {}", node.name),
                &format!("it has only {} for {}", counted(reactors, "reactor"), counted(disks, "disk")),
                &format!("set spec.cores of its StorageNode to {suitable}; see docs/guide/production.md"),
            );
        }
    }
    Some(())
}

/// Names the pools that have filled their memory for checksums, and would need more than twice as much.
pub(super) fn checksum_memory(facts: &Facts, findings: &mut Findings) -> Option<()> {
    for node in &facts.control.as_ref()?.nodes {
        let Some(pools) = facts.checksum_memory.get(node.name.as_str()) else { continue };
        for (name, pool) in &node.observed.pools {
            let ChecksumMemory { used, limit } = pools.get(name.as_str()).copied().unwrap_or_default();
            let needed = pool.used.0 / DATA_PER_CHECKSUM_MEMORY;
            if limit > 0 && used >= limit / 4 * 3 && needed / 2 > limit {
                findings.warn(
                    &format!("node {}", node.name),
                    &format!("pool {name} has only {} for checksums, which slows random I/O", bytes(limit)),
                    &format!(
                        "raise the value daemon.checksumMemory, up to {}Mi; a restart of the daemon may do if \
                         disks were added since its start; see docs/guide/production.md",
                        needed.div_ceil(1 << 20)
                    ),
                );
            }
        }
    }
    Some(())
}
