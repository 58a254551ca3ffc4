//! Targets and in-sync sets: failover, moves, accepted loss, recovery of the control plane.

use super::played::*;
use super::*;
use basalt_desired::{MirrorPhase, SetRequest};

#[test]
fn a_dead_target_is_replaced_at_once_and_rebuilt_when_it_returns() {
    let mut played = Played::serving(3, 3);
    let epoch = played.volume().epoch;
    played.down.insert(0);
    played.pass(0);
    assert!(played.volume().epoch > epoch);
    assert_eq!((played.cause(), played.members()), ("TargetDown", vec![1, 2]));
    let paths = &played.volume().observed.as_ref().unwrap().paths;
    assert_eq!(
        paths.iter().map(|path| path.ana == AnaState::Optimized).collect::<Vec<_>>(),
        [true, false, false]
    );
    assert_eq!(Some(number(&paths[0].node)), played.target());
    played.lose(0);
    assert_eq!(played.phase(), "Degraded ReplicaUnavailable");
    played.revive(0);
    assert_eq!(played.phase(), "Online");
}

#[test]
fn a_set_changes_only_at_the_present_epoch_and_version() {
    let mut played = Played::serving(3, 3);
    let old = played.order(0);
    for to in [1, 0] {
        played.ask(Mutation::MoveTarget { name: name(0), to: Some(node(to)) }).unwrap();
    }
    let (present, version) = (played.order(0), played.replication().set_version);
    for (order, from, members) in [(&old, version, 3), (&present, SetVersion(0), 3), (&present, version, 1)] {
        let mut seen = played.observe(0, order);
        mirror(&mut seen).unwrap().request = Some(SetRequest { from, members: [ReplicaId(1)].into() });
        played.apply(report(0, 0, 1, 1_000, [(order.id, seen)].into())).unwrap();
        assert_eq!(played.members().len(), members);
    }
}

#[test]
fn an_outdated_decision_is_skipped() {
    let mut played = Played::serving(3, 3);
    let first =
        played.log.iter().find(|command| matches!(command.body, Body::Schedule(_))).unwrap().body.clone();
    played.ask(Mutation::MoveTarget { name: name(0), to: None }).unwrap();
    let before = played.volume().clone();
    played.apply(first).unwrap();
    assert_eq!(*played.volume(), before);
}

#[test]
fn successors_are_spread_and_decided_in_one_command() {
    let mut played = Played::new(3);
    (0..10).for_each(|n| played.create(n, replicated(3)).unwrap());
    played.log.clear();
    played.lose(0);
    assert_eq!(played.state.volumes().values().filter(|volume| volume.placement.node == node(1)).count(), 5);
    assert_eq!(played.log.iter().filter(|command| matches!(command.body, Body::Schedule(_))).count(), 1);
}

#[test]
fn only_requests_push_a_request_id_out() {
    let mut state = Played::new(0).state;
    let id = |number: u64| RequestId::new(number.to_string()).unwrap();
    for number in 0..=State::REQUEST_WINDOW {
        let command = Command::new(
            Timestamp(1),
            Some(RequestKey { id: id(number), digest: 1 }),
            Body::PurgeTrash { id: None },
        );
        state.apply(Revision(100 * (number + 1)), &command);
        assert_eq!(state.request(&id(0)).is_some(), number < State::REQUEST_WINDOW);
    }
}

#[test]
fn a_new_leader_leaves_a_target_that_still_asks_for_leases() {
    let mut played = Played::serving(3, 3);
    played.deviate(|_, seen| seen.replica.as_mut().unwrap().silent_target = None);
    played.change_leader();
    played.lose(0);
    played.pass(9);
    assert_eq!(played.target(), Some(0));
    played.pass(1);
    assert_eq!(played.cause(), "NodeLost");
}

#[test]
fn a_target_that_is_heard_is_hung_only_if_all_standbys_miss_it() {
    let mut played = Played::serving(3, 3);
    let epoch = played.volume().epoch;
    played.deviate(move |n, seen| seen.replica.as_mut().unwrap().silent_target = (n == 1).then_some(epoch));
    played.pass(60);
    assert_eq!(played.target(), Some(0));
    played.deviate(move |_, seen| seen.replica.as_mut().unwrap().silent_target = Some(epoch));
    played.pass(4);
    assert_eq!(played.cause(), "TargetHung");
}

