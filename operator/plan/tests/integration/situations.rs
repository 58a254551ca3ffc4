//! Texts that users read in each situation.

mod attachments;
mod integrity;
mod limits;
mod proofs;
mod remedies;
mod removal;
mod replicas;
mod revert;
mod space;
mod transports;
mod writes;

use crate::world::{Control, Crash, World};
use basalt_crds::storage_node::{DiskState, NodePhase, PoolState};
use basalt_crds::volume::{
    AnaState, ReclaimPolicy, ReplicaState, Topology, VolumePhase, VolumeSource, VolumeSpec,
};
use basalt_crds::{
    Condition, NOT_AS_CREATED, OWNER_UID_ANNOTATION, Retention, Size, StorageNodeStatus, VolumeStatus,
};
use basalt_model::{
    Body, Command, Lifecycle, NodeName, PoolHealth, Problem, Revision, RunningTime, Timestamp,
};
use basalt_plan::{Definition, Event, EventKind};

/// A node with a volume that is served.
fn online() -> World {
    let mut world = World::new();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
    world
}

fn volume(world: &World) -> &VolumeStatus {
    world.volumes["v"].status.as_ref().unwrap()
}

fn node(world: &World) -> &StorageNodeStatus {
    world.nodes["n"].status.as_ref().unwrap()
}

#[track_caller]
fn condition<'a>(conditions: &'a [Condition], type_: &str) -> (&'a str, &'a str, &'a str) {
    let found = conditions.iter().find(|condition| condition.type_ == type_);
    let Condition { status, reason, message, .. } =
        found.unwrap_or_else(|| panic!("no {type_} in {conditions:?}"));
    (status, reason, message)
}

#[test]
fn hosts_that_share_an_identifier_are_told_of_where_access_is() {
    let mut world = World::new();
    let (reason, message) = ("HostsShareIdentifier".into(), "hosts a and b".to_owned());
    world.control.shortfall = Some(Problem { reason, message });
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    let conditions = &volume(&world).conditions;
    assert_eq!(condition(conditions, "AccessRestricted"), ("False", "HostsShareIdentifier", "hosts a and b"));
    assert_eq!((condition(conditions, "Synced").0, condition(conditions, "Ready").0), ("True", "True"));
}

#[test]
fn online_says_all_that_a_host_needs() {
    let world = online();
    let status = volume(&world);
    let id = status.volume_id.as_deref().unwrap();
    assert_eq!(status.nqn.as_deref(), Some(format!("nqn.2026-01.storage.basalt:volume:{id}").as_str()));
    assert_eq!(status.uuid.as_deref(), Some(id));
    assert_eq!((status.size.as_deref(), status.epoch.as_deref()), (Some("1Gi"), Some("1.1")));
    assert_eq!(
        (status.target_node.as_deref(), status.endpoint.as_deref()),
        (Some("n"), Some("127.0.0.1:4420"))
    );
    assert_eq!((status.paths[0].port, status.paths[0].ana_state), (4420, AnaState::Optimized));
    assert_eq!(status.replicas[0].state, ReplicaState::Online);
    assert_eq!(condition(&status.conditions, "Synced").0, "True");
    assert_eq!(condition(&status.conditions, "AccessRestricted").1, "Nobody");
    let node = node(&world);
    assert_eq!(
        (node.phase, node.volumes, node.version.as_deref()),
        (Some(NodePhase::Online), Some(1), Some("0"))
    );
    assert_eq!((node.capacity.as_deref(), node.used.as_deref()), (Some("1Ti"), Some("0")));
    assert_eq!(node.pools[0].committed.as_deref(), Some("1Gi"));
    assert_eq!(node.pools[0].provisioned.as_deref(), Some("1Gi"));
    assert_eq!(condition(&node.conditions, "PoolsHaveRoom").0, "True");
}

