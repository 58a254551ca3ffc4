//! Encrypted volumes: a stand-in for the operator's key service, and the checks of keys.
//!
//! Audits decrypt what they read from a pool, so plaintext on a disk shows as a wrong block.

use super::episodes::Cue::{Serving, Set, Whole};
use super::episodes::Step::{Act, Await, Do, Load, OneOf, Served, Sleep, Strike};
use super::episodes::Victim::{Member, Standby, Target};
use super::faults::Fault::{ControlCut, Isolation, Kill, LeaderCrash, PowerFailure};
use super::scripts::Script;
use super::users::Action::{Restore, Snapshot};
use super::volume::node_number;
use super::world::World;
use crate::control::invariants::broken;
use crate::control::{node_name, pool_name};
use crate::event;
use crate::run::Violation;
use basalt_bdev::{BlockDevice, LayeredDevice};
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_core::{KeysRequest, ReadResult};
use basalt_crypt::Encryption;
use basalt_lvol::VolumeStatus;
use basalt_model::{
    DataKey, KeyChange, KeyId, KeyRefusal, KeyStage, KeyView, Lifecycle, Mutation, State, VolumeId,
    WrappedKey,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two questions to the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time for which a script stops the key service.
const OUTAGE: Duration = Duration::from_secs(18);

/// Time in which a restored control plane ends a rotation that nothing holds back.
const ROTATION: Duration = Duration::from_secs(8);

const UNWRAPPED: &str = "every copy can be unwrapped";

/// Key service of a world whose volumes are encrypted.
pub(super) struct KeyService {
    pub(super) next_poll: Instant,
    /// Version of the wrap that each node was last seen to have for each copy.
    stored: BTreeMap<(usize, VolumeId), u32>,
    /// Lowest version that is left of each wrapping key.
    lowest: BTreeMap<KeyId, u32>,
}

#[rustfmt::skip]
pub(super) const SCRIPTS: &[Script] = &[
    Script {
        name: "failover without the key service",
        bugs: &["key-holes-decrypted"],
        steps: &[
            Load, Do(World::stop_key_service), Strike(LeaderCrash, Target, 100), Sleep(4_000), Load, OneOf(&[Kill, Isolation], Target, 11_000),
            Served("a failover needs no key service", 10_000),
        ],
    },
    Script {
        name: "restart without the key service",
        bugs: &["key-not-awaited"],
        steps: &[
            Load, Do(World::stop_key_service), Strike(LeaderCrash, Target, 100), Sleep(3_000), Strike(Kill, Standby, 300), Sleep(3_000), Load,
            OneOf(&[Kill, PowerFailure], Target, 300), Load, Sleep(4_000), Load,
        ],
    },
    Script {
        name: "fault in a rotation",
        bugs: &["key-retired-early", "key-wrap-not-stored"],
        steps: &[
            Act(Snapshot, Target), Load, Await(Whole), OneOf(&[Kill, PowerFailure, ControlCut, LeaderCrash], Member, 4_000),
            Do(World::rotate_keys), Load, Await(Set), Act(Restore, Target), Await(Serving), Load,
        ],
    },
    Script {
        name: "restore from before a rotation",
        bugs: &["key-newer-wrap-ignored"],
        steps: &[
            Do(World::copy_aside), Do(World::rotate_keys), Load, Await(Whole), Do(World::restore_control), Load, Strike(Kill, Member, 300), Load,
        ],
    },
    Script {
        name: "rotation after a restore from before a snapshot",
        bugs: &["key-unlisted-data-ignored"],
        steps: &[
            Do(World::copy_aside), Act(Snapshot, Target), Load, Sleep(500), Await(Whole), Do(World::rotate_after_restore),
            Do(World::recover_from_disks), Do(World::adopt_found_snapshots), Load,
        ],
    },
    Script {
        name: "recovery from the disks in a rotation",
        bugs: &[],
        steps: &[
            Strike(ControlCut, Standby, 2_000), Do(World::rotate_keys), Load, Sleep(400),
            OneOf(&[Kill, PowerFailure], Target, 800), Do(World::recover_from_disks), Load,
        ],
    },
];

impl KeyService {
    pub(super) fn new() -> Self {
        Self { next_poll: Instant::ORIGIN, stored: BTreeMap::new(), lowest: BTreeMap::new() }
    }
}

/// Wraps the data key of the family `origin` for a family. The wrap names the origin in clear text.
pub(super) fn wrap(id: KeyId, origin: KeyId, version: u32) -> WrappedKey {
    WrappedKey { id, check: data_key(origin).check(), version, wrap: format!("{version} {}", origin.0) }
}

/// Returns the family that a data key was made for. An import has the key of its backup.
pub(super) fn origin(wrapped: &WrappedKey) -> KeyId {
    let origin = wrapped.wrap.split_once(' ').and_then(|(_, origin)| origin.parse().ok());
    KeyId(origin.expect("all wraps are of this service"))
}

/// Data key that was made for a family. It follows from the id, so the store needs no memory.
fn data_key(id: KeyId) -> DataKey {
    let mut bytes = [0; DataKey::BYTES];
    SeededRandom::new(id.0.as_u64_pair().0).fill(&mut bytes);
    DataKey::new(&bytes).expect("random halves differ")
}

/// Puts the decryption on a copy that has a key.
pub(super) fn decrypted(copy: Arc<dyn BlockDevice>, key: Option<&WrappedKey>) -> Arc<dyn BlockDevice> {
    let Some(key) = key else { return copy };
    Arc::new(LayeredDevice::new(copy, Arc::new(Encryption::new(data_key(origin(key))))))
}

/// Names a key whose rotation or destruction has not ended.
pub(super) fn unfinished(state: &State) -> Option<String> {
    let (id, key) = state.keys().iter().find(|(_, key)| key.stage != KeyStage::Ready)?;
    Some(format!("key {id} is {}", key.stage))
}

impl World {
    /// Takes one step for each key that needs one, if that is due.
    pub(super) fn serve_keys(&mut self) -> Result<(), Violation> {
        let now = self.now();
        let Some(service) = self.key_service.as_mut().filter(|service| service.next_poll <= now) else {
            return Ok(());
        };
        service.next_poll = now + POLL_INTERVAL;
        let is_busy =
            self.control.admin.queue.iter().any(|asked| matches!(asked, Mutation::ChangeKey { .. }));
        for view in self.ask_leader(KeysRequest::List { after: None, with_work: true }) {
            let (id, version) = (view.id, view.key.version());
            if view.key.imported.is_some() && version == 0 && view.key.stage != KeyStage::Destroying {
                // Its restore brings the key.
                continue;
            }
            let origin = view.key.wrapped.as_ref().map_or(id, origin);
            let (key, next) = (data_key(origin), wrap(id, origin, version + 1));
            let lowest = self.key_service.as_ref().and_then(|service| service.lowest.get(&id));
            // The operator destroys a key without unwrapping it (operator/controller/src/keys/mod.rs).
            if view.key.stage != KeyStage::Destroying && lowest.is_some_and(|lowest| version < *lowest) {
                event!("the key service cannot unwrap version {version} of {id}");
                continue;
            }
            self.ask_leader(KeysRequest::Supply(vec![(id, Ok(key))]));
            let change = match view.key.stage {
                _ if is_busy => continue,
                KeyStage::Creating | KeyStage::Rotating => KeyChange::Wrapped(next),
                KeyStage::Retiring if view.may_retire() => {
                    self.check_wraps(&view)?;
                    self.key_service.iter_mut().for_each(|service| service.lowest.extend([(id, version)]));
                    KeyChange::Retired(version)
                }
                KeyStage::Destroying => KeyChange::Destroyed,
                KeyStage::Ready | KeyStage::Retiring => continue,
            };
            event!("the key service reports {change:?} for {id}");
            self.order(Mutation::ChangeKey { id, change });
        }
        Ok(())
    }

    /// Notes the wraps in a node's pool. A node confirms a wrap only by a report.
    pub(super) fn note_wraps(&mut self, node: usize) {
        let Some(service) = &mut self.key_service else { return };
        let Some(pool) = self.nodes[node].agent().and_then(|agent| agent.pool(pool_name().as_str())) else {
            return;
        };
        for (id, status) in pool.volumes() {
            if let VolumeStatus::Ready(record, _) = status {
                service.stored.insert((node, id), record.key.map_or(0, |key| key.version));
            }
        }
    }

    /// Orders the destruction of all keys. Their volumes and snapshots must be deleted.
    pub(super) fn destroy_keys(&mut self) {
        self.order_for_keys(&KeyChange::Destroy, |_, _| true);
    }

    /// Checks that no copy needs a wrapping key that is about to be deleted.
    fn check_wraps(&self, view: &KeyView) -> Result<(), Violation> {
        let volumes = self.state.volumes().values().filter(|volume| !volume.is_going());
        let volumes = volumes.map(|volume| (volume.id, volume.placements().collect::<Vec<_>>()));
        let snapshots =
            self.state.snapshots().values().map(|snapshot| (snapshot.id, snapshot.placements().collect()));
        for (id, placements) in
            volumes.chain(snapshots).filter(|(id, _)| view.family.iter().any(|user| user.id == *id))
        {
            for node in placements.into_iter().map(|placement| node_number(&placement.node)) {
                let stored = self.key_service.as_ref().and_then(|service| service.stored.get(&(node, id)));
                if stored.is_some_and(|stored| *stored < view.key.version()) {
                    let detail =
                        format!("{id} has version {stored:?} on node {node}, and {:?} is retired", view.key);
                    return Err(broken(UNWRAPPED, detail));
                }
            }
        }
        Ok(())
    }

    fn ask_leader(&mut self, request: KeysRequest) -> Vec<KeyView> {
        let Some(leader) = self.control.leader() else { return Vec::new() };
        let running = self.control.processes.get_mut(&leader).and_then(|process| process.running.as_mut());
        let answer = running.filter(|running| !running.paused).map(|running| running.member.keys(request));
        self.control.work_soon(leader);
        if let Some(Ok(ReadResult::Keys { items, .. })) = answer { items } else { Vec::new() }
    }

    fn order_for_keys(&mut self, change: &KeyChange, is_chosen: fn(&State, KeyId) -> bool) {
        let chosen = self.state.keys().keys().copied().filter(|id| is_chosen(&self.state, *id));
        for id in chosen.collect::<Vec<_>>() {
            self.order(Mutation::ChangeKey { id, change: change.clone() });
        }
    }

    fn rotate_keys(&mut self) -> Result<(), Violation> {
        self.order_for_keys(&KeyChange::Rotate, State::is_key_served);
        self.await_answers()
    }

    /// Restores the control plane, rotates, and checks that the snapshots which it has forgotten can still be
    /// unwrapped.
    fn rotate_after_restore(&mut self) -> Result<(), Violation> {
        let lost = self.state.snapshots().clone();
        self.restore_control()?;
        self.rotate_keys()?;
        self.pass(ROTATION)?;
        let service = self.key_service.as_ref().expect("the volumes are encrypted");
        for snapshot in lost.values().filter(|snapshot| !snapshot.is_going()) {
            let lowest = snapshot.key.and_then(|key| service.lowest.get(&key));
            for node in snapshot.placements().map(|placement| node_number(&placement.node)) {
                if let Some(stored) =
                    service.stored.get(&(node, snapshot.id)).filter(|own| Some(*own) < lowest)
                {
                    let detail = format!("{} has the deleted version {stored} on node {node}", snapshot.id);
                    return Err(broken(UNWRAPPED, detail));
                }
            }
        }
        Ok(())
    }

    /// Adopts the snapshots that a recovery has found without an owner, so that their content is checked.
    fn adopt_found_snapshots(&mut self) -> Result<(), Violation> {
        let (state, volume) = (self.state.clone(), self.subject().name.clone());
        for found in state.snapshots().values().filter(|snapshot| snapshot.lifecycle == Lifecycle::Released) {
            let (name, volume) = (found.name.clone(), volume.clone());
            self.order(Mutation::CreateSnapshot { name, uid: None, volume, adopt: Some(found.id) });
        }
        self.await_answers()
    }

    /// Abandons the node that is lost for good, if the list of keys says that a rotation waits for it.
    pub(super) fn decide_for_keys(&mut self) {
        let Some(name) = self.faults.lost.map(node_name).filter(|_| self.control.admin.is_idle()) else {
            return;
        };
        let reason = Some(KeyRefusal::Unreported(name.clone()).to_string());
        if self.state.key_views(self.state.keys().keys().copied()).any(|view| view.held_back == reason) {
            self.order(Mutation::AbandonNode { name });
        }
    }

    fn stop_key_service(&mut self) -> Result<(), Violation> {
        self.control.tally.fault("outage of the key service", 1);
        let end = self.now() + OUTAGE;
        self.key_service.iter_mut().for_each(|service| service.next_poll = end);
        Ok(())
    }
}
