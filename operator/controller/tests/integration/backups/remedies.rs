//! Problems of backups and restores end when a user does what their remedies say.

use std::collections::BTreeMap;

use basalt_calls::FailureKind;
use basalt_problems::{Object, Observed, Records, Severity, plain};
use serde_json::json;

use super::Rig;

/// Reason, its cause, words of its remedy, and the action that these words ask for.
type Case = (&'static str, fn(&mut Rig), &'static str, fn(&mut Rig));

/// Each case begins with the backup `b`, and the Volume `copy` that is to be restored from it.
const CASES: &[Case] = &[
    (
        "StoreUnavailable",
        |rig| rig.is_store_down = true,
        "Bring the store back",
        |rig| rig.is_store_down = false,
    ),
    (
        "StoreDenied",
        |rig| rig.fetch_failure = Some(FailureKind::Denied),
        "grant the permission",
        |rig| rig.fetch_failure = None,
    ),
    (
        "NoSpaceLeft",
        |rig| rig.fetch_failure = Some(FailureKind::NoSpace),
        "Free space",
        |rig| rig.fetch_failure = None,
    ),
    (
        "BackupDamaged",
        |rig| rig.fetch_failure = Some(FailureKind::Damaged),
        "start a verification",
        |rig| verify(rig, None),
    ),
    (
        "VerificationFailed",
        |rig| verify(rig, Some(FailureKind::Denied)),
        "ask for a verification",
        |rig| verify(rig, None),
    ),
    (
        "SourceNotFound",
        |rig| {
            rig.create("Backup", "early", json!({"target": "t", "volume": "late"}));
        },
        "Wait for it",
        |rig| {
            rig.create("Volume", "late", json!({"size": "1Gi", "thin": true}));
        },
    ),
    (
        "NotRestored",
        |rig| {
            let restore = json!({"target": "t", "backupId": rig.store[0].id});
            rig.edit("data")["restore"] = restore;
        },
        "remove `spec.restore`",
        |rig| rig.edit("data")["restore"] = json!(null),
    ),
    (
        "NewerBackupUnavailable",
        |rig| {
            let id = rig.store[0].id;
            rig.edit("copy")["restore"]["standby"] = json!(true);
            rig.fetches(id);
            rig.is_store_down = true;
            rig.edit("copy")["restore"]["standby"] = json!(false);
        },
        "Repair the cause",
        |rig| rig.is_store_down = false,
    ),
    (
        "TargetNotFound",
        |rig| rig.edit("copy")["restore"]["target"] = json!("other"),
        "Correct the name",
        |rig| rig.edit("copy")["restore"]["target"] = json!("t"),
    ),
    (
        "BackupMismatch",
        |rig| rig.edit("copy")["encrypted"] = json!(true),
        "`encrypted`",
        |rig| rig.edit("copy")["encrypted"] = json!(false),
    ),
    (
        "BackupMismatch",
        |rig| rig.edit("copy")["size"] = json!("512Mi"),
        "`size`",
        |rig| rig.edit("copy")["size"] = json!("1Gi"),
    ),
    (
        "TargetReadOnly",
        |rig| {
            rig.edit("t")["readOnly"] = json!(true);
            rig.ask("later");
        },
        "turn `spec.readOnly` off",
        |rig| rig.edit("t")["readOnly"] = json!(false),
    ),
    ("TargetInvalid", |rig| rig.fetch_failure = Some(FailureKind::Invalid), "Correct", repair),
    ("Unsupported", |rig| rig.fetch_failure = Some(FailureKind::Unsupported), "finish the upgrade", repair),
    ("BackupKeyNeeded", |rig| rig.fetch_failure = Some(FailureKind::KeyNeeded), "the backup key", repair),
    ("SnapshotUnavailable", |rig| rig.fetch_failure = Some(FailureKind::PoolUnavailable), "Bring", repair),
    (
        "BackupInUse",
        |rig| {
            rig.fetch_failure = Some(FailureKind::Unavailable);
            rig.objects.get_mut("b").unwrap()["metadata"]["deletionTimestamp"] =
                json!("2027-01-01T00:00:00Z");
        },
        "Wait for the restore",
        repair,
    ),
    ("SnapshotLost", |rig| fail_backup(rig, "SnapshotLost", Rig::lose_snapshots), "delete this one", repeat),
    (
        "Expended",
        |rig| {
            fail_backup(rig, "Expended", |rig| {
                rig.control.state().snapshots().values().for_each(|snapshot| rig.control.expend(snapshot));
            });
        },
        "delete this one",
        repeat,
    ),
];