#[test]
fn a_volume_grows_and_says_when_it_does_not_fit() {
    let mut world = online();
    world.change_volume("v", |spec| spec.size = Size::Text("2Gi".to_owned()));
    world.reconcile_volume("v", Crash::Never);
    // Hosts see the old size until the node has done it.
    assert_eq!(volume(&world).size.as_deref(), Some("1Gi"));
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "Applying");
    world.come_to_rest();
    assert_eq!(volume(&world).size.as_deref(), Some("2Gi"));
    assert_eq!(condition(&volume(&world).conditions, "Synced").0, "True");
    world.change_volume("v", |spec| spec.size = Size::Text("2Ti".to_owned()));
    world.come_to_rest();
    let status = volume(&world);
    let (synced, reason, message) = condition(&status.conditions, "Synced");
    assert_eq!((synced, reason, status.phase), ("False", "NoRoom", Some(VolumePhase::Online)));
    assert!(message.contains("Gi free, and 2Ti"), "{message}");
    assert_eq!(status.size.as_deref(), Some("2Gi"));
}

#[test]
fn a_refused_growth_holds_no_other_change_back() {
    let mut world = online();
    world.create_node("m");
    world.come_to_rest();
    world.change_volume("v", |spec| {
        spec.size = Size::Text("2Ti".to_owned());
        spec.allowed_hosts = vec!["nqn.2026-01.example:another-host".to_owned()];
        (spec.read_only, spec.replicas, spec.reclaim_policy) = (true, Some(2), ReclaimPolicy::Retain);
    });
    world.reconcile_volume("v", Crash::Never);
    let asked = basalt_plan::volume_spec(&world.volumes["v"].spec).unwrap();
    let has = &world.control.state.volumes().values().next().unwrap().spec;
    assert_eq!(has.size.0, 1 << 30);
    assert_eq!(*has, basalt_model::VolumeSpec { size: has.size, ..asked.with_checksums(Some(true)) });
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "NoRoom");
}

#[test]
fn a_size_in_other_words_is_no_change() {
    let mut world = World::new();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.change_volume("v", |spec| spec.size = Size::Text("1G".to_owned()));
    world.come_to_rest();
    assert_eq!(volume(&world).size.as_deref(), Some("954Mi"));
    let held = world.control.state.volumes().clone();
    for words in [Size::Text("954Mi".to_owned()), Size::Text("1e9".to_owned()), Size::Bytes(1_000_000_000)] {
        world.change_volume("v", |spec| spec.size = words);
        world.come_to_rest();
        assert_eq!(condition(&volume(&world).conditions, "Synced").0, "True");
        assert_eq!(*world.control.state.volumes(), held);
    }
}

#[test]
fn what_fits_nowhere_is_corrected_while_nothing_exists() {
    let mut world = World::new();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    let node = |name: &str| Some(Topology { node: Some(name.to_owned()), ..Topology::default() });
    world
        .change_volume("v", |spec| (spec.size, spec.topology) = (Size::Text("900Ti".to_owned()), node("nn")));
    world.come_to_rest();
    assert_eq!((volume(&world).phase, &volume(&world).volume_id), (Some(VolumePhase::Pending), &None));
    world.change_volume("v", |spec| spec.size = Size::Text("1.5Gi".to_owned()));
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Pending));
    world.change_volume("v", |spec| spec.topology = node("n"));
    world.come_to_rest();
    assert_eq!(
        (volume(&world).phase, volume(&world).size.as_deref()),
        (Some(VolumePhase::Online), Some("1536Mi"))
    );
}

