//! Rounds of verification.

use basalt_calls::FailureKind;
use k8s_openapi::jiff::SignedDuration;
use serde_json::{Value, json};

use super::Rig;

impl Rig {
    fn pass_days(&mut self, days: i64) {
        self.now += SignedDuration::from_hours(24 * days);
        (0..15).for_each(|_| self.round());
    }

    fn verified(&self, name: &str) -> &Value {
        let mut conditions = self.status(name)["conditions"].as_array().unwrap().iter();
        conditions.find(|it| it["type"] == "Verified").map_or(&Value::Null, |it| &it["reason"])
    }
}

#[test]
fn rounds_keep_their_interval_through_restarts_and_the_retention() {
    let mut rig = Rig::new();
    rig.create("Volume", "logs", json!({"size": "1Gi", "thin": true}));
    rig.create("Backup", "other", json!({"target": "t", "volume": "logs"}));
    rig.back_up("0");
    for day in 1..=14 {
        rig.back_up(&day.to_string());
        rig.crash_at = rig.actions + 1;
        rig.delete(&(day - 1).to_string());
        rig.pass_days(1);
        assert_eq!(rig.verifications, 2 * (day / 7), "day {day}");
    }
    assert!(rig.verified("14") == "Intact" && rig.verified("other") == "Intact");
    for (read_only, days, count) in [(false, Some(0), 4), (true, None, 4), (true, Some(30), 6)] {
        *rig.edit("t") = json!({"url": "s3://bucket", "readOnly": read_only, "verifyEveryDays": days});
        rig.pass_days(10);
        assert_eq!(rig.verifications, count);
    }
}

#[test]
fn damage_fails_a_backup_until_a_verification_finds_it_repaired() {
    for crash_after in 0..8 {
        let mut rig = Rig::new();
        let [bad, _] = ["bad", "good"].map(|name| rig.back_up(name));
        (rig.damaged, rig.crash_at) = (Some(bad), rig.actions + crash_after);
        rig.pass_days(7);
        rig.edit("bad")["reclaimPolicy"] = json!("Retain");
        (0..3).for_each(|_| rig.pass_days(1));
        assert!(rig.status("bad")["phase"] == "Failed" && rig.verified("bad") == "BackupDamaged");
        assert!(rig.status("good")["phase"] == "Ready" && rig.verified("good") == "Intact");
        assert_eq!(rig.events.iter().filter(|reason| *reason == "BackupDamaged").count(), 1);

        rig.damaged = None;
        rig.objects.get_mut("t").unwrap()["metadata"]["annotations"]["basalt.storage/verification"] =
            json!("now");
        rig.reaches("bad", "Ready");
        assert_eq!(rig.verified("bad"), "Intact");
    }
}

#[test]
fn a_result_replaces_another_with_the_same_message() {
    let mut rig = Rig::new();
    rig.damaged = Some(rig.back_up("bad"));
    rig.pass_days(7);
    let conditions = rig.objects.get_mut("bad").unwrap()["status"]["conditions"].as_array_mut().unwrap();
    let verified = conditions.iter_mut().find(|it| it["type"] == "Verified").unwrap();
    verified["status"] = json!("Unknown");
    verified["reason"] = json!("VerificationFailed");
    rig.pass_days(7);
    rig.until(|rig| rig.verified("bad") == "BackupDamaged");
}

#[test]
fn a_round_that_0_3_has_begun_goes_on_at_its_history() {
    const ROUND: &str = "basalt.storage/verification";
    let mut rig = Rig::new();
    rig.create("Volume", "logs", json!({"size": "1Gi", "thin": true}));
    rig.create("Backup", "other", json!({"target": "t", "volume": "logs"}));
    rig.back_up("b");
    rig.reaches("other", "Ready");
    let last = rig.store.iter().map(|info| info.id.history).max().unwrap();
    rig.objects.get_mut("t").unwrap()["metadata"]["annotations"][ROUND] =
        json!(format!("1970-01-01T00:00:00Z {last}"));
    rig.pass_days(0);
    assert_eq!(rig.objects["t"]["metadata"]["annotations"][ROUND], "1970-01-01T00:00:00Z");
    assert_eq!(rig.verifications, 1, "the first history is not read again");
}

#[test]
fn a_restore_fails_its_backup_only_for_damage() {
    for (kind, reason, phase) in
        [(FailureKind::Damaged, "BackupDamaged", "Failed"), (FailureKind::NoSpace, "NoSpaceLeft", "Ready")]
    {
        let mut rig = Rig::new();
        let [bad, _] = ["bad", "good"].map(|name| rig.back_up(name));
        rig.fetch_failure = Some(kind);
        rig.restore(bad, false);
        rig.reaches("copy", reason);
        rig.pass_days(0);
        assert!(rig.status("bad")["phase"] == phase && rig.status("good")["phase"] == "Ready", "{reason}");
    }
}

#[test]
fn a_round_waits_for_its_store_and_passes_a_history_that_cannot_be_read() {
    let mut rig = Rig::new();
    rig.back_up("b");
    rig.is_store_down = true;
    rig.reaches("t", "StoreUnavailable");
    (0..6).for_each(|_| rig.pass_days(7));
    assert!(rig.verified("b").is_null());
    rig.is_store_down = false;
    rig.until(|rig| rig.verified("b") == "Intact");
    rig.fetch_failure = Some(FailureKind::Denied);
    rig.pass_days(7);
    rig.until(|rig| rig.verified("b") == "VerificationFailed");
    assert!(rig.status("b")["phase"] == "Ready" && rig.events.iter().any(|it| it == "VerificationFailed"));
}

#[test]
fn the_backup_after_damage_is_verified_within_a_day() {
    let mut rig = Rig::new();
    rig.damaged = Some(rig.back_up("bad"));
    [7, 1].into_iter().for_each(|days| rig.pass_days(days));
    assert_eq!((rig.verifications, rig.snapshots().len()), (1, 1), "the base stays");
    for name in ["next", "later"] {
        rig.back_up(name);
        rig.pass_days(1);
        assert!(rig.verifications == 2 && rig.verified("next") == "Intact");
    }
}

#[test]
fn the_extra_round_does_not_need_the_damaged_backup() {
    let mut rig = Rig::new();
    rig.damaged = Some(rig.back_up("bad"));
    rig.pass_days(7);
    assert_eq!(rig.status("t")["damagedHistories"], json!([rig.damaged.unwrap().history.to_string()]));
    rig.damaged = Some(rig.back_up("heir"));
    rig.delete("bad");
    rig.pass_days(1);
    assert_eq!(rig.verified("heir"), "BackupDamaged");
}

#[test]
fn damage_that_0_3_has_noted_causes_the_extra_round() {
    let mut rig = Rig::new();
    let heir = rig.back_up("heir");
    rig.damaged = Some(heir);
    rig.objects.get_mut("t").unwrap()["metadata"]["annotations"]["basalt.storage/damaged-histories"] =
        json!(heir.history.to_string());
    rig.pass_days(1);
    assert_eq!(rig.verified("heir"), "BackupDamaged");
}

#[test]
fn a_round_without_a_node_says_that_it_waits() {
    let mut rig = Rig::new();
    rig.back_up("b");
    rig.has_nodes = false;
    rig.pass_days(7);
    let message = rig.status("t")["conditions"][0]["message"].as_str().unwrap();
    assert!(message.starts_with("no storage node is online, so the verification of"), "{message}");
    rig.has_nodes = true;
    rig.until(|rig| rig.verified("b") == "Intact");
}
