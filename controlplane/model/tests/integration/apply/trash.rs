//! Trash: what a deletion leaves, how it ages, how it comes back, and what it never holds up.

use super::*;

const HOUR: u64 = 3_600_000;

fn id(n: u128) -> VolumeId {
    VolumeId::from_random(n)
}

fn delete(n: u8) -> Body {
    Body::DeleteVolume { name: name(n), uid: uid(1), retention: None }
}

fn delete_for(n: u8, hours: u64) -> Body {
    Body::DeleteVolume { name: name(n), uid: uid(1), retention: Some(RunningTime(hours * HOUR)) }
}

/// Report of a node about a volume of these many MiB that has this generation in effect.
fn online(generation: u64, mib: u64) -> VolumeObserved {
    let size = Bytes(mib << 20);
    VolumeObserved { generation, size, allocated: Some(size), ..seen_online() }
}

/// Node 1 says this about its trash.
fn trash_report(n: u128, generation: u64, purged: bool, mib: u64) -> Body {
    let Body::ReportNode(mut body) = report(1, 1, 1, 100, BTreeMap::new()) else { unreachable!() };
    let seen = TrashObserved { generation, purged, reclaimable: Bytes(mib << 20) };
    body.trash.insert(id(n), seen);
    Body::ReportNode(body)
}

/// Node 1 says how much of its pool holds data, and how much only trash holds.
fn used(mib: u64, reclaimable: u64) -> Body {
    let Body::ReportNode(mut body) = report(1, 1, 1, 100, BTreeMap::new()) else { unreachable!() };
    let seen = body.observed.as_mut().unwrap().pools.get_mut(&pool()).unwrap();
    (seen.used, seen.reclaimable) = (Bytes(mib << 20), Bytes(reclaimable << 20));
    Body::ReportNode(body)
}

fn count(elapsed: u64, since: Revision) -> Body {
    Body::CountTime { elapsed: RunningTime(elapsed), since }
}

/// Lets minutes pass, in steps as leaders commit them.
fn pass(state: &mut State, minutes: u64) {
    for _ in 0..minutes {
        assert!(apply(state, count(60_000, state.revision())).result.is_ok());
    }
}

/// A state with volume 1 of 40 MiB, which was reported once.
fn with_data(thin: bool) -> State {
    with_data_at(FeatureLevel::SUPPORTED, thin)
}

fn with_data_at(level: FeatureLevel, thin: bool) -> State {
    let mut state = ready_at(level);
    let spec = VolumeSpec { thin, ..volume_spec(40) };
    assert!(apply(&mut state, create_as(1, 1, 1, 1, spec, false)).result.is_ok());
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(1), online(1, 40))])));
    assert_eq!(state.volumes()[&id(1)].state, VolumeState::Online);
    state
}

/// Commands about trash, for random sequences.
pub(super) fn any_body() -> impl Strategy<Value = Body> {
    let which = || (0..9_u128).prop_map(id);
    prop_oneof![
        (0..8 * HOUR, 0..120_u64).prop_map(|(elapsed, since)| Body::CountTime {
            elapsed: RunningTime(elapsed),
            since: Revision(since)
        }),
        prop::option::of(which()).prop_map(|id| Body::PurgeTrash { id }),
        (0..3_u64).prop_map(|minutes| Body::SetRetention { retention: RunningTime(minutes * 60_000) }),
        (0..3_u8, 0..3_u8, 0..3_u64).prop_map(|(n, o, minutes)| Body::DeleteVolume {
            name: name(n),
            uid: uid(o),
            retention: Some(RunningTime(minutes * 60_000))
        }),
        (0..9_u128, 1..5_u64, any::<bool>(), 0..20_u64)
            .prop_map(|(n, generation, purged, mib)| trash_report(n, generation, purged, mib)),
        (0..3_u8, 0..3_u8, 0..6_u128, 1..90_u64, any::<bool>()).prop_map(|(n, o, id, mib, thin)| create_as(
            n,
            o,
            1,
            id,
            VolumeSpec { thin, ..volume_spec(mib) },
            true
        )),
    ]
}

