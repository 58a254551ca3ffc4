//! Quotas of namespaces: the limits, the checks of `apply`, and the view for people (docs/guide/quotas.md).
//!
//! `data/account.rs` says what counts. The index keeps a sum for each namespace, so a check reads only the
//! volume that it is about, and the snapshots of that volume.

use crate::data::{Account, Snapshot, Volume, VolumeSpec, in_replicas};
use crate::ids::{Bytes, NamespaceName, VolumeId};
use crate::refusal::Refusal;
use crate::refusal_kind::RefusalKind;
use crate::state::State;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Most bytes that each namespace may count with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas {
    /// Quota of each namespace that has none of its own; `None` for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<Bytes>,
    /// Quotas of single namespaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<NamespaceName, Bytes>,
}

/// Space of a namespace, with all replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceUse {
    /// Name.
    pub namespace: NamespaceName,
    /// Its own quota, or the default one.
    pub quota: Option<Bytes>,
    /// Bytes that its volumes count with.
    pub volumes: Bytes,
    /// Bytes that its snapshots and unfinished restores count with.
    pub snapshots: Bytes,
    /// Space that its data takes in the pools now, as the nodes have measured it.
    pub stored: Bytes,
}

/// Reason why a command is refused because of a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum QuotaRefusal {
    /// Request that would take a namespace over its quota.
    #[error(
        "namespace {namespace} uses {} of its quota of {}, with replicas and snapshots, and this request needs {} \
         more: delete snapshots or claims in that namespace, or ask an administrator to raise its quota",
        .used.at_least(), .quota.at_most(), .needed.at_least()
    )]
    Exceeded {
        /// The namespace.
        namespace: NamespaceName,
        /// Its quota.
        quota: Bytes,
        /// Bytes that it counts with.
        used: Bytes,
        /// Bytes that the request would add.
        needed: Bytes,
    },
    /// More quotas than [`Quotas::NAMESPACES_MAX`].
    #[error(
        "at most {} namespaces can have a quota of their own: give the others the default quota",
        Quotas::NAMESPACES_MAX
    )]
    TooMany,
}

impl Quotas {
    /// Maximum number of namespaces with a quota of their own.
    pub const NAMESPACES_MAX: usize = 4_096;

    /// Returns true if no namespace has a limit.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the quota that holds for a namespace.
    pub fn of(&self, namespace: &NamespaceName) -> Option<Bytes> {
        self.namespaces.get(namespace).copied().or(self.default)
    }
}

impl NamespaceUse {
    /// Returns the bytes that count against the quota.
    pub fn used(&self) -> Bytes {
        Bytes(self.volumes.0.saturating_add(self.snapshots.0))
    }

    /// Returns the used part of the quota in percent, which may be over 100; `None` without a quota. A quota
    /// of 0 is used up.
    pub fn percent(&self) -> Option<u64> {
        let percent = (u128::from(self.used().0) * 100).checked_div(self.quota?.0.into());
        Some(saturated(percent.unwrap_or(100)).0)
    }
}

impl QuotaRefusal {
    /// Field by which the API tells [`Self::Exceeded`] from a lack of room.
    pub const FIELD: &str = "quota";

    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Exceeded { .. } => RefusalKind::Quota,
            Self::TooMany => RefusalKind::Invalid,
        }
    }
}

impl State {
    /// The quotas of namespaces.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Returns each namespace that has data or a quota of its own: the fullest quota first, then the largest
    /// use. Reads all volumes and snapshots, so it is meant for a view of the state.
    pub fn namespaces(&self) -> Vec<NamespaceUse> {
        let mut stored = BTreeMap::<&NamespaceName, u128>::new();
        let volumes = self.volumes().values().map(|it| (it.spec.namespace.as_ref(), it.dataset()));
        let snapshots =
            self.snapshots().values().map(|it| (it.namespace(self.volumes().get(&it.source)), it.dataset()));
        for (namespace, data) in volumes.chain(snapshots).filter_map(|(name, data)| Some((name?, data))) {
            let reports = data.replicas.placements().filter_map(|at| self.data.measured(data.id, &at.node));
            *stored.entry(namespace).or_default() += reports.map(|it| u128::from(it.charged)).sum::<u128>();
        }
        let names = BTreeSet::from_iter(self.data.namespaces().chain(self.quotas.namespaces.keys()));
        let mut all = Vec::from_iter(names.into_iter().map(|namespace| {
            let counted = self.data.counted(namespace);
            NamespaceUse {
                namespace: namespace.clone(),
                quota: self.quotas.of(namespace),
                volumes: saturated(counted.volumes),
                snapshots: saturated(counted.snapshots),
                stored: saturated(stored.get(namespace).copied().unwrap_or_default()),
            }
        }));
        all.sort_by_key(|it| Reverse((it.percent(), it.used())));
        all
    }

