//! Schedules against a model of the apiserver, whose checker judges each action by true time.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_clock::{Random, SeededRandom};
use basalt_crds::schedule::{Run, SCHEDULE_LABEL};
use basalt_crds::trim::{REPORT_ANNOTATION, REQUEST_ANNOTATION};
use basalt_crds::{Backup, Schedule, ScheduleStatus, Snapshot, Volume};
use basalt_model::FeatureLevel;
use basalt_plan::schedule::{Action, BoundClaim, Clocks, Observed, needs_plan, plan};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, from_value, json};

/// 2027-01-15T08:00:00Z.
const START: i64 = 1_800_000_000;
const YEAR: i64 = 365 * 86_400;

struct World {
    schedule: Schedule,
    stored: Observed,
    /// True seconds since the start.
    time: i64,
    /// Error of the wall clock.
    offset: i64,
    /// True time at which each snapshot was created.
    created: BTreeMap<String, i64>,
    /// Retention's age, for the checker.
    age_seconds: i64,
    trims: u32,
}

impl World {
    /// Returns a world with the volume `a` and a schedule for every minute, with `changes` to its spec.
    fn new(changes: &Value) -> Self {
        let mut spec =
            json!({"task": "Snapshot", "cron": "* * * * *", "selector": {}, "retention": {"count": 2}});
        spec.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let age = spec["retention"]["age"].as_str().map(|age| age.trim_end_matches('s').parse().unwrap());
        let metadata = json!({"name": "s", "uid": "u", "generation": 1});
        let mut world = Self {
            schedule: from_value(json!({"metadata": metadata, "spec": spec})).unwrap(),
            stored: Observed { backups: Some(BTreeMap::new()), ..Observed::default() },
            time: 0,
            offset: 0,
            created: BTreeMap::new(),
            age_seconds: age.unwrap_or(i64::MAX),
            trims: 0,
        };
        world.add("a", "Online");
        world.pass(0);
        world
    }

    fn add(&mut self, name: &str, phase: &str) -> &mut Volume {
        let spec =
            json!({"size": "1Gi", "thin": true, "attachments": [{"node": "n", "hostNqn": "", "hostId": ""}]});
        let status = json!({"phase": phase, "volumeId": format!("{name}{}", self.time)});
        let volume =
            json!({"metadata": {"name": name, "labels": {"own": name}}, "spec": spec, "status": status});
        self.stored.volumes.insert(name.to_owned(), Arc::new(from_value(volume).unwrap()));
        Arc::make_mut(self.stored.volumes.get_mut(name).unwrap())
    }

    fn clocks(&self, elapsed_seconds: i64) -> Clocks {
        Clocks { now: Timestamp::from_second(START + self.time + self.offset).unwrap(), elapsed_seconds }
    }

    fn pass(&mut self, seconds: i64) {
        self.faulty_pass(seconds, &self.stored.clone(), usize::MAX);
    }

    /// Plans from `cache`, and crashes after `writes` writes.
    fn faulty_pass(&mut self, seconds: i64, cache: &Observed, writes: usize) {
        self.time += seconds;
        let plan = plan(&self.schedule, Ok(cache), self.clocks(seconds));
        if writes > 0 {
            self.schedule.status = Some(plan.status);
            plan.actions.into_iter().take(writes - 1).for_each(|action| self.take(action));
        }
    }

    fn take(&mut self, action: Action) {
        match action {
            Action::Create(snapshot) => {
                let name = snapshot.metadata.name.clone().unwrap();
                assert!(name.len() <= 63 && basalt_crds::is_object_name(&name), "{name}");
                self.stored.snapshots.entry(name.clone()).or_insert_with(|| {
                    assert_eq!(self.created.insert(name, self.time), None, "a snapshot was taken twice");
                    snapshot.into()
                });
            }
            Action::Delete(snapshot) => {
                let name = snapshot.metadata.name.as_ref().unwrap();
                if self.stored.snapshots.get(name) == Some(&snapshot) {
                    self.check_deletion(&snapshot, self.created[name]);
                    self.stored.snapshots.remove(name);
                }
            }
            Action::CreateBackup(backup) => {
                self.backups().entry(backup.metadata.name.clone().unwrap()).or_insert_with(|| backup.into());
            }
            Action::DeleteBackup(backup) => {
                drop(self.backups().remove(backup.metadata.name.as_ref().unwrap()))
            }
            Action::Annotate(volume, annotations) => {
                self.annotations(volume.metadata.name.as_ref().unwrap()).extend(annotations);
                self.trims += 1;
            }
        }
    }

