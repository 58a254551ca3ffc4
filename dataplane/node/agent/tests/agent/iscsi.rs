//! Volumes by iSCSI: access, cut-off, takeover, and what they share with NVMe.

mod durability;
mod forwarding;
mod logins;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_desired::{
    AllowedHosts, AttachedHost, AttachedHosts, Reason, Tombstone, attached_iqn, target_iqn,
};
use basalt_device_mem::{DelayDevice, Delays};
use basalt_dma::Segment;
use basalt_ids::Generation;
use basalt_iscsi::initiator::{Initiator, Reply, Settings, transfer_cdb};
use basalt_nvme_wire::Status;
use basalt_reactor::{Progress, Received, Sent};

use crate::cluster::{Cluster, HOST, HOST_NQN, portal};
use crate::replication::survivor;
use crate::support::{CLUSTER, MIB, ram, volume_id};

const NAME: &str = "iqn.2026-01.example:host";
/// Class and detail of refused logins (RFC 7143, 11.13.5).
const FORBIDDEN: u16 = 0x0202;
const REMOVED: u16 = 0x0204;
const TRY_AGAIN: u16 = 0x0301;

/// End of a command that is not GOOD.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// Sense key, code and qualifier.
    Sense(u8, u8, u8),
    Status(u8),
    SessionEnded,
}

const STANDBY: Failure = Failure::Sense(0x2, 0x04, 0x0b);
const PROTECTED: Failure = Failure::Sense(0x7, 0x27, 0x00);
const CONFLICT: Failure = Failure::Status(0x18);

struct State {
    initiator: Initiator,
    replies: VecDeque<Reply>,
    has_ended: bool,
}

/// Session of the host with one node, for volume 1.
struct Session(Rc<RefCell<State>>);

impl Session {
    fn log_in(cluster: &mut Cluster, node: usize, name: &str) -> Result<Self, u16> {
        Self::log_in_with(cluster, node, Settings { name: name.to_owned(), ..Settings::default() })
    }

    fn log_in_with(cluster: &mut Cluster, node: usize, settings: Settings) -> Result<Self, u16> {
        let settings = Settings { target: Some(target_iqn(volume_id(1))), ..settings };
        let state = State { initiator: Initiator::new(settings), replies: VecDeque::new(), has_ended: false };
        let (session, handle) = (Self(Rc::new(RefCell::new(state))), cluster.handle(HOST));
        let (state, socket) = (Rc::clone(&session.0), handle.connect(portal(node)).unwrap());
        handle.add_poller(move || {
            let (State { initiator, replies, has_ended }, mut bytes) = (&mut *state.borrow_mut(), [0; 4096]);
            if !initiator.output.is_empty()
                && let Ok(Sent::Bytes(count)) = socket.send(&[Segment::new(&initiator.output)])
            {
                initiator.output.drain(..count);
                return Progress::Busy;
            }
            let received = socket.receive(&mut bytes);
            *has_ended |= matches!(received, Ok(Received::End) | Err(_));
            let Ok(Received::Bytes(count)) = received else { return Progress::Idle };
            initiator.input.extend(&bytes[..count]);
            replies.extend(std::iter::from_fn(|| initiator.reply().unwrap()));
            Progress::Busy
        });
        match session.reply(cluster) {
            Some(Reply::LoggedIn) => Ok(session),
            Some(Reply::Refused(code)) => Err(code),
            other => panic!("{other:?}"),
        }
    }

    fn reply(&self, cluster: &mut Cluster) -> Option<Reply> {
        cluster.until(|_| self.0.borrow().has_ended || !self.0.borrow().replies.is_empty());
        self.0.borrow_mut().replies.pop_front()
    }

    fn begin(&self, cdb: &[u8], data_out: &[u8]) {
        let cdb = std::array::from_fn(|at| cdb.get(at).copied().unwrap_or_default());
        self.0.borrow_mut().initiator.command(cdb, 0, 512, data_out);
    }

