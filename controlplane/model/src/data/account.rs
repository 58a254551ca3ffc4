//! Bytes that volumes and snapshots count against the quota of their namespace (docs/guide/quotas.md).
//!
//! A quota never refuses a write, so each volume and snapshot counts with the most that it can come to hold.
//! For a volume that is its size. A snapshot comes to hold its data alone as its volume is overwritten, so it
//! counts with all data that it maps. Until a node has measured that data, it counts with its size.

use super::{Data, DatasetRef, Kind, Snapshot};
use crate::ids::{Bytes, NamespaceName};
use serde::{Deserialize, Serialize};

/// Terms on which a snapshot counts. They follow its volume, and outlast it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Namespace of its volume.
    pub namespace: NamespaceName,
    /// Replicas of its volume. The snapshot's own count follows only with the scheduler's next step.
    pub replicas: u8,
    /// Most data that a replica of a thin snapshot has mapped; `None` until that is measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<Bytes>,
}

/// Bytes that a namespace counts with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(crate) volumes: u128,
    pub(crate) snapshots: u128,
}

impl Counted {
    pub(crate) fn total(self) -> u128 {
        self.volumes + self.snapshots
    }
}

/// Returns the bytes of all replicas.
pub(crate) fn in_replicas(size: Bytes, replicas: u8) -> u128 {
    u128::from(size.0) * u128::from(replicas)
}

impl Snapshot {
    /// Returns true if it counts where its volume does. The snapshot of a backup counts nowhere, because it
    /// gives way to writes.
    pub(crate) fn counts_with_volume(&self) -> bool {
        self.import.is_none() && !self.is_internal() && !self.is_going()
    }

    /// Bytes that each replica counts with. An import counts as its future volume, until that exists.
    pub(crate) fn counted_size(&self) -> Bytes {
        match &self.import {
            Some(import) => import.reserved.map(|demand| demand.size).unwrap_or_default(),
            None => self.account.as_ref().and_then(|account| account.data).unwrap_or(self.size),
        }
    }

    /// Returns a measurement of its data that its account lacks. A node reports 0 until it has measured, and
    /// while the pool is closed. A thick snapshot holds its whole size in its pools.
    pub(crate) fn unrecorded_data(&self) -> Option<Bytes> {
        let recorded = self.account.as_ref()?.data.unwrap_or_default();
        let data = self.thin_data().min(self.size);
        (self.taken_at.is_some() && self.import.is_none() && data > recorded).then_some(data)
    }
}

impl<'a> DatasetRef<'a> {
    /// Returns its namespace, and the bytes that it counts with there.
    pub(crate) fn counted(self) -> Option<(&'a NamespaceName, u128)> {
        match self.kind {
            _ if self.is_going() => None,
            Kind::Volume(volume) => {
                Some((volume.spec.namespace.as_ref()?, in_replicas(volume.size, volume.spec.replicas)))
            }
            Kind::Snapshot(snapshot) => {
                let account = snapshot.account.as_ref()?;
                let own = snapshot.replication.as_ref().map_or(1, |copies| copies.internal.copies);
                Some((&account.namespace, in_replicas(snapshot.counted_size(), own.max(account.replicas))))
            }
        }
    }
}

impl Data {
    /// Bytes that a namespace counts with.
    pub(crate) fn counted(&self, namespace: &NamespaceName) -> Counted {
        self.index.counted.get(namespace).copied().unwrap_or_default()
    }

    /// Namespaces that count with any bytes.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &NamespaceName> {
        self.index.counted.keys()
    }
}
