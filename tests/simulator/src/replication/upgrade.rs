//! Raise of the feature level, rotation of link keys, and the checkers of both.

use super::faults::Fault;
use super::volume::node_number;
use super::world::World;
use crate::control::invariants::broken;
use crate::event;
use crate::run::Violation;
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial};
use basalt_model::{DiskId, FeatureLevel, Mutation, Revision, State, Volume, VolumeId};
use basalt_raft::{Log, LogConfig, Membership};
use basalt_replica_wire::Session;
use std::time::Duration;

/// Time after which no node may accept a key that was replaced.
const FORMER_KEY_MAX: Duration = Duration::from_secs(4);

/// Time in which a cluster without faults answers.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Names a volume whose key is yet to be replaced.
pub(super) fn expired_key(state: &State) -> Option<String> {
    let has_expired = |volume: &&Volume| volume.replication.as_ref().is_some_and(|set| set.link_key_expired);
    state
        .volumes()
        .values()
        .find(has_expired)
        .map(|volume| format!("the link key of {} has expired", volume.id))
}

/// Returns the snapshot of a state at the floor as an old release had it: at level 11, and with link keys
/// that have travelled.
fn as_old_release(state: &State) -> Vec<u8> {
    let text = String::from_utf8(state.encode().expect("a state can be encoded")).expect("a state is JSON");
    text.replace(r#","authenticated":true"#, "").replacen(r#""level":20"#, r#""level":11"#, 1).into_bytes()
}

impl World {
    /// Stops the whole cluster, and lets it start with the state of an old release. The leader must raise the
    /// level and replace all keys. Only the log of a sole member is rewritten, and no old level had
    /// encryption.
    #[expect(clippy::unnecessary_wraps, reason = "it is a step of a script")]
    pub(super) fn restart_as_old_release(&mut self) -> Result<(), Violation> {
        self.strike(Fault::Blackout, 0, Duration::from_secs(2));
        let Some(&member) = self.control.admin.voters.first() else { return Ok(()) };
        let (config, disk) = (&self.control.processes[&member].config, &self.control.processes[&member].disk);
        let found = basalt_core::inspect(config, disk.clone(), 0).expect("a stopped member has a sound log");
        let Some(basalt_core::Inspected { index, mut state, .. }) = found else { return Ok(()) };
        let is_alone = self.control.admin.voters.len() == 1 && state.members().len() == 1;
        if !is_alone || state.level() != FeatureLevel::FLOOR || self.key_service.is_some() {
            return Ok(());
        }
        event!("member {member} gets the state of an old release");
        state.advance(Revision(index + 1));
        let (new_disk, segment_bytes) = (DiskId::from_random(0), config.limits.segment_bytes);
        let membership = Membership { voters: vec![member.get()], ..Membership::default() };
        Log::open(disk.clone(), LogConfig { member, new_disk, segment_bytes })
            .and_then(|mut log| log.restart_from(index + 1, membership, as_old_release(&state)))
            .expect("the disk of a stopped member takes a snapshot");
        Ok(())
    }

    pub(super) fn is_to_upgrade(&self) -> bool {
        self.state.level() < FeatureLevel::SUPPORTED
    }

    pub(super) fn raise_level(&mut self) -> Result<(), Violation> {
        self.order(Mutation::SetFeatureLevel { level: FeatureLevel::SUPPORTED });
        self.pass(Duration::ZERO)
    }

    /// Raises the level of a whole cluster under load. The in-sync sets must stay as they are.
    pub(super) fn upgrade_calmly(&mut self) -> Result<(), Violation> {
        self.change_calmly(Self::raise_level)
    }

    pub(super) fn rotate_links(&mut self) -> Result<(), Violation> {
        self.order(Mutation::RotateLinkKeys { name: None });
        self.pass(Duration::ZERO)
    }

    /// Rotates the keys of a whole cluster under load. The former key must then open no link.
    pub(super) fn rotate_links_calmly(&mut self) -> Result<(), Violation> {
        let id = self.subject().id;
        let orders = self.state.nodes().keys().filter_map(|node| self.state.desired(node));
        let order = orders.flat_map(|node| node.volumes).find(|volume| volume.id == id);
        let Some(replication) = order.and_then(|order| order.replication) else { return Ok(()) };
        let former = LinkSecret(replication.key.0);
        if self.links_opened_by(id, former)? == 0 {
            return Err(broken("a key opens links until it is replaced", id.to_string()));
        }
        self.change_calmly(Self::rotate_links)?;
        self.wait(ANSWER_MAX, |world| expired_key(&world.state).is_none())?;
        self.pass(FORMER_KEY_MAX)?;
        match self.links_opened_by(id, former)? {
            0 => Ok(()),
            _ => Err(broken("a former key opens no link", id.to_string())),
        }
    }

    fn change_calmly(&mut self, begin: fn(&mut Self) -> Result<(), Violation>) -> Result<(), Violation> {
        let members =
            |world: &Self| Vec::from_iter(world.volumes.iter().map(|volume| volume.roles.members()));
        let (before, end) = (members(self), self.now() + 2 * FORMER_KEY_MAX);
        begin(self)?;
        while self.now() < end {
            self.burst(self.volumes.len() - 1);
            if self.wait(Duration::from_millis(400), |world| members(world) != before)? {
                return Err(broken(
                    "a rekey drops no replica",
                    format!("{before:?} became {:?}", members(self)),
                ));
            }
        }
        Ok(())
    }

    /// Dials all replicas of a volume or snapshot with a key, and counts those that accept it.
    fn links_opened_by(&mut self, id: VolumeId, secret: LinkSecret) -> Result<usize, Violation> {
        let of_volume = self.state.volumes().get(&id).and_then(|volume| volume.replication.as_ref());
        let replication = of_volume.or_else(|| self.state.snapshots().get(&id)?.replication.as_ref());
        let handle = &self.host_handles[0];
        let session = Session { epoch: Default::default(), mirror: 1, number: 1 };
        let mut dials = Vec::new();
        for replica in replication.iter().flat_map(|all| &all.replicas) {
            let addresses = vec![self.address(node_number(replica.node()))];
            let remote =
                RemoteReplica { volume: id, replica: replica.id, secret, addresses, faster: Vec::new() };
            let dialled = dial(handle, remote, session);
            dials.push(handle.spawn(async move { dialled.await.is_ok() }));
        }
        self.wake_hosts();
        self.wait(ANSWER_MAX, |_| dials.iter().all(|dial| dial.is_done()))?;
        let opened =
            dials.iter_mut().filter_map(|dial| dial.take_output()).filter(|is_open| *is_open).count();
        event!("a key of {id} opens {opened} of {} links", dials.len());
        Ok(opened)
    }
}
