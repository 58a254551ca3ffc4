//! Each problem ends when a user does what its remedy says. `remedies.txt` names the test of each.

use std::collections::BTreeSet;
use std::path::Path;

use basalt_client::{MemberInfo, MemberRole};
use basalt_model::{FeatureLevel, MemberId};

use super::*;

const TESTS: &str = include_str!("remedies.txt");
/// Section of [`TESTS`] whose lines say why there is no test.
const NOT_PLAYED: &str = "not played";

#[test]
fn every_problem_has_a_test_that_follows_its_remedy() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (mut listed, mut source) = (BTreeSet::new(), None);
    for line in TESTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            source =
                (section != NOT_PLAYED).then(|| std::fs::read_to_string(root.join(section)).expect(line));
            continue;
        }
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        let [reasons, words, test] = cells[..] else { panic!("three cells are needed: {line}") };
        let exists = source.as_ref().map_or(!test.is_empty(), |it| it.contains(&format!("fn {test}(")));
        assert!(exists, "no such test: {line}");
        for reason in reasons.split(' ') {
            let rows = manual::REASONS.get(reason).unwrap_or_else(|| panic!("{reason} is not in the manual"));
            let fits = match words {
                "" => source.as_ref().is_none_or(|it| it.contains(&format!("\"{reason}\","))),
                _ => rows.iter().any(|(_, advice)| plain(advice.remedy).contains(words)),
            };
            assert!(fits, "{reason}: its test has no such row, or its remedy has changed: {line}");
            listed.insert(reason);
        }
    }
    let is_problem = |reason: &&str| !finding::is_progress(reason) && !object::INTENDED.contains(reason);
    let problems = BTreeSet::from_iter(manual::REASONS.keys().copied().filter(is_problem));
    let differing = Vec::from_iter(problems.symmetric_difference(&listed));
    assert!(differing.is_empty(), "remedies.txt must list all problems, and nothing else: {differing:?}");
}

/// Covers the problems that this crate raises or ends, by their age or by a later object.
#[test]
fn following_its_remedy_clears_each_problem() {
    const LATER: &str = "1970-01-01T01:00:00Z";
    let one = |kind: &str, status: Value| World::new().with(kind, "x", &json!({}), &status);
    let standby = |at: Option<&str>| one("Volume", json!({"restore": {"phase": "Standby", "takenAt": at}}));
    let schedule = |at: &str| one("Schedule", json!({"nextRunTime": at})).at(11);
    let renewed = |at: &str| {
        let lease = Lease::of(&json!({"spec": {"renewTime": at, "leaseDurationSeconds": 30}}));
        World { lease, ..World::new().at(60) }
    };
    let ready = json!({"phase": "Ready", "takenAt": LATER});
    let repeated = |kind: &str, flaw: Value| {
        let flawed = || one(kind, json!({"phase": "Ready", "takenAt": START, "conditions": [flaw]}));
        [flawed(), flawed().with(kind, "another", &json!({}), &ready)]
    };
    let unflushed = |reason: &str| repeated("Snapshot", condition("WritesFlushed", "False", reason));
    let sending = one("Backup", unmet("Ready", "Sending"));
    for (reason, words, [before, after]) in [
        ("OperatorDown", "Start the operator", [renewed(START), renewed(LATER)]),
        ("ScheduleLate", "the operator runs", [schedule(START), schedule(LATER)]),
        ("BackupLate", "Wait", [sending.at(361), one("Backup", ready.clone()).at(361)]),
        ("StandbyEmpty", "Wait", [standby(None), standby(Some(START))]),
        ("StandbyOld", "Make a new backup", [standby(Some(START)).at(1801), standby(Some(LATER)).at(1801)]),
        ("NotSynced", "take another", unflushed("NotSynced")),
        ("NotFrozen", "take another", unflushed("NotFrozen")),
        (
            "ReadyWithHoles",
            "another backup",
            repeated("Backup", condition("Ready", "True", "ReadyWithHoles")),
        ),
    ] {
        let found = before.findings();
        assert!(found.iter().any(|it| it.reason == reason && it.advice.remedy.contains(words)), "{found:?}");
        assert!(after.findings().is_empty(), "{reason}: {:?}", after.findings());
    }
}

#[test]
fn a_failed_mount_of_a_healthy_volume_is_critical() {
    let status = unmet("MountsWork", "MountFailed");
    World::new().with("Volume", "db", &json!({}), &status).has(&["critical volume db: MountFailed"]);
}

#[test]
fn a_member_is_missing_until_it_answers() {
    let reasons = |active| {
        let member = MemberInfo {
            id: MemberId::new(2).unwrap(),
            role: MemberRole::Voter,
            peer_address: String::new(),
            api_address: String::new(),
            disk: None,
            version: String::new(),
            supports: FeatureLevel::SUPPORTED,
            matched: None,
            lag: None,
            active: Some(active),
        };
        let found = Records { members: &[member], ..Records::default() }.findings();
        Vec::from_iter(found.into_iter().map(|it| it.reason))
    };
    assert_eq!(reasons(false), ["MemberMissing"]);
    assert_eq!(reasons(true), [""; 0]);
}