#[test]
fn a_node_that_renews_other_leases_keeps_a_silent_target_without_hosts_for_longer() {
    for (are_all_silent, has_host, seconds) in [(false, false, 40), (true, false, 4), (false, true, 4)] {
        let mut played = Played::serving(3, 3);
        played.create(1, replicated(3)).unwrap();
        let other = played.state.volume_named(&name(1)).unwrap();
        assert_eq!(other.placement.node, node(0));
        let (epoch, other) = (played.volume().epoch, other.epoch);
        // The report of a replica does not name its volume, but only the second one has this size.
        let change = VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() };
        played.ask(Mutation::UpdateVolume { name: name(1), uid: None, change }).unwrap();
        played.deviate(move |_, seen| {
            let is_other = seen.size == Bytes(16 << 20);
            let missed = if is_other { are_all_silent.then_some(other) } else { Some(epoch) };
            let replica = seen.replica.as_mut().unwrap();
            replica.silent_target = missed;
            replica.hosts.extend(has_host.then(|| "nqn.host".to_owned()));
        });
        played.pass(seconds - 1);
        assert_eq!(played.volume().epoch, epoch);
        played.pass(1);
        assert_eq!(played.cause(), "TargetHung");
    }
}

#[test]
fn a_successor_that_stays_in_its_takeover_is_replaced() {
    let mut played = Played::serving(3, 3);
    played.deviate(|n, seen| {
        mirror(seen).filter(|_| n == 1).into_iter().for_each(|it| it.phase = MirrorPhase::Fencing)
    });
    played.ask(Mutation::MoveTarget { name: name(0), to: Some(node(1)) }).unwrap();
    played.pass(19);
    assert_eq!(played.phase(), "Unavailable FailingOver");
    played.pass(1);
    assert_eq!((played.cause(), played.phase().as_str()), ("TakeoverStuck", "Online"));
}

#[test]
fn a_takeover_without_hosts_waits_while_its_node_finishes_others() {
    for (has_host, seconds) in [(false, 80), (true, 40)] {
        let mut played = Played::serving(3, 3);
        played.create(1, replicated(3)).unwrap();
        let change = VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() };
        played.ask(Mutation::UpdateVolume { name: name(0), uid: None, change }).unwrap();
        played.ask(Mutation::MoveTarget { name: name(1), to: Some(node(1)) }).unwrap();
        played.deviate(move |n, seen| {
            if seen.size == Bytes(16 << 20) {
                seen.replica.as_mut().unwrap().hosts.extend(has_host.then(|| "nqn.host".to_owned()));
                mirror(seen).filter(|_| n == 1).into_iter().for_each(|it| it.phase = MirrorPhase::Fencing);
            }
        });
        played.ask(Mutation::MoveTarget { name: name(0), to: Some(node(1)) }).unwrap();
        let (epoch, mut waited) = (played.volume().epoch, 0);
        while played.volume().epoch == epoch {
            // The node finishes another takeover every 15 s, for a minute.
            if let step @ (15 | 30 | 45 | 60) = waited {
                played.create(step, replicated(3)).unwrap();
                played.ask(Mutation::MoveTarget { name: name(step), to: Some(node(1)) }).unwrap();
            }
            played.pass(1);
            waited += 1;
        }
        assert!((seconds..=seconds + 1).contains(&waited), "{waited}");
        assert_eq!(played.cause(), "TakeoverStuck");
    }
}

#[test]
fn a_restarted_target_gets_an_epoch_at_once_and_further_ones_with_a_back_off() {
    let mut played = Played::serving(3, 3);
    let before = played.volume().epoch.counter;
    played.deviate(|_, seen| mirror(seen).into_iter().for_each(|it| it.phase = MirrorPhase::NeedsEpoch));
    assert_eq!((played.target(), played.volume().epoch.counter), (Some(0), before + 1));
    (0..60).for_each(|_| played.pass(1));
    assert!((8..16).contains(&(played.volume().epoch.counter - before)));
}

