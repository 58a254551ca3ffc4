//! Loss of the control plane, and what must be the same afterwards.

use crate::control::invariants::broken;
use crate::control::{node_name, pool_name};
use crate::data::node::Node;
use crate::replication::faults::Fault;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{Mutation, Snapshot, State};
use std::time::Duration;

/// Time for which the administrator watches a restored control plane.
const WATCH: Duration = Duration::from_secs(10);

impl World {
    /// Restores the control plane if it was copied aside, or perhaps recovers it from the disks.
    pub(super) fn perhaps_lose_control(&mut self) -> Result<(), Violation> {
        let lost = self.state.clone();
        self.next_requests = Some(self.now());
        let needs_disks = match self.administrator.has_copy() {
            true => self.restore_and_watch()?,
            false => self.random.chance(2, 3),
        };
        if needs_disks {
            self.control.tally.fault("recovery from the disks", 1);
            self.administrator.loses_directories = self.random.chance(1, 2);
            if self.users.quotas.is_some() && self.random.chance(1, 2) {
                self.set_quota(true);
            }
            self.recover_from_disks()?;
        }
        self.check_names()?;
        self.recover()?;
        if self.users.quotas.is_some() {
            self.set_quota(false);
        }
        self.check_memory(&lost)
    }

    /// Asks for the nodes as they are now, as the operator does for their objects.
    pub(in crate::replication) fn put_nodes(&mut self) {
        self.living().into_iter().for_each(|node| self.put_node(node));
    }

    pub(in crate::replication) fn put_node(&mut self, node: usize) {
        let name = node_name(node);
        let uid = self.state.nodes().get(&name).and_then(|known| known.uid.clone());
        self.order(Mutation::PutNode { name, uid, spec: self.node_spec(node) });
    }

    /// Restores the control plane, and restarts the daemons. Returns true if it does not know some data, or
    /// where a snapshot has moved: the manual then asks for a recovery from the disks.
    fn restore_and_watch(&mut self) -> Result<bool, Violation> {
        self.control.tally.fault("restore of the control plane", 1);
        self.restore_control()?;
        self.pass(WATCH)?;
        // The operator repeats what was refused before the nodes had reported.
        self.put_nodes();
        self.await_answers()?;
        self.check_names()?;
        if self.random.chance(1, 2) {
            self.living().into_iter().for_each(|node| self.strike(Fault::Kill, node, WATCH / 100));
            self.pass(WATCH)?;
            self.check_names()?;
        }
        for node in &self.nodes {
            let problems =
                node.report().into_iter().flat_map(|report| report.pools).flat_map(|it| it.problem);
            if let Some(problem) = problems.into_iter().find(|problem| problem.message.contains("wipe")) {
                return Err(broken("no message advises wiping a newer disk", problem.message));
            }
        }
        let held = (0..self.nodes.len()).filter_map(|node| self.held_by(node)).flatten();
        let mut ids = held.chain(self.objects.iter().flat_map(|objects| objects.by_id().into_keys()));
        let state = &self.state;
        let has_moved = |snapshot: &Snapshot| {
            let holds = |node: &&Node| {
                node.agent().and_then(|agent| agent.pool(pool_name().as_str())?.volume(snapshot.id)).is_some()
            };
            let is_listed = |node: &Node| snapshot.placements().any(|at| at.node == node_name(node.number));
            !self.nodes.iter().filter(holds).all(is_listed)
        };
        Ok(state.snapshots().values().any(has_moved)
            || ids.any(|id| {
                !state.volumes().contains_key(&id)
                    && !state.snapshots().contains_key(&id)
                    && !state.trash().entries().contains_key(&id)
            }))
    }

    /// Checks that no content is served under a name that its user has taken from it.
    fn check_names(&self) -> Result<(), Violation> {
        for known in &self.volumes {
            let named = self.state.volume_named(&known.name);
            if let Some(other) = named.filter(|volume| volume.id != known.id && volume.state.is_served()) {
                let detail = format!("{} is {}, and {} is served", known.name, known.id, other.id);
                return Err(broken("replaced content is not served", detail));
            }
        }
        Ok(())
    }

    /// Checks the facts that backups and schedules depend on.
    fn check_memory(&self, lost: &State) -> Result<(), Violation> {
        const RULE: &str = "a recovery keeps reverts, and the time and owner of snapshots";
        for known in &self.volumes {
            let [before, after] = [lost, &self.state].map(|state| {
                let volume = state.volume_named(&known.name)?;
                let last = volume.reverts.as_ref().map(|reverts| &reverts.last);
                Some((volume.id, &volume.uid, volume.history(), last))
            });
            if before != after {
                return Err(broken(RULE, format!("{} was {before:?}, and is {after:?}", known.name)));
            }
            let [before, after] = [lost, &self.state].map(|state| {
                state.volume_named(&known.name)?.kept().filter(|kept| state.volumes().contains_key(kept))
            });
            if before != after {
                return Err(broken(RULE, format!("{} kept {before:?}, and keeps {after:?}", known.name)));
            }
        }
        for before in lost.snapshots().values() {
            let after = self.state.snapshots().get(&before.id).map(|after| (after.taken_at, &after.uid));
            // The operator deletes a base or an import that it has replaced. Nothing depends on the time of
            // an import.
            let may_differ = before.is_internal()
                && match after {
                    None => !self.is_lost_import(before),
                    Some((_, uid)) => before.import.is_some() && *uid == before.uid,
                };
            if after != Some((before.taken_at, &before.uid)) && !may_differ {
                return Err(broken(
                    RULE,
                    format!("{} was taken at {:?}: {after:?}", before.name, before.taken_at),
                ));
            }
        }
        Ok(())
    }
}