    fn backups(&mut self) -> &mut BTreeMap<String, Arc<Backup>> {
        self.stored.backups.as_mut().unwrap()
    }

    fn check_deletion(&self, snapshot: &Snapshot, created: i64) {
        let newer = self.stored.snapshots.iter().filter(|(name, other)| {
            other.spec.volume == snapshot.spec.volume && is_ready(other) && self.created[*name] > created
        });
        let newer = u32::try_from(newer.count()).unwrap();
        let count = self.schedule.spec.retention.as_ref().unwrap().count.unwrap_or(u32::MAX);
        let is_old = self.time - created >= self.age_seconds;
        assert!(!is_ready(snapshot) || newer >= count || (newer > 0 && is_old), "early: {snapshot:?}");
    }

    fn annotations(&mut self, volume: &str) -> &mut BTreeMap<String, String> {
        Arc::make_mut(self.stored.volumes.get_mut(volume).unwrap())
            .metadata
            .annotations
            .get_or_insert_default()
    }

    /// Gives each new snapshot this phase.
    fn settle(&mut self, phase: &str) {
        let time = "2020-01-01T00:00:00Z";
        for snapshot in self.stored.snapshots.values_mut().filter(|snapshot| snapshot.status.is_none()) {
            let holds = if phase == "Ready" { "True" } else { "False" };
            let status = json!({
                "phase": phase,
                "takenAt": (phase != "Pending").then_some(time),
                "volumeId": self.stored.volumes[&snapshot.spec.volume].status.as_ref().unwrap().volume_id,
                "conditions": [{"type": "Ready", "status": holds, "reason": phase, "message": "no room", "lastTransitionTime": time}],
            });
            Arc::make_mut(snapshot).status = from_value(status).unwrap();
        }
    }

    fn minutes(&mut self, minutes: u32, phase: &str) {
        for _ in 0..minutes {
            self.pass(60);
            self.settle(phase);
            self.pass(0);
        }
    }

    /// Returns the hours and minutes in the names of the ready snapshots.
    fn kept(&self) -> Vec<&str> {
        let ready = self.stored.snapshots.iter().filter(|(_, snapshot)| is_ready(snapshot));
        ready.map(|(name, _)| name.split('-').nth(2).unwrap()).collect()
    }

    fn status(&self) -> &ScheduleStatus {
        self.schedule.status.as_ref().unwrap()
    }

    fn run(&self) -> &Run {
        self.status().last_run.as_ref().unwrap()
    }

    fn reasons(&self) -> Vec<&str> {
        self.status().conditions.iter().map(|condition| condition.reason.as_str()).collect()
    }
}

fn is_ready(snapshot: &Snapshot) -> bool {
    snapshot.status.as_ref().is_some_and(|status| status.conditions[0].status == "True")
}

#[test]
fn crashes_stale_caches_and_leaps_run_nothing_twice_and_delete_nothing_early() {
    for seed in 0..40 {
        eprintln!("seed {seed}");
        let mut random = SeededRandom::new(seed);
        let mut pick = |among: &[i64]| among[usize::try_from(random.below(among.len() as u64)).unwrap()];
        let retention = json!({"count": pick(&[1, 3, 9]), "age": "240s"});
        let mut world = World::new(&json!({"retention": retention}));
        world.add("b", "Degraded");
        let mut cache = world.stored.clone();
        for _ in 0..10 {
            world.offset = pick(&[0, 0, -90, 90, -600, 600, -5 * YEAR, 5 * YEAR]);
            world.time += pick(&[0, 0, 0, 200]);
            for _ in 0..30 {
                if pick(&[0, 1]) == 1 {
                    cache = world.stored.clone();
                }
                world.faulty_pass(
                    pick(&[1, 5, 20]),
                    &cache,
                    usize::try_from(pick(&[0, 1, 2, 99, 99, 99])).unwrap(),
                );
                match pick(&[0, 1, 2, 2, 2, 2, 2, 2, 2, 2, 3, 3, 3, 3]) {
                    0 => world.settle("Pending"),
                    1 => world.settle("Faulted"),
                    2 => world.settle("Ready"),
                    _ => (),
                }
            }
        }
        world.offset = 0;
        world.minutes(20, "Ready");
        assert_eq!(world.reasons(), ["OnSchedule", "RunSucceeded"]);
        assert!(world.stored.snapshots.keys().all(|name| world.time - world.created[name] <= 300));
    }
}

