//! Backups, restores and standbys, driven with `kubectl basalt backup`.

pub(super) mod bad_day;
pub(super) mod keys;
pub(super) mod rewind;
mod rig;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use basalt_e2e::cluster::Cluster;
use basalt_kube::s3::Fault;
use basalt_nvmf_tcp::host::pattern;
use basalt_wait::eventually;
use rustix::process::Signal;
use serde_json::{Value, json};

use self::rig::{Site, Store};
use crate::disks::{NODE, patch};
use crate::encryption::files;
use crate::{ONLINE_DEADLINE, restarted, signal};

/// Seeds whose patterns share no chunk.
const OLD: u64 = 11 << 40;
const NEW: u64 = 12 << 40;

pub(super) fn through_a_faulty_proxy(cluster: &Cluster) {
    round_trip(cluster, &Store::bucket(cluster));
}

pub(super) fn in_a_folder(cluster: &Cluster) {
    let store = Store::folder(cluster);
    round_trip(cluster, &store);
    let left: u64 = files(&store.path("store")).iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(left < 64 << 10, "{left} bytes are left without a backup");
}

/// An incremental backup is whole after the full one was deleted.
fn round_trip(cluster: &Cluster, store: &Store) {
    let site = Site::new(cluster, store, json!({}));
    site.create_original(json!({"size": "16Mi"}));
    site.write(OLD, 4);
    if let Some(server) = &store.server {
        server.proxy().inject("PUT", "head/", Fault::LoseAnswer, 1);
        server.proxy().inject("PUT", "", Fault::Status(503, "SlowDown"), 2);
        server.proxy().inject("GET", "", Fault::Status(500, "InternalError"), 1);
    }
    site.finish("create original --name=first");
    site.write(NEW, 1);
    let sent = site.finish("create original --name=second")["status"]["sentBytes"].as_u64().unwrap();
    assert!((1 << 20..=(11 << 20) / 10).contains(&sent), "{sent} bytes were sent for 1 MiB");
    assert!(store.server.iter().all(|server| server.proxy().is_spent()), "a fault was not met");
    assert_eq!(store.names(), ["second", "first"]);
    assert_eq!(site.plugin("backup list").unwrap(), store.backup("list").unwrap());
    refused(store.backup_without_key("list"), "--key-file");

    site.finish("delete first");
    refused(store.backup("verify first"), "no backup fits");
    site.finish("restore original --volume=restored --allow-host=*");
    site.check("restored", NEW, 1);
    site.plugin("backup verify second --target=store").unwrap();
    // A backup of the restored volume shows all its bytes.
    site.finish("create restored --name=third");
    let expected = image(16, &[(OLD, 4), (NEW, 1)]);
    assert!(store.export("second") == expected && store.export("third") == expected);
    refused(store.backup("export second image"), "--overwrite");
    // A probe that has met a change of the leader is a problem until its next attempt.
    eventually("`status` has no problem of backups", ONLINE_DEADLINE, || {
        assert_eq!(site.plugin("status").unwrap()["backupProblems"], json!([]));
    });
    site.close("original restored");
    assert!(store.names().is_empty());
}

pub(super) fn encrypted_and_replicated(cluster: &Cluster) {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi", "encrypted": true}));
    site.write(OLD, 6);
    site.finish("create original --name=first");
    cluster.basalt(&["volume", "move", "original"]).unwrap();
    site.write(NEW, 1);
    assert!(site.finish("create original --name=second")["status"]["sentBytes"].as_u64().unwrap() < 2 << 20);
    let expected = image(16, &[(OLD, 6), (NEW, 1)]);
    for file in files(&store.path("store")) {
        assert!(
            !fs::read(&file).unwrap().windows(32).any(|bytes| *bytes == expected[..32]),
            "{file:?} has plaintext"
        );
    }
    fs::write(store.path("wrong"), [7; 32]).unwrap();
    refused(store.backup_without_key("export second image"), "--key-file");
    refused(store.backup_without_key("export second image --key-file=wrong"), "another backup key");
    assert!(!store.path("image").exists() && store.export("second") == expected);

    site.finish("restore first --volume=restored --size=32Mi --allow-host=*");
    site.status("volumes", "restored", |status| status["inSync"] == "3/3");
    cluster.basalt(&["volume", "move", "restored"]).unwrap();
    site.check("restored", OLD, 6);
    site.close("original restored");
}

