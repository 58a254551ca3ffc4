//! I/O limits, from the object to the control plane and back.

use basalt_model::IoLimits;
use basalt_plan::claim_record::{Binding, VolumeSettings};
use serde_json::{Value, from_value, json};

use super::*;

fn ask(world: &mut World, limits: &Value) -> basalt_model::Volume {
    world.change_volume("v", |spec| spec.limits = from_value(limits.clone()).unwrap());
    world.come_to_rest();
    world.control.state.volumes().values().next().unwrap().clone()
}

#[test]
fn limits_reach_the_control_plane_and_a_restored_object() {
    let mut world = online();
    let all = json!({
        "iops": "5k", "readIops": 4000, "writeIops": "3000",
        "bandwidth": "1.5Gi", "readBandwidth": "100M", "writeBandwidth": 123_456_789, "burst": "1m",
    });
    for (asked, limits) in [
        (all, IoLimits::new([5000, 4000, 3000, 3 << 29, 100_000_000, 123_456_789], 60)),
        (json!({"iops": 0, "readIops": 4000}), IoLimits { read_iops: 4000, ..IoLimits::default() }),
        (Value::Null, IoLimits::default()),
    ] {
        let stored = ask(&mut world, &asked);
        assert_eq!(stored.spec.policy().limits, limits);
        let restored = VolumeSettings::default().object(&stored, |_| true).unwrap();
        assert_eq!(basalt_plan::volume_spec(&restored.spec).unwrap().policy().limits, limits);
    }
}

#[test]
fn a_wrong_limit_leaves_the_present_ones() {
    let mut world = online();
    let before = ask(&mut world, &json!({"iops": 5000})).spec;
    for wrong in [json!({"iops": 1}), json!({"bandwidth": "100MB/s"}), json!({"burst": 10})] {
        assert_eq!(ask(&mut world, &wrong).spec, before);
        assert_eq!(condition(&volume(&world).conditions, "Synced").0, "False");
    }
}

#[test]
fn a_restored_claim_has_the_attributes_class_of_its_persistent_volume() {
    let binding: Binding = from_value(json!({"spec": {"volumeAttributesClassName": "gold"}})).unwrap();
    let (persistent, claim) = binding.objects(&ask(&mut online(), &Value::Null)).unwrap();
    for object in [json!(persistent), json!(claim)] {
        assert_eq!(object["spec"]["volumeAttributesClassName"], "gold");
    }
}
