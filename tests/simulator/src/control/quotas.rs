//! Quotas: the namespaces of the clients' volumes, the administrator's changes, and the invariant.

use crate::control::invariants::broken;
use crate::control::objects::Token;
use crate::control::world::{Caller, Event, World};
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{Bytes, Incarnation, MemberId, Mutation, NamespaceName, Quotas, Revision, State};
use std::collections::BTreeMap;
use std::time::Duration;

/// Returns the namespace of a request. A volume may come back from the trash in another one.
pub(crate) fn namespace_of(token: Token) -> Option<NamespaceName> {
    (!token.is_multiple_of(4)).then(|| format!("tenant-{}", token % 2).parse().expect("a valid name"))
}

/// Quotas and use, as a member has shown them.
#[derive(Debug)]
struct Seen {
    at: (Incarnation, Revision),
    quotas: Quotas,
    used: BTreeMap<NamespaceName, u64>,
}

/// Checker that no namespace grows beyond its quota. It sums up the volumes itself.
#[derive(Debug, Default)]
pub(crate) struct QuotaOracle(BTreeMap<MemberId, Seen>);

impl QuotaOracle {
    /// Compares a member's state with its last one. No quotas are set twice, so equal ones have held between.
    pub(crate) fn observe(&mut self, member: MemberId, state: &State) -> Result<(), Violation> {
        if state.quotas().is_empty() {
            self.0.remove(&member);
            return Ok(());
        }
        let mut used = BTreeMap::<_, u64>::new();
        for volume in state.volumes().values().filter(|volume| !volume.is_going()) {
            if let Some(namespace) = &volume.spec.namespace {
                *used.entry(namespace.clone()).or_default() +=
                    volume.size.0 * u64::from(volume.spec.replicas);
            }
        }
        let listed = state.namespaces().into_iter().map(|it| {
            let bytes = if state.snapshots().is_empty() { it.used() } else { it.volumes };
            (it.namespace, bytes.0)
        });
        let listed = BTreeMap::from_iter(listed.filter(|(_, bytes)| *bytes > 0));
        if listed != used {
            return Err(broken("a namespace counts its volumes", format!("{listed:?} is not {used:?}")));
        }
        let now = Seen { at: (state.incarnation(), state.revision()), quotas: state.quotas().clone(), used };
        let last = self.0.get(&member);
        let last = last.filter(|it| it.quotas == now.quotas && it.at.0 == now.at.0 && it.at.1 <= now.at.1);
        for (namespace, used) in &now.used {
            let before = last.map(|last| last.used.get(namespace).copied().unwrap_or(0));
            if let Some((quota, before)) = now.quotas.of(namespace).zip(before)
                && *used > quota.0.max(before)
            {
                let detail =
                    format!("{namespace} went from {before} to {used} bytes under a quota of {quota}");
                return Err(broken("no namespace grows beyond its quota", detail));
            }
        }
        self.0.insert(member, now);
        Ok(())
    }
}

impl World {
    /// Sets quotas of a few volumes, which may be less than a namespace has. A token makes them unique.
    pub(crate) fn change_quotas(&mut self) {
        let token = self.workload.token();
        let mut quota = || Bytes((self.random.within(2..10) << 20) + token);
        let namespaces = namespace_of(1).map(|namespace| (namespace, quota())).into_iter().collect();
        self.admin
            .queue
            .push_back(Mutation::SetQuotas { quotas: Quotas { default: Some(quota()), namespaces } });
        self.scheduler.after(Duration::from_millis(1), Event::Wake(Caller::Admin, 0));
    }
}