#[test]
fn what_was_changed_in_the_moment_of_creation_says_so_until_it_is_corrected() {
    type Change = fn(&mut VolumeSpec);
    let changes: [(&str, Change, Change); 4] = [
        (
            "spec.topology",
            |spec| spec.topology = Some(Topology { node: Some("m".to_owned()), ..Topology::default() }),
            |spec| spec.topology = Some(Topology { node: Some("n".to_owned()), ..Topology::default() }),
        ),
        ("spec.thin", |spec| spec.thin = true, |spec| spec.thin = false),
        (
            "spec.source",
            |spec| spec.source = Some(VolumeSource { snapshot: "monday".to_owned() }),
            |spec| spec.source = None,
        ),
        (
            "spec.volumeId",
            |spec| spec.volume_id = Some("0f0f0f0f-0000-4000-8000-000000000001".to_owned()),
            |spec| spec.volume_id = None,
        ),
    ];
    for (field, wrong, right) in changes {
        let mut world = World::new();
        world.create_node("n");
        world.come_to_rest();
        world.create_volume("v", ReclaimPolicy::Delete);
        // The control plane has it, and no status says so yet.
        world.reconcile_volume("v", Crash::AfterIntent);
        world.change_volume("v", wrong);
        world.come_to_rest();
        let (synced, reason, message) = condition(&volume(&world).conditions, "Synced");
        assert_eq!((synced, reason), ("False", NOT_AS_CREATED));
        assert!(message.starts_with(field), "{message}");
        assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
        world.change_volume("v", right);
        world.come_to_rest();
        assert_eq!(condition(&volume(&world).conditions, "Synced").0, "True");
    }
}

#[test]
fn a_refused_size_does_not_hide_a_field_that_must_be_corrected() {
    let mut world = World::new();
    world.create_node("n");
    world.come_to_rest();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.reconcile_volume("v", Crash::AfterIntent);
    world.change_volume("v", |spec| (spec.thin, spec.size) = (true, Size::Text("2Ti".to_owned())));
    world.come_to_rest();
    let (synced, reason, message) = condition(&volume(&world).conditions, "Synced");
    assert_eq!((synced, reason), ("False", NOT_AS_CREATED));
    assert!(message.starts_with("spec.thin") && message.contains("Gi free, and 2Ti"), "{message}");
}

#[test]
fn a_node_that_is_lost_shows_in_its_volumes_and_nothing_is_claimed_of_its_disks() {
    let mut world = online();
    world.control.lose("n");
    world.reconcile_node("n", Crash::Never);
    world.reconcile_volume("v", Crash::Never);
    let status = volume(&world);
    assert_eq!(status.phase, Some(VolumePhase::Unavailable));
    assert_eq!(status.paths[0].ana_state, AnaState::Inaccessible);
    assert_eq!((status.target_node.as_deref(), status.replicas[0].state), (None, ReplicaState::Unknown));
    assert_eq!(condition(&status.conditions, "Ready").1, "NodeNotConnected");
    let node = node(&world);
    assert_eq!(node.phase, Some(NodePhase::Offline));
    assert_eq!((node.pools[0].state, node.disks[0].state), (PoolState::Unknown, DiskState::Offline));
    assert_eq!(condition(&node.conditions, "PoolsReady").0, "Unknown");
}

#[test]
fn without_a_control_plane_what_was_seen_last_stays() {
    let mut world = online();
    world.control.reachable = false;
    world.change_volume("v", |spec| spec.read_only = true);
    world.reconcile_node("n", Crash::Never);
    world.reconcile_volume("v", Crash::Never);
    let status = volume(&world);
    assert_eq!(status.phase, Some(VolumePhase::Online));
    assert_eq!(status.paths.len(), 1);
    let (ready, reason, message) = condition(&status.conditions, "Ready");
    assert_eq!((ready, reason), ("Unknown", "ControlPlaneUnreachable"));
    assert!(message.contains("no member answers"), "{message}");
    assert_eq!(condition(&node(&world).conditions, "Connected").0, "Unknown");
    world.control.reachable = true;
    world.come_to_rest();
    assert_eq!(condition(&volume(&world).conditions, "Ready").0, "True");
}

#[test]
fn a_record_that_is_lost_is_not_made_up_again() {
    let mut world = online();
    let cluster = world.control.clone();
    world.control = Control::new(1);
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Unavailable));
    let (_, reason, message) = condition(&volume(&world).conditions, "Ready");
    assert_eq!(reason, "NoRecord");
    assert!(message.contains("restore the control plane"), "{message}");
    assert_eq!(condition(&node(&world).conditions, "Ready").1, "NoRecord");
    assert!(world.control.state.volumes().is_empty() && world.control.state.nodes().is_empty());

    world.control = cluster;
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
}