/// Trash leaves in known ways only, ages by the clock alone, and is nothing else at the same time.
pub(super) fn check_laws(before: &State, after: &State, body: &Body) {
    for (id, old) in before.trash().entries() {
        let Some(new) = after.trash().entries().get(id) else {
            let place = old.placement();
            let rightly = match body {
                Body::CreateVolume(create) => create.adopt && after.volumes().contains_key(id),
                Body::CreateSnapshot(create) => create.adopt && after.snapshots().contains_key(id),
                Body::ConfirmVolumeDeleted { volume, generation, .. } => {
                    volume == id && old.purge.as_ref().is_some_and(|order| order.generation == *generation)
                }
                Body::ReportNode(report) => report.trash.get(id).is_some_and(|seen| seen.purged),
                Body::DeleteNode { name, .. } => *name == place.node && old.reclaimable.is_some(),
                Body::AbandonNode { name } => *name == place.node,
                Body::AbandonPool { node, .. } => *node == place.node,
                _ => false,
            };
            assert!(rightly, "{body:?}");
            continue;
        };
        assert_eq!((&new.data, new.retention), (&old.data, old.retention));
        assert!(new.since >= old.since, "it grows older by the clock alone");
        assert!(old.purge.is_none() || new.purge == old.purge, "an order is never taken back");
        if new.purge.is_some() && old.purge.is_none() {
            let over =
                matches!(body, Body::CountTime { .. }) && after.trash().next_due() != Some(RunningTime(0));
            assert!(over || matches!(body, Body::PurgeTrash { .. }), "{body:?}");
        }
    }
    for (id, entry) in after.trash().entries() {
        let place = entry.placement();
        let node = after.nodes().get(&place.node).expect("trash has its node");
        assert!(!node.is_lost(&place.pool), "trash goes with disks that are declared lost");
        assert!(!after.volumes().contains_key(id) && !after.snapshots().contains_key(id));
    }
}

#[test]
fn a_deleted_volume_holds_nothing_but_its_data() {
    let mut state = with_data(false);
    let outcome = apply(&mut state, delete(1));
    assert_eq!(outcome.result, Ok(Receipt::Volume { id: id(1) }));
    assert!(outcome.changes.contains(&Change::VolumeRemoved(id(1), name(1))));
    assert!(outcome.changes.contains(&Change::Desired(node(1))));
    assert!(matches!(apply(&mut state, delete(1)).result, Err(Refusal::NoSuchVolume { .. })));
    let desired = state.desired(&node(1)).unwrap();
    assert!(desired.volumes.is_empty() && desired.tombstones.is_empty());
    let order = &desired.trash[0];
    assert_eq!((order.volume, order.generation.0, order.order.0), (id(1), 2, outcome.revision.0));
    // Its name and its room are free.
    assert!(apply(&mut state, create(1, 1, 1, 2, 96, false)).result.is_ok());
    let taken = apply(&mut state, create(3, 1, 1, 1, 1, false)).result;
    assert!(matches!(taken, Err(Refusal::VolumeIdTaken { .. })), "{taken:?}");
    // So is its node once it has reported the deletion, and takes its trash along.
    apply(&mut state, trash_report(1, 2, false, 40));
    apply(&mut state, Body::DeleteVolume { name: name(1), uid: uid(1), retention: None });
    let gone = Body::ConfirmVolumeDeleted { node: node(1), volume: id(2), generation: 2 };
    assert!(apply(&mut state, gone).result.is_ok(), "what was never reported is deleted at once");
    assert!(apply(&mut state.clone(), Body::DeleteNode { name: node(1), uid: uid(1) }).result.is_ok());
    let mut without = node_spec(false);
    without.pools.clear();
    assert!(apply(&mut state, Body::PutNode { name: node(1), uid: uid(1), spec: without }).result.is_ok());
    assert!(state.trash().entries().is_empty());
}