    /// Runs a command, and again after a unit attention.
    fn run(&self, cluster: &mut Cluster, cdb: &[u8], data_out: &[u8]) -> Result<Vec<u8>, Failure> {
        self.begin(cdb, data_out);
        let Some(Reply::Done { status, data, .. }) = self.reply(cluster) else {
            return Err(Failure::SessionEnded);
        };
        match status {
            0 => Ok(data),
            2 if data[4] == 0x6 => self.run(cluster, cdb, data_out),
            2 => Err(Failure::Sense(data[4], data[14], data[15])),
            _ => Err(Failure::Status(status)),
        }
    }

    fn write(&self, cluster: &mut Cluster, block: u64, byte: u8) -> Result<(), Failure> {
        self.run(cluster, &transfer_cdb(true, block, 1), &[byte; 512]).map(drop)
    }

    fn read(&self, cluster: &mut Cluster, block: u64) -> Result<u8, Failure> {
        self.run(cluster, &transfer_cdb(false, block, 1), &[]).map(|data| data[0])
    }

    /// Identifier and access state of each target port group.
    fn port_groups(&self, cluster: &mut Cluster) -> Vec<(u8, u8)> {
        let data = self.run(cluster, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 2, 0], &[]).unwrap();
        data[4..].chunks(12).map(|group| (group[3], group[0])).collect()
    }

    /// Registers, and reserves the volume for this host's writes.
    fn reserve(&self, cluster: &mut Cluster) {
        for (action, key, new_key) in [(0, 0, 7), (1, 7, 0)] {
            let parameters = [key, new_key, 0].map(u64::to_be_bytes).concat();
            self.run(cluster, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24], &parameters).unwrap();
        }
    }
}

/// A cluster whose volume asks for iSCSI, and allows the host by both of its names.
fn by_iscsi() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.volumes[0].policy.iscsi = true;
    cluster.volumes[0].allowed_hosts =
        AllowedHosts::Listed([HOST_NQN.to_owned(), NAME.replace("host", "HOST")].into());
    cluster
}

fn serve_alone(mut cluster: Cluster) -> Cluster {
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    cluster.connect();
    cluster
}

fn change(cluster: &mut Cluster, change: impl FnOnce(&mut basalt_desired::DesiredVolume)) {
    change(&mut cluster.volumes[0]);
    cluster.volumes[0].generation.0 += 1;
    cluster.send();
    cluster.until(|cluster| cluster.report(0, 1).unwrap().generation == cluster.volumes[0].generation);
}

fn attached(revision: u64, hosts: &[(u8, bool)]) -> AttachedHosts {
    let host =
        |&(id, read_only)| AttachedHost { nqn: format!("nqn.2026-01.example:{id}"), id: [id; 16], read_only };
    AttachedHosts { revision: Some(revision), hosts: hosts.iter().map(host).collect(), ..Default::default() }
}

#[test]
fn both_protocols_have_one_disk_as_it_changes() {
    let cluster = &mut serve_alone(by_iscsi());
    assert_eq!(cluster.report(0, 1).unwrap().portals, [portal(0)]);
    let session = Session::log_in(cluster, 0, NAME).unwrap();
    session.write(cluster, 0, 1).unwrap();
    cluster.write(1, 2).unwrap();
    assert_eq!((cluster.read(0), session.read(cluster, 1)), (1, Ok(2)));
    let identification = session.run(cluster, &[0x12, 1, 0x83, 2, 0], &[]).unwrap();
    assert!(identification.windows(16).any(|field| field == cluster.volumes[0].nguid));

    assert!(session.write(cluster, MIB / 512, 3).is_err());
    change(cluster, |volume| volume.size *= 2);
    session.write(cluster, MIB / 512, 3).unwrap();
    change(cluster, |volume| volume.policy.read_only = true);
    assert_eq!(session.write(cluster, 0, 4), Err(PROTECTED));

    let (volume, generation) = (volume_id(1), Generation(9));
    cluster
        .tombstones
        .insert(0, Tombstone { cluster: CLUSTER, volume, generation, pool: "pool".into(), replica: None });
    cluster.volumes[0] = crate::node::wanted(2, MIB);
    cluster.volumes[0].policy.iscsi = true;
    cluster.send();
    cluster.until(|cluster| !cluster.agent(0).report().deleted.is_empty());
    assert_eq!(session.read(cluster, 0), Err(Failure::SessionEnded));
    assert_eq!(Session::log_in(cluster, 0, NAME).err(), Some(REMOVED));
}