#[test]
fn another_cluster_lets_nothing_go() {
    let mut world = online();
    let own = std::mem::replace(&mut world.control, Control::new(2));
    world.delete_volume("v");
    world.delete_node("n");
    world.come_to_rest();
    for conditions in [&volume(&world).conditions, &node(&world).conditions] {
        let (_, reason, message) = condition(conditions, "Synced");
        assert_eq!(reason, "OtherCluster");
        assert!(message.contains("remove the finalizer basalt.storage/control-plane by hand"), "{message}");
    }

    world.control = own;
    world.come_to_rest();
    assert!(world.volumes.is_empty(), "the right cluster ends the deletion");
}

#[test]
fn a_deletion_says_until_when_it_can_be_taken_back_and_how() {
    let mut world = online();
    let id = volume(&world).volume_id.clone().unwrap();
    world.change_volume("v", |spec| spec.trash_retention = Some(Retention::Text("90m".to_owned())));
    world.delete_volume("v");
    for _ in 0..2 {
        world.reconcile_volume("v", Crash::Never);
    }
    assert!(world.volumes.is_empty(), "it waits for nobody");
    let event = world.events["v"].last().unwrap();
    assert_eq!((event.kind, event.reason.as_str()), (EventKind::Normal, "InTrash"));
    assert!(
        event.note.contains(&format!("a Volume with spec.volumeId: {id} brings it back")),
        "{}",
        event.note
    );
    assert!(event.note.contains("01:30 UTC"), "{}", event.note);
}

#[test]
fn a_retention_that_no_control_plane_accepts_is_invalid_and_holds_up_no_deletion() {
    let mut world = online();
    world.change_volume("v", |spec| spec.trash_retention = Some(Retention::Text("36500d".to_owned())));
    world.come_to_rest();
    let (synced, reason, message) = condition(&volume(&world).conditions, "Synced");
    assert_eq!((synced, reason), ("False", "Invalid"));
    assert!(message.contains("36500d") && message.contains("3650d"), "{message}");
    world.delete_volume("v");
    world.come_to_rest();
    assert!(world.volumes.is_empty());
    let entries = world.control.state.trash().entries();
    let retention = entries.values().next().unwrap().retention;
    assert_eq!(
        retention,
        basalt_model::Retention::MAX,
        "whoever asks for too long a time wants to keep the data"
    );
}

#[test]
fn what_is_deleted_of_a_node_that_is_lost_for_good_goes_once_somebody_says_so() {
    let mut world = online();
    world.control.lose("n");
    world.change_volume("v", |spec| spec.trash_retention = Some(Retention::Number(0)));
    world.delete_volume("v");
    world.delete_node("n");
    world.reconcile_volume("v", Crash::Never);
    world.reconcile_node("n", Crash::Never);
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(volume(&world).phase, Some(VolumePhase::Deleting));
    let (_, _, message) = condition(&node(&world).conditions, "Deletable");
    assert!(message.contains("kubectl basalt abandon-node n"), "{message}");
    world.control.abandon("n");
    for _ in 0..3 {
        world.reconcile_volume("v", Crash::Never);
        world.reconcile_node("n", Crash::Never);
    }
    assert!(world.volumes.is_empty() && world.nodes.is_empty());
}

