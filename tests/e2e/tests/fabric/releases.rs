//! Clusters of earlier releases, which are stopped as a whole and started with this tree's programs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Network, Node};
use basalt_e2e::harness;
use basalt_model::FeatureLevel;
use rustix::process::Signal;
use serde_json::{Value, json};

/// Environment variable that chooses these scenarios. It is a JSON map from each version to the folder that
/// `cargo xtask previous-release` has built it in.
pub(crate) const ENV: &str = "BASALT_RELEASES";
/// Version of commit 938e5a4, which has neither replicas nor a trash.
const OLDEST: &str = "0.0.0";
const SCENARIOS: [(&str, &str); 4] = [
    ("nightly_a_cluster_of_938e5a4_opens", OLDEST),
    ("nightly_a_cluster_of_0_1_0_opens", "0.1.0"),
    ("nightly_a_cluster_of_0_2_0_opens", "0.2.0"),
    ("nightly_a_cluster_of_0_3_0_opens", "0.3.0"),
];
const SIZE: &str = "8Mi";

/// Seed of the pattern that each volume holds.
type Seeds = BTreeMap<&'static str, u32>;

/// Runs each scenario on a cluster of its own.
pub(crate) fn run(network: Network, folders: &str) -> Result<ExitCode> {
    let folders: BTreeMap<String, PathBuf> = serde_json::from_str(folders)?;
    let mut code = ExitCode::SUCCESS;
    for (name, version) in SCENARIOS {
        let folder = folders.get(version).with_context(|| format!("{ENV} lacks {version}"))?;
        let up = |state: &Path, _: &str| {
            std::fs::create_dir(state)?;
            Fabric::up_with(network, state, Some(folder), None)
        };
        let scenario = [(name, version != OLDEST)];
        if harness::run(&scenario, up, |has_replicas, it| opens(it, *has_replicas), Fabric::diagnosis)
            != ExitCode::SUCCESS
        {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// The trash came with the same release as replicas.
fn opens(fabric: &Fabric, has_replicas: bool) -> Result<()> {
    let mut seeds = Seeds::new();
    create(fabric, &mut seeds, "thick", &json!({"thin": false}), 1)?;
    let node = create(fabric, &mut seeds, "thin", &json!({}), 2)?;
    snapshot(fabric, "thin")?;
    write_at(fabric, &mut seeds, "thin", node, 3)?;
    let mut restored = vec![("from-thin", json!({"source": {"snapshot": "thin"}}), 2)];
    if has_replicas {
        create(fabric, &mut seeds, "deleted", &json!({"trashRetention": "1h"}), 4)?;
        restored.push(("undeleted", json!({"volumeId": fabric.healthy("deleted")?["volumeId"]}), 4));
        fabric.delete("volumes", "deleted")?;
        seeds.remove("deleted");

        let target = create(fabric, &mut seeds, "mirrored", &json!({"replicas": 3}), 5)?;
        snapshot(fabric, "mirrored")?;
        restored.push(("from-mirrored", json!({"replicas": 3, "source": {"snapshot": "mirrored"}}), 5));
        // One replica misses a write, so the new programs have to rebuild it.
        fabric.signal(target.next(), Signal::KILL)?;
        write_at(fabric, &mut seeds, "mirrored", target, 6)?;
        fabric.degraded("mirrored")?;
    }

    fabric.stop_and_upgrade()?;
    for node in Node::ALL {
        let is_new = |object: &Value| object["status"]["version"] == env!("CARGO_PKG_VERSION");
        fabric.cluster.wait("storagenodes", &node.to_string(), DEADLINE, "upgraded", is_new)?;
    }
    ensure!(settled_level(fabric)? == FeatureLevel::RELEASE_0_3.0, "the cluster is not at level 20");
    for (name, fields, seed) in restored {
        apply(fabric, name, &fields)?;
        seeds.insert(name, seed);
    }
    check_and_overwrite(fabric, &mut seeds)?;

    fabric.cluster.basalt(&["members", "raise-level"])?;
    ensure!(settled_level(fabric)? == FeatureLevel::SUPPORTED.0, "the level has not risen");
    check_and_overwrite(fabric, &mut seeds)?;

    // Each replica in turn is missing, and the others have the data.
    for node in Node::ALL.into_iter().filter(|_| has_replicas) {
        fabric.signal(node, Signal::KILL)?;
        fabric.degraded("mirrored")?;
        verify(fabric, &["mirrored", "--check-only"], seeds["mirrored"])?;
        fabric.restart(node)?;
        fabric.healthy("mirrored")?;
    }
    Ok(())
}

/// Applies a Volume for any host, and waits until it is healthy. It is thin and has one replica, unless
/// `fields` say otherwise.
fn apply(fabric: &Fabric, name: &str, fields: &Value) -> Result<()> {
    let mut spec =
        json!({"size": SIZE, "replicas": 1, "thin": true, "allowedHosts": ["*"], "reclaimPolicy": "Delete"});
    for (key, value) in fields.as_object().context("the fields are no object")? {
        spec[key] = value.clone();
    }
    fabric.apply("Volume", name, &spec)?;
    fabric.healthy(name).map(drop)
}

/// Creates a volume in the old cluster and fills it. Returns the node of its target.
fn create(fabric: &Fabric, seeds: &mut Seeds, name: &'static str, fields: &Value, seed: u32) -> Result<Node> {
    apply(fabric, name, fields)?;
    let node = fabric.target(name)?;
    write_at(fabric, seeds, name, node, seed)?;
    Ok(node)
}

fn snapshot(fabric: &Fabric, volume: &str) -> Result<()> {
    fabric.apply("Snapshot", volume, &json!({"volume": volume}))?;
    let is_ready = |object: &Value| object["status"]["phase"] == "Ready";
    Ok(fabric.cluster.wait("snapshots", volume, DEADLINE, "ready", is_ready).map(drop)?)
}

/// Fills a volume as a plain host does, because this tree's plugin need not understand an old control plane.
fn write_at(fabric: &Fabric, seeds: &mut Seeds, name: &'static str, node: Node, seed: u32) -> Result<()> {
    let volume = fabric.cluster.get("volumes", name)?.context("no Volume")?;
    let nqn = volume["status"]["nqn"].as_str().context("no NQN")?;
    seeds.insert(name, seed);
    verify(fabric, &["--address", &node.address().to_string(), "--nqn", nqn, "--overwrite"], seed)
}

/// Checks the pattern of each volume, and writes a new one.
fn check_and_overwrite(fabric: &Fabric, seeds: &mut Seeds) -> Result<()> {
    for (&name, seed) in seeds {
        verify(fabric, &[name, "--check-only"], *seed)?;
        *seed += 10;
        verify(fabric, &[name, "--overwrite"], *seed)?;
    }
    Ok(())
}

fn verify(fabric: &Fabric, arguments: &[&str], seed: u32) -> Result<()> {
    let seed = format!("--seed={seed}");
    fabric.cluster.basalt(&[&["verify", "--transport=tcp", seed.as_str()], arguments].concat())?;
    Ok(())
}

/// Waits until the cluster has no problem, so all replicas are in sync. Returns its feature level.
fn settled_level(fabric: &Fabric) -> Result<Value> {
    let timeout = format!("--timeout={}s", DEADLINE.as_secs());
    let status = fabric.cluster.basalt(&["status", "--wait", &timeout, "--output=json"])?;
    Ok(serde_json::from_str::<Value>(&status)?["cluster"]["featureLevel"].take())
}