#[test]
fn a_leap_of_years_ages_nothing_and_leaves_no_silence() {
    let mut world = World::new(&json!({"retention": {"age": "3600s"}}));
    for offset in [0, 5 * YEAR, 0] {
        world.offset = offset;
        world.minutes(2, "Ready");
    }
    assert_eq!(world.kept(), ["0801", "0802", "0806", "0803", "0804"]);
    world.offset = -360;
    world.minutes(1, "Ready");
    assert_eq!((world.reasons()[0], world.run().number), ("ClockSetBack", 5));
}

#[test]
fn an_outage_is_made_up_for_once_and_a_suspension_never() {
    let mut world = World::new(&json!({}));
    assert!(!needs_plan(&world.schedule, world.clocks(5)));
    world.time += 3570;
    assert!(needs_plan(&world.schedule, world.clocks(0)));
    world.minutes(1, "Ready");
    world.schedule.spec.suspend = true;
    world.minutes(5, "Ready");
    assert_eq!(world.reasons(), ["Suspended", "RunSucceeded"]);
    world.schedule.spec.suspend = false;
    world.pass(0);
    world.minutes(1, "Ready");
    assert_eq!(world.kept(), ["0900", "0906"]);
}

#[test]
fn failing_snapshots_neither_pile_up_nor_push_good_ones_out() {
    for phase in ["Pending", "Faulted"] {
        let mut world = World::new(&json!({}));
        world.minutes(3, "Ready");
        world.minutes(40, phase);
        assert_eq!(world.kept(), ["0802", "0803"]);
        assert!(world.stored.snapshots.len() <= 5, "{phase}");
        assert_eq!(world.reasons(), ["OnSchedule", "RunFailed"]);
        world.minutes(15, "Ready");
        assert_eq!((world.kept(), world.stored.snapshots.len()), (vec!["0857", "0858"], 2));
        assert_eq!(world.reasons(), ["OnSchedule", "RunSucceeded"]);
    }
}

#[test]
fn retention_spares_snapshots_in_use_and_those_of_others() {
    let spec = json!({"retention": {"count": 3}, "selector": {"matchLabels": {"own": "a"}}});
    let mut world = World::new(&spec);
    world.minutes(3, "Ready");
    let names: Vec<_> = world.stored.snapshots.keys().cloned().collect();
    let first = Arc::make_mut(world.stored.snapshots.get_mut(&names[0]).unwrap());
    first.metadata.labels.as_mut().unwrap().remove(SCHEDULE_LABEL);
    world.stored.imported.insert(names[1].clone());
    world.add("copy", "Creating").spec.source = from_value(json!({"snapshot": names[2]})).unwrap();
    world.minutes(4, "Ready");
    assert_eq!(world.kept(), ["0801", "0802", "0803", "0805", "0806", "0807"]);
    world.stored.imported.clear();
    world.add("copy", "Online").spec.source = from_value(json!({"snapshot": names[2]})).unwrap();
    world.pass(0);
    world.schedule.metadata.uid = Some("successor".to_owned());
    world.minutes(4, "Ready");
    assert_eq!(world.kept(), ["0801", "0805", "0806", "0807", "0809", "0810", "0811"]);
}

#[test]
fn the_last_snapshot_of_a_replaced_volume_stays() {
    let mut world = World::new(&json!({"retention": {"age": "60s"}}));
    world.minutes(2, "Ready");
    world.add("a", "Online");
    world.minutes(8, "Ready");
    assert_eq!(world.kept(), ["0802", "0809", "0810"]);
}

#[test]
fn snapshots_from_before_a_revert_expire() {
    let mut world = World::new(&json!({"retention": {"age": "60s"}}));
    world.minutes(2, "Ready");
    let id = world.stored.volumes["a"].status.clone().unwrap().volume_id;
    let revert = json!({"number": 1, "action": "Revert", "history": id, "earlier": [id]});
    world.add("a", "Online").status.as_mut().unwrap().revert = from_value(revert).unwrap();
    world.minutes(8, "Ready");
    assert_eq!(world.kept(), ["0809", "0810"]);
}