#[test]
fn what_is_deleted_of_a_pool_that_is_lost_for_good_goes_once_somebody_says_so() {
    let mut world = online();
    let dead = "writes of /dev/dead fail";
    world.control.break_pool("n", PoolHealth::ReadOnly, "DiskErrors", dead);
    world.change_volume("v", |spec| spec.trash_retention = Some(Retention::Number(0)));
    world.delete_volume("v");
    for _ in 0..2 {
        world.reconcile_volume("v", Crash::Never);
    }
    assert_eq!(volume(&world).phase, Some(VolumePhase::Deleting));
    let (_, reason, message) = condition(&volume(&world).conditions, "Ready");
    assert_eq!(reason, "Deleting");
    assert!(message.contains("waiting for node n") && message.contains(dead), "{message}");
    assert!(message.contains("kubectl basalt abandon-pool n pool --disks-are-lost"), "{message}");
    world.control.abandon_pool("n");
    for _ in 0..3 {
        world.reconcile_volume("v", Crash::Never);
        world.reconcile_node("n", Crash::Never);
    }
    assert!(world.volumes.is_empty());
    let (_, reason, message) = condition(&node(&world).conditions, "Ready");
    assert_eq!(reason, "DiskErrors");
    assert!(message.contains("declared lost") && message.contains(dead), "{message}");
}

#[test]
fn a_pool_in_service_says_what_is_wrong_with_it_before_what_is_wrong_with_a_disk() {
    let mut world = online();
    let words = "/dev/a is a disk of the pool and is not named any more";
    world.control.break_pool("n", PoolHealth::Online, "DiskNotNamed", words);
    world.reconcile_node("n", Crash::Never);
    let (status, reason, message) = condition(&node(&world).conditions, "Ready");
    assert_eq!((status, reason), ("False", "DiskNotNamed"));
    assert!(message.contains(words), "{message}");
    assert_eq!(node(&world).pools[0].state, PoolState::Degraded);
}

#[test]
fn a_host_that_was_refused_is_named_once_until_it_is_another_one() {
    let mut world = online();
    for host in ["nqn.2026-01.io.basalt:a", "nqn.2026-01.io.basalt:b"] {
        let told = world.events["v"].len();
        world.control.refused_host = Some(host.to_owned());
        world.come_to_rest();
        world.control.reachable = false;
        world.come_to_rest();
        world.control.reachable = true;
        world.come_to_rest();
        let event = &world.events["v"][told];
        assert_eq!((event.kind, event.reason.as_str()), (EventKind::Warning, "HostNotAllowed"));
        assert!(event.note.contains(host) && event.note.contains("spec.allowedHosts"), "{}", event.note);
        assert!(event.note.contains("give it a key"), "{}", event.note);
        assert!(!event.note.contains("  "), "{}", event.note);
        let again = world.events["v"][told + 1..].iter().any(|event| event.reason == "HostNotAllowed");
        assert!(!again, "{:?}", world.events["v"]);
    }
    world.control.refused_host = None;
    world.come_to_rest();
    assert!(volume(&world).conditions.iter().all(|condition| condition.type_ != "HostRefused"));
}

#[test]
fn what_was_retained_can_be_adopted_and_holds_its_node_until_then() {
    let mut world = online();
    world.change_volume("v", |spec| spec.reclaim_policy = ReclaimPolicy::Retain);
    let id = volume(&world).volume_id.clone().unwrap();
    world.delete_volume("v");
    world.delete_node("n");
    world.come_to_rest();
    assert!(world.volumes.is_empty());
    let (_, reason, message) = condition(&node(&world).conditions, "Deletable");
    assert_eq!(reason, "NodeHoldsVolumes");
    assert!(message.contains(&format!("v, released as {id}")), "{message}");
    assert!(!message.contains("abandon-node"), "{message}");

    world.create_volume("w", ReclaimPolicy::Delete);
    world.change_volume("w", |spec| spec.volume_id = Some(id.clone()));
    world.come_to_rest();
    let adopted = world.volumes["w"].status.as_ref().unwrap();
    assert_eq!((adopted.phase, adopted.volume_id.as_ref()), (Some(VolumePhase::Online), Some(&id)));
    world.delete_volume("w");
    world.discard_trash("n");
    world.come_to_rest();
    assert!(world.nodes.is_empty() && world.control.state.volumes().is_empty());
}

