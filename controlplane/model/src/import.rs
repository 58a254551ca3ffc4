//! Imports: snapshots without a volume, which a node fills from a backup
//! (docs/internals/imports.md).
//!
//! An import may take hours, so it reserves the space of the volume that will be restored from it. The
//! reservation passes to that volume, or to the next import that has this one as its base.

use crate::command::Body;
use crate::compose::{Composed, new_id};
use crate::copy_size::CopySize;
use crate::ids::{Bytes, NodeName, ObjectUid, SnapshotName, VolumeId, VolumeName};
use crate::placement::{Demand, NoFit, Placement, Request, Selector, Service, Spread};
use crate::refusal::{Refusal, RefusalKind};
use crate::snapshot::Snapshot;
use crate::space::CommittedSpace;
use crate::state::State;
use crate::volume::{Lifecycle, Volume, VolumeSpec};
use basalt_clock::Random;
use basalt_ids::KeyCheck;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Request for an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    /// Name of the volume that will be restored from it.
    pub volume: VolumeName,
    /// Specification of that volume. Its source is ignored.
    pub spec: VolumeSpec,
    /// Size of the backup; a multiple of [`Volume::SIZE_UNIT`].
    pub size: Bytes,
    /// Block size in bytes that the backup's hosts saw.
    pub block_size: u32,
    /// Estimate of the space that its data takes; 0 if unknown.
    pub data: Bytes,
    /// Check value of the data key, if it is encrypted.
    pub key: Option<KeyCheck>,
    /// Earlier import that it may begin as.
    pub base: Option<SnapshotName>,
}

/// A new import, with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSnapshot {
    /// Name.
    pub name: SnapshotName,
    /// UID of the owning Kubernetes object.
    pub uid: Option<ObjectUid>,
    /// Permanent id.
    pub id: VolumeId,
    /// Node and pool for its data.
    pub placement: Placement,
    /// The request.
    pub request: ImportRequest,
}

/// Properties that only an imported snapshot has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Snapshot in the same pool that it begins as.
    pub base: Option<VolumeId>,
    /// Block size of its data in bytes; unknown after a recovery from disks that lack its provenance.
    pub block_size: Option<u32>,
    /// Estimate of the data that it adds to its pool.
    pub data: Bytes,
    /// Space that is held for its volume.
    pub reserved: Option<Demand>,
}

/// Reason why a command about an import is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ImportRefusal {
    /// Size or block size that no volume has.
    #[error("an import needs a size in whole MiB up to 1Ei, and a block size of 512 or 4096 bytes")]
    Geometry,
    /// Base of other data.
    #[error("snapshot {0} is no import, is larger, or has another key or block size: import without a base")]
    Base(SnapshotName),
    /// Base of an unfinished import.
    #[error("the unfinished import {0} builds on this snapshot: wait for it, or delete it first")]
    NeededBy(SnapshotName),
}

impl ImportRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Geometry | Self::Base(_) => RefusalKind::Invalid,
            Self::NeededBy(_) => RefusalKind::Precondition,
        }
    }
}

impl ImportRequest {
    /// Demand of the volume. An import that shares data with its base shares the checksums too.
    pub(crate) fn demand(&self, base: Option<&Snapshot>) -> Demand {
        let size = self.spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(self.spec.size).max(self.size);
        let checksums =
            self.spec.settings.checksums != Some(false) || base.is_some_and(|base| base.policy.checksums);
        Demand { size, thin: self.spec.thin, checksums }
    }
}

impl Snapshot {
    /// Returns the record of an import that its node has yet to seal.
    pub(crate) fn unfinished_import(&self) -> Option<&Import> {
        self.import.as_ref().filter(|_| self.taken_at.is_none() && !self.is_going())
    }

    /// Returns the space that an import holds for its volume. One that a drain has moved holds none.
    pub(crate) fn reserved(&self) -> CommittedSpace {
        let holds = self.replication.is_none() && self.lifecycle == Lifecycle::Active;
        let demand = self.import.as_ref().filter(|_| holds).and_then(|import| import.reserved);
        demand.and_then(|demand| demand.claim(Volume::SIZE_UNIT)).unwrap_or_default()
    }

    /// Returns the part of a demand that the reservation meets.
    pub(crate) fn reserved_for(&self, demand: Demand) -> Bytes {
        let reserved = self.reserved();
        if demand.thin { reserved.promised } else { reserved.guaranteed }
    }
}

impl State {
    /// Chooses the id and the pool of an import.
    pub(crate) fn compose_import(
        &self,
        reserved: &BTreeMap<Placement, CommittedSpace>,
        random: &mut dyn Random,
        name: SnapshotName,
        uid: Option<ObjectUid>,
        mut request: ImportRequest,
    ) -> Result<Composed, Refusal> {
        self.fill_in_replicas(&mut request.spec, None);
        let (placement, reserved) = match self.snapshot_named(&name) {
            // `apply` decides whether this is the same request.
            Some(present) => (present.placement.clone(), Vec::new()),
            None => {
                let base = self.check_import(&request)?;
                let may_convert = Snapshot::is_internal_owner(uid.as_ref());
                let placement =
                    self.place_import(reserved, &request, base, may_convert).map_err(Refusal::NoFit)?;
                let claim = self.claim_of(&placement, request.demand(base));
                (placement.clone(), vec![(placement, claim)])
            }
        };
        let import = ImportSnapshot { name, uid, id: new_id(random), placement, request };
        Ok(Composed { body: Body::ImportSnapshot(import), reserved })
    }

    /// Tries the pools of the base, then the preferred node, then all that the selector allows.
    fn place_import(
        &self,
        reserved: &BTreeMap<Placement, CommittedSpace>,
        request: &ImportRequest,
        base: Option<&Snapshot>,
        may_convert: bool,
    ) -> Result<Placement, NoFit> {
        let (spec, demand, arrivals) = (&request.spec, request.demand(base), self.arrivals());
        let service = Service {
            block_size: Some(request.block_size),
            size: demand.size,
            iscsi: spec.iscsi,
            is_single: spec.replicas == 1,
        };
        let search = |node: Option<&NodeName>, base: Option<&Snapshot>| {
            let data = if base.is_some() { Bytes(0) } else { request.data.min(request.size) };
            // A thick volume is a full copy, unless its node may convert the import into it.
            let size = if demand.thin || may_convert { demand.size } else { Bytes(demand.size.0 + data.0) };
            let search = Request {
                selector: &Selector { node: node.cloned(), ..spec.selector.clone() },
                demand: Demand { size, ..demand },
                claimed: &|_| base.map(|base| base.reserved_for(demand)).unwrap_or_default(),
                reserved,
                arrivals: &arrivals,
                spread: &Spread::default(),
                service,
                size: &|_| CopySize { least: data, most: data, shares: false },
                displaces_bases: false,
            };
            search.place(self, |node, pool| {
                base.is_none_or(|base| {
                    base.replicas().is_held_in(&Placement { node: node.clone(), pool: pool.clone() })
                })
            })
        };
        let pinned = spec.selector.node.as_ref();
        if let Some(Ok(beside)) = base.map(|base| search(pinned, Some(base))) {
            return Ok(beside);
        }
        let preferred = spec.selector.preferred.as_ref().filter(|node| service.is_offered_by(self, node));
        search(pinned.or(preferred), None).or_else(|_| search(pinned, None))
    }
}