#[test]
fn a_deletion_keeps_its_node_and_pool_until_the_node_has_reported_it() {
    let mut state = with_data(false);
    let liveness = |liveness| Body::SetNodeLiveness { node: node(1), liveness };
    apply(&mut state, liveness(Liveness::Lost { since: Timestamp(2) }));
    assert!(apply(&mut state, delete(1)).result.is_ok());
    let delete_node = Body::DeleteNode { name: node(1), uid: uid(1) };
    let mut without = node_spec(false);
    without.pools.clear();
    let without = Body::PutNode { name: node(1), uid: uid(1), spec: without };
    for purging in [false, true] {
        let refused = apply(&mut state, delete_node.clone()).result;
        assert!(
            matches!(refused, Err(Refusal::NodeHoldsVolumes { volumes: 1, .. })),
            "{purging}: {refused:?}"
        );
        let refused = apply(&mut state, without.clone()).result;
        assert!(
            matches!(refused, Err(Refusal::PoolHoldsVolumes { volumes: 1, .. })),
            "{purging}: {refused:?}"
        );
        if !purging {
            let mut reported = state.clone();
            apply(&mut reported, liveness(Liveness::Live { since: Timestamp(3) }));
            apply(&mut reported, trash_report(1, 2, false, 40));
            assert!(apply(&mut reported.clone(), delete_node.clone()).result.is_ok());
            assert!(apply(&mut reported, without.clone()).result.is_ok());
        }
        apply(&mut state, Body::PurgeTrash { id: None });
    }
    assert!(apply(&mut state, Body::AbandonNode { name: node(1) }).result.is_ok());
    assert!(apply(&mut state, delete_node).result.is_ok());
}

#[test]
fn a_volume_comes_back_as_it_was() {
    let mut state = with_data(false);
    let before = state.volumes()[&id(1)].clone();
    apply(&mut state, delete(1));
    let mut small = create_as(2, 2, 1, 1, volume_spec(39), true);
    assert!(
        apply(&mut state, small).result.unwrap_err().to_string().contains("spec.size must be at least 40Mi")
    );
    small = snapshot(2, 2, 1, 1, true);
    let words = apply(&mut state, small).result.unwrap_err().to_string();
    assert!(words.contains("is a volume: a Volume object with spec.volumeId"), "{words}");
    let outcome = apply(&mut state, create(2, 2, 1, 1, 40, true));
    assert!(outcome.result.is_ok() && outcome.changes.contains(&Change::Desired(node(1))), "{outcome:?}");
    let after = state.volume_named(&name(2)).unwrap();
    assert_eq!((&after.identity, &after.placement), (&before.identity, &before.placement));
    assert!(after.epoch > before.epoch && after.generation == before.generation + 2);
    assert!(
        matches!(&after.state, VolumeState::Unavailable { reason, .. } if reason.as_str() == "Returning")
    );
    let desired = state.desired(&node(1)).unwrap();
    assert_eq!((desired.volumes[0].provision, desired.trash.len()), (Provision::Expect, 0));
    // A report from before the deletion says nothing of what is served now.
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(1), online(1, 40))])));
    assert_ne!(state.volumes()[&id(1)].state, VolumeState::Online);
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(1), online(3, 40))])));
    assert_eq!(state.volumes()[&id(1)].state, VolumeState::Online);
}

#[test]
fn a_volume_that_comes_back_and_cannot_grow_is_online() {
    let mut state = with_data(false);
    apply(&mut state, delete(1));
    assert!(apply(&mut state, create(1, 1, 1, 1, 44, true)).result.is_ok());
    let shortfall = Problem { reason: "NoSpace".into(), message: "the pool is full".to_owned() };
    let served = VolumeObserved { shortfall: Some(shortfall), ..online(0, 40) };
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(1), served)])));
    assert_eq!(state.volumes()[&id(1)].state, VolumeState::Online);
}