#[test]
fn an_object_of_the_same_name_is_not_the_same_object_until_somebody_says_so() {
    let mut world = online();
    let owner = world.volumes["v"].metadata.uid.clone().unwrap();
    world.wipe_apiserver();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Pending));
    let (_, reason, message) = condition(&volume(&world).conditions, "Ready");
    assert_eq!(reason, "NameTaken");
    assert!(message.contains(&owner) && message.contains("kubectl basalt adopt v"), "{message}");
    assert_eq!(volume(&world).volume_id, None);
    assert_eq!(volume(&world).name_taken_by.as_ref(), Some(&owner));

    let annotation = (OWNER_UID_ANNOTATION.to_owned(), owner);
    world.volumes.get_mut("v").unwrap().metadata.annotations = Some([annotation].into());
    world.come_to_rest();
    assert_eq!(volume(&world).name_taken_by, None);
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
}

#[test]
fn a_name_whose_volume_is_being_deleted_is_waited_for() {
    let mut world = online();
    let before = volume(&world).volume_id.clone();
    world.change_volume("v", |spec| spec.trash_retention = Some(Retention::Number(0)));
    world.delete_volume("v");
    world.reconcile_volume("v", Crash::Never);
    world.wipe_apiserver();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.reconcile_volume("v", Crash::Never);
    let (_, reason, message) = condition(&volume(&world).conditions, "Ready");
    assert_eq!(reason, "NameTaken");
    assert!(message.contains("is being deleted") && !message.contains("adopt"), "{message}");
    assert_eq!(volume(&world).name_taken_by, None);
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
    assert_ne!(volume(&world).volume_id, before);
}

#[test]
fn an_object_that_names_the_volume_takes_it_over_and_deletes_only_what_it_stood_for() {
    let mut world = online();
    let id = volume(&world).volume_id.clone();
    for _ in 0..2 {
        world.wipe_apiserver();
        world.create_volume("v", ReclaimPolicy::Delete);
        world.change_volume("v", |spec| spec.volume_id.clone_from(&id));
        // Deleted before anybody knew what it stands for.
        world.reconcile_volume("v", Crash::BeforeStatus);
        world.delete_volume("v");
        world.come_to_rest();
        assert!(world.volumes.is_empty());
        assert_eq!(world.control.state.volumes().len(), 1);
    }
    world.create_volume("v", ReclaimPolicy::Delete);
    world.change_volume("v", |spec| spec.volume_id.clone_from(&id));
    world.come_to_rest();
    assert_eq!((volume(&world).phase, &volume(&world).volume_id), (Some(VolumePhase::Online), &id));
    // The field has done its work: the object stands for the volume without it.
    world.change_volume("v", |spec| spec.volume_id = None);
    world.come_to_rest();
    assert_eq!((volume(&world).phase, &volume(&world).volume_id), (Some(VolumePhase::Online), &id));
    assert_eq!(condition(&volume(&world).conditions, "Synced").0, "True");
    world.delete_volume("v");
    world.come_to_rest();
    assert!(world.volumes.is_empty() && world.control.state.volumes().is_empty());
}

#[test]
fn an_apiserver_of_before_a_take_over_deletes_nothing_of_the_new_owner() {
    let mut world = online();
    let id = volume(&world).volume_id.clone();
    let live = world.volumes["v"].clone();
    world.delete_volume("v");
    let deleted = world.volumes["v"].clone();
    world.come_to_rest();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.change_volume("v", |spec| spec.volume_id.clone_from(&id));
    world.come_to_rest();
    assert_eq!((volume(&world).phase, &volume(&world).volume_id), (Some(VolumePhase::Online), &id));
    for restored in [live, deleted] {
        let volumes = [("v".to_owned(), restored)].into();
        world.replace_objects(volumes, world.nodes.clone(), world.snapshots.clone());
        world.come_to_rest();
        if let Some(object) = world.volumes.get("v") {
            assert_eq!(condition(&object.status.as_ref().unwrap().conditions, "Ready").1, "NameTaken");
        }
        let held = &world.control.state.volumes().values().next().unwrap();
        assert_eq!((Some(held.id.to_string()), &held.lifecycle), (id.clone(), &Lifecycle::Active));
    }
    assert!(world.volumes.is_empty(), "the restored deletion ends without the data");
}