#[test]
fn selectors_see_the_labels_of_volumes_and_claims() {
    let test = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]});
    for (selector, expected) in [
        (json!({"matchLabels": {"app": "db", "own": "b"}}), vec!["b"]),
        (json!({"namespaces": ["shop"]}), vec!["b"]),
        (json!({"namespaces": ["other"], "matchLabels": {"app": "db"}}), vec![]),
        (test("In", &["db", "web"]), vec!["b"]),
        (test("NotIn", &["db"]), vec!["a"]),
        (test("Exists", &[]), vec!["b"]),
        (test("DoesNotExist", &[]), vec!["a"]),
    ] {
        let mut world = World::new(&json!({"selector": selector}));
        world.add("b", "Online");
        let labels = [("app".to_owned(), "db".to_owned())].into();
        world
            .stored
            .claims
            .insert("b".into(), BoundClaim { namespace: "shop".into(), name: "c".into(), labels });
        world.pass(60);
        let taken: Vec<_> = world.stored.snapshots.values().map(|one| one.spec.volume.as_str()).collect();
        assert_eq!(taken, expected, "{selector}");
        assert_eq!(world.reasons() == ["NoVolumesSelected"], expected.is_empty());
    }
}

#[test]
fn the_temporary_claims_and_clones_of_a_move_are_skipped() {
    let moving = BTreeMap::from([(basalt_crds::MOVE_LABEL.to_owned(), "basalt-move-1".to_owned())]);
    let mut world = World::new(&json!({}));
    world.add("staging", "Online");
    for name in ["clone", "finished"] {
        world.add(name, "Online").metadata.labels = Some(moving.clone());
    }
    for (name, labels) in [("staging", moving), ("finished", BTreeMap::new())] {
        world
            .stored
            .claims
            .insert(name.into(), BoundClaim { namespace: "shop".into(), name: name.into(), labels });
    }
    world.pass(60);
    let mut taken: Vec<_> = world.stored.snapshots.values().map(|one| one.spec.volume.as_str()).collect();
    taken.sort_unstable();
    assert_eq!(taken, ["a", "finished"]);
}

#[test]
fn a_run_times_out_with_a_small_status_for_thousands_of_volumes() {
    let mut world = World::new(&json!({"cron": "1 * * * *"}));
    world.schedule.metadata.name = Some(format!("{0}.{0}", "s".repeat(31)));
    for number in 1..2000 {
        world.add(&format!("v{number}"), "Online");
    }
    world.minutes(1, "Pending");
    // By now each volume has had its turn.
    world.pass(300);
    world.settle("Pending");
    assert_eq!(world.run().pending, 2000);
    world.pass(300);
    assert_eq!((world.run().pending, world.run().failed), (0, 2000));
    assert!(world.run().failures[0].message.ends_with("no room"));
    assert!(json!(world.status()).to_string().len() < 4096);
}

#[test]
fn the_number_of_snapshots_at_which_schedules_stop_rises_with_the_level() {
    for (level, created) in [(FeatureLevel::RELEASE_0_3, 0), (FeatureLevel::MORE_SNAPSHOTS, 1)] {
        let mut world = World::new(&json!({}));
        let other = json!({"metadata": {"name": "other"}, "spec": {"volume": "other"}});
        let other: Arc<Snapshot> = Arc::new(from_value(other).unwrap());
        world.stored.snapshots.extend((0..60_000).map(|n| (format!("other-{n}"), Arc::clone(&other))));
        world.pass(60);
        let run = world.status().last_run.as_ref().unwrap();
        assert_eq!((run.pending, run.failed), (1, 0), "the run waits until the level is known");
        world.stored.level = Some(level);
        world.pass(0);
        assert_eq!(world.stored.snapshots.len(), 60_000 + created);
    }
}