#[test]
fn only_named_hosts_log_in_and_only_while_the_volume_asks_for_iscsi() {
    let mut cluster = by_iscsi();
    cluster.volumes.push(crate::node::wanted(2, MIB));
    cluster.volumes[1].policy.iscsi = true;
    let (cluster, unattached) = (&mut serve_alone(cluster), attached_iqn([5; 16]));
    change(cluster, |volume| {
        volume.allowed_hosts = AllowedHosts::Listed([HOST_NQN, NAME, &unattached].map(str::to_owned).into())
    });
    assert_eq!(Session::log_in(cluster, 0, &unattached).err(), Some(FORBIDDEN));
    cluster.until(|cluster| cluster.report(0, 1).unwrap().refused_host.as_ref() == Some(&unattached));

    let session = Session::log_in(cluster, 0, NAME).unwrap();
    change(cluster, |volume| volume.policy.iscsi = false);
    assert_eq!(session.read(cluster, 0), Err(Failure::SessionEnded));
    assert_eq!(Session::log_in(cluster, 0, NAME).err(), Some(TRY_AGAIN));
    assert_eq!(cluster.report(0, 1).unwrap().portals, []);
    change(cluster, |volume| volume.policy.iscsi = true);
    assert_eq!(Session::log_in(cluster, 0, NAME).unwrap().read(cluster, 0), Ok(0));
}

#[test]
fn a_detach_is_confirmed_only_after_the_last_write_of_its_host() {
    let mut cluster = by_iscsi();
    let slow = DelayDevice::new(ram(32 * MIB), Delays { write: Duration::from_secs(2), ..Delays::default() });
    cluster.nodes[0].disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(slow)));
    cluster.volumes[0].attached = attached(1, &[(5, false), (6, true)]);
    let cluster = &mut serve_alone(cluster);
    let [writer, reader] = [5, 6].map(|id| Session::log_in(cluster, 0, &attached_iqn([id; 16])).unwrap());
    assert_eq!(reader.write(cluster, 0, 9), Err(PROTECTED));
    writer.write(cluster, 0, 1).unwrap();

    writer.begin(&transfer_cdb(true, 0, 1), &[2; 512]);
    cluster.pass(1);
    cluster.volumes[0].attached = attached(2, &[(6, true)]);
    cluster.send();
    cluster.until(|cluster| cluster.report(0, 1).unwrap().attached_revision == Some(2));
    assert_eq!(reader.read(cluster, 0), Ok(2), "the write had reached the disk's queue");
    assert_eq!(writer.write(cluster, 0, 3), Err(Failure::SessionEnded));
    assert_eq!(Session::log_in(cluster, 0, &attached_iqn([5; 16])).err(), Some(FORBIDDEN));
}