#[test]
fn a_snapshot_that_was_taken_over_by_its_id_stays_without_the_field() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    let id = world.snapshots["s"].status.as_ref().unwrap().snapshot_id.clone();
    world.wipe_apiserver();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    for named in [id.clone(), None] {
        world.snapshots.get_mut("s").unwrap().spec.snapshot_id = named;
        world.come_to_rest();
        let status = world.snapshots["s"].status.as_ref().unwrap();
        assert_eq!((condition(&status.conditions, "Ready").0, &status.snapshot_id), ("True", &id));
    }
    world.delete_snapshot("s");
    world.come_to_rest();
    assert!(world.snapshots.is_empty() && world.control.state.snapshots().is_empty());
}

#[test]
fn an_object_that_names_a_restored_volume_does_not_have_to_name_its_snapshot() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    world.restore_volume("r", "s");
    world.come_to_rest();
    let id = world.volumes["r"].status.as_ref().unwrap().volume_id.clone();
    world.wipe_apiserver();
    world.create_volume("r", ReclaimPolicy::Delete);
    world.change_volume("r", |spec| {
        (spec.size, spec.thin) = (Size::Text("2Gi".to_owned()), true);
    });
    for named in [id.clone(), None] {
        world.change_volume("r", |spec| spec.volume_id = named);
        world.come_to_rest();
        let status = world.volumes["r"].status.as_ref().unwrap();
        assert_eq!((status.phase, &status.volume_id), (Some(VolumePhase::Online), &id));
        assert_eq!(condition(&status.conditions, "Synced").0, "True", "{:?}", status.conditions);
    }
}

#[test]
fn a_definition_that_goes_takes_its_objects_and_nothing_else() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    let before = world.control.effect();
    let id = volume(&world).volume_id.clone().unwrap();
    world.remove_definitions();
    world.come_to_rest();
    assert!(world.volumes.is_empty() && world.nodes.is_empty() && world.snapshots.is_empty());
    assert_eq!(world.control.effect(), before, "the control plane was told something");
    for (name, kept) in
        [("v", format!("volume {id} stays as it is")), ("n", "node n stays as it is".to_owned())]
    {
        let last = world.events[name].last().unwrap();
        assert_eq!((last.kind, last.reason.as_str()), (EventKind::Warning, "DefinitionRemoved"));
        assert!(last.note.contains(&kept) && last.note.contains(&format!("adopt {name}")), "{}", last.note);
    }

    world.define();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    let snapshot = world.snapshots["s"].status.as_ref().unwrap();
    for (conditions, owner) in [
        (&volume(&world).conditions, &volume(&world).name_taken_by),
        (&node(&world).conditions, &node(&world).name_taken_by),
        (&snapshot.conditions, &snapshot.name_taken_by),
    ] {
        let (_, reason, message) = condition(conditions, "Ready");
        assert_eq!(reason, "NameTaken");
        assert!(message.contains("kubectl basalt adopt"), "{message}");
        assert!(message.contains(&format!("(UID {})", owner.as_ref().unwrap())), "{message}");
    }
    assert!(condition(&volume(&world).conditions, "Ready").2.contains(&id));

    let adoption = (OWNER_UID_ANNOTATION.to_owned(), volume(&world).name_taken_by.clone().unwrap());
    world.volumes.get_mut("v").unwrap().metadata.annotations = Some([adoption].into());
    world.come_to_rest();
    assert_eq!((volume(&world).phase, &volume(&world).volume_id), (Some(VolumePhase::Online), &Some(id)));
}

