//! Control planes that are restored from the past, and takeovers that wait for a silent member.

use super::played::*;
use super::*;
use basalt_desired::{AttachedHosts, HostAccess, MirrorPhase};

fn serving(nodes: usize, replicas: u8) -> Played {
    let mut played = Played::with_blocks(&[512; 4][..nodes]);
    played.create(0, replicated(replicas)).unwrap();
    played
}

/// Puts an earlier state back. The nodes keep the replicas that they have.
fn restore(played: &mut Played, copy: State) {
    played.held =
        played.replication().replicas.iter().map(|replica| (number(replica.node()), replica.id)).collect();
    played.state = copy;
    played.state.advance(Revision(played.state.revision().0 + State::RECOVERY_JUMP));
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    played.change_leader();
    for n in played.state.nodes().keys().map(number).collect::<Vec<_>>() {
        if played.down.contains(&n) { played.lose(n) } else { played.revive(n) }
    }
    played.pass(10);
}

fn accept(played: &mut Played, n: u8) -> Result<(), String> {
    played.ask(Mutation::AcceptLoss { name: name(0), node: node(n) }).map_err(|refusal| refusal.to_string())
}

#[test]
fn later_replicas_on_the_same_nodes_are_found_and_not_taken_for_members() {
    let mut played = serving(3, 3);
    let copy = played.state.clone();
    played.count(1).unwrap();
    played.slow = true;
    played.count(3).unwrap();
    restore(&mut played, copy);
    let ids: Vec<_> = played.replication().replicas.iter().map(|replica| replica.id.0).collect();
    assert_eq!(
        (played.phase().as_str(), played.members(), ids),
        ("Degraded Rebuilding", vec![0], vec![1, 4, 5])
    );
}

#[test]
fn a_single_copy_that_has_moved_is_found_and_chosen() {
    let mut played = serving(2, 1);
    let copy = played.state.clone();
    played.count(2).unwrap();
    played.lose(0);
    played.down.clear();
    played.slow = true;
    restore(&mut played, copy);
    assert_eq!((played.target(), played.members()), (Some(1), vec![1]));
}

#[test]
fn a_replica_that_a_record_names_must_answer() {
    let mut played = serving(3, 2);
    let copy = played.state.clone();
    played.deviate(|_, seen| {
        seen.replica
            .iter_mut()
            .flat_map(|report| &mut report.stored)
            .for_each(|stored| stored.named.extend([ReplicaId(3)]));
    });
    restore(&mut played, copy);
    assert_eq!(played.phase(), "Unavailable SetUnverified");
    played.apply(Body::StartIncarnation { incarnation: Incarnation(3) }).unwrap();
    played.pass(10);
    assert_eq!(played.phase(), "Unavailable SetUnverified", "a second recovery knows no more");
}

/// Node 1 was out of sync at the copy, and is the newest now. Node 0 is stale, and node 2 is lost.
fn changed_roles() -> Played {
    let mut played = serving(3, 3);
    played.lose(1);
    let copy = played.state.clone();
    played.revive(1);
    played.lose(0);
    played.down = [2].into();
    restore(&mut played, copy);
    played.ask(Mutation::AbandonNode { name: node(2) }).unwrap();
    played
}

#[test]
fn the_disks_rank_the_copies_and_the_loser_goes_to_the_trash() {
    let mut played = changed_roles();
    let shown = played.replication().as_shown(played.volume().epoch).into_owned();
    let until: Vec<_> = shown.replicas.iter().map(|replica| replica.in_sync_until.unwrap().0).collect();
    assert_eq!((shown.members().count(), until), (0, vec![3, 4, 4]));
    assert!(accept(&mut played, 0).unwrap_err().contains("the replica on node n1 is newer"));
    accept(&mut played, 1).unwrap();
    let trash = played.state.trash();
    let item = trash.item(trash.on(&node(0)).next().unwrap());
    assert_eq!(item.name, format!("{}-copy-on-n0", name(0)));
    let (name, adopt) = ("saved".parse().unwrap(), Some(item.id));
    played
        .ask(Mutation::CreateSnapshot { name, uid: None, volume: item.snapshot_of.unwrap(), adopt })
        .unwrap();
    let saved = &played.state.snapshots()[&item.id];
    assert_eq!((&saved.state, saved.placements().count()), (&VolumeState::Online, 1));
    played.drain(0, Drain::Node, true);
    assert_eq!(played.state.snapshots()[&item.id].placement.node, node(1), "it moves like any snapshot");
}

/// A released volume with a snapshot, whose replica on node 1 is lost after a restore.
fn released_in_doubt() -> (Played, VolumeId) {
    let mut played = serving(4, 2);
    played
        .ask(Mutation::CreateSnapshot { name: snapshot_name(1), uid: None, volume: name(0), adopt: None })
        .unwrap();
    let (copy, id) = (played.state.clone(), played.volume().id);
    played.down = [1].into();
    restore(&mut played, copy);
    played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
    played.slow = true;
    played.ask(Mutation::AbandonNode { name: node(1) }).unwrap();
    played.pass(10);
    played.slow = false;
    played.pass(10);
    (played, id)
}

