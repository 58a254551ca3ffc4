//! Checksums, scrubs and their findings.

use basalt_desired::IntegrityReport;
use basalt_plan::claim_record::VolumeSettings;

use super::*;

fn stored(world: &World) -> &basalt_model::Volume {
    world.control.state.volumes().values().next().unwrap()
}

/// Lets the node report, and returns the reasons of the volume's new events.
fn report(world: &mut World, found: u64, bad_offsets: &[u64], conflicts: u64) -> Vec<String> {
    world.events.clear();
    world.control.integrity = Some(IntegrityReport {
        unverified: Some(0),
        scrubbed_at: Some(60),
        found,
        conflicts,
        bad: bad_offsets.len() as u64,
        bad_offsets: bad_offsets.to_vec(),
        ..IntegrityReport::default()
    });
    world.come_to_rest();
    world.events["v"].iter().map(|event| event.reason.clone()).collect()
}

#[test]
fn an_existing_volume_gains_checksums_only_when_asked_and_keeps_them() {
    let mut world = World::new();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    for (asked, has, is_synced) in [
        (Some(false), false, true),
        (None, false, true),
        (Some(true), true, true),
        (None, true, true),
        (Some(false), true, false),
    ] {
        world.change_volume("v", |spec| spec.checksums = asked);
        world.come_to_rest();
        let status = volume(&world);
        let seen = (status.integrity.is_some(), condition(&status.conditions, "Synced").0 == "True");
        assert_eq!(seen, (has, is_synced), "{asked:?}");
    }
}

#[test]
fn the_interval_reaches_the_control_plane_and_a_restored_object() {
    let mut world = online();
    for (text, seconds) in [(Some("1d1s"), Some(86_401)), (Some("never"), Some(0)), (None, None)] {
        world.change_volume("v", |spec| spec.scrub_interval = text.map(str::to_owned));
        world.come_to_rest();
        let restored = VolumeSettings::default().object(stored(&world), |_| true).unwrap();
        let restored = basalt_plan::volume_spec(&restored.spec).unwrap().settings;
        assert_eq!((restored.checksums, restored.scrub_interval), (Some(true), seconds));
    }
    for text in ["weekly", "0", "1s"] {
        world.change_volume("v", |spec| spec.scrub_interval = Some(text.to_owned()));
        world.come_to_rest();
        assert_eq!(condition(&volume(&world).conditions, "Synced").1, "Invalid", "{text}");
    }
}

#[test]
fn each_finding_is_told_once() {
    let mut world = online();
    assert_eq!(volume(&world).integrity.as_ref().unwrap().unverified_blocks, None);
    assert!(report(&mut world, 0, &[], 0).is_empty());
    let status = volume(&world).integrity.clone().unwrap();
    assert_eq!((status.state.as_str(), status.unverified_blocks), ("Verified", Some(0)));
    assert_eq!(status.last_scrubbed.unwrap(), "1970-01-01T00:01:00Z");
    assert_eq!(report(&mut world, 1, &[], 0), ["CorruptionFound"]);
    assert_eq!(report(&mut world, 1, &[8192], 0), ["DataLost"]);
    let note = &world.events["v"][0].note;
    assert!(note.starts_with("volume v: ") && note.contains("8192"), "{note}");
    assert!(report(&mut world, 0, &[8192], 0).is_empty(), "a restart resets the count");
    assert_eq!(report(&mut world, 0, &[4096], 2), ["ReplicasDiffer", "DataLost"]);
    assert!(report(&mut world, 0, &[], 2).is_empty());
}

#[test]
fn a_finding_says_where_to_look() {
    let mut world = online();
    for (found, bad, place) in [(1, vec![], "basalt_disk_checksum_errors_total"), (2, vec![0], "on node n")] {
        assert_eq!(report(&mut world, found, &bad, 0)[0], "CorruptionFound");
        let note = &world.events["v"][0].note;
        assert!(note.contains(place), "{note}");
    }
}

#[test]
fn a_snapshot_tells_of_its_own_loss() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    report(&mut world, 0, &[8192], 0);
    let status = world.snapshots["s"].status.clone().unwrap().integrity.unwrap();
    assert_eq!((status.lost_snapshot.as_deref(), status.lost_offsets), (Some("s"), vec![8192]));
    assert_eq!(world.events["s"][0].reason, "DataLost");
    assert!(world.events["s"][0].note.contains("delete the snapshot"));
    assert_eq!(volume(&world).integrity.as_ref().unwrap().lost_snapshot, None);
}