#[test]
fn nothing_is_deleted_while_nobody_can_tell_whether_the_definition_goes() {
    let mut world = online();
    world.definition = Definition::Unknown { message: "it does not answer".to_owned() };
    world.delete_volume("v");
    world.delete_node("n");
    world.come_to_rest();
    for conditions in [&volume(&world).conditions, &node(&world).conditions] {
        let (status, reason, message) = condition(conditions, "Ready");
        assert_eq!((status, reason), ("Unknown", "DefinitionUnknown"));
        assert!(message.contains("it does not answer"), "{message}");
    }
    assert_eq!(world.control.state.volumes().values().next().unwrap().lifecycle, Lifecycle::Active);
    world.definition = Definition::default();
    world.come_to_rest();
    assert!(world.volumes.is_empty() && world.control.state.volumes().is_empty());
}

#[test]
fn what_was_retained_is_named_when_it_is_put_aside_and_when_its_name_is_used_again() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Retain);
    world.change_volume("v", |spec| spec.reclaim_policy = ReclaimPolicy::Retain);
    world.come_to_rest();
    let volume_id = volume(&world).volume_id.clone().unwrap();
    let snapshot_id = world.snapshots["s"].status.as_ref().unwrap().snapshot_id.clone().unwrap();
    world.delete_snapshot("s");
    world.delete_volume("v");
    world.come_to_rest();
    for (name, hint) in
        [("v", format!("spec.volumeId: {volume_id}")), ("s", format!("spec.snapshotId: {snapshot_id}"))]
    {
        let last = world.events[name].last().unwrap();
        assert_eq!((last.kind, last.reason.as_str()), (EventKind::Normal, "Released"));
        assert!(last.note.contains("kept with its data") && last.note.contains(&hint), "{}", last.note);
    }

    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
    let snapshot = &world.snapshots["s"].status.as_ref().unwrap().conditions;
    for (name, conditions, id) in
        [("v", &volume(&world).conditions, &volume_id), ("s", snapshot, &snapshot_id)]
    {
        let (status, reason, message) = condition(conditions, "EarlierData");
        assert_eq!((status, reason), ("True", "PutAside"));
        assert!(message.contains(id), "{message}");
        let told = world.events[name].iter().filter(|event| event.note == message).collect::<Vec<_>>();
        assert!(matches!(told[..], [Event { kind: EventKind::Warning, .. }]), "{told:?}");
    }

    // Once it is adopted, nothing is left to say.
    world.create_volume("w", ReclaimPolicy::Delete);
    world.change_volume("w", |spec| spec.volume_id = Some(volume_id));
    world.come_to_rest();
    assert!(volume(&world).conditions.iter().all(|condition| condition.type_ != "EarlierData"));
}

#[test]
fn a_volume_that_somebody_else_deletes_says_so_and_is_not_made_again() {
    let mut world = online();
    let (name, uid) = {
        let held = world.control.state.volumes().values().next().unwrap();
        (held.name.clone(), held.uid.clone())
    };
    let id = volume(&world).volume_id.clone().unwrap();
    world.control.delete_by_hand(name, uid);
    world.reconcile_volume("v", Crash::Never);
    let (_, reason, message) = condition(&volume(&world).conditions, "Synced");
    assert_eq!(reason, "DeletedByOther");
    assert!(message.contains(&format!("create one with spec.volumeId: {id}")), "{message}");
    // Time that passes is no reason to write the status again.
    let mut later = world.clone();
    let (before, minute) = (later.control.state.revision(), RunningTime(60_000));
    let body = Body::CountTime { elapsed: minute, since: before };
    let outcome = later.control.state.apply(Revision(before.0 + 1), &Command::new(Timestamp(0), None, body));
    assert!(outcome.result.is_ok());
    assert!(!later.reconcile_volume("v", Crash::Never), "{:?}", volume(&later).conditions);
    world.control.purge();
    world.control.report(&NodeName::new("n").unwrap());
    world.come_to_rest();
    assert_eq!(condition(&volume(&world).conditions, "Ready").1, "NoRecord");
    assert!(world.control.state.volumes().is_empty());
}
