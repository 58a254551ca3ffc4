//! Upgrade of a cluster whose links are clear text, and the checkers of link keys.

use super::volume::node_number;
use super::world::World;
use crate::control::invariants::broken;
use crate::event;
use crate::run::Violation;
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial};
use basalt_model::{FeatureLevel, Mutation, State, Volume, VolumeId};
use basalt_replica_wire::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time after which no node may accept a key that was replaced.
const FORMER_KEY_MAX: Duration = Duration::from_secs(4);

/// Time in which a cluster without faults answers.
const ANSWER_MAX: Duration = Duration::from_secs(60);

type Key = [u8; 16];

/// Link keys as a listener on the network knows them.
#[derive(Default)]
pub(super) struct Keys {
    /// Keys that were ever ordered as clear text.
    overheard: BTreeSet<Key>,
    /// Volumes and snapshots whose present key is one of them.
    clear: BTreeSet<VolumeId>,
    /// Last such key of each volume and snapshot, until it is shown to be useless.
    untried: BTreeMap<VolumeId, Key>,
    /// Volumes and snapshots with an authenticated key, and that key.
    authenticated: BTreeMap<VolumeId, Key>,
}

impl Keys {
    /// Takes a committed state, and checks that no overheard key passes for a secret.
    pub(super) fn follow(&mut self, state: &State) -> Result<(), Violation> {
        self.clear.clear();
        for volume in
            state.nodes().keys().filter_map(|node| state.desired(node)).flat_map(|node| node.volumes)
        {
            let Some(order) = volume.replication else { continue };
            if !order.authenticated {
                self.overheard.insert(order.key.0);
                self.clear.insert(volume.id);
                self.untried.insert(volume.id, order.key.0);
            } else if self.overheard.contains(&order.key.0) {
                return Err(broken("a key that has travelled is replaced", volume.name));
            } else {
                self.authenticated.insert(volume.id, order.key.0);
            }
        }
        Ok(())
    }

    /// Names a key that is yet to be replaced.
    pub(super) fn unreplaced(&self, state: &State) -> Option<String> {
        let has_expired =
            |volume: &&Volume| volume.replication.as_ref().is_some_and(|set| set.link_key_expired);
        let expired = state.volumes().values().find(has_expired).map(|volume| &volume.id);
        let id = self.clear.first().filter(|_| state.level() >= FeatureLevel::SECURITY).or(expired)?;
        Some(format!("the link key of {id} is clear text or has expired"))
    }
}

impl World {
    pub(super) fn is_to_upgrade(&self) -> bool {
        self.state.level() < FeatureLevel::SUPPORTED
    }

    pub(super) fn raise_level(&mut self) -> Result<(), Violation> {
        self.order(Mutation::SetFeatureLevel { level: FeatureLevel::SUPPORTED });
        self.pass(Duration::ZERO)
    }

    /// Raises the level of a whole cluster under load. The in-sync sets must stay as they are.
    pub(super) fn upgrade_calmly(&mut self) -> Result<(), Violation> {
        self.rekey_calmly(Self::raise_level)
    }

    pub(super) fn rotate_links(&mut self) -> Result<(), Violation> {
        self.order(Mutation::RotateLinkKeys { name: None });
        self.pass(Duration::ZERO)
    }

    /// Rotates the keys of a whole cluster under load. The former key must then open no link.
    pub(super) fn rotate_links_calmly(&mut self) -> Result<(), Violation> {
        let id = self.subject().id;
        let Some(former) = self.keys.authenticated.get(&id).copied().map(LinkSecret) else {
            return Ok(());
        };
        if self.links_opened_by(id, former)? == 0 {
            return Err(broken("a key opens links until it is replaced", id.to_string()));
        }
        self.rekey_calmly(Self::rotate_links)?;
        self.wait(ANSWER_MAX, |world| world.keys.unreplaced(&world.state).is_none())?;
        self.pass(FORMER_KEY_MAX)?;
        match self.links_opened_by(id, former)? {
            0 => Ok(()),
            _ => Err(broken("a former key opens no link", id.to_string())),
        }
    }

    fn rekey_calmly(&mut self, begin: fn(&mut Self) -> Result<(), Violation>) -> Result<(), Violation> {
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

    /// Checks that no replica of a whole cluster accepts a key that was replaced.
    pub(super) fn check_former_keys(&mut self) -> Result<(), Violation> {
        if self.keys.untried.is_empty() || !self.keys.clear.is_empty() {
            return Ok(());
        }
        self.pass(FORMER_KEY_MAX)?;
        for (id, key) in std::mem::take(&mut self.keys.untried) {
            if self.links_opened_by(id, LinkSecret(key))? > 0 {
                return Err(broken("a former key opens no link", id.to_string()));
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
