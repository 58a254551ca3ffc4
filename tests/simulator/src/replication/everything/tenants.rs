//! The quota of the volumes' namespace, and their spread group.

use super::WAIT_MAX;
use crate::control::groups::false_report;
use crate::control::invariants::broken;
use crate::control::node_name;
use crate::replication::users::{Action, spec};
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{Bytes, Lifecycle, Mutation, Quotas, RunningTime, SnapshotName, VolumeId, VolumeSpec};
use std::collections::BTreeSet;

const REFUSES: &str = "a quota refuses what is new";
const APART: &str = "a spread group is apart";

impl World {
    /// Sets a quota that the namespace is over, or one that it never reaches. Each value is used once.
    pub(super) fn set_quota(&mut self, is_exceeded: bool) {
        self.users.names += 1;
        let quota = Bytes(if is_exceeded { 0 } else { 1 << 30 } + self.users.names);
        self.users.quotas = Some(Quotas { default: Some(quota), ..Quotas::default() });
        self.put_quotas();
    }

    /// Asks for the quotas, as the operator does for the StorageCluster.
    pub(in crate::replication) fn put_quotas(&mut self) {
        self.users.quotas.clone().into_iter().for_each(|quotas| self.ask(Mutation::SetQuotas { quotas }));
    }

    /// Lowers the quota below the use. A claim, a snapshot and growth must be refused, while hosts go on and
    /// `repair` ends. Growth must take effect once the quota is raised.
    pub(super) fn exceed_quota<T>(
        &mut self,
        repair: impl FnOnce(&mut Self) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        let before = self.tenant_data();
        self.set_quota(true);
        self.await_answers()?;
        let claim = self.create("volume", VolumeSpec { thin: true, ..spec(1 << 20, 1) });
        let snapshot = SnapshotName::new(self.users.name("snapshot")).expect("a valid name");
        self.order_snapshot(snapshot, None, self.subject().name.clone());
        self.work_under_faults()?;
        self.await_refusal()?;
        self.delete(claim, RunningTime(0));
        self.recover()?;
        let repaired = repair(self)?;
        if self.state.volumes()[&self.subject().id].size < Bytes(3 << 20) && self.random.chance(1, 2) {
            self.act(Action::Grow, 0);
            self.await_refusal()?;
        }
        let after = self.tenant_data();
        if after != before {
            let rule = if after.is_superset(&before) { REFUSES } else { "a quota deletes nothing" };
            return Err(broken(rule, format!("the namespace had {before:?}, and has {after:?}")));
        }
        self.set_quota(false);
        self.recover().map(|()| repaired)
    }

    fn await_refusal(&mut self) -> Result<(), Violation> {
        self.wait(WAIT_MAX, |world| world.faults.are_over(world.now()))?;
        self.await_answers()?;
        self.expect(WAIT_MAX, REFUSES, |world| {
            world.objects.as_ref()?.refused.is_none().then(|| "no request is refused".to_owned())
        })
    }

    /// Lists the volumes of the namespace and their users' snapshots, with their sizes.
    fn tenant_data(&self) -> BTreeSet<(VolumeId, Bytes)> {
        let volumes =
            self.state.volumes().values().filter(|it| it.spec.namespace.is_some() && !it.is_going());
        let snapshots = self.state.snapshots().values().filter(|it| !it.is_internal() && !it.is_going());
        volumes.map(|it| (it.id, it.spec.size)).chain(snapshots.map(|it| (it.id, it.size))).collect()
    }

    /// Adds a volume to the group. It prefers the node of the newest one, and must get an emptier one.
    pub(super) fn add_sibling(&mut self) -> Result<(), Violation> {
        let first = &self.state.volumes()[&self.subject().id];
        let mut sibling = VolumeSpec { thin: first.spec.thin, ..spec(1 << 20, first.spec.replicas) };
        sibling.selector.preferred = Some(first.placement.node.clone());
        self.begin_volume(sibling)?;
        self.check_apart(None)
    }

    /// Checks that the newest volume, which was just placed, shares its node with its group only if each
    /// other node that suits it does too.
    pub(super) fn check_apart(&self, left: Option<usize>) -> Result<(), Violation> {
        let (subject, volumes) = (self.subject(), self.state.volumes());
        let group = &volumes[&subject.id].spec.replica_policy.group;
        let is_taken = |node: usize| {
            let mut others =
                volumes.values().filter(|it| it.id != subject.id && it.lifecycle == Lifecycle::Active);
            others.any(|it| it.spec.replica_policy.group == *group && it.placement.node == node_name(node))
        };
        let suits = |node: usize| {
            Some(node) != left && u64::from(self.blocks[node]) >= subject.hosts.block_bytes.get()
        };
        match self.living().into_iter().find(|node| suits(*node) && !is_taken(*node)) {
            Some(free) if group.is_some() && is_taken(subject.roles.target) => Err(broken(
                APART,
                format!("{} has {:?}, and node {free} is free", subject.name, subject.roles),
            )),
            _ => Ok(()),
        }
    }

    /// Waits until exactly the volumes that share a node with their group say so.
    pub(super) fn expect_true_reports(&mut self) -> Result<(), Violation> {
        self.expect(WAIT_MAX, "a shared node is reported", |world| false_report(&world.state))
    }
}
