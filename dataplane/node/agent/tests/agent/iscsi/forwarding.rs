//! Reservation commands that come to a standby.

use std::collections::BTreeSet;

use basalt_device_nvmf::{RemoteReplica, TargetLink};
use basalt_ids::{Epoch, ReplicaId};
use basalt_replica_wire::{ForwardAnswer, ForwardCall};

use super::*;
use crate::cluster::address;

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_ANYWAY: u8 = 6;
const BUSY: u8 = 0x08;

/// CDB and list of PERSISTENT RESERVE OUT, for a Write Exclusive reservation.
fn out(action: u8, key: u64, other: u64) -> ([u8; 16], Vec<u8>) {
    (
        [0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0, 0, 0, 0, 0, 0, 0],
        [key, other, 0].map(u64::to_be_bytes).concat(),
    )
}

impl Session {
    fn out(&self, cluster: &mut Cluster, action: u8, key: u64, other: u64) -> Result<(), Failure> {
        let (cdb, list) = out(action, key, other);
        self.run(cluster, &cdb, &list).map(drop)
    }

    /// Sends a registration, and does not wait.
    fn begin_register(&self, key: u64) {
        let (cdb, list) = out(REGISTER_ANYWAY, 0, key);
        self.begin(&cdb, &list);
    }

    fn status(&self, cluster: &mut Cluster) -> u8 {
        let Some(Reply::Done { status, .. }) = self.reply(cluster) else { panic!("the session has ended") };
        status
    }