/// Cuts the storage links of some nodes, while their daemons are heard. `listed` are the nodes that still
/// list the host.
fn isolate(played: &mut Played, cut: &'static [u8], listed: &'static [u8]) {
    let reaches = move |a: u8, b: u8| a == b || !(cut.contains(&a) || cut.contains(&b));
    played.slow = true;
    played.reaches = Box::new(reaches);
    connect_host(played, listed);
}

#[test]
fn an_isolated_target_gives_way_to_two_standbys() {
    let mut played = Played::serving(3, 3);
    isolate(&mut played, &[0], &[0, 1, 2]);
    assert_eq!((played.cause(), played.members()), ("TargetIsolated", vec![1, 2]));
}

#[test]
fn hosts_decide_between_members_that_are_each_alone() {
    for (count, cut, left) in [(2, &[0][..], &[1][..]), (2, &[1], &[0]), (3, &[1, 2], &[0])] {
        let mut played = Played::with_blocks(&[512; 3]);
        played.create(0, replicated(count)).unwrap();
        isolate(&mut played, cut, &[0, 1, 2]);
        played.pass(4);
        assert_eq!(played.members().len(), usize::from(count));
        list_host(&mut played, left, cut);
        assert_eq!((played.target(), played.members()), (Some(left[0]), left.to_vec()));
    }
}

#[test]
fn a_standby_is_not_dropped_while_the_host_of_an_isolated_target_reconnects() {
    let mut played = Played::with_blocks(&[512; 2]);
    played.create(0, replicated(2)).unwrap();
    isolate(&mut played, &[0], &[0, 1]);
    played.pass(2);
    list_host(&mut played, &[0], &[]);
    assert_eq!(played.members(), [0, 1], "the host has closed all its connections");
    played.pass(1);
    list_host(&mut played, &[], &[0]);
    assert_eq!(played.members(), [0, 1], "the host is silent at the target");
    list_host(&mut played, &[1], &[0]);
    assert_eq!((played.cause(), played.members()), ("TargetIsolated", vec![1]));
}

#[test]
fn a_host_that_never_connects_to_the_standby_delays_the_drop_by_five_seconds() {
    let mut played = Played::serving(2, 2);
    isolate(&mut played, &[1], &[0]);
    played.pass(4);
    assert_eq!(played.members(), [0, 1]);
    played.pass(1);
    assert_eq!(played.members(), [0]);
}

#[test]
fn a_target_that_hosts_reach_drops_its_only_standby_in_the_end() {
    let mut played = Played::serving(2, 2);
    isolate(&mut played, &[1], &[0, 1]);
    played.pass(5);
    assert_eq!(played.members(), [0]);
}

fn connect_host(played: &mut Played, nodes: &'static [u8]) {
    list_host(played, nodes, &[]);
}

/// Has the nodes in `heard` report that the host responds, and those in `silent` that it does not.
fn list_host(played: &mut Played, heard: &'static [u8], silent: &'static [u8]) {
    played.deviate(move |n, seen| {
        let report = seen.replica.as_mut().unwrap();
        report.hosts.extend(heard.contains(&n).then(|| "nqn.a".to_owned()));
        report.silent_hosts.extend(silent.contains(&n).then(|| "nqn.a".to_owned()));
    });
}

#[test]
fn the_target_follows_a_host_after_five_seconds_and_once_a_minute() {
    let mut played = Played::serving(3, 3);
    connect_host(&mut played, &[2]);
    played.pass(4);
    assert_eq!(played.target(), Some(0));
    played.pass(1);
    assert_eq!((played.target(), played.cause()), (Some(2), "HostCutOff"));
    connect_host(&mut played, &[1]);
    played.pass(59);
    assert_eq!(
        played.replication().cut_link.as_ref().unwrap().message,
        "host nqn.a reaches node n1, but not node n2"
    );
    played.pass(1);
    assert_eq!((played.target(), &played.replication().cut_link), (Some(1), &None));
}

#[test]
fn a_host_that_connects_to_all_paths_is_no_longer_cut_off() {
    let mut played = Played::serving(3, 3);
    connect_host(&mut played, &[2]);
    played.pass(5);
    connect_host(&mut played, &[1]);
    played.pass(30);
    assert_eq!(played.replication().cut_link.as_ref().unwrap().reason.as_str(), "HostCutOff");
    connect_host(&mut played, &[0, 1, 2]);
    played.pass(1);
    assert_eq!((played.target(), &played.replication().cut_link), (Some(2), &None));
}