    /// Checks the volume `id` with a new specification and size, and its snapshots with the new count of
    /// replicas. The volume need not exist yet. It takes over what an import `source` counts with.
    pub(crate) fn check_volume_quota(
        &self,
        id: VolumeId,
        spec: &VolumeSpec,
        size: Bytes,
        source: Option<VolumeId>,
    ) -> Result<(), Refusal> {
        let Some(namespace) = spec.namespace.as_ref().filter(|it| self.quotas.of(it).is_some()) else {
            return Ok(());
        };
        let snapshots = || self.data.snapshots_of(id).filter(|snapshot| snapshot.counts_with_volume());
        let sizes = snapshots().map(Snapshot::counted_size).chain([size]);
        let after: u128 = sizes.map(|size| in_replicas(size, spec.replicas)).sum();
        let import = source.filter(|id| self.snapshots().get(id).is_some_and(|it| it.import.is_some()));
        let replaced = snapshots().map(|snapshot| snapshot.id).chain([id]).chain(import);
        let before = replaced.filter_map(|id| self.data.dataset(id)?.counted());
        let before: u128 = before.filter(|(of, _)| *of == namespace).map(|(_, bytes)| bytes).sum();
        self.check_quota(namespace, after.saturating_sub(before))
    }

    /// Checks a snapshot that is about to be put into service.
    pub(crate) fn check_snapshot_quota(&self, snapshot: &Snapshot) -> Result<(), Refusal> {
        let snapshot = Snapshot { account: self.account_of(snapshot), ..snapshot.clone() };
        snapshot.dataset().counted().map_or(Ok(()), |(namespace, bytes)| self.check_quota(namespace, bytes))
    }

    /// A request that adds nothing passes, also in a namespace that is over its quota.
    fn check_quota(&self, namespace: &NamespaceName, needed: u128) -> Result<(), Refusal> {
        let used = self.data.counted(namespace).total();
        match self.quotas.of(namespace) {
            Some(quota) if needed > 0 && used + needed > quota.0.into() => {
                let (namespace, used, needed) = (namespace.clone(), saturated(used), saturated(needed));
                Err(QuotaRefusal::Exceeded { namespace, quota, used, needed }.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the account that a snapshot is due: that of its volume, or else its last one.
    pub(crate) fn account_of(&self, snapshot: &Snapshot) -> Option<Account> {
        let volume = self.volumes().get(&snapshot.source).filter(|_| snapshot.counts_with_volume());
        let data = snapshot.account.as_ref().and_then(|account| account.data);
        let due = volume.and_then(|volume| volume.spec.account());
        due.map(|due| Account { data, ..due }).or_else(|| snapshot.account.clone())
    }
}

impl NamespaceName {
    /// Returns the namespace of `NAMESPACE/CLAIM`.
    pub fn of_claim(claim: &str) -> Option<Self> {
        claim.split_once('/')?.0.parse().ok()
    }
}

impl VolumeSpec {
    /// Returns the account of a new snapshot or import of such a volume.
    pub(crate) fn account(&self) -> Option<Account> {
        Some(Account { namespace: self.namespace.clone()?, replicas: self.replicas, data: None })
    }
}

impl Snapshot {
    /// Returns the namespace whose data it holds. `volume` is its source, if that exists.
    pub fn namespace<'a>(&'a self, volume: Option<&'a Volume>) -> Option<&'a NamespaceName> {
        self.account.as_ref().map(|account| &account.namespace).or_else(|| volume?.spec.namespace.as_ref())
    }
}

fn saturated(bytes: u128) -> Bytes {
    Bytes(bytes.try_into().unwrap_or(u64::MAX))
}