#[test]
fn a_snapshot_is_repaired_while_its_released_volume_waits_for_a_choice() {
    let (mut played, id) = released_in_doubt();
    let holders = |state: &State| {
        nodes_of(state.snapshots().values().next().unwrap().replication.as_ref().unwrap().members())
    };
    assert_eq!(holders(&played.state), [0, 2]);
    played.drain(2, Drain::Node, true);
    played.pass(10);
    assert_eq!(holders(&played.state), [0, 3]);
    assert_eq!(nodes_of(&played.state.volumes()[&id].replication.as_ref().unwrap().replicas), [0, 1]);
}

#[test]
fn a_released_volume_says_that_it_waits_for_a_choice_until_it_is_adopted() {
    let (mut played, id) = released_in_doubt();
    let set = played.state.volumes()[&id].replication.as_ref().unwrap();
    assert_eq!(set.misplaced.as_ref().unwrap().reason.as_str(), "SetUnverified");
    let spec = replicated(2);
    played.ask(Mutation::CreateVolume { name: name(0), uid: None, adopt: Some(id), spec }).unwrap();
    assert_eq!(played.phase(), "Unavailable SetUnverified");
    assert_eq!(played.replication().misplaced, None);
}

#[test]
fn a_replica_that_turns_up_after_the_verification_goes_to_the_trash() {
    let mut played = serving(3, 2);
    played.held.insert(2, ReplicaId(7));
    played.pass(1);
    assert_eq!((played.replicas(), played.state.trash().on(&node(2)).count()), (vec![0, 1], 1));
}

#[test]
fn the_newest_reservation_and_attachments_of_any_replica_hold() {
    let mut played = serving(3, 3);
    let access = |number| HostAccess {
        reservation: Reservation { life: 0, number, state: vec![1] },
        attached: AttachedHosts { revision: Some(number), ..Default::default() },
    };
    played.deviate(move |n, seen| {
        let stored = seen.replica.iter_mut().flat_map(|report| &mut report.stored);
        stored.for_each(|stored| stored.access = Some(access([3, 8, 5][usize::from(n)])));
    });
    let copy = played.state.clone();
    restore(&mut played, copy);
    let (reservation, attached) = (played.state.reservation(played.volume().id), played.order(0).attached);
    assert_eq!(HostAccess { reservation, attached }, access(8));
}

/// Node 2 is away, and every mirror waits for it while it is a member.
fn awaiting() -> Played {
    let mut played = serving(3, 3);
    let away = played.replication().replicas.iter().find(|replica| *replica.node() == node(2)).unwrap().id;
    played.deviate(move |_, seen| {
        if let Some(mirror) = mirror(seen).filter(|mirror| mirror.stored_version == SetVersion(1)) {
            (mirror.phase, mirror.request, mirror.awaited) = (MirrorPhase::Fencing, None, [away].into());
        }
    });
    played.lose(2);
    (0..10).for_each(|_| played.pass(600));
    played
}

#[test]
fn a_takeover_waits_until_the_silent_member_is_given_up() {
    let mut played = awaiting();
    let VolumeState::Unavailable { reason, message } = &played.volume().state else {
        panic!("{}", played.phase())
    };
    assert!(
        reason.as_str() == "AwaitingReplica"
            && message.contains("node n2 may still have them (n2: ")
            && message.contains("--accept-loss"),
        "{reason}: {message}"
    );
    assert!(accept(&mut played, 2).unwrap_err().contains("only unflushed writes"));
    accept(&mut played, 1).unwrap();
    assert_eq!((played.target(), played.members(), played.replicas()), (Some(1), vec![0, 1], vec![0, 1, 2]));
    let mut played = awaiting();
    played.ask(Mutation::AbandonNode { name: node(2) }).unwrap();
    assert_eq!((played.cause(), played.members()), ("ReplicaLost", vec![0, 1]));
}

#[test]
fn states_and_commands_of_level_10_stay_readable() {
    let states: [&[u8]; 2] =
        [include_bytes!("../../golden/state-10-unverified"), include_bytes!("../../golden/state-10")];
    for bytes in states {
        assert_eq!(State::decode(bytes).unwrap().encode().unwrap(), bytes);
    }
    let commands: [&[u8]; 2] = [
        include_bytes!("../../golden/command-10-unlisted"),
        include_bytes!("../../golden/command-10-accept-loss"),
    ];
    for bytes in commands {
        assert_eq!(Command::decode(bytes).unwrap().encode().unwrap(), bytes);
    }
}