#[test]
fn the_last_in_sync_replica_serves_again_when_it_returns() {
    let mut played = Played::serving(2, 2);
    [1, 0].into_iter().for_each(|n| played.lose(n));
    assert_eq!(played.phase(), "Unavailable NoInSyncReplica");
    played.revive(0);
    played.pass(1);
    assert_eq!(played.phase(), "Degraded ReplicaUnavailable");
}

#[test]
fn the_silence_of_a_host_counts_towards_the_five_seconds() {
    let mut played = Played::with_blocks(&[512; 2]);
    played.create(0, replicated(2)).unwrap();
    played.deviate(|n, seen| {
        let report = seen.replica.as_mut().unwrap();
        if n == 0 { &mut report.silent_hosts } else { &mut report.hosts }.insert("nqn.a".into());
    });
    played.pass(1);
    assert_eq!((played.target(), played.cause()), (Some(1), "HostCutOff"));
}

#[test]
fn a_target_whose_connections_are_reset_gives_way_to_the_standby_with_the_host() {
    let mut played = Played::serving(2, 2);
    played.reaches = Box::new(|a, b| a == b);
    played.deviate(|n, seen| {
        let report = seen.replica.as_mut().unwrap();
        report.silent_target = None;
        report.hosts.extend((n == 1).then(|| "nqn.a".to_owned()));
    });
    assert_eq!((played.cause(), played.members()), ("TargetIsolated", vec![1]));
}

#[test]
fn a_drain_leaves_no_host_behind_unless_the_node_is_to_stop() {
    let mut played = Played::serving(3, 2);
    connect_host(&mut played, &[0]);
    played.drain(0, Drain::Node, true);
    assert_eq!(played.replication().misplaced.as_ref().unwrap().reason.as_str(), "HostLacksPath");
    played.drain(0, Drain::Targets, true);
    assert_eq!((played.cause(), played.replicas()), ("Drained", vec![1, 2]));
}

fn accept(played: &mut Played, n: u8) -> Result<(), String> {
    played.ask(Mutation::AcceptLoss { name: name(0), node: node(n) }).map_err(|refusal| refusal.to_string())
}

#[test]
fn a_stale_copy_serves_only_by_the_choice_of_a_person_who_has_given_the_last_member_up() {
    let mut played = Played::serving(4, 3);
    assert!(accept(&mut played, 1).unwrap_err().contains("nothing is lost"));
    [1, 2, 0].into_iter().for_each(|n| played.lose(n));
    [1, 2].into_iter().for_each(|n| played.revive(n));
    played.pass(3_600);
    assert_eq!((played.phase().as_str(), played.replicas()), ("Unavailable NoInSyncReplica", vec![0, 1, 2]));
    assert!(played.ask(Mutation::MoveTarget { name: name(0), to: Some(node(1)) }).is_err());
    assert!(accept(&mut played, 2).unwrap_err().contains("abandon-node n0"));
    played.ask(Mutation::AbandonNode { name: node(0) }).unwrap();
    assert_eq!(played.phase(), "Faulted InSyncReplicasLost");
    let version = played.replication().set_version;
    played.slow = true;
    accept(&mut played, 2).unwrap();
    assert_eq!((played.members(), played.replication().set_version.0), (vec![2], version.0 + 2));
    assert!(played.replication().on(&node(1)).unwrap().id > ReplicaId(3), "the other copy is made anew");
    assert_eq!(played.state.desired(&node(0)).unwrap().tombstones[0].replica, Some(ReplicaId(1)));
}

#[test]
fn a_copy_that_was_never_complete_is_the_last_choice() {
    let mut played = Played::serving(3, 2);
    played.slow = true;
    played.lose(1);
    played.pass(600);
    played.lose(0);
    played.revive(1);
    played.ask(Mutation::AbandonNode { name: node(0) }).unwrap();
    assert!(accept(&mut played, 2).unwrap_err().contains("choose the one on node n1"));
}