pub(super) fn outlive_daemons_and_the_operator(cluster: &Cluster) {
    let store = Store::bucket(cluster);
    // At this rate, each transfer takes 20 s.
    let site = Site::new(cluster, &store, json!({"bandwidth": "8Mi"}));
    site.create_original(json!({"size": "160Mi"}));
    site.write(OLD, 160);
    let is_midway =
        |work: &Value| work["progress"].as_u64().is_some_and(|percent| (1..100).contains(&percent));
    let kill = || {
        for process in
            cluster.processes().unwrap().iter().filter(|it| it.starts_with("basaltd") || *it == "operator")
        {
            let killed = cluster.pid(process).unwrap();
            signal(cluster, process, Signal::KILL);
            restarted(cluster, process, killed);
        }
    };
    site.plugin("backup create original --name=first").unwrap();
    let begun = site.status("backups", "first", is_midway);
    site.write(NEW, 1);
    assert!(store.names().is_empty(), "an unfinished backup is listed");
    kill();
    assert_eq!(
        site.status("backups", "first", |status| status["phase"] == "Ready")["backupId"],
        begun["backupId"]
    );
    assert_eq!(store.names(), ["first"]);

    site.plugin("backup restore first --volume=restored --allow-host=*").unwrap();
    assert!(site.status("volumes", "restored", |status| is_midway(&status["restore"]))["nqn"].is_null());
    kill();
    site.status("volumes", "restored", |status| status["phase"] == "Online");
    site.check("restored", OLD, 160);
    site.close("original restored");
}

