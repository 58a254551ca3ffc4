//! Deleted volumes, wrong clocks, full pools and emptied stores.

use basalt_calls::{BackupId, FailureKind};
use basalt_model::{Body, VolumeState};
use serde_json::json;

use super::Rig;

/// Returns a cluster whose standby has the backup `first`.
fn with_standby() -> (Rig, BackupId) {
    let mut rig = Rig::new();
    let first = rig.back_up("first");
    rig.restore(first, true);
    rig.fetches(first);
    (rig, first)
}

#[test]
fn a_backup_misses_a_node_only_once_its_snapshot_is_created() {
    let mut rig = Rig::new();
    rig.snapshot_state = Some(VolumeState::Creating);
    rig.ask("b");
    rig.until(|rig| rig.control.state().snapshots().values().any(|it| it.taken_at.is_some()));
    (0..5).for_each(|_| rig.round());
    rig.reaches("b", "Creating");
    assert!(rig.events.iter().all(|reason| reason != "MoverUnreachable"), "{:?}", rig.events);
    rig.snapshot_state =
        Some(VolumeState::Unavailable { reason: "NodeNotConnected".into(), message: "away".into() });
    rig.reaches("b", "MoverUnreachable");
    rig.snapshot_state = None;
    rig.reaches("b", "Ready");
}

#[test]
fn a_backup_keeps_the_claim_that_its_snapshot_had() {
    let mut rig = Rig::new();
    let volume = rig.control.state().volumes().values().next().unwrap().clone();
    let record = |record: serde_json::Value| Body::SetClaimRecord {
        name: volume.name.clone(),
        uid: volume.uid.clone(),
        record: record.to_string().into(),
    };
    let spec = json!({"storageClassName": "fast", "accessModes": ["ReadWriteOncePod"]});
    let binding = json!({"namespace": "shop", "claim": "db", "spec": spec});
    rig.control.apply(record(
        json!({"binding": binding, "claimLabels": {"backups": "hourly"}, "volume": {"spreadGroup": "pg"}}),
    ));
    rig.is_store_down = true;
    rig.ask("b");
    rig.reaches("b", "StoreUnavailable");
    rig.control.apply(record(json!({})));
    (rig.is_store_down, rig.crash_at) = (false, rig.actions + 1);
    rig.reaches("b", "Ready");
    let about = json!(rig.store[0].description).to_string();
    assert!(
        ["shop/db", "fast", "ReadWriteOncePod", "hourly", "spreadGroup"].iter().all(|it| about.contains(it)),
        "{about}"
    );
}

#[test]
fn a_backup_names_the_backup_that_its_volume_began_with() {
    for is_standby in [false, true] {
        let mut rig = Rig::new();
        let first = rig.back_up("first");
        rig.restore(first, is_standby);
        rig.fetches(first);
        let second = rig.back_up("second");
        rig.edit("copy")["restore"]["standby"] = json!(false);
        rig.reaches("copy", "Online");
        rig.until(|rig| rig.snapshots() == [rig.store[1].snapshot]);
        rig.create("Backup", "third", json!({"target": "t", "volume": "copy"}));
        rig.reaches("third", "Ready");
        let sources = Vec::from_iter(rig.store.iter().map(|info| info.description.restored_from()));
        assert_eq!(sources, [None, None, Some(if is_standby { second } else { first })]);
    }
}

#[test]
fn a_standby_goes_on_after_a_backup_from_the_future_is_deleted() {
    let mut rig = Rig::new();
    let first = rig.back_up("first");
    rig.store[0].taken_at_ms = 4_102_444_800_999;
    rig.restore(first, true);
    rig.fetches(first);
    rig.delete("first");
    let second = rig.back_up("second");
    rig.fetches(second);
}

