//! Defaults of the records that the client returns, for struct literals in the tests of other programs.
//!
//! An optional field has the value that it gets when a stored record lacks it. Ids are nil, and names that
//! must not be empty are `unnamed`. The control plane itself names every field.

use crate::{
    Attachments, Bytes, Cores, Epoch, InvalidName, Lifecycle, Node, NodeSpec, Placement, PoolHealth,
    PoolObserved, Revision, RunningTime, Snapshot, Timestamp, TrashItem, Volume, VolumeHealth, VolumeId,
    VolumeIdentity, VolumeObserved, VolumePolicy, VolumeSpec, VolumeState,
};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::str::FromStr;

const NIL: VolumeId = VolumeId(uuid::Uuid::nil());

impl Default for Volume {
    fn default() -> Self {
        Self {
            id: NIL,
            name: unnamed(),
            uid: None,
            spec: VolumeSpec { replicas: 1, ..VolumeSpec::default() },
            size: Bytes::default(),
            footprint: Bytes::default(),
            identity: VolumeIdentity::of(NIL),
            placement: unplaced(),
            replication: None,
            node_problem: None,
            restored_from: None,
            key: None,
            epoch: Epoch::default(),
            generation: 0,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            provisioned: false,
            attachments: Attachments::default(),
            sockets: BTreeMap::new(),
            blank: false,
            claim_record: None,
            reverts: None,
            scrub_request: None,
            integrity: None,
            created_at: Timestamp::default(),
            created: Revision::default(),
            modified: Revision::default(),
        }
    }
}

impl Default for VolumeObserved {
    fn default() -> Self {
        Self {
            health: VolumeHealth::Creating,
            size: Bytes::default(),
            generation: 0,
            allocated: None,
            shortfall: None,
            refused_host: None,
            attached_revision: None,
            paths: Vec::new(),
            rdma_paths: Vec::new(),
            portals: Vec::new(),
            replica: None,
            integrity: None,
        }
    }
}

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            id: NIL,
            name: unnamed(),
            uid: None,
            volume: unnamed(),
            source: NIL,
            size: Bytes::default(),
            footprint: Bytes::default(),
            identity: VolumeIdentity::of(NIL),
            placement: unplaced(),
            replication: None,
            key: None,
            import: None,
            account: None,
            policy: VolumePolicy::default(),
            integrity: None,
            epoch: Epoch::default(),
            generation: 0,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            taken_at: None,
            created_at: Timestamp::default(),
            created: Revision::default(),
            modified: Revision::default(),
        }
    }
}

impl Default for TrashItem {
    fn default() -> Self {
        Self {
            id: NIL,
            name: String::new(),
            snapshot_of: None,
            size: Bytes::default(),
            placement: unplaced(),
            deleted_at: Timestamp::default(),
            remaining: RunningTime::default(),
            reclaimable: None,
            purging: false,
            claim: None,
            former: None,
        }
    }
}

impl Default for Node {
    fn default() -> Self {
        let spec = NodeSpec {
            address: Ipv4Addr::UNSPECIFIED.into(),
            listeners: Vec::new(),
            pools: BTreeMap::new(),
            cores: Cores::Count(1),
            unschedulable: false,
            unsafe_no_iommu: false,
        };
        Self::new(unnamed(), None, spec, Revision::default())
    }
}

impl Default for PoolObserved {
    fn default() -> Self {
        Self {
            id: None,
            health: PoolHealth::Pending,
            capacity: Bytes::default(),
            used: Bytes::default(),
            reclaimable: Bytes::default(),
            allocation_unit: Bytes::default(),
            disks: BTreeMap::new(),
            problem: None,
            block_size: None,
            cache: None,
            foreign_id: None,
        }
    }
}

fn unplaced() -> Placement {
    Placement { node: unnamed(), pool: unnamed() }
}

fn unnamed<Name: FromStr<Err = InvalidName>>() -> Name {
    "unnamed".parse().expect("lower-case letters are a valid name")
}

#[cfg(test)]
mod tests {
    use serde::{Serialize, de::DeserializeOwned};

    use super::*;

    /// Leaves out each field in turn. A record that can still be read must be the same.
    fn check<T: Default + Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>() {
        let whole = serde_json::to_value(T::default()).unwrap();
        assert_eq!(T::deserialize(&whole).unwrap(), T::default());
        for field in whole.as_object().unwrap().keys() {
            let mut part = whole.clone();
            part.as_object_mut().unwrap().remove(field);
            if let Ok(read) = T::deserialize(&part) {
                assert_eq!(read, T::default(), "without {field}");
            }
        }
    }

    #[test]
    fn defaults_equal_those_of_stored_records() {
        check::<Volume>();
        check::<VolumeObserved>();
        check::<Snapshot>();
        check::<Node>();
        check::<PoolObserved>();
        check::<crate::PoolSpec>();
    }
}
