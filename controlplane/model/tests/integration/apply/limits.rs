//! I/O limits: their level, their ranges, and their way to the nodes.

use super::caches::assert_refused;
use super::played::*;
use super::*;

fn all() -> IoLimits {
    IoLimits::new([1000, 2000, 3000, 4 << 30, 5 << 30, 6 << 30], 7)
}

fn limited(limits: IoLimits) -> VolumeSpec {
    replicated(2).merged(to(limits))
}

fn to(limits: IoLimits) -> VolumeChange {
    VolumeChange::from(PolicyPatch { limits: Some(limits), ..PolicyPatch::default() })
}

#[test]
fn nothing_about_limits_is_stored_below_their_level() {
    let mut played = Played::of_level(FeatureLevel(16), 2);
    played.create(0, replicated(2)).unwrap();
    played.change(to(IoLimits::default())).unwrap();
    for limits in [all(), IoLimits::new([0; 6], 1)] {
        assert_refused(played.create(1, limited(limits)), "raise-level 17");
        assert_refused(played.change(to(limits)), "raise-level 17");
    }
    let stored = String::from_utf8(played.state.encode().unwrap()).unwrap();
    assert!(!stored.contains("iops"), "{stored}");
}

#[test]
fn every_replica_gets_the_limits_and_no_snapshot_does() {
    let mut played = Played::of_level(FeatureLevel::FLOOR, 2);
    played.create(0, limited(all())).unwrap();
    played.take(0, 0, 0);
    for limits in [all(), IoLimits { iops: 0, ..all() }, IoLimits::default()] {
        played.change(to(limits)).unwrap();
        for desired in [0, 1].map(|n| played.state.desired(&node(n)).unwrap()) {
            assert_eq!(desired.volumes.len(), 2);
            for copy in desired.volumes {
                let expected = if copy.id == played.volume().id { limits } else { IoLimits::default() };
                assert_eq!(copy.policy.limits, expected);
            }
        }
    }
}

#[test]
fn limits_out_of_range_are_refused() {
    let mut played = Played::of_level(FeatureLevel::FLOOR, 2);
    played.create(0, limited(all())).unwrap();
    for (limits, words) in [
        (IoLimits { read_iops: 1, ..all() }, "IOPS must be"),
        (IoLimits { bandwidth: u64::MAX, ..all() }, "bandwidth must be"),
        (IoLimits { burst_seconds: u32::MAX, ..all() }, "burst must be"),
    ] {
        assert_refused(played.create(1, limited(limits)), words);
        assert_refused(played.change(to(limits)), words);
    }
    assert_eq!(played.volume().spec.policy().limits, all());
}

#[test]
fn golden_limits_stay_readable() {
    let mut played = Played::of_level(FeatureLevel(17), 2);
    played.create(0, limited(all())).unwrap();
    played.change(to(IoLimits { iops: 0, ..all() })).unwrap();
    let mut commands = played
        .log
        .iter()
        .filter(|command| matches!(command.body, Body::CreateVolume(_) | Body::UpdateVolume { .. }));
    for kind in ["create", "change"] {
        check_golden(&format!("command-17-{kind}"), &commands.next().unwrap().encode().unwrap());
    }
    check_golden("state-17-limits", &played.state.encode().unwrap());
    played.change_leader();
}
