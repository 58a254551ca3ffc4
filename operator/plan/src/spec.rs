//! Conversion of specifications: from the custom resources to the control plane's types.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{AddrParseError, SocketAddr};
use std::num::TryFromIntError;

use basalt_crds::limits::InvalidRate;
use basalt_crds::nvme::DiskDriver;
use basalt_crds::replication::ReplicationDefaults;
use basalt_crds::storage_node::{CoreSet, Pool, PoolLayout, StorageNodeSpec, Transport};
use basalt_crds::volume::{Attachment, ReclaimPolicy, VolumeSpec};
use basalt_crds::{Size, SizeError, SnapshotSpec};
use basalt_model as model;
use basalt_model::{
    Cores, DiskPath, HostNqn, InvalidName, InvalidTime, NodeName, PoolName, Selector, SnapshotName,
};

/// Maximum number of cores that a list may name.
const CORES_MAX: usize = 1_024;

/// Reason why a specification is invalid. The rules of the custom resource refuse nearly all of this at
/// `kubectl apply`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSpec {
    /// A size.
    #[error("spec.size: {0}")]
    Size(#[from] SizeError),
    /// A name, path or NQN.
    #[error("{field}: {source}")]
    Name {
        /// Name of the field.
        field: &'static str,
        /// Error of the parser.
        source: InvalidName,
    },
    /// A name of an NVMe disk.
    #[error("spec.pools[].disks: {0}")]
    Nvme(#[from] model::InvalidNvmeName),
    /// An address.
    #[error("{field}: {value:?} is not an address")]
    Address {
        /// Name of the field.
        field: &'static str,
        /// Value of the field.
        value: String,
        /// Error of the parser.
        source: AddrParseError,
    },
    /// An address that is neither stated nor known from the Node.
    #[error(
        "spec.address is absent, and no address of a Node of this name is known yet: `kubectl get bsc` says why; without the chart, set \
         spec.address"
    )]
    NoAddress,
    /// A list of cores.
    #[error("spec.cores: {0:?} is not a list of at most {CORES_MAX} cores such as \"0,2-5\"")]
    Cores(String),
    /// A number of replicas.
    #[error("spec.replicas: {value} is not a number of replicas")]
    Replicas {
        /// Value of the field.
        value: i32,
        /// Error of the conversion.
        source: TryFromIntError,
    },
    /// A number.
    #[error("{field}: {source}")]
    Number {
        /// Name of the field.
        field: &'static str,
        /// Error of the conversion.
        source: TryFromIntError,
    },
    /// A snapshot id.
    #[error("spec.snapshotId: {value:?} is not a UUID")]
    SnapshotId {
        /// Value of the field.
        value: String,
    },
    /// A host identifier.
    #[error("spec.attachments[].hostId: {0:?} is not a UUID")]
    HostId(String),
    /// A length of time.
    #[error("spec.trashRetention: {0}")]
    Retention(#[from] InvalidTime),
    /// A rebuild's bandwidth.
    #[error("spec.replication.rebuildBandwidth: {0}")]
    Bandwidth(SizeError),
    /// A cache's sequential cut-off.
    #[error("spec.pools[].cache.sequentialCutoff: {0:?} is not a size: write one such as 128Ki, or 0")]
    Cutoff(String),
    /// A time until replacement.
    #[error("spec.replication.replaceAfter: {0}")]
    ReplaceAfter(InvalidTime),
    /// A setting of the policy: its field, its value, and the kind of value that the field takes.
    #[error("spec.{0}: {1:?} is not {2}")]
    Setting(&'static str, String, &'static str),
    /// The spelling of a limit, with the name of its field.
    #[error("spec.limits.{0}: {1}")]
    Rate(&'static str, InvalidRate),
    /// The spelling of a burst.
    #[error("spec.limits.burst: {0:?} is not a time: write one such as 10s, or 0")]
    Burst(String),
    /// The range of a limit.
    #[error("spec.limits.{0}")]
    Limits(model::LimitsError),
    /// A volume id.
    #[error("spec.volumeId: {value:?} is not a UUID")]
    VolumeId {
        /// Value of the field.
        value: String,
    },
}

/// Converts the specification of a `StorageNode` for the control plane.
///
/// # Errors
/// [`InvalidSpec`] names the field.
pub fn node_spec(spec: &StorageNodeSpec) -> Result<model::NodeSpec, InvalidSpec> {
    if spec.address.is_empty() {
        return Err(InvalidSpec::NoAddress);
    }
    let listeners = spec.listeners.iter().map(|listener| {
        Ok(model::Listener {
            transport: match listener.transport {
                Transport::Tcp => model::Transport::Tcp,
                Transport::Rdma => model::Transport::Rdma,
                Transport::Iscsi => model::Transport::Iscsi,
            },
            bind: socket("spec.listeners[].bind", &listener.bind, listener.transport)?,
            advertise: socket("spec.listeners[].advertise", listener.advertised(), listener.transport)?,
        })
    });
    Ok(model::NodeSpec {
        address: spec.address.parse().map_err(|source| InvalidSpec::Address {
            field: "spec.address",
            value: spec.address.clone(),
            source,
        })?,
        listeners: listeners.collect::<Result<_, InvalidSpec>>()?,
        pools: spec.pools.iter().map(pool).collect::<Result<BTreeMap<_, _>, _>>()?,
        cores: cores(&spec.cores)?,
        unschedulable: spec.unschedulable,
        unsafe_no_iommu: spec.unsafe_no_iommu,
    })
}

/// Converts the specification of a `Volume` for the control plane.
///
/// # Errors
/// [`InvalidSpec`] names the field.
pub fn volume_spec(spec: &VolumeSpec) -> Result<model::VolumeSpec, InvalidSpec> {
    let topology = spec.topology.clone().unwrap_or_default();
    let replication = spec.replication.clone().unwrap_or_default();
    let hosts = spec.allowed_hosts.iter().map(|host| named("spec.allowedHosts", HostNqn::new(host.as_str())));
    Ok(model::VolumeSpec {
        size: bytes(&spec.size)?,
        replicas: spec.replicas.map_or(Ok(model::VolumeSpec::REPLICAS_UNSTATED), replica_count)?,
        replica_policy: model::ReplicaPolicy {
            spread_label: replication.spread_label,
            follow_pod: replication.follow_pod,
            group: crate::spread_group::of(replication.spread_group.as_deref(), None)?,
            pinned_node: (replication.pinned_node.map(NodeName::new))
                .map(|node| named("spec.replication.pinnedNode", node))
                .transpose()?,
            replace_after: replace_after(replication.replace_after.as_deref())?,
            rebuild_bandwidth: bandwidth(replication.rebuild_bandwidth.as_ref())?,
        },
        thin: spec.thin,
        encrypted: spec.encrypted,
        allowed_hosts: model::AllowedHosts(hosts.collect::<Result<BTreeSet<_>, _>>()?),
        selector: Selector {
            node: topology.node.map(|node| named("spec.topology.node", NodeName::new(node))).transpose()?,
            pool: topology.pool.map(|pool| named("spec.topology.pool", PoolName::new(pool))).transpose()?,
            labels: topology.pool_labels,
            // A hint that names no node is no reason to refuse the volume.
            preferred: spec.preferred_node.as_ref().and_then(|node| node.parse().ok()),
        },
        reclaim: match spec.reclaim_policy {
            ReclaimPolicy::Delete => model::ReclaimPolicy::Delete,
            ReclaimPolicy::Retain => model::ReclaimPolicy::Retain,
        },
        source: spec
            .source
            .as_ref()
            .map(|source| named("spec.source.snapshot", SnapshotName::new(source.snapshot.as_str())))
            .transpose()?,
        // A policy cannot tell absent checksums from refused ones.
        ..model::VolumeSpec::default()
            .with_policy(crate::settings::policy(spec)?)
            .with_checksums(spec.checksums)
    })
}

/// Converts a stated count. Zero must not pass for an unstated one.
pub(crate) fn replica_count(value: i32) -> Result<u8, InvalidSpec> {
    let count = std::num::NonZeroI32::try_from(value).and_then(std::num::NonZeroU8::try_from);
    count.map(u8::from).map_err(|source| InvalidSpec::Replicas { value, source })
}

/// Returns the cluster's `present` rules for repairs, with the fields that a `StorageCluster` sets.
///
/// # Errors
/// [`InvalidSpec`] names the field.
pub fn repair_policy(
    asked: &ReplicationDefaults,
    present: model::RepairPolicy,
) -> Result<model::RepairPolicy, InvalidSpec> {
    Ok(model::RepairPolicy {
        replace_after: replace_after(asked.replace_after.as_deref())?.unwrap_or(present.replace_after),
        rebuilds_per_node: asked.rebuilds_per_node.map_or(present.rebuilds_per_node, i32::unsigned_abs),
        rebuild_bandwidth: bandwidth(asked.rebuild_bandwidth.as_ref())?.or(present.rebuild_bandwidth),
    })
}

/// Converts one attachment for the control plane.
pub(crate) fn attachment(asked: &Attachment) -> Result<model::Attachment, InvalidSpec> {
    Ok(model::Attachment {
        node: named("spec.attachments[].node", asked.node.parse())?,
        host_nqn: named("spec.attachments[].hostNqn", asked.host_nqn.parse())?,
        host_id: asked.host_id.parse().map_err(|_| InvalidSpec::HostId(asked.host_id.clone()))?,
        read_only: asked.read_only,
        vhost: false,
    })
}

/// Retention of a volume's data after its deletion, if the specification has one.
pub(crate) fn retention(spec: &VolumeSpec) -> Result<Option<model::RunningTime>, InvalidSpec> {
    let Some(text) = spec.trash_retention.as_ref().map(ToString::to_string) else { return Ok(None) };
    let retention: model::RunningTime = text.parse()?;
    if retention > model::Retention::MAX {
        return Err(InvalidTime::TooLong(text).into());
    }
    Ok(Some(retention))
}

/// The volume that is to be adopted, if one is.
pub(crate) fn adopted_id(spec: &VolumeSpec) -> Result<Option<model::VolumeId>, InvalidSpec> {
    spec.volume_id
        .as_ref()
        .map(|text| text.parse().map_err(|_| InvalidSpec::VolumeId { value: text.clone() }))
        .transpose()
}

/// The snapshot that is to be adopted, if one is.
pub(crate) fn adopted_snapshot(spec: &SnapshotSpec) -> Result<Option<model::VolumeId>, InvalidSpec> {
    spec.snapshot_id
        .as_ref()
        .map(|text| text.parse().map_err(|_| InvalidSpec::SnapshotId { value: text.clone() }))
        .transpose()
}

fn replace_after(text: Option<&str>) -> Result<Option<model::RunningTime>, InvalidSpec> {
    text.map(str::parse).transpose().map_err(InvalidSpec::ReplaceAfter)
}

fn bandwidth(size: Option<&Size>) -> Result<Option<model::Bytes>, InvalidSpec> {
    size.map(|size| size.bytes().map(model::Bytes)).transpose().map_err(InvalidSpec::Bandwidth)
}

fn bytes(size: &Size) -> Result<model::Bytes, InvalidSpec> {
    Ok(model::Bytes(size.bytes()?))
}

fn pool(pool: &Pool) -> Result<(PoolName, model::PoolSpec), InvalidSpec> {
    let disks = pool.disks.iter().map(|name| disk(name));
    let over_provisioning = pool.over_provisioning_percent.map(|percent| {
        let percent = u32::try_from(percent);
        percent
            .map(model::OverProvisioning)
            .map_err(|source| InvalidSpec::Number { field: "spec.pools[].overProvisioningPercent", source })
    });
    let spec = model::PoolSpec {
        disks: disks.collect::<Result<_, _>>()?,
        labels: pool.labels.clone(),
        over_provisioning: over_provisioning.transpose()?.unwrap_or_default(),
        layout: match pool.layout {
            PoolLayout::Concatenated => model::PoolLayout::Concatenated,
            PoolLayout::Striped => model::PoolLayout::Striped,
        },
        allocation_unit: model::AllocationUnit(pool.allocation_unit.bytes()),
        cache: pool.cache.as_ref().map(crate::cache::spec).transpose()?,
        driver: match pool.driver {
            DiskDriver::Kernel => model::DiskDriver::Kernel,
            DiskDriver::Vfio => model::DiskDriver::Vfio,
        },
    };
    Ok((named("spec.pools[].name", PoolName::new(pool.name.as_str()))?, spec))
}

/// Name of a disk. That of an NVMe disk gets its one spelling, so that no other counts as a second disk.
fn disk(name: &str) -> Result<DiskPath, InvalidSpec> {
    let name =
        if name.starts_with('/') { name.to_owned() } else { name.parse::<model::NvmeName>()?.to_string() };
    named("spec.pools[].disks", DiskPath::new(name))
}

fn socket(field: &'static str, value: &str, transport: Transport) -> Result<SocketAddr, InvalidSpec> {
    transport.socket_address(value).map_err(|source| InvalidSpec::Address {
        field,
        value: value.to_owned(),
        source,
    })
}

pub(crate) fn named<T>(field: &'static str, name: Result<T, InvalidName>) -> Result<T, InvalidSpec> {
    name.map_err(|source| InvalidSpec::Name { field, source })
}

fn cores(cores: &CoreSet) -> Result<Cores, InvalidSpec> {
    match cores {
        CoreSet::Count(count) => Ok(Cores::Count(*count)),
        CoreSet::List(text) => {
            core_list(text).map(Cores::List).ok_or_else(|| InvalidSpec::Cores(text.clone()))
        }
    }
}

fn core_list(text: &str) -> Option<Vec<u32>> {
    let mut list = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (one, other): (u32, u32) = (first.parse().ok()?, last.parse().ok()?);
        // No rule of the apiserver can compare the two (its cost estimate takes a string to be as long as a
        // request): a range reads the same from either end.
        let (first, last) = (one.min(other), one.max(other));
        if usize::try_from(last - first).ok()? >= CORES_MAX {
            return None;
        }
        list.extend(first..=last);
    }
    (list.len() <= CORES_MAX).then(|| list.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_cores() {
        assert_eq!(core_list("0"), Some(vec![0]));
        assert_eq!(core_list("0,2-5"), Some(vec![0, 2, 3, 4, 5]));
        assert_eq!(core_list("2,1-3"), Some(vec![1, 2, 3]));
        assert_eq!(core_list("5-2"), Some(vec![2, 3, 4, 5]));
        for wrong in ["", "1,", "a", "0-4294967295", "0-1023,2000"] {
            assert_eq!(core_list(wrong), None, "{wrong:?}");
        }
    }
}