#[test]
fn no_set_consists_of_lost_copies() {
    let mut played = Played::serving(2, 2);
    let (order, from) = (played.order(0), played.replication().set_version);
    let mut seen = VolumeObserved { health: missing(), ..played.observe(0, &order) };
    for request in [None, Some(SetRequest { from, members: [ReplicaId(1)].into() })] {
        mirror(&mut seen).unwrap().request = request;
        played.apply(report(0, 0, 1, 1_000, [(order.id, seen.clone())].into())).unwrap();
    }
    assert_eq!(played.members(), [0, 1]);
}

/// Cluster whose recovered control plane does not know that node 0 was dropped. Only node 0 runs.
fn recovered() -> Played {
    let mut played = Played::serving(3, 2);
    let copy = played.state.clone();
    played.lose(0);
    played.state = copy;
    played.state.advance(Revision(played.state.revision().0 + State::RECOVERY_JUMP));
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    played.change_leader();
    played.lose(1);
    played.revive(0);
    played.pass(3_600);
    assert_eq!((played.target(), played.phase().as_str()), (None, "Unavailable SetUnverified"));
    played
}

#[test]
fn a_recovered_control_plane_takes_the_newest_set_of_the_replicas() {
    let mut played = recovered();
    played.slow = true;
    played.revive(1);
    assert_eq!((played.target(), played.members()), (Some(1), vec![1]));
}

#[test]
fn hosts_keep_a_size_that_only_the_lost_control_plane_committed() {
    let mut played = recovered();
    played.deviate(|_, seen| seen.size = Bytes(12 << 20));
    played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
    played.revive(1);
    assert_eq!(played.replication().served_size, Bytes(12 << 20));
}

#[test]
fn the_trash_is_no_way_around_the_verification() {
    let mut played = recovered();
    let adopt = Some(played.volume().id);
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    played.ask(Mutation::AbandonNode { name: node(1) }).unwrap();
    played.ask(Mutation::CreateVolume { name: name(0), uid: None, adopt, spec: replicated(2) }).unwrap();
    assert_eq!(played.phase(), "Unavailable SetUnverified");
}

#[test]
fn a_person_decides_after_a_recovery_without_a_member() {
    let mut played = recovered();
    assert!(accept(&mut played, 0).is_err());
    played.ask(Mutation::AbandonNode { name: node(1) }).unwrap();
    assert_eq!(played.target(), None);
    accept(&mut played, 0).unwrap();
    assert_eq!(played.members(), [0, 2]);
}

#[test]
fn a_person_decides_after_a_recovery_without_a_stale_replica() {
    let mut played = Played::serving(3, 2);
    played.lose(1);
    played.state.advance(Revision(played.state.revision().0 + State::RECOVERY_JUMP));
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    played.revive(0);
    played.ask(Mutation::AbandonNode { name: node(1) }).unwrap();
    assert_eq!(played.phase(), "Unavailable SetUnverified");
    accept(&mut played, 0).unwrap();
    assert_eq!(played.target(), Some(0));
}

#[test]
fn only_a_target_that_serves_confirms_attachments_and_changes_reservations() {
    let mut played = Played::serving(3, 3);
    played.deviate(|_, seen| mirror(seen).into_iter().for_each(|it| it.phase = MirrorPhase::Fencing));
    let host = Attachment {
        node: node(9),
        host_nqn: "nqn.a".parse().unwrap(),
        host_id: HostId::from_random(1),
        read_only: false,
        vhost: false,
    };
    let change = AttachmentChange { version: 1, attachments: [host].into(), ..AttachmentChange::default() };
    played.ask(Mutation::SetAttachments { name: name(0), uid: None, change }).unwrap();
    assert!(played.volume().attachments.attached.is_empty());
    played.deviate(|_, _| {});
    assert_eq!(played.volume().attachments.attached.len(), 1);
    let (volume, epoch) = (played.volume().id, played.volume().epoch);
    for (n, kept) in [(1, false), (0, true)] {
        let reservation = Reservation { life: 0, number: 1, state: vec![1] };
        played
            .apply(Body::KeepReservation(KeepReservation {
                node: node(n),
                instance: instance(n),
                volume,
                epoch,
                reservation,
            }))
            .unwrap();
        let standby = played.state.desired(&node(2)).unwrap();
        assert_eq!(standby.revision.index == played.state.revision().0, kept);
        assert_eq!(standby.reservations.unwrap().contains_key(&volume), kept);
    }
}