#[test]
fn a_promotion_gives_up_a_newer_backup_only_with_consent() {
    let causes: [fn(&mut Rig); 3] = [
        |rig| rig.fetch_failure = Some(FailureKind::NoSpace),
        |rig| rig.list_failure = Some(FailureKind::Damaged),
        |rig| rig.edit("copy")["encrypted"] = json!(true),
    ];
    for (cause, consents) in causes.into_iter().flat_map(|cause| [(cause, false), (cause, true)]) {
        let (mut rig, first) = with_standby();
        cause(&mut rig);
        let second = rig.back_up("second");
        rig.edit("copy")["restore"]["standby"] = json!(false);
        rig.reaches("copy", "NewerBackupUnavailable");
        // The knowledge outlasts the operator and the store.
        (rig.is_store_down, rig.crash_at) = (true, rig.actions + 1);
        (rig.fetch_failure, rig.list_failure) = (None, None);
        rig.edit("copy")["encrypted"] = json!(false);
        (0..30).for_each(|_| rig.round());
        assert_eq!(rig.status("copy")["restore"]["phase"], "Promoting");
        rig.is_store_down = consents;
        rig.objects.get_mut("copy").unwrap()["metadata"]["annotations"]["basalt.storage/accept-older-data"] =
            json!(consents.to_string());
        assert_eq!(rig.content().0, if consents { first } else { second });
    }
}

#[test]
fn a_promotion_waits_for_a_backup_that_only_the_cluster_knows() {
    for (is_store_down, consents) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut rig = Rig::new();
        let [first, second] = ["first", "second"].map(|name| rig.back_up(name));
        let unseen = rig.store.split_off(1);
        rig.restore(first, true);
        rig.fetches(first);
        rig.is_store_down = is_store_down;
        rig.edit("copy")["restore"]["standby"] = json!(false);
        rig.reaches("copy", "NewerBackupUnavailable");
        if consents {
            rig.consent();
        } else {
            rig.is_store_down = false;
            rig.store.extend(unseen);
        }
        assert_eq!(rig.content().0, if consents { first } else { second });
    }
}

#[test]
fn a_request_ends_the_back_off_of_a_promotion() {
    let (mut rig, _) = with_standby();
    rig.list_failure = Some(FailureKind::Damaged);
    rig.edit("copy")["restore"]["standby"] = json!(false);
    // The attempts are two minutes apart by now.
    (0..70).for_each(|_| rig.round());
    rig.list_failure = None;
    (0..4).for_each(|_| rig.round());
    assert_eq!(rig.status("copy")["restore"]["reason"], "NewerBackupUnavailable");
    rig.objects.get_mut("copy").unwrap()["metadata"]["annotations"][basalt_plan::backup::RETRY_ANNOTATION] =
        json!("1");
    (0..4).for_each(|_| rig.round());
    assert_ne!(rig.status("copy")["restore"]["reason"], "NewerBackupUnavailable");
}

#[test]
fn data_from_the_future_hides_no_newer_backup_from_a_promotion() {
    let mut rig = Rig::new();
    let [first, second] = ["first", "second"].map(|name| rig.back_up(name));
    let unseen = rig.store.split_off(1);
    rig.store[0].taken_at_ms = 4_102_444_800_999;
    rig.restore(first, true);
    rig.fetches(first);
    rig.until(|rig| rig.status("copy")["restore"]["order"].is_object());
    rig.is_store_down = true;
    rig.edit("copy")["restore"]["standby"] = json!(false);
    rig.reaches("copy", "NewerBackupUnavailable");
    (rig.store, rig.is_store_down) = (unseen, false);
    assert_eq!(rig.content().0, second);
}

#[test]
fn a_backup_promises_no_restore_while_its_target_is_down() {
    let mut rig = Rig::new();
    rig.back_up("a");
    for is_down in [true, false] {
        rig.is_store_down = is_down;
        rig.until(|rig| rig.status("a").to_string().contains("can be restored") != is_down);
        assert_eq!(rig.status("a")["phase"], "Ready");
    }
}

#[test]
fn a_fetch_that_outlasts_its_backup_keeps_its_import_unless_that_may_have_a_twin() {
    for (restores, crashes, is_kept) in [(0, 0, true), (0, 1, true), (1, 0, true), (1, 1, false)] {
        let mut rig = Rig::new();
        let [first, second] = ["first", "second"].map(|name| rig.back_up(name));
        let later = rig.store.split_off(1);
        (rig.fetch_failure, rig.restores) = (Some(FailureKind::Unavailable), restores);
        rig.restore(first, true);
        rig.reaches("copy", "StoreUnavailable");
        rig.crash_at = rig.actions + crashes;
        (0..10).for_each(|_| rig.round());
        let before = rig.snapshots();
        (rig.store, rig.fetch_failure) = (later, None);
        rig.fetches(second);
        assert_eq!(rig.sealed.keys().all(|import| before.contains(import)), is_kept);
    }
}

