//! Targets against a folder and against a real S3 server with faults.

mod clouds;
mod mock;
mod servers;

use std::fs::{self, File};
use std::num::NonZeroU64;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use basalt_backup::memory::MemoryImage;
use basalt_calls::{BackupId, Credentials};
use basalt_ids::VolumeId;
use basalt_kube::s3::{ACCESS_KEY_ID, BUCKET, Fault, Proxy, S3Server, SEAWEEDFS};

use super::*;

const QUICK: Tuning = Tuning { delay_min: Duration::from_millis(1), page_keys: 3, ..Tuning::DEFAULT };

#[tokio::test]
async fn a_folder_holds_backups() {
    let dir = tempfile::tempdir().unwrap();
    let config = folder(&dir.path().join("new/target"));
    keeps_the_contract(&config).await;
    keeps_the_bandwidth(&config).await;
    holds_backups(&open(&config), &|| ()).await;
}

#[tokio::test]
async fn another_folder_at_the_same_path_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("mount");
    let mut config = folder(&root);
    assert!(open(&config).list("a").await.unwrap_err().message.contains("does not exist"));
    config.folder_id = open(&config).probe().await.unwrap();
    assert_eq!(open(&folder(&root)).probe().await.unwrap(), config.folder_id);

    let target = open(&config);
    fs::rename(&root, dir.path().join("unmounted")).unwrap();
    fs::create_dir(&root).unwrap();
    for result in [
        target.probe().await.map(drop),
        target.list("a").await.map(drop),
        target.get("a/b", None).await.map(drop),
        target.put("a/b", vec![1]).await,
        target.delete("a/b").await,
    ] {
        assert!(result.unwrap_err().message.contains("mount the same shared file system"));
    }
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    assert_ne!(open(&folder(&root)).probe().await.unwrap(), config.folder_id);
    assert!(target.list("a").await.is_err());
}