#[test]
fn what_was_purged_before_it_came_back_says_so() {
    let mut state = with_data(false);
    apply(&mut state, delete(1));
    assert!(apply(&mut state, create(1, 1, 1, 1, 40, true)).result.is_ok());
    let health =
        VolumeHealth::Faulted { reason: "VolumeMissing".into(), message: "not there any more".to_owned() };
    let missing = VolumeObserved { health, generation: 0, ..seen_online() };
    let news = report(1, 1, 1, 100, BTreeMap::from([(id(1), missing)]));
    for _ in 0..2 {
        apply(&mut state, news.clone());
        let VolumeState::Faulted { reason, message } = &state.volumes()[&id(1)].state else { panic!() };
        assert!(
            reason.as_str() == "Purged" && message.contains("before it could be brought back"),
            "{message}"
        );
    }
    let Body::ReportNode(said) = &news else { unreachable!() };
    assert!(state.news(said).is_none(), "it is told once");
    // The daemon restarts: it says so before it has looked for the data.
    let not_ready = VolumeHealth::Unavailable {
        reason: "PoolNotReady".into(),
        message: "the volume is being taken into service".to_owned(),
    };
    for health in [not_ready, VolumeHealth::Creating] {
        let seen = VolumeObserved { health, generation: 0, ..seen_online() };
        for news in [report(1, 1, 1, 100, BTreeMap::from([(id(1), seen)])), news.clone()] {
            apply(&mut state, news);
            let state = &state.volumes()[&id(1)].state;
            assert!(
                matches!(state, VolumeState::Faulted { reason, .. } if reason.as_str() == "Purged"),
                "{state:?}"
            );
        }
    }
    // There is nothing to keep.
    apply(&mut state, delete(1));
    assert_eq!(state.desired(&node(1)).unwrap().tombstones.len(), 1);
}

#[test]
fn trash_is_purged_after_its_running_time_and_no_sooner() {
    let mut state = with_data(false);
    pass(&mut state, 3);
    apply(&mut state, delete_for(1, 1));
    assert_eq!(state.trash().next_due(), Some(RunningTime(HOUR)));
    // What was counted from before the deletion on does not make it older.
    let before = Revision(state.revision().0 - 1);
    apply(&mut state, count(60_000, before));
    assert_eq!(state.trash().next_due(), Some(RunningTime(HOUR)));
    // Whatever a leader counts, it is one step.
    let now = state.revision();
    apply(&mut state, count(1_000 * HOUR, now));
    assert_eq!(state.trash().next_due(), Some(RunningTime(HOUR - Trash::STEP_MAX.0)));
    pass(&mut state, 54);
    assert_eq!(state.desired(&node(1)).unwrap().trash.len(), 1);
    pass(&mut state, 1);
    let desired = state.desired(&node(1)).unwrap();
    assert_eq!((desired.trash.len(), desired.tombstones.len()), (0, 1));
    let order = &desired.tombstones[0];
    assert_eq!(
        (order.volume, order.generation.0),
        (id(1), 2),
        "one that was brought back has seen a higher one"
    );
    let words = apply(&mut state, create(1, 1, 1, 1, 40, true)).result.unwrap_err().to_string();
    assert!(words.contains("is being purged and cannot be brought back any more"), "{words}");
    let done = |generation| Body::ConfirmVolumeDeleted { node: node(1), volume: id(1), generation };
    assert!(apply(&mut state, done(3)).result.is_err());
    assert!(apply(&mut state, done(2)).result.is_ok());
    assert!(state.trash().entries().is_empty() && state.desired(&node(1)).unwrap().tombstones.is_empty());
}

#[test]
fn what_its_node_purged_leaves_the_trash() {
    let mut state = with_data(false);
    apply(&mut state, delete(1));
    apply(&mut state, trash_report(1, 2, false, 30));
    assert_eq!(state.trash().entries()[&id(1)].reclaimable, Some(Bytes(30 << 20)));
    let Body::ReportNode(same) = trash_report(1, 2, false, 30) else { unreachable!() };
    assert!(state.news(&same).is_none());
    // An answer to an earlier deletion of the same volume.
    apply(&mut state, trash_report(1, 1, true, 0));
    assert_eq!(state.trash().entries().len(), 1);
    apply(&mut state, trash_report(1, 2, true, 0));
    assert!(state.trash().entries().is_empty() && state.desired(&node(1)).unwrap().trash.is_empty());
    let words = apply(&mut state, create(1, 1, 1, 1, 40, true)).result.unwrap_err().to_string();
    assert!(words.contains("no released volume"), "{words}");
}

