//! Cache of a pool that is in use.

use std::fs::File;
use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::{Guest, Image};
use basalt_e2e::{http, promtool};
use basalt_wait::until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::disks::{NODE, patch};
use super::{ONLINE_DEADLINE, delete, online, restarted, signal, unreplicated};

/// Gives the pool of [`NODE`] a cache in this mode, or none, and waits until its status says so.
pub(super) fn set(cluster: &Cluster, mode: Option<&str>) {
    let disk = cluster.state().join("data/cache.img");
    if !disk.exists() {
        File::create(&disk).unwrap().set_len(32 << 20).unwrap();
    }
    let mut pools = cluster.get("storagenodes", NODE).unwrap().unwrap()["spec"]["pools"].take();
    let pool = pools[0].as_object_mut().unwrap();
    match mode {
        Some(mode) => {
            pool.insert("cache".into(), json!({"disks": [disk], "mode": mode, "allowSingleReplicas": true}))
        }
        None => pool.remove("cache"),
    };
    patch(cluster, &pools);
    let is_applied = |node: &Value| {
        let cache = &node["status"]["pools"][0]["cache"];
        mode.map_or(cache.is_null(), |mode| cache["mode"] == mode && cache["state"] == "Online")
    };
    cluster.wait("storagenodes", NODE, ONLINE_DEADLINE, mode.unwrap_or("uncached"), is_applied).unwrap();
}

pub(super) fn comes_and_goes_under_fio(cluster: &Cluster) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    cluster.apply(&format!("{}  topology:\n    node: {NODE}\n", unreplicated("cached", "16Mi"))).unwrap();
    let status = online(cluster, "cached")["status"].take();
    let daemon = format!("basaltd-{NODE}");
    let outcome = Guest::new(&image)
        .env("ADDRESS", "10.0.2.2")
        .env("PORT", &status["paths"][0]["port"].to_string())
        .env("NQN", status["nqn"].as_str().unwrap())
        .hook("cache", |words| {
            set(cluster, words.first().copied());
            0
        })
        .hook("hits", |_| {
            let hits = "basalt_cache_read_hits_total";
            reaches(cluster, hits, reaches(cluster, hits, 0.0) + 100.0);
            0
        })
        .hook("crash", |_| {
            let killed = cluster.pid(&daemon).unwrap();
            reaches(cluster, "basalt_cache_dirty_bytes", f64::from(256 << 10));
            signal(cluster, &daemon, Signal::KILL);
            restarted(cluster, &daemon, killed);
            0
        })
        .deadline(Duration::from_secs(600))
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/cache.sh")))
        .unwrap();
    assert_eq!(outcome.status, 0, "{}", outcome.output);
    delete(cluster, "cached");
}

/// Waits until a metric of the cluster's only cache is at least `least`, and returns it.
fn reaches(cluster: &Cluster, metric: &str, least: f64) -> f64 {
    let addresses = promtool::addresses(&cluster.metrics_targets().unwrap()).unwrap();
    until(&format!("{metric} reaches {least}"), ONLINE_DEADLINE, || {
        let value = addresses.iter().find_map(|address| http::metric(*address, metric));
        value.filter(|value| *value >= least).ok_or(format!("it is {value:?}"))
    })
    .unwrap()
}