/// Ends the failure of the restore's jobs.
fn repair(rig: &mut Rig) {
    rig.fetch_failure = None;
}

/// Lets the Backup `failed` lose its snapshot while it waits for the store.
fn fail_backup(rig: &mut Rig, reason: &str, lose_snapshot: fn(&mut Rig)) {
    rig.is_store_down = true;
    rig.ask("failed");
    rig.reaches("failed", "StoreUnavailable");
    lose_snapshot(rig);
    // Only the store can tell whether the backup was complete by then.
    rig.is_store_down = false;
    rig.reaches("failed", reason);
}

/// Makes another backup in place of `failed`.
fn repeat(rig: &mut Rig) {
    rig.back_up("again");
    rig.delete("failed");
}

/// Asks for a verification. All reads of backups meet this failure from now on.
fn verify(rig: &mut Rig, failure: Option<FailureKind>) {
    rig.fetch_failure = failure;
    rig.objects.get_mut("t").unwrap()["metadata"]["annotations"]["basalt.storage/verification"] =
        json!("now");
}

/// Returns the remedies of the problems that `status` would list, by their reasons.
fn problems(rig: &Rig) -> BTreeMap<String, String> {
    let state = rig.control.state();
    let nodes: Vec<_> = state.nodes().values().cloned().collect();
    let volumes: Vec<_> = state.volumes().values().cloned().collect();
    let snapshots: Vec<_> = state.snapshots().values().cloned().collect();
    let objects: Vec<_> =
        rig.objects.values().map(|it| Object::of(it["kind"].as_str().unwrap(), it)).collect();
    let observed = Observed {
        records: Some(Records {
            nodes: &nodes,
            volumes: &volumes,
            snapshots: &snapshots,
            ..Records::default()
        }),
        objects: objects.iter().collect(),
        has_targets: true,
        ..Observed::at(rig.now)
    };
    let found = observed.findings().into_iter().filter(|it| it.severity != Severity::Progress);
    found.map(|it| (it.reason, plain(it.advice.remedy))).collect()
}

#[test]
fn following_its_remedy_clears_each_problem() {
    for &(reason, cause, words, action) in CASES {
        let mut rig = Rig::new();
        let id = rig.back_up("b");
        assert_eq!(problems(&rig), BTreeMap::new());
        rig.restore(id, false);
        cause(&mut rig);
        rig.until(|rig| problems(rig).contains_key(reason));
        (0..10).for_each(|_| rig.round());
        let found = problems(&rig);
        assert!(found.get(reason).is_some_and(|remedy| remedy.contains(words)), "{reason}: {found:?}");
        action(&mut rig);
        assert_eq!(rig.content().0, id, "{reason}");
        rig.until(|rig| problems(rig).is_empty());
    }
}

#[test]
fn a_backup_that_has_failed_three_restores_is_not_ready() {
    let mut rig = Rig::new();
    let restore = json!({"target": "t", "backupId": rig.back_up("b")});
    rig.fetch_failure = Some(FailureKind::Damaged);
    for name in ["first", "second", "third"] {
        rig.create("Volume", name, json!({"size": "1Gi", "thin": true, "restore": restore}));
        rig.reaches(name, "BackupDamaged");
        rig.reaches("b", "BackupDamaged");
        rig.objects.remove(name);
        (0..10).for_each(|_| rig.round());
        assert!(
            rig.status("b")["phase"] == "Failed" && problems(&rig).contains_key("BackupDamaged"),
            "{name}"
        );
    }
}