#[test]
fn bringing_back_is_a_new_admission() {
    let mut state = with_data(false);
    apply(&mut state, delete(1));
    apply(&mut state, used(0, 40));
    apply(&mut state, create(2, 1, 1, 2, 64, false));
    let words = apply(&mut state, create(1, 1, 1, 1, 40, true)).result.unwrap_err().to_string();
    assert!(words.contains("has no room for it any more (4Mi are missing)"), "{words}");
    assert_eq!(state.trash().entries().len(), 1, "it can still be brought back");
    apply(&mut state, delete(2));
    apply(&mut state, Body::ConfirmVolumeDeleted { node: node(1), volume: id(2), generation: 2 });
    assert!(apply(&mut state, create(1, 1, 1, 1, 44, true)).result.is_ok(), "it may grow on the way");
    // A pool that is not in service takes nothing back.
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(1), online(3, 44))])));
    apply(&mut state, delete(1));
    apply(&mut state, report_disks(PoolHealth::Faulted, Some("PoolMissing"), &[]));
    let refused = apply(&mut state, create(1, 1, 1, 1, 44, true)).result;
    assert!(matches!(refused, Err(Refusal::PoolNotUsable { .. })), "{refused:?}");
}

#[test]
fn written_data_of_a_thin_volume_needs_room_that_nobody_was_guaranteed() {
    let mut state = with_data(true);
    apply(&mut state, delete(1));
    apply(&mut state, used(0, 40));
    apply(&mut state, create(2, 1, 1, 2, 80, false));
    let words = apply(&mut state, create_as(1, 1, 1, 1, VolumeSpec { thin: true, ..volume_spec(40) }, true));
    let words = words.result.unwrap_err().to_string();
    assert!(words.contains("20Mi are missing"), "{words}");
    // What snapshots share takes no room by coming back; a pool that would be full takes nothing thin.
    apply(&mut state, used(0, 0));
    let back = create_as(1, 1, 1, 1, VolumeSpec { thin: true, ..volume_spec(40) }, true);
    assert!(apply(&mut state.clone(), back.clone()).result.is_ok());
    let mut state = with_data(true);
    apply(&mut state, delete(1));
    apply(&mut state, used(60, 40));
    let words = apply(&mut state, back).result.unwrap_err().to_string();
    assert!(words.contains("thin volumes could write nothing new"), "{words}");
}

#[test]
fn what_is_not_worth_keeping_is_deleted_at_once() {
    let ordered = |state: &State| {
        let desired = state.desired(&node(1)).unwrap();
        (desired.trash.len(), desired.tombstones.len())
    };
    let mut state = with_data(false);
    apply(&mut state, delete_for(1, 0));
    assert_eq!(ordered(&state), (0, 1));
    let mut state = with_data(false);
    assert!(apply(&mut state, Body::SetRetention { retention: RunningTime(0) }).result.is_ok());
    apply(&mut state, delete(1));
    assert_eq!(ordered(&state), (0, 1));
    let words = apply(&mut state, Body::SetRetention { retention: RunningTime(u64::MAX) }).result;
    assert!(words.unwrap_err().to_string().contains("3650 days"));
    // Members that do not know trash.
    let mut state = with_data_at(FeatureLevel(4), false);
    apply(&mut state, delete_for(1, 5));
    assert_eq!(ordered(&state), (0, 1));
    apply(&mut state, used(1, 2));
    assert_eq!(state.nodes()[&node(1)].pool(&pool()).unwrap().reclaimable, Bytes(0));
}

