//! Confirmation of the attached hosts.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use basalt_agent::{AttachedHost, AttachedHosts, DesiredNode, DesiredVolume};
use basalt_desired::{Login, LoginKey, Proof, SOCKET_NQN_PREFIX};

use crate::node::{BusyExporter, FullExporter, Node, desired, settled, wanted};
use crate::support::{MIB, run, volume_id};

/// Desired state at `revision`, whose volume is attached to the host of the same number.
fn attached(revision: u8, size: u64) -> DesiredNode {
    let host =
        AttachedHost { nqn: format!("nqn.2026-01.example:{revision}"), id: [revision; 16], read_only: false };
    let attached = AttachedHosts { revision: Some(revision.into()), hosts: vec![host], ..Default::default() };
    DesiredNode {
        volumes: vec![DesiredVolume { attached, ..wanted(1, size) }].into(),
        ..desired(revision.into())
    }
}

#[test]
fn a_list_is_confirmed_once_it_is_durable_and_the_old_host_has_drained() {
    run(80, |handle| async move {
        let (node, idle) = (Node::with_disk("/disk", 64 * MIB), Rc::new(Cell::new(true)));
        let busy = BusyExporter { fails: false, idle: Rc::clone(&idle), handle: handle.clone() };
        node.more_exporters.borrow_mut().push(Rc::new(busy));
        let agent = node.start(&handle).await;
        let served_and_confirmed = async || {
            handle.sleep(Duration::from_secs(1)).await;
            (
                node.exports.borrow()[&volume_id(1)].attached.hosts[0].id[0],
                agent.report().volumes[0].attached_revision,
            )
        };
        agent.apply(attached(1, MIB)).await.unwrap();
        settled(&handle, &agent).await;
        node.store_full.set(true);
        agent.apply(attached(2, MIB)).await.unwrap_err();
        assert_eq!(served_and_confirmed().await, (1, Some(1)));
        node.store_full.set(false);
        idle.set(false);
        agent.apply(attached(2, MIB)).await.unwrap();
        assert_eq!(served_and_confirmed().await, (2, Some(1)));
        idle.set(true);
        assert_eq!(served_and_confirmed().await, (2, Some(2)));

        agent.stop();
        settled(&handle, &node.start(&handle).await).await;
        assert_eq!(
            node.exports.borrow()[&volume_id(1)].attached.hosts,
            attached(2, MIB).volumes[0].attached.hosts
        );
    });
}

#[test]
fn a_failed_growth_holds_no_confirmation_back() {
    run(81, |handle| async move {
        let agent = Node::with_disk("/disk", 64 * MIB).start(&handle).await;
        agent.apply(attached(1, MIB)).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(attached(2, 128 * MIB)).await.unwrap();
        let volume = settled(&handle, &agent).await.volumes.remove(0);
        assert_eq!((volume.size, volume.attached_revision), (MIB, Some(2)));
    });
}

#[test]
fn a_list_that_an_exporter_refuses_is_not_confirmed() {
    run(82, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.more_exporters.borrow_mut().push(Rc::new(FullExporter));
        let agent = node.start(&handle).await;
        agent.apply(attached(1, MIB)).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.volumes[0].attached_revision, None);
    });
}

#[test]
fn a_recovered_control_plane_brings_no_older_list_back() {
    run(83, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let recovered = DesiredNode { volumes: attached(1, MIB).volumes, ..desired(100) };
        for (state, host) in [(attached(2, MIB), 2), (recovered, 2), (attached(101, MIB), 101)] {
            agent.apply(state).await.unwrap();
            settled(&handle, &agent).await;
            assert_eq!(node.exports.borrow()[&volume_id(1)].attached.hosts[0].id, [host; 16]);
        }
    });
}

#[test]
fn after_a_recovery_the_target_has_the_keys_that_its_hosts_use() {
    run(84, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let hosts = ["nqn.2026-01.example:node".to_owned(), format!("{SOCKET_NQN_PREFIX}node")];
        // A node counts its logins, and a socket's key comes from the control plane.
        for (state, list, key, expected) in [(5, 5, 5, [5, 5]), (100, 2, 2, [5, 2]), (101, 101, 2, [5, 2])] {
            let mut next = DesiredNode { volumes: attached(list, MIB).volumes, ..desired(state) };
            next.revision.incarnation = if state < 100 { 1 } else { 2 };
            for nqn in &hosts {
                let login = Login {
                    version: key.into(),
                    proof: Proof::DhChap,
                    keys: vec![LoginKey([key; 16])],
                    addresses: None,
                };
                let attached = &mut next.volumes[0].attached;
                attached.hosts.push(AttachedHost { nqn: nqn.clone(), id: [9; 16], read_only: false });
                attached.logins.insert(nqn.clone(), login);
            }
            agent.apply(next).await.unwrap();
            settled(&handle, &agent).await;
            let logins = node.exports.borrow()[&volume_id(1)].attached.logins.clone();
            assert_eq!(hosts.each_ref().map(|host| logins[host].keys[0].0[0]), expected, "state {state}");
        }
    });
}
