//! `disk add`, and the names of pools that nobody has named.

use anyhow::{anyhow, bail, ensure};
use basalt_crds::ZONE_LABEL;
use basalt_crds::nodes::DiskRule;
use basalt_install::{Candidate, LocalVolume, Machine, digest, select_disks};
use basalt_model::{Node, NodeName, NodeSpec, claimed_pool_name};
use k8s_openapi::api::core::v1 as core;
use kube::api::Api;
use serde_json::{Value, json};

use super::edit::{Editor, PoolChange};
use super::has_disk;
use crate::manage::Options;
use crate::manage::flags::list;
use crate::manage::manifest::present;

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The node
    pub(super) node: NodeName,
    /// The disks, by names that survive a reboot
    #[arg(required_unless_present = "blank", conflicts_with_all = ["blank", "Selector"])]
    disks: Vec<String>,
    /// Put the disks into this pool, which may be a new one
    #[arg(long, conflicts_with = "blank")]
    pool: Option<String>,
    /// Take every blank, local and unused disk that the node has found; --dry-run shows them
    #[arg(long)]
    blank: bool,
    #[command(flatten)]
    selector: Selector,
    /// Failure domain of new pools [default: that of the node's first pool]
    #[arg(long)]
    zone: Option<String>,
    #[command(flatten)]
    pub(super) options: Options,
}

// Conditions of `--blank`, as in the rule `nodes.claimDisks`.
#[derive(Debug, clap::Args)]
struct Selector {
    /// With --blank: only disks whose model matches one of these shell patterns
    #[arg(long, value_name = "PATTERN")]
    model: Vec<String>,
    /// With --blank: only disks with a path that matches one of these shell patterns
    #[arg(long, value_name = "PATTERN")]
    path: Vec<String>,
    /// With --blank: the smallest size [default: 1Gi]
    #[arg(long, value_name = "SIZE")]
    min_size: Option<String>,
    /// With --blank: the largest size
    #[arg(long, value_name = "SIZE")]
    max_size: Option<String>,
}

pub(super) async fn add(editor: &Editor<'_>, asked: Arguments) -> anyhow::Result<Vec<PoolChange>> {
    let Arguments { disks, pool, blank, selector, zone, .. } = asked;
    let found = if blank { vacant(editor, selector).await? } else { Vec::new() };
    let edit = move |pools: &mut Vec<Value>| {
        let present = pools.len();
        add_disks(pools, pool.as_deref(), &disks);
        for disk in &found {
            add_disks(pools, Some(&disk.pool), std::slice::from_ref(&disk.path));
        }
        if let Some(zone) = &zone {
            pools[present..].iter_mut().for_each(|pool| pool["labels"] = json!({ ZONE_LABEL: zone }));
        }
        ensure!(
            pools.len() <= NodeSpec::POOLS_MAX,
            "it would have {} pools, and takes {}: put several disks into one with --pool",
            pools.len(),
            NodeSpec::POOLS_MAX
        );
        Ok(())
    };
    editor.edit(edit).await
}

/// Adds disks to the pool of this name. Without a name, each disk that no pool has becomes a pool: `default`
/// as a node's first one, and then `disk-2`, `disk-3` and so on. Ansible gives the same names.
pub(in crate::manage) fn add_disks(pools: &mut Vec<Value>, name: Option<&str>, disks: &[String]) {
    for disk in disks {
        let is_meant = |pool: &&Value| name.is_none_or(|name| pool["name"] == name);
        if pools.iter().filter(is_meant).any(|pool| has_disk(pool, disk)) {
            continue;
        }
        let name = name.map_or_else(|| free_name(pools), str::to_owned);
        if let Some(pool) = pools.iter_mut().find(|pool| pool["name"] == name) {
            pool["disks"] = list(&pool["disks"]).into_iter().chain([json!(disk)]).collect();
            continue;
        }
        // A new pool is in the zone of the node's first one.
        let labels = present(json!({ ZONE_LABEL: pools.first().map(|first| &first["labels"][ZONE_LABEL]) }));
        pools.push(json!({ "name": name, "labels": labels, "disks": [disk] }));
    }
}

fn free_name(pools: &[Value]) -> String {
    let mut names = (2..pools.len() + 3).map(|number| format!("disk-{number}"));
    let free = names.find(|name| pools.iter().all(|pool| pool["name"] != *name));
    free.filter(|_| !pools.is_empty()).unwrap_or_else(|| "default".to_owned())
}