#[test]
fn trash_goes_with_disks_that_are_given_up() {
    let mut state = with_data(false);
    apply(&mut state, delete(1));
    let mut lost = state.clone();
    apply(
        &mut lost,
        Body::SetNodeLiveness { node: node(1), liveness: Liveness::Lost { since: Timestamp(2) } },
    );
    assert!(apply(&mut lost, Body::AbandonNode { name: node(1) }).result.is_ok());
    assert!(lost.trash().entries().is_empty());
    apply(&mut state, report_disks(PoolHealth::Faulted, Some("PoolMissing"), &[]));
    assert!(apply(&mut state, Body::AbandonPool { node: node(1), pool: pool() }).result.is_ok());
    assert!(state.trash().entries().is_empty());
    assert_eq!(state.desired(&node(1)).unwrap().tombstones.len(), 1, "should the disks come back after all");
}

#[test]
fn a_snapshot_stays_in_the_trash_as_long_as_its_volume_would() {
    for (level, record, hours) in [
        (FeatureLevel::SUPPORTED, r#"{"retentionMs":7200000}"#, Some(2)),
        (FeatureLevel::SUPPORTED, r#"{"retentionMs":0}"#, None),
        (FeatureLevel::SUPPORTED, "{}", Some(24)),
        (FeatureLevel(19), r#"{"retentionMs":0}"#, Some(24)),
    ] {
        let mut state = with_data_at(level, true);
        apply(&mut state, Body::SetClaimRecord { name: name(1), uid: uid(1), record: record.into() });
        apply(&mut state, snapshot(1, 1, 1, 2, false));
        apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(2), online(1, 40))])));
        apply(&mut state, Body::DeleteSnapshot { name: snapshot_name(1), uid: uid(1) });
        assert_eq!(state.trash().find(id(2)).map(|item| item.remaining.0 / HOUR), hours, "{record}");
    }
}

#[test]
fn an_unreadable_record_is_never_proposed_but_one_in_the_log_is_applied() {
    let mut state = with_data_at(FeatureLevel::RELEASE_0_3, true);
    let record = r#"{"retentionMs":"7d"}"#;
    let request =
        basalt_model::Mutation::SetClaimRecord { name: name(1), uid: uid(1), record: record.into() };
    let composed =
        state.compose(&leader(), &BTreeMap::new(), &mut basalt_clock::SeededRandom::new(1), &request);
    assert!(matches!(composed, Err(Refusal::OutOfRange { .. })), "{composed:?}");
    let logged = Body::SetClaimRecord { name: name(1), uid: uid(1), record: record.into() };
    assert!(apply(&mut state, logged).result.is_ok());
    assert_eq!(state.volumes()[&id(1)].claim_record, Some(record.into()));
}

#[test]
fn a_node_learns_the_claim_of_its_volume_from_level_21_on() {
    for (level, claim) in [(FeatureLevel::RELEASE_0_3, None), (FeatureLevel::RELEASE_0_4, Some("shop/db"))] {
        let mut state = with_data_at(level, true);
        let before = state.desired(&node(1)).unwrap().revision;
        let record = r#"{"binding":{"namespace":"shop","claim":"db"}}"#.into();
        apply(&mut state, Body::SetClaimRecord { name: name(1), uid: uid(1), record });
        let desired = state.desired(&node(1)).unwrap();
        assert_eq!(desired.volumes[0].claim.as_deref(), claim);
        assert_eq!(desired.revision != before, claim.is_some());
    }
}

