//! Attempts with faults before and after every effect, while a host writes two volumes in turn.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use basalt_calls::{HoldCall, HoldState};
use basalt_crds::group_snapshot::GroupPhase;
use basalt_crds::{GroupSnapshot, GroupSnapshotSpec, GroupSnapshotStatus};
use basalt_model::{Epoch, NodeName, VolumeId};
use futures::executor::block_on;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::{AttemptError, Ports, Target, member_name, snapshot_names, take};

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    LostMessage,
    Expiry,
    /// The daemons restart, and a delayed call begins their holds again.
    Restart,
    Failover,
}

/// Cluster in which each volume has a node of its own name.
#[derive(Default)]
struct World {
    faults: BTreeMap<u64, Fault>,
    step: u64,
    has_crashed: bool,
    status: GroupSnapshotStatus,
    epoch: u64,
    /// Nonce and epoch, by node.
    holds: BTreeMap<String, (u64, u64)>,
    writes: usize,
    /// Token and number of writes so far, by name.
    snapshots: BTreeMap<String, (String, usize)>,
}

impl World {
    fn advance(&mut self) -> Result<(), AttemptError> {
        self.step += 1;
        match self.faults.get(&self.step) {
            Some(Fault::Crash) => self.has_crashed = true,
            Some(Fault::LostMessage) => return Err(AttemptError::Interrupted),
            Some(Fault::Expiry) => self.holds.clear(),
            Some(Fault::Restart) => {
                self.writes += 2;
                self.holds.values_mut().for_each(|hold| hold.0 = self.step);
            }
            Some(Fault::Failover) => self.epoch += 1,
            None => (),
        }
        let hold = self.holds.get(["a", "b"][self.writes % 2]);
        self.writes += usize::from(hold.is_none_or(|hold| hold.1 != self.epoch));
        if self.has_crashed { Err(AttemptError::Interrupted) } else { Ok(()) }
    }

    fn effect<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> Result<T, AttemptError> {
        self.advance()?;
        let answer = change(self);
        self.advance().map(|()| answer)
    }
}

impl Ports for RefCell<World> {
    type Error = AttemptError;

    fn now(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH
    }

    async fn sleep(&self, _: Duration) {
        std::future::pending().await
    }

    async fn save(&self, group: &mut GroupSnapshot, status: GroupSnapshotStatus) -> Result<(), AttemptError> {
        self.borrow_mut().effect(|world| world.status = status.clone())?;
        group.status = Some(status);
        Ok(())
    }

    async fn target(&self, volume: &str) -> Result<Target, AttemptError> {
        let (id, node) = (VolumeId(uuid::Uuid::nil()), volume.parse().unwrap());
        self.borrow_mut().effect(|world| Target {
            id,
            node,
            epoch: Epoch { incarnation: 1, counter: world.epoch },
        })
    }

    async fn hold(&self, node: &NodeName, call: HoldCall) -> Result<HoldState, AttemptError> {
        self.borrow_mut().effect(|world| match call {
            HoldCall::Begin { volumes, .. } => {
                world.holds.insert(node.to_string(), (world.step, volumes[0].1.counter));
                HoldState::Intact(world.step)
            }
            HoldCall::End { .. } => {
                world.holds.remove(node.as_str()).map_or(HoldState::Broken, |hold| HoldState::Intact(hold.0))
            }
        })
    }

    async fn snapshot(&self, name: &str, token: &str, _: &str) -> Result<VolumeId, AttemptError> {
        self.borrow_mut().effect(|world| {
            assert_eq!(world.snapshots.insert(name.to_owned(), (token.to_owned(), world.writes)), None);
            VolumeId(uuid::Uuid::nil())
        })
    }

    async fn discard(&self, group: &GroupSnapshot, last: u32) -> Result<(), AttemptError> {
        self.borrow_mut().effect(|world| {
            world.snapshots.retain(|_, (token, _)| (1..=last).all(|attempt| *token != group.token(attempt)))
        })
    }
}

/// Makes attempts until the group is taken or has failed.
fn settle(faults: BTreeMap<u64, Fault>) -> World {
    let mut world = RefCell::new(World { faults, ..World::default() });
    let volumes = ["a", "b"].map(str::to_owned);
    let mut group = GroupSnapshot::new("g", GroupSnapshotSpec { volumes: volumes.to_vec(), selector: None });
    while matches!(world.get_mut().status.phase, None | Some(GroupPhase::Pending)) {
        group.status = Some(world.get_mut().status.clone());
        // Whatever the outcome, the next operator knows only the stored status.
        drop(block_on(take(&world, &mut group, &volumes.clone().into())));
        world.get_mut().has_crashed = false;
    }
    world.into_inner()
}

#[test]
fn after_any_fault_the_members_show_one_moment_and_nothing_else_is_left() {
    let clean = settle(BTreeMap::new());
    assert!(clean.status.attempts == 1 && clean.holds.is_empty());
    for fault in [Fault::Crash, Fault::LostMessage, Fault::Expiry, Fault::Restart, Fault::Failover] {
        for step in 1..=clean.step {
            for crash in step + 1..=2 * clean.step {
                let world = settle([(step, fault), (crash, Fault::Crash)].into());
                let [a, b] = [0, 1].map(|index| world.snapshots[&world.status.members[index].snapshot].1);
                assert_eq!((a, world.snapshots.len()), (b, 2), "{fault:?} at {step}, crash at {crash}");
            }
        }
    }
}

#[test]
fn a_group_whose_holds_never_last_fails_and_leaves_nothing() {
    let world = settle((1..1000).map(|step| (step, Fault::Expiry)).collect());
    assert_eq!((world.status.phase, world.status.attempts), (Some(GroupPhase::Failed), 5));
    assert!(world.snapshots.is_empty() && world.status.members.is_empty());
}

#[test]
fn a_blocked_or_failed_attempt_is_made_again_once_its_cause_is_gone() {
    let world = RefCell::new(World::default());
    let mut group = GroupSnapshot::new("g", GroupSnapshotSpec { volumes: Vec::new(), selector: None });
    let mut attempt = |names: &[&str]| {
        let volumes = names.iter().map(|name| (*name).to_owned()).collect();
        block_on(take(&world, &mut group, &volumes)).unwrap();
        world.borrow().status.conditions[0].reason.clone()
    };
    assert_eq!(attempt(&[]), "GroupBlocked");
    world.borrow_mut().faults = (1..1000).map(|step| (step, Fault::Expiry)).collect();
    assert_eq!(attempt(&["a", "b"]), "AttemptFailed");
    world.borrow_mut().faults.clear();
    assert_eq!(attempt(&["a", "b"]), "Creating");
}

#[test]
fn only_a_selector_needs_a_list_to_discard_its_attempts() {
    let group = |spec: serde_json::Value, members: serde_json::Value| -> GroupSnapshot {
        let (metadata, status) = (json!({"name": "g", "uid": "u"}), json!({"members": members}));
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    };
    let named = group(json!({"volumes": ["a"]}), json!([]));
    assert_eq!(
        snapshot_names(&named, 2),
        Some(vec![member_name(&named, 1, "a"), member_name(&named, 2, "a")])
    );
    let member = json!({"volume": "a", "snapshot": "g-a", "snapshotId": "i"});
    let confirmed = group(json!({"selector": {}}), json!([member]));
    assert_eq!(snapshot_names(&confirmed, 1), None, "the members are those of a later attempt");
    assert_eq!(snapshot_names(&group(json!({"selector": {}}), json!([])), 1), None);
}