/// Returns the disks that `--blank` takes. Their pools are named as those of the operator's rule are, so the
/// daemon checks once more that nothing uses a disk before it writes.
async fn vacant(editor: &Editor<'_>, selector: Selector) -> anyhow::Result<Vec<Candidate>> {
    let Selector { model: models, path: paths, min_size, max_size } = selector;
    let rule = DiskRule { models, paths, min_size, max_size, ..DiskRule::default() };
    let (name, offered) = (editor.node.name.as_str(), offered(&editor.node)?);
    let mut known = None;
    if let Some(kubernetes) = &editor.kubernetes {
        let machines = Api::<core::Node>::all(kubernetes.client.clone());
        let machine = Machine::from(&kubernetes.ask("read its Node", machines.get(name)).await?);
        let volumes =
            kubernetes.list(&Api::<core::PersistentVolume>::all(kubernetes.client.clone()), "").await?;
        known = Some((machine, Vec::from_iter(volumes.iter().filter_map(LocalVolume::of))));
    }
    let place = known.as_ref().map(|(machine, volumes)| (name, machine, volumes.as_slice()));
    let selected =
        select_disks(&rule, &offered, place).map_err(|why| anyhow!("no blank disk is taken: {why}"))?;
    Ok(selected.into_iter().cloned().collect())
}

/// Returns the vacant disks of the node's last report that no pool names.
fn offered(node: &Node) -> anyhow::Result<Vec<Candidate>> {
    ensure!(node.liveness.is_live(), "its daemon is not connected, so its blank disks are not known");
    let all = node.observed.vacant_disks.iter().filter_map(|(path, disk)| {
        Some(Candidate {
            path: path.to_string(),
            pool: claimed_pool_name(&digest(path.as_str())),
            size: node.observed.blank_disks.get(path)?.0,
            model: disk.model.clone(),
            paths: disk.paths.iter().cloned().chain([path.to_string()]).collect(),
        })
    });
    let is_named = |disk: &Candidate| {
        node.spec.pools.iter().any(|(name, pool)| {
            name.as_str() == disk.pool || pool.all_disks().any(|path| disk.paths.contains(path.as_str()))
        })
    };
    let offered = Vec::from_iter(all.filter(|disk| !is_named(disk)));
    // A pool that is not in service may wait for one of these disks, under a name that is no path.
    if let Some(why) = node.spec.pools.keys().find_map(|pool| node.hindrance(pool))
        && !offered.is_empty()
    {
        bail!("{why}; a blank disk may be meant for that pool, so name the disks to add");
    }
    Ok(offered)
}

#[cfg(test)]
mod tests {
    use basalt_model::{Bytes, Liveness, PoolHealth, Timestamp, VacantDisk};

    use super::*;
    use crate::document::tests::a_node;

    #[test]
    fn each_new_disk_gets_the_first_free_name() {
        let (mut pools, disks) = (Vec::new(), ["/a", "/b", "/a", "/c"].map(str::to_owned));
        let names = |pools: &[Value]| Value::from_iter(pools.iter().map(|pool| pool["name"].clone()));
        add_disks(&mut pools, None, &disks);
        assert_eq!(names(&pools), json!(["default", "disk-2", "disk-3"]));
        pools.remove(1);
        add_disks(&mut pools, None, &["/c", "/d", "/e"].map(str::to_owned));
        assert_eq!(names(&pools), json!(["default", "disk-3", "disk-2", "disk-4"]));
    }

    #[test]
    fn blank_disks_are_offered_unless_a_pool_names_them_or_may_wait_for_them() {
        let mut node = Node { liveness: Liveness::Live { since: Timestamp(1) }, ..a_node() };
        node.observed.pools.values_mut().for_each(|pool| pool.health = PoolHealth::Online);
        for (path, other) in [("/dev/disk/by-id/new", "/dev/sdb"), ("/dev/disk/by-id/own", "/dev/x")] {
            let disk = VacantDisk { model: String::new(), paths: [other.to_owned()].into() };
            node.observed.vacant_disks.insert(path.parse().unwrap(), disk);
            node.observed.blank_disks.insert(path.parse().unwrap(), Bytes(1 << 40));
        }
        let found = offered(&node).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|disk| disk.path.as_str())), ["/dev/disk/by-id/new"]);
        assert!(basalt_model::is_claimed_pool(&found[0].pool));
        node.observed.pools.values_mut().for_each(|pool| pool.health = PoolHealth::Faulted);
        assert!(offered(&node).unwrap_err().to_string().contains("may be meant for that pool"));
    }
}