#[test]
fn a_snapshot_comes_back_too() {
    let mut state = with_data(true);
    apply(&mut state, snapshot(1, 1, 1, 2, false));
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(2), online(1, 40))])));
    let delete_snapshot = Body::DeleteSnapshot { name: snapshot_name(1), uid: uid(1) };
    assert!(apply(&mut state, delete_snapshot).result.is_ok());
    apply(&mut state, delete(1));
    assert_eq!(state.desired(&node(1)).unwrap().trash.len(), 2);
    let words = apply(&mut state, create(3, 1, 1, 2, 40, true)).result.unwrap_err().to_string();
    assert!(words.contains("is a snapshot: a Snapshot object with spec.snapshotId"), "{words}");
    let other = apply(&mut state, snapshot(2, 2, 2, 2, true)).result;
    assert!(matches!(other, Err(Refusal::OfAnotherVolume { .. })), "{other:?}");
    // Its volume may stay in the trash.
    assert!(apply(&mut state, snapshot(2, 2, 1, 2, true)).result.is_ok());
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(2), online(3, 40))])));
    assert!(state.snapshot_named(&snapshot_name(2)).unwrap().is_usable());
    assert!(apply(&mut state, restore(4, 1, 1, 9, 40, 2)).result.is_ok());
}

#[test]
fn purging_on_request_orders_what_is_named() {
    let mut state = with_data(false);
    apply(&mut state, create(2, 1, 1, 2, 10, false));
    apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(2), online(1, 10))])));
    apply(&mut state, delete(1));
    apply(&mut state, delete(2));
    let refused = apply(&mut state, Body::PurgeTrash { id: Some(id(9)) }).result.unwrap_err();
    assert_eq!(refused.kind(), RefusalKind::NotFound);
    let purged = |state: &State| {
        let tombstones = state.desired(&node(1)).unwrap().tombstones;
        tombstones.iter().map(|order| order.volume).collect::<Vec<_>>()
    };
    assert!(apply(&mut state, Body::PurgeTrash { id: Some(id(2)) }).result.is_ok());
    assert_eq!(purged(&state), [id(2)]);
    assert!(apply(&mut state, Body::PurgeTrash { id: None }).result.is_ok());
    assert_eq!(purged(&state).len(), 2);
}

#[test]
fn the_oldest_trash_is_purged_beyond_the_bound() {
    let mut state = ready();
    for n in 0..=Trash::MAX as u128 {
        assert!(apply(&mut state, create(1, 1, 1, n, 1, false)).result.is_ok());
        apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(n), online(1, 1))])));
        apply(&mut state, delete(1));
    }
    let purged: Vec<_> = state.tombstones_on(&node(1)).map(|order| order.volume).collect();
    assert_eq!(purged, [id(0)]);
}

#[test]
fn a_flood_of_deleted_snapshots_pushes_no_volume_out() {
    for (level, first) in [(FeatureLevel(16), id(2)), (FeatureLevel::FLOOR, id(3))] {
        let mut state = with_data_at(level, true);
        apply(&mut state, create(2, 1, 1, 2, 1, false));
        apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(2), online(1, 1))])));
        apply(&mut state, delete(2));
        for n in (3..).take(Trash::MAX) {
            assert!(apply(&mut state, snapshot(1, 1, 1, n, false)).result.is_ok());
            apply(&mut state, report(1, 1, 1, 100, BTreeMap::from([(id(n), online(1, 40))])));
            apply(&mut state, Body::DeleteSnapshot { name: snapshot_name(1), uid: uid(1) });
        }
        let purged: Vec<_> = state.tombstones_on(&node(1)).map(|order| order.volume).collect();
        assert_eq!(purged, [first]);
    }
}

/// The bytes of a state with trash, and of the commands that make it. A later version must still read them.
#[test]
fn golden_trash_stays_readable() {
    let mut state = with_data_at(FeatureLevel(5), false);
    apply(&mut state, Body::SetRetention { retention: RunningTime(2 * HOUR) });
    let command = Command::new(Timestamp(5), None, delete_for(1, 1));
    assert!(state.apply(Revision(30), &command).result.is_ok());
    apply(&mut state, count(7, Revision(30)));
    apply(&mut state, trash_report(1, 2, false, 30));
    let time = Command::new(Timestamp(5), None, count(7, Revision(30)));
    check_golden("command-5", &command.encode().unwrap());
    check_golden("command-5-time", &time.encode().unwrap());
    check_golden("state-5", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}