#[test]
fn a_promotion_waits_for_a_failing_store_although_it_knows_of_no_newer_backup() {
    let causes: [fn(&mut Rig); 4] = [
        |rig| rig.is_store_down = true,
        |rig| rig.list_failure = Some(FailureKind::Denied),
        |rig| rig.list_failure = Some(FailureKind::KeyNeeded),
        |rig| rig.store.clear(),
    ];
    for cause in causes {
        let mut rig = Rig::new();
        let [first, second] = ["first", "second"].map(|name| rig.back_up(name));
        // Another cluster has made the backups, and the standby has not seen the second.
        rig.objects.retain(|_, object| object["kind"] != "Backup");
        let unseen = rig.store.split_off(1);
        rig.restore(first, true);
        rig.fetches(first);
        cause(&mut rig);
        rig.edit("copy")["restore"]["standby"] = json!(false);
        rig.crash_at = rig.actions + 20;
        (0..150).for_each(|_| rig.round());
        let status = &rig.status("copy")["restore"];
        assert!(status["phase"] == "Promoting" && status["reason"] == "NewerBackupUnavailable", "{status}");
        assert!(status["message"].to_string().contains("--accept-older-data"), "{status}");
        (rig.store, rig.is_store_down, rig.list_failure) = (unseen, false, None);
        assert_eq!(rig.content().0, second);
    }
}

#[test]
fn a_small_backup_reaches_a_node_on_which_large_ones_wait() {
    let mut rig = Rig::new();
    rig.large = vec!["a", "b", "c", "d", "e"];
    for name in rig.large.clone() {
        let volume = format!("volume-{name}");
        rig.create("Volume", &volume, json!({"size": "1Gi", "thin": true}));
        rig.create("Backup", name, json!({"target": "t", "volume": volume}));
    }
    rig.reaches("e", "Queued");
    rig.back_up("small");
    rig.reaches("a", "Queued");
    std::mem::take(&mut rig.large).into_iter().for_each(|name| rig.reaches(name, "Ready"));
}

#[test]
fn deletions_in_a_full_store_know_of_each_other() {
    let mut rig = Rig::new();
    let [.., kept] = ["a", "b", "c"].map(|name| rig.back_up(name));
    rig.is_store_full = true;
    rig.objects.get_mut("a").unwrap()["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
    (0..20).for_each(|_| rig.round());
    rig.reaches("a", "NoSpaceLeft");
    rig.delete("b");
    rig.until(|rig| rig.store.iter().map(|info| info.id).eq([kept]));
}

#[test]
fn backups_are_ready_only_while_their_store_has_them() {
    let (mut rig, names) = (Rig::new(), ["a", "b", "c"]);
    for name in names {
        rig.back_up(name);
    }
    rig.is_store_down = true;
    let content = std::mem::take(&mut rig.store);
    (0..30).for_each(|_| rig.round());
    assert!(names.iter().all(|name| rig.status(name)["phase"] == "Ready"), "silence proves nothing");
    rig.is_store_down = false;
    names.iter().for_each(|name| rig.reaches(name, "BackupNotFound"));
    rig.delete("c");
    assert!(rig.events.iter().any(|reason| reason == "BackupNotDeleted"));
    rig.store = content;
    names[..2].iter().for_each(|name| rig.reaches(name, "Ready"));
}

#[test]
fn an_audit_corrects_a_status_that_has_the_right_reason() {
    let mut rig = Rig::new();
    rig.back_up("b");
    rig.store.clear();
    rig.reaches("b", "BackupNotFound");
    rig.objects.get_mut("b").unwrap()["status"]["phase"] = json!("Ready");
    rig.until(|rig| rig.status("b")["phase"] == "Failed");
}

#[test]
fn routine_probes_of_a_bucket_only_read() {
    let mut rig = Rig::new();
    (0..100).for_each(|_| rig.round());
    assert_eq!(rig.writing_probes, 1);
    rig.edit("t")["region"] = json!("other");
    rig.until(|rig| rig.writing_probes == 2);
}
