//! Encrypted volumes: no service without the right key, and no other key for stored data.

use std::time::Duration;

use basalt_agent::{DesiredNode, DesiredVolume, Reason, VolumeHealth};
use basalt_ids::{DataKey, KeyId, WrappedKey};
use basalt_lvol::VolumeStatus;

use crate::node::{Node, desired, health_of, problem_of, settled, wanted};
use crate::support::{Bytes, MIB, run, volume_id};

fn data_key(first: u8) -> DataKey {
    DataKey::new(&Vec::from_iter(first..first + 64)).unwrap()
}

fn state(index: u64, key: Option<(u8, u32)>) -> DesiredNode {
    let wrapped = |(first, version)| WrappedKey {
        id: KeyId::from_random(1),
        check: data_key(first).check(),
        version,
        wrap: "w".into(),
    };
    DesiredNode {
        volumes: vec![DesiredVolume { key: key.map(wrapped), ..wanted(1, MIB) }].into(),
        ..desired(index)
    }
}

#[test]
fn a_volume_is_locked_until_its_own_key_comes() {
    run(400, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.unlock(&[data_key(2)]);
        agent.apply(state(1, Some((1, 1)))).await.unwrap();
        assert_eq!(problem_of(&health_of(&settled(&handle, &agent).await, 1)).reason, Reason::Locked);
        assert!(node.exports.borrow().is_empty());
        agent.unlock(&[data_key(1)]);
        handle.sleep(Duration::from_millis(10)).await;
        assert_eq!(health_of(&agent.report(), 1), VolumeHealth::Online);
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(0, &[7; 4096]).await.unwrap();
        assert_eq!(bytes.read(0, 8192).await.unwrap(), [[7; 4096], [0; 4096]].concat());
        let pool = agent.pool(&wanted(1, MIB).pool).unwrap();
        let Some(VolumeStatus::Ready(_, stored)) = pool.volume(volume_id(1)) else { panic!("it exists") };
        assert_ne!(Bytes::open(&handle, &*stored).read(0, 4096).await.unwrap(), [7; 4096]);
    });
}

#[test]
fn the_stored_key_changes_only_to_a_newer_wrap() {
    run(401, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.unlock(&[data_key(1), data_key(2)]);
        let steps = [
            (Some((1, 1)), 1, true),
            (Some((1, 3)), 3, true),
            (Some((1, 2)), 3, true),
            (Some((2, 4)), 3, false),
            (None, 3, false),
        ];
        for (index, (key, version, is_served)) in (1..).zip(steps) {
            agent.apply(state(index, key)).await.unwrap();
            settled(&handle, &agent).await;
            let pool = agent.pool(&wanted(1, MIB).pool).unwrap();
            let Some(VolumeStatus::Ready(record, _)) = pool.volume(volume_id(1)) else { panic!("it exists") };
            assert_eq!(
                (record.key.unwrap().version, !node.exports.borrow().is_empty()),
                (version, is_served),
                "{key:?}"
            );
        }
    });
}