pub(super) fn damage_is_named(cluster: &Cluster) {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi"}));
    site.write(OLD, 4);
    let id = site.finish("create original --name=first")["status"]["backupId"].take();
    let pack =
        files(&store.path("store")).into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[2 << 20] ^= 1;
    fs::write(&pack, bytes).unwrap();

    let name = pack.file_name().unwrap().to_str().unwrap();
    refused(store.backup("verify first"), name);
    refused(store.backup("export first image"), name);
    assert_eq!(fs::read_dir(store.path("")).unwrap().count(), 2, "only the key and the store are there");
    refused(site.plugin("backup restore first --volume=restored --wait"), name);
    eventually("`status` names the object", ONLINE_DEADLINE, || {
        assert!(site.plugin("status").unwrap()["backupProblems"].to_string().contains(name));
    });
    assert!(site.status("volumes", "restored", |_| true)["nqn"].is_null());
    site.delete("bv restored");

    let is_of_restore = |status: &Value| status.to_string().contains("a restore has failed");
    site.status("backups", "first", |status| status["phase"] == "Failed" && is_of_restore(status));
    site.kubectl("annotate bbt store basalt.storage/verification=now");
    site.status("backups", "first", |status| {
        status["conditions"][0]["reason"] == "BackupDamaged" && !is_of_restore(status)
    });
    site.finish("create original --name=second");
    store.backup("verify second").unwrap();
    site.delete("bbk second");

    // A backup without an object is deleted by its id.
    site.kubectl(r#"patch bbk first --type=merge --patch={"spec":{"reclaimPolicy":"Retain"}}"#);
    site.delete("bbk first");
    assert_eq!(store.names(), ["first"]);
    site.finish(&format!("delete {}", id.as_str().unwrap()));
    assert!(store.names().is_empty());
    site.close("original");
}

pub(super) fn by_a_schedule(cluster: &Cluster) {
    let store = Store::bucket(cluster);
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi"}));
    site.write(OLD, 2);
    site.kubectl("label bv original backups=often");
    let spec = json!({
        "task": "Backup", "target": "store", "cron": "* * * * *",
        "selector": {"matchLabels": {"backups": "often"}}, "retention": {"count": 1},
    });
    cluster.apply_spec("Schedule", "often", &spec).unwrap();
    site.status("schedules", "often", |status| status["lastSuccessTime"].is_string());
    site.write(NEW, 1);
    let expected = image(16, &[(OLD, 2), (NEW, 1)]);
    eventually("a later backup has replaced the first", 4 * ONLINE_DEADLINE, || {
        assert!(store.export("original") == expected && store.names().len() == 1);
    });
    site.kubectl("delete bsched often");
    site.close("original");
}

pub(super) fn in_a_second_cluster(cluster: &Cluster) {
    let store = Store::bucket(cluster);
    assert!(store.server.is_some(), "two clusters need a bucket: install micromamba");
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi", "encrypted": true}));
    site.write(OLD, 4);
    site.finish("create original --name=first");

    let dir = tempfile::tempdir().unwrap();
    let second = Cluster::up_in_memory(&dir.path().join("second")).unwrap();
    let far = Site::new(&second, &store, json!({"readOnly": true}));
    far.finish("restore original --volume=restored --allow-host=*");
    far.check("restored", OLD, 4);
    refused(far.plugin("backup create restored"), "read-only");
    refused(
        far.plugin("backup restore original --volume=homeless --claim=nowhere/db"),
        "nothing was created",
    );
    assert!(second.get("volumes", "homeless").unwrap().is_none());
    far.finish("restore original --volume=spare --standby --allow-host=*");
    far.finish("restore original --volume=claimed --standby");

    site.write(NEW, 2);
    let newest = site.finish("create original --name=second")["status"].take();
    let followed =
        far.status("volumes", "spare", |status| status["restore"]["backupId"] == newest["backupId"]);
    assert!(followed["restore"]["takenAt"] == newest["takenAt"] && followed["nqn"].is_null(), "{followed}");
    assert_eq!(far.plugin("status").unwrap()["backupProblems"], json!([]));
    for line in ["status", "volumes", "volumes claimed", "volume show claimed"] {
        assert_eq!(far.plugin(line).unwrap()["standbys"][0]["name"], "claimed", "{line}");
    }
    refused(far.plugin("revert spare --undo"), "is a standby");
    // A promotion fetches the last backup first, and takes its size.
    site.kubectl(r#"patch bv original --type=merge --patch={"spec":{"size":"32Mi"}}"#);
    site.status("volumes", "original", |status| status["size"] == "32Mi");
    site.write(NEW, 6);
    site.finish("create original --name=third");
    far.finish("promote spare");
    far.check("spare", NEW, 6);
    for _ in 0..2 {
        far.finish("promote claimed --claim=default/db --volume-mode=Block");
    }
    assert_eq!(far.kubectl("get pvc db --output=jsonpath={.spec.volumeName}"), "claimed");
    assert_eq!(far.kubectl("get pv claimed --output=jsonpath={.spec.capacity.storage}"), "32Mi");
    assert_eq!(far.kubectl("get bv spare --output=jsonpath={.spec.size}"), "32Mi");
    site.close("original");
}

pub(super) fn of_an_unchanged_tebibyte(cluster: &Cluster) {
    let store = Store::bucket(cluster);
    let site = Site::new(cluster, &store, json!({}));
    // A sparse disk that may promise 12 TiB: the volume, its snapshots, the import and the restored volume.
    let disk = tempfile::NamedTempFile::new().unwrap();
    disk.as_file().set_len(128 << 30).unwrap();
    let before = cluster.get("storagenodes", NODE).unwrap().unwrap()["spec"]["pools"].take();
    let large = json!({"name": "large", "disks": [disk.path()], "overProvisioningPercent": 10_000});
    patch(cluster, &json!([before[0], large]));
    site.create_original(json!({"size": "1Ti", "replicas": 1}));
    site.write(OLD, 64);
    site.finish("create original");
    let mut times = [(); 5].map(|()| {
        let began = Instant::now();
        assert!(site.finish("create original")["status"]["sentBytes"].as_u64().unwrap() < 64 << 10);
        began.elapsed()
    });
    times.sort();
    println!("backups of an unchanged volume of 1 TiB took {times:?}");
    store.backup("export original image").unwrap();
    let image = store.path("image").metadata().unwrap();
    assert!(image.len() == 1 << 40 && image.blocks() * 512 < 128 << 20, "{image:?}");
    site.finish("restore original --volume=restored --allow-host=*");
    site.check("restored", OLD, 64);
    site.close("original restored");
    patch(cluster, &before);
    site.status("storagenodes", NODE, |status| status["pools"][1].is_null());
    assert!(times[2] <= Duration::from_secs(2), "the median is over 2 s");
}

/// Creates the objects without which there are no metrics of backups: a ready and a failing backup,
/// and a standby. The result deletes them.
pub(super) fn for_metrics(cluster: &Cluster) -> impl FnOnce() {
    let store = Store::folder(cluster);
    let site = Site::new(cluster, &store, json!({}));
    site.create_original(json!({"size": "16Mi"}));
    site.finish("create original");
    site.finish("restore original --volume=spare --standby");
    cluster.apply_spec("Backup", "failing", &json!({"target": "absent", "volume": "original"})).unwrap();
    move || Site::new(cluster, &store, json!({})).close("original spare")
}

/// Returns an image whose first MiB were overwritten by each pattern in turn.
fn image(size_mib: usize, writes: &[(u64, usize)]) -> Vec<u8> {
    let mut image = vec![0; size_mib << 20];
    writes.iter().for_each(|(seed, mib)| pattern(*seed, 0, &mut image[..mib << 20]));
    image
}

#[track_caller]
fn refused(outcome: Result<Value, basalt_e2e::Error>, words: &str) {
    let refusal = outcome.unwrap_err().to_string();
    assert!(refusal.contains(words), "{refusal}");
}