#[test]
fn a_trim_is_requested_once_even_if_another_request_replaces_it() {
    let mut world = World::new(&json!({"task": "Trim", "retention": null}));
    world.add("thick", "Online").spec.thin = false;
    world.pass(60);
    assert!(world.annotations("a").insert(REQUEST_ANNOTATION.into(), "other".into()).is_some());
    world.pass(5);
    assert_eq!((world.trims, world.run().pending, world.run().skipped), (1, 1, 1));
    let report =
        r#"{"request":"other","node":"n","time":"2020-01-01T00:00:00Z","state":"Trimmed","bytes":1}"#;
    world.annotations("a").insert(REPORT_ANNOTATION.into(), report.into());
    world.pass(5);
    assert_eq!(world.reasons(), ["OnSchedule", "RunSucceeded"]);
    world.minutes(2, "Ready");
    assert_eq!((world.trims, world.reasons()[1]), (3, "RunFailed"));
}

#[test]
fn an_invalid_spec_names_its_field() {
    for (field, value) in
        [("cron", "61 * * * *"), ("cron", "*/0 * * * *"), ("cron", "0 0 30 2 *"), ("timeZone", "Berlin")]
    {
        let world = World::new(&json!({field: value}));
        assert_eq!(world.reasons(), ["InvalidSchedule"], "{value}");
        assert!(world.status().conditions[0].message.starts_with(&format!("spec.{field}")));
    }
}

#[test]
fn following_its_remedy_makes_a_schedule_ready() {
    type Step = fn(&mut World);
    let cases: [(&str, Step, Step); 4] = [
        (
            "InvalidSchedule",
            |world| "61 * * * *".clone_into(&mut world.schedule.spec.cron),
            |world| "* * * * *".clone_into(&mut world.schedule.spec.cron),
        ),
        (
            "NoVolumesSelected",
            |world| world.stored.volumes.clear(),
            |world| {
                world.add("b", "Online");
            },
        ),
        (
            "ClockSetBack",
            |world| {
                world.minutes(6, "Ready");
                world.offset = -360;
            },
            |world| world.offset = 0,
        ),
        (
            "ScheduleBlocked",
            |world| {
                *world = World::new(&json!({"task": "Backup", "target": "t"}));
                world.stored.backups = None;
            },
            |world| world.stored.backups = Some(BTreeMap::new()),
        ),
    ];
    for (reason, cause, action) in cases {
        let mut world = World::new(&json!({}));
        for (step, expected) in [(cause, reason), (action, "OnSchedule")] {
            step(&mut world);
            world.minutes(1, "Ready");
            assert_eq!(world.reasons()[0], expected, "{reason}");
        }
    }
}

#[test]
fn a_schedule_passes_a_valid_quiesce_mode_on() {
    for (mode, reason, count) in [("freeze", "OnSchedule", 1), ("yes", "InvalidSchedule", 0)] {
        let (mut world, key) = (World::new(&json!({})), "basalt.storage/quiesce");
        world.schedule.metadata.annotations = Some([(key.to_owned(), mode.to_owned())].into());
        world.minutes(1, "Ready");
        let made = world.stored.snapshots.values().map(|it| &it.metadata.annotations.as_ref().unwrap()[key]);
        assert_eq!((world.reasons()[0], made.filter(|given| *given == mode).count()), (reason, count));
    }
}

#[test]
fn a_range_over_midnight_is_refused_with_its_remedy() {
    let world = World::new(&json!({"cron": "0 22-2 * * *"}));
    assert!(world.status().conditions[0].message.contains("22-23,0-2"));
}

#[test]
fn bad_backups_push_no_good_one_out_and_do_not_pile_up() {
    let mut world = World::new(&json!({"task": "Backup", "target": "t"}));
    let mut three_minutes = |phase: &str, failures: u32| {
        let (reason, phase) = (phase, phase.trim_end_matches("WithHoles"));
        let ready = json!({"type": "Ready", "status": "True", "reason": reason, "message": "", "lastTransitionTime": "2027-01-01T00:00:00Z"});
        let status = json!({"phase": phase, "backupId": "a0.b", "failures": failures, "sentBytes": (phase == "Ready").then_some(1), "conditions": [ready]});
        for _ in 0..3 {
            world.pass(60);
            for backup in world.backups().values_mut().filter(|backup| backup.status.is_none()) {
                Arc::make_mut(backup).status = from_value(status.clone()).unwrap();
            }
            world.pass(0);
        }
        Vec::from_iter(world.backups().keys().map(|name| name.split('-').nth(2).unwrap())).join(" ")
    };
    assert_eq!(three_minutes("Ready", 0), "0802 0803");
    assert_eq!(three_minutes("Failed", 0), "0802 0803 0806");
    assert_eq!(three_minutes("Pending", 10), "0802 0803 0809");
    assert_eq!(three_minutes("Ready", 0), "0811 0812");
    assert_eq!(three_minutes("ReadyWithHoles", 0), "0812 0814 0815");
    assert_eq!(three_minutes("Ready", 0), "0817 0818");
    assert_eq!(three_minutes("Running", 0), "0817 0818 0819");
}