#[test]
fn a_standby_takes_over_with_the_reservation() {
    let mut cluster = by_iscsi().serve(3);
    let sessions = [0, 1, 2].map(|node| Session::log_in(&mut cluster, node, NAME).unwrap());
    let other = attached_iqn([5; 16]);
    change(&mut cluster, |volume| volume.attached = attached(1, &[(5, false)]));
    let other = Session::log_in(&mut cluster, 2, &other).unwrap();
    sessions[0].reserve(&mut cluster);
    sessions[0].write(&mut cluster, 0, 1).unwrap();
    assert_eq!(sessions[1].read(&mut cluster, 0), Err(STANDBY));
    assert!(cluster.report(1, 1).unwrap().replica.unwrap().hosts.contains(NAME));

    cluster.move_to(1);
    assert_eq!(sessions[0].write(&mut cluster, 0, 9), Err(STANDBY));
    sessions[1].write(&mut cluster, 1, 2).unwrap();
    cluster.kill(1);
    cluster.move_to(2);
    assert_eq!(sessions[2].read(&mut cluster, 1), Ok(2));
    assert_eq!(other.write(&mut cluster, 0, 9), Err(CONFLICT));
    assert_eq!(cluster.write(0, 9), Err(Status::RESERVATION_CONFLICT));
    assert_eq!(survivor(cluster, 0), [1, 2]);
}

#[test]
fn every_path_reports_the_port_groups_of_all_nodes() {
    const OPTIMIZED: u8 = 0;
    const STANDS_BY: u8 = 2;
    let cluster = &mut by_iscsi().serve(3);
    let sessions = [0, 1, 2].map(|node| Session::log_in(cluster, node, NAME).unwrap());
    for session in &sessions {
        assert_eq!(session.port_groups(cluster), [(1, OPTIMIZED), (2, STANDS_BY), (3, STANDS_BY)]);
    }
    cluster.move_to(1);
    for session in &sessions {
        assert_eq!(session.port_groups(cluster), [(1, STANDS_BY), (2, OPTIMIZED), (3, STANDS_BY)]);
    }

    // Node 2 hears of the next move only from the new mirror.
    cluster.unreached.insert(2);
    cluster.move_to(0);
    cluster.pass(2);
    assert_eq!(sessions[2].port_groups(cluster), [(3, STANDS_BY)]);
    cluster.unreached.clear();
    cluster.send();
    cluster.pass(1);
    assert_eq!(sessions[2].port_groups(cluster), [(1, OPTIMIZED), (2, STANDS_BY), (3, STANDS_BY)]);
}

#[test]
fn a_target_without_a_lease_neither_writes_nor_reads_old_data() {
    let mut cluster = by_iscsi().serve(2);
    let [old, new] = [0, 1].map(|node| Session::log_in(&mut cluster, node, NAME).unwrap());
    old.write(&mut cluster, 0, 1).unwrap();
    cluster.isolate(0);
    cluster.world.heal(cluster.machines[0], cluster.machines[HOST]);
    cluster.move_to(1);
    new.write(&mut cluster, 0, 2).unwrap();
    old.begin(&transfer_cdb(false, 0, 1), &[]);
    old.begin(&transfer_cdb(true, 1, 1), &[9; 512]);
    cluster.pass(10);
    cluster.world.heal_all();
    cluster.pass(10);
    let replies = std::mem::take(&mut old.0.borrow_mut().replies);
    assert!(matches!(Vec::from(replies)[..], [Reply::Done { status: 2, .. }, Reply::Done { status: 2, .. }]));
    assert_eq!(old.read(&mut cluster, 0), Err(STANDBY));
    assert_eq!([0, 1].map(|block| new.read(&mut cluster, block)), [Ok(2), Ok(0)]);
}

#[test]
fn a_portal_that_is_taken_is_reported_and_tried_again() {
    let cluster = by_iscsi();
    let squatter = cluster.handle(0).listen(portal(0)).unwrap();
    let cluster = &mut serve_alone(cluster);
    let report = cluster.agent(0).report();
    assert_eq!((report.problems[0].reason, report.portals.len()), (Reason::ListenFailed, 0));
    cluster.write(0, 1).unwrap();
    drop(squatter);
    cluster.until(|cluster| cluster.report(0, 1).unwrap().portals == [portal(0)]);
    assert_eq!(cluster.agent(0).report().problems, []);
}