    /// READ KEYS.
    fn keys(&self, cluster: &mut Cluster) -> Result<Vec<u64>, Failure> {
        let data = self.run(cluster, &[0x5e, 0, 0, 0, 0, 0, 0, 2, 0], &[])?;
        Ok(data[8..].as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
    }
}

fn three_paths() -> (Cluster, [Session; 3]) {
    let mut cluster = by_iscsi().serve(3);
    let sessions = [0, 1, 2].map(|node| Session::log_in(&mut cluster, node, NAME).unwrap());
    (cluster, sessions)
}

/// Lets time pass up to the next thing that happens, so many times.
fn step(cluster: &mut Cluster, steps: u64) {
    for _ in 0..steps {
        let now = cluster.world.now();
        cluster.until(|cluster| cluster.world.now() > now);
    }
}

#[test]
fn every_path_reaches_the_one_reservation() {
    let (mut owned, paths) = three_paths();
    let cluster = &mut owned;
    change(cluster, |volume| volume.attached = attached(1, &[(5, false), (6, true)]));
    let [other, reader] = [5, 6].map(|id| Session::log_in(cluster, 2, &attached_iqn([id; 16])).unwrap());
    for path in paths.iter().rev() {
        path.out(cluster, REGISTER, 0, 7).unwrap();
    }
    paths[1].out(cluster, RESERVE, 7, 0).unwrap();
    assert_eq!(cluster.write(0, 9), Err(Status::RESERVATION_CONFLICT));
    paths[0].write(cluster, 0, 1).unwrap();
    assert_eq!((reader.keys(cluster), reader.out(cluster, REGISTER, 0, 9)), (Ok(vec![7]), Err(PROTECTED)));

    other.out(cluster, REGISTER, 0, 8).unwrap();
    assert_eq!(other.out(cluster, RESERVE, 8, 0), Err(CONFLICT));
    other.out(cluster, PREEMPT_AND_ABORT, 8, 7).unwrap();
    assert_eq!(paths[0].write(cluster, 0, 9), Err(CONFLICT));
    cluster.kill(0);
    cluster.move_to(1);
    assert_eq!([1, 2].map(|node| paths[node].keys(cluster)), [Ok(vec![8]), Ok(vec![8])]);
    assert_eq!(paths[1].write(cluster, 0, 9), Err(CONFLICT));
}

#[test]
fn a_command_that_meets_a_failover_is_kept_or_is_not_acknowledged() {
    let (mut owned, paths) = three_paths();
    let (cluster, mut target, mut seen) = (&mut owned, 0, BTreeSet::new());
    for steps in 0..200 {
        let key = 2 * steps + 2;
        paths[2].out(cluster, REGISTER_ANYWAY, 0, key - 1).unwrap();
        paths[2].begin_register(key);
        step(cluster, steps);
        target = 1 - target;
        cluster.move_to(target);
        let status = paths[2].status(cluster);
        step(cluster, 4);
        let keys = paths[target].keys(cluster).unwrap();
        seen.insert((status, keys == [key]));
        assert!(
            keys == [key] || (status != 0 && keys == [key - 1]),
            "{keys:?} after status {status} at step {steps}"
        );
        if status == 0 && seen.contains(&(BUSY, true)) {
            break;
        }
    }
    assert!(
        [(BUSY, false), (BUSY, true), (0, true)].iter().all(|outcome| seen.contains(outcome)),
        "{seen:?}"
    );
}

#[test]
fn a_command_that_the_network_held_back_does_not_follow_a_failover() {
    let (mut owned, paths) = three_paths();
    let cluster = &mut owned;
    paths[0].out(cluster, REGISTER, 0, 7).unwrap();
    cluster.world.block(cluster.machines[HOST], cluster.machines[0]);
    // Two: the unit attention stops only the first.
    (0..2).for_each(|_| paths[0].begin_register(8));
    cluster.move_to(1);
    paths[1].out(cluster, REGISTER, 7, 9).unwrap();
    cluster.world.heal_all();
    assert_eq!([(); 2].map(|()| paths[0].status(cluster)), [2, BUSY]);
    assert_eq!(paths[0].keys(cluster), Ok(vec![9]));
}

#[test]
fn a_target_without_its_leases_gives_no_old_answer() {
    let (mut owned, paths) = three_paths();
    let cluster = &mut owned;
    paths[2].out(cluster, REGISTER, 0, 7).unwrap();
    for node in [0, 2] {
        cluster.unreached.insert(node);
        cluster.world.partition(cluster.machines[1], cluster.machines[node]);
    }
    cluster.move_to(1);
    paths[1].out(cluster, REGISTER, 7, 8).unwrap();
    assert_eq!(paths[2].keys(cluster), Err(STANDBY));
}

#[test]
fn a_standby_that_lags_gives_a_detached_host_no_say() {
    let (mut owned, paths) = three_paths();
    let cluster = &mut owned;
    change(cluster, |volume| volume.attached = attached(1, &[(5, false)]));
    let detached = Session::log_in(cluster, 2, &attached_iqn([5; 16])).unwrap();
    cluster.unreached.insert(2);
    change(cluster, |volume| volume.attached = attached(2, &[]));
    assert_eq!(detached.out(cluster, REGISTER, 0, 8), Err(STANDBY));
    assert_eq!(paths[2].keys(cluster), Ok(vec![]));
}

#[test]
fn the_target_runs_no_command_of_another_epoch_or_with_an_old_ticket() {
    let (mut owned, paths) = three_paths();
    let cluster = &mut owned;
    let epoch = cluster.volumes[0].epoch;
    let mut call = |epoch: Epoch, call: ForwardCall, pause| {
        let (handle, key) = (cluster.handle(HOST), cluster.order().key);
        let target = RemoteReplica {
            volume: volume_id(1),
            replica: ReplicaId(1),
            secret: basalt_device_nvmf::LinkSecret(key.0),
            addresses: vec![],
            faster: vec![],
        };
        cluster.run(HOST, async move {
            handle.sleep(pause).await;
            TargetLink::connect(&handle, &target, address(0), epoch).await.unwrap().call(&call).await.unwrap()
        })
    };
    let ForwardAnswer::Ticket(ticket) = call(epoch, ForwardCall::Begin, Duration::ZERO) else {
        panic!("no ticket")
    };
    let register = |key| {
        let (cdb, list) = out(REGISTER_ANYWAY, 0, key);
        ForwardCall::Reserve { ticket, initiator: NAME.into(), cdb, list }
    };
    assert!(matches!(call(epoch, register(7), Duration::ZERO), ForwardAnswer::Ended { status: 0, .. }));
    let other = Epoch { counter: epoch.counter + 1, ..epoch };
    assert_eq!(call(other, register(8), Duration::ZERO), ForwardAnswer::NotServing);
    assert_eq!(call(epoch, register(9), ForwardCall::TICKET_LIFE), ForwardAnswer::NotServing);
    assert_eq!(paths[0].keys(cluster), Ok(vec![7]));
}