#[test]
fn backups_that_their_store_lacks_expire_only_behind_ready_ones() {
    let mut world = World::new(&json!({"task": "Backup", "target": "t"}));
    for (phase, kept) in [("Failed", 1), ("Failed", 2), ("Ready", 3), ("Ready", 2)] {
        world.pass(60);
        Arc::make_mut(world.backups().values_mut().next_back().unwrap()).status =
            from_value(json!({"phase": phase, "backupId": "a0.b", "sentBytes": 1})).unwrap();
        world.pass(0);
        assert_eq!(world.backups().len(), kept);
    }
}

#[test]
fn a_corrected_target_replaces_the_backup_that_waits_for_the_wrong_one() {
    let mut world = World::new(&json!({"task": "Backup", "target": "typo"}));
    world.pass(60);
    let ready = json!({
        "type": "Ready", "status": "False", "reason": "TargetNotFound", "message": "",
        "lastTransitionTime": "2020-01-01T00:00:00Z",
    });
    Arc::make_mut(world.backups().values_mut().next().unwrap()).status =
        from_value(json!({"phase": "Pending", "conditions": [ready]})).unwrap();
    world.pass(0);
    assert_eq!(world.backups().len(), 1);
    world.schedule.spec.target = Some("t".to_owned());
    (0..2).for_each(|_| world.pass(0));
    assert_eq!(Vec::from_iter(world.backups().values().map(|it| it.spec.target.as_str())), ["t"]);
}

#[test]
fn the_last_intact_backup_stays_until_one_after_the_damage_is_verified() {
    let mut world = World::new(&json!({"task": "Backup", "target": "t"}));
    let mut add = |phase: &str, verified: Option<&str>| {
        world.pass(60);
        let conditions = Vec::from_iter(verified.map(|status| {
            json!({
                "type": "Verified", "status": status, "reason": "", "message": "",
                "lastTransitionTime": "2027-01-01T00:00:00Z",
            })
        }));
        let status = json!({"phase": phase, "backupId": "a0.b", "sentBytes": 1, "conditions": conditions});
        Arc::make_mut(world.backups().values_mut().next_back().unwrap()).status = from_value(status).unwrap();
        world.pass(0);
        Vec::from_iter(world.backups().keys().map(|name| name.split('-').nth(2).unwrap())).join(" ")
    };
    add("Ready", Some("True"));
    add("Failed", Some("False"));
    add("Failed", Some("False"));
    add("Ready", None);
    add("Ready", Some("Unknown"));
    assert_eq!(add("Ready", None), "0801 0803 0805 0806");
    assert_eq!(add("Ready", Some("True")), "0806 0807");

    // A restore fails one backup, and the unverified ones before it may have the same damage.
    for _ in 0..2 {
        add("Failed", Some("False"));
        add("Ready", None);
        add("Ready", None);
    }
    assert_eq!(add("Ready", None), "0807 0808 0810 0811 0813 0814");
    assert_eq!(add("Ready", Some("True")), "0814 0815");
}

#[test]
fn many_volumes_are_spread_over_a_window_and_few_are_not() {
    // The counts of snapshots at the start of a run, and after each further 10 s.
    let counts = |volumes: u32, cron: &str, first_seconds: i64| {
        let mut world = World::new(&json!({"cron": cron}));
        for number in 1..volumes {
            world.add(&format!("v-{number}"), "Online");
        }
        [first_seconds, 10, 10, 10].map(|seconds| {
            world.pass(seconds);
            world.stored.snapshots.len()
        })
    };
    assert_eq!(counts(100, "*/5 * * * *", 300), [100; 4]);
    let spread = counts(700, "*/5 * * * *", 300);
    assert!(spread[0] < 70 && spread.windows(2).all(|pair| pair[1] - pair[0] < 350), "{spread:?}");
    assert_eq!(spread[3], 700);
    assert_eq!(counts(700, "* * * * *", 60)[2], 700, "the window is a third of the interval");
}