#[tokio::test]
async fn a_probe_removes_only_old_staging_files() {
    let dir = tempfile::tempdir().unwrap();
    let staging = dir.path().join(".staging");
    fs::create_dir(&staging).unwrap();
    File::create(staging.join("old")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    File::create(staging.join("new")).unwrap();
    open(&folder(dir.path())).probe().await.unwrap();
    assert_eq!(
        Vec::from_iter(fs::read_dir(staging).unwrap().map(|entry| entry.unwrap().file_name())),
        ["new"]
    );
}

#[tokio::test]
async fn the_upload_of_a_killed_mover_goes_within_minutes_by_the_clock_of_the_file_server() {
    let dir = tempfile::tempdir().unwrap();
    let (staging, mut config) = (dir.path().join(".staging"), folder(dir.path()));
    config.folder_id = open(&config).probe().await.unwrap();
    let server_time = fs::metadata(&staging).unwrap().modified().unwrap() - Duration::from_secs(3 * 3600);
    for (name, idle) in [("killed", 11 * 60), ("slow", 9 * 60)] {
        let file = File::create(staging.join(name)).unwrap();
        file.set_modified(server_time - Duration::from_secs(idle)).unwrap();
    }
    File::open(&staging).unwrap().set_modified(server_time).unwrap();
    open(&config).probe().await.unwrap();
    assert_eq!(["killed", "slow"].map(|name| staging.join(name).exists()), [false, true]);
}

/// One test, because the server takes seconds to start.
#[tokio::test]
async fn a_bucket_holds_backups_despite_faults() {
    if !SEAWEEDFS.is_available() {
        return eprintln!("skipped: SeaweedFS needs micromamba, mamba or conda");
    }
    let dir = tempfile::tempdir().unwrap();
    let server = S3Server::start(dir.path()).unwrap();
    let mut config = bucket(&format!("s3://{BUCKET}/some/prefix"), server.endpoint());
    config.credentials = credentials(server.secret_access_key(), None);
    let (proxy, target) = (server.proxy(), open(&config));
    keeps_the_contract(&config).await;
    keeps_the_bandwidth(&config).await;
    repeats_requests(&target, proxy).await;
    names_lasting_failures(&config, proxy).await;
    ends_a_stall_and_takes_new_credentials(&config, proxy).await;
    holds_backups(&target, &|| {
        proxy.inject("PUT", "/head/", Fault::LoseAnswer, 3);
        proxy.inject("", "/packs/", Fault::Status(503, "SlowDown"), 2);
        proxy.inject("GET", "/manifests/", Fault::CutAnswer, 1);
    })
    .await;
}

async fn keeps_the_contract(config: &StoreConfig) {
    let target = open(config);
    target.probe().await.unwrap();
    assert_eq!(target.get("a/0", None).await, Ok(None));
    assert_eq!(target.list("a").await, Ok(Vec::new()));
    assert_eq!(target.delete("a/0").await, Ok(()));
    assert_eq!(target.create("a/0", vec![1]).await, Ok(true));
    assert_eq!(target.create("a/0", vec![2]).await, Ok(false));
    assert_eq!(target.get("a/0", None).await, Ok(Some(vec![1])));
    for key in ["a/0", "a/1", "a/2", "a/3", "a/4/deep", "ab/5"] {
        target.put(key, b"hello".to_vec()).await.unwrap();
    }
    for (range, expected) in [(1..3, "el"), (3..99, "lo"), (5..9, "")] {
        assert_eq!(target.get("a/0", Some(range)).await, Ok(Some(expected.into())));
    }
    target.delete("a/1").await.unwrap();

    let reader = open(&changed(config, |it| it.read_only = true));
    reader.probe().await.unwrap();
    assert!(reader.put("a/9", vec![1]).await.is_err() && reader.delete("a/0").await.is_err());
    let mut names = reader.list("a").await.unwrap();
    names.sort();
    assert_eq!(names, ["0", "2", "3", "4"]);
}

async fn keeps_the_bandwidth(config: &StoreConfig) {
    let (began, bytes) = (Instant::now(), vec![7; 100_000]);
    let target = open(&changed(config, |it| it.bandwidth = NonZeroU64::new(500_000)));
    target.put("slow", bytes.clone()).await.unwrap();
    let (one, other) = tokio::join!(target.get("slow", None), target.get("slow", None));
    assert!(began.elapsed() >= Duration::from_millis(600));
    assert!(one == other && one == Ok(Some(bytes)));
}

async fn repeats_requests(target: &Target, proxy: &Proxy) {
    for (status, code) in [
        (503, "SlowDown"),
        (500, "InternalError"),
        (429, "TooManyRequests"),
        (400, "RequestTimeout"),
        (409, "ConditionalRequestConflict"),
    ] {
        proxy.inject("PUT", "", Fault::Status(status, code), 1);
    }
    assert_eq!(target.create("b/0", vec![1]).await, Ok(true));
    proxy.inject("PUT", "", Fault::LoseAnswer, 1);
    assert_eq!(target.create("b/1", vec![2; 99]).await, Ok(false));
    proxy.inject("GET", "", Fault::CutAnswer, 2);
    assert_eq!(target.get("b/1", None).await, Ok(Some(vec![2; 99])));
    proxy.inject("GET", "continuation-token", Fault::Status(503, "SlowDown"), 2);
    assert_eq!(target.list("a").await.unwrap().len(), 4);
    assert!(proxy.is_spent());
}

async fn names_lasting_failures(config: &StoreConfig, proxy: &Proxy) {
    let refused = async |config: StoreConfig, kind, words: &str| {
        let failure = async { Target::open(&config)?.get("a/0", None).await }.await.unwrap_err();
        assert!(failure.kind == kind && failure.message.contains(words), "{failure:?}");
        assert!(!failure.message.contains("hidden"), "{failure}");
    };
    let with = |credentials| changed(config, |it| it.credentials = credentials);
    refused(with(credentials("hidden", None)), FailureKind::Denied, "SignatureDoesNotMatch").await;
    proxy.inject("", "", Fault::Status(400, "ExpiredToken"), 1);
    refused(with(credentials("hidden", Some("hidden"))), FailureKind::Denied, "renew").await;
    let absent = changed(config, |it| it.url = "s3://absent".parse().unwrap());
    refused(absent, FailureKind::Invalid, "create the bucket").await;
    refused(changed(config, |it| it.ca = Some("text".to_owned())), FailureKind::Invalid, "PEM").await;
    proxy.inject("", "", Fault::Status(404, ""), 1);
    refused(config.clone(), FailureKind::Invalid, "endpoint").await;

    proxy.inject("PUT", "", Fault::Status(409, "ConditionalRequestConflict"), usize::MAX);
    assert_eq!(open(config).create("c", vec![1]).await.unwrap_err().kind, FailureKind::Unavailable);
    proxy.heal();
    proxy.inject("PUT", "", Fault::Unconditional, usize::MAX);
    assert_eq!(open(config).probe().await.unwrap_err().kind, FailureKind::Unsupported);
    proxy.heal();
}

async fn ends_a_stall_and_takes_new_credentials(config: &StoreConfig, proxy: &Proxy) {
    let configs = watch::Sender::new(changed(config, |it| it.credentials = credentials("old", None)));
    let tuning = Tuning { idle_max: Duration::from_secs(1), ..QUICK };
    let target = Target::tuned(configs.subscribe(), Arc::new(Bandwidth::new(None)), tuning).unwrap();
    proxy.inject("GET", "", Fault::Stall, 1);
    let renew = async {
        let stalls = async || proxy.is_spent().then_some(()).ok_or("no request");
        basalt_wait::until_async("a stall", Duration::from_secs(30), tokio::time::sleep, stalls)
            .await
            .unwrap();
        configs.send_replace(config.clone());
    };
    assert_eq!(tokio::join!(target.get("a/0", None), renew).0, Ok(Some(b"hello".to_vec())));
}

/// Makes two backups, deletes the first and restores the second. Calls `disturb` before each step.
async fn holds_backups(target: &Target, disturb: &dyn Fn()) {
    let [image, restored] = [1 << 30; 2].map(MemoryImage::new);
    let id =
        |number: u8| BackupId { history: VolumeId::from_random(9), backup: Uuid::from_u128(number.into()) };
    for (number, chunks) in [(1, 8), (2, 6)] {
        image.fill(1 << 20, &Vec::from_iter((0..chunks << 12).flat_map(|_| Uuid::new_v4().into_bytes())));
        let info = image.info(id(number), VolumeId::from_random(number.into()), number.into());
        disturb();
        let info = basalt_backup::backup(target, &image, info, number.into(), &|_, _| ()).await.unwrap();
        assert_eq!(info.sent_bytes >> 16, chunks);
    }
    disturb();
    basalt_backup::delete(target, id(1)).await.unwrap();
    disturb();
    let info = basalt_backup::restore(target, &restored, id(2), None, 0, &|_, _| ()).await.unwrap();
    assert!(image.differences(&restored).is_empty());
    assert_eq!(basalt_backup::list(target, None, None, 9).await, Ok(vec![info]));
}

fn open(config: &StoreConfig) -> Target {
    Target::tuned(watch::channel(config.clone()).1, Arc::new(Bandwidth::new(config.bandwidth)), QUICK)
        .unwrap()
}

/// Stops a test before it looks up a name, or connects to another machine. All requests pass here.
pub(crate) fn assert_loopback(url: &str) {
    let host = reqwest::Url::parse(url).unwrap().host_str().unwrap().parse::<std::net::Ipv4Addr>();
    assert!(host.is_ok_and(|host| host.is_loopback()), "{url} is not on loopback");
}

fn changed(config: &StoreConfig, change: impl FnOnce(&mut StoreConfig)) -> StoreConfig {
    let mut config = config.clone();
    change(&mut config);
    config
}

fn bucket(url: &str, endpoint: String) -> StoreConfig {
    changed(&StoreConfig::new(url).unwrap(), |it| it.endpoint = Some(endpoint))
}

fn folder(path: &Path) -> StoreConfig {
    StoreConfig::new(&format!("file://{}", path.display())).unwrap()
}

fn credentials(secret: &str, token: Option<&str>) -> Option<Credentials> {
    Some(Credentials {
        access_key_id: ACCESS_KEY_ID.to_owned(),
        secret_access_key: secret.to_owned(),
        session_token: token.map(str::to_owned),
    })
}
