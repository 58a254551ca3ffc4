//! `StorageNode` (`bsn`): a machine that runs one daemon.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use kube::core::{Message, Rule};
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::cache::Cache;
use crate::nvme::DiskDriver;
use crate::{Size, format_bytes};

pub use crate::storage_node_status::{
    BlankDisk, DiskState, DiskStatus, NodePhase, PoolState, PoolStatus, StorageNodeStatus,
};

/// Most pools of a StorageNode.
pub const POOLS_MAX: usize = 64;

/// A machine that runs one `basaltd`, the disks it may use, and where its volumes are served.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "StorageNode",
    plural = "storagenodes",
    singular = "storagenode",
    shortname = "bsn",
    category = "basalt",
    status = "StorageNodeStatus",
    derive = "PartialEq",
    cel,
    doc = "A machine that runs one Basalt data-plane daemon. `kubectl get bsn` shows its health.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a StorageNode has at most 63 characters: choose a shorter name"),
    validation = kept("q.layout == p.layout",
        "spec.pools[].layout is immutable once the pool exists: create another pool on other disks"),
    validation = kept(&AllocationUnit::same(),
        "spec.pools[].allocationUnit is immutable once the pool exists: create another pool on other disks"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase",
        description = "Pending, Online, Degraded, Offline or Deleting"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether the daemon is connected and all pools are online"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why it is, or is not, ready"),
    printcolumn(name = "Synced", type_ = "string", json_path = ".status.conditions[?(@.type==\"Synced\")].status",
        description = "Whether the control plane has accepted the specification"),
    printcolumn(name = "Cordoned", type_ = "boolean", json_path = ".spec.unschedulable",
        description = "Whether the node is closed to new volumes"),
    printcolumn(name = "Capacity", type_ = "string", json_path = ".status.capacity"),
    printcolumn(name = "Used", type_ = "string", json_path = ".status.used"),
    printcolumn(name = "Volumes", type_ = "integer", json_path = ".status.volumes"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Endpoint", type_ = "string", json_path = ".status.endpoint", priority = "1"),
    printcolumn(name = "Message", type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = "1")
)]
pub struct StorageNodeSpec {
    /// IP address at which hosts reach the machine. Absent: that of the Node of this name, in the
    /// StorageCluster's `spec.nodes.network` if that is set; it then follows the Node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(
        validation = Rule::new("isIP(self)").message(
            "spec.address must be an IP address without a port, for example 192.0.2.7"),
        validation = Rule::new("!self.matches('^(22[4-9]|23[0-9])[.]|^[fF][fF]')").message(
            "spec.address must be the machine's own address, not a multicast one"),
        validation = Rule::new("self != '255.255.255.255'").message(
            "spec.address must be the machine's own address, not the broadcast one"),
        validation = Rule::new("!self.matches('^(0[.]0[.]0[.]0|[0:.]+)$')").message(
            "spec.address must be an address that hosts can reach, not a wildcard: give the machine's own, for \
            example 192.0.2.7")
    )]
    pub address: String,

    /// CPU cores for the daemon's reactors (I/O threads): a count such as `2`, or a list such as `"0,2-5"`.
    /// Default: 1, or more for a new node on a large machine. Takes effect when the daemon starts.
    #[serde(default)]
    #[x_kube(
        validation = Rule::new("self != 0").message(
            "spec.cores must be at least 1, or a list of cores in quotes, for example \"0,2-5\""),
        validation = Rule::new("string(self).matches('^[0-9]{1,4}(-[0-9]{1,4})?(,[0-9]{1,4}(-[0-9]{1,4})?)*$')").message(
            "spec.cores must be a number of cores, for example 2, or a list of cores, for example \"0,2-5\""),
        validation = Rule::new("!string(self).matches('[2-9][0-9]{3}|1[1-9][0-9]{2}|10[3-9][0-9]|102[4-9]')").message(
            "spec.cores may use the numbers up to 1023: reactors take at most 1023 cores, numbered from 0")
    )]
    pub cores: CoreSet,

    /// Addresses at which volumes are served. Absent: NVMe/TCP on port 4420 of `address`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 8))]
    #[x_kube(
        merge_strategy = ListMerge::Map(vec!["name".into()]),
        validation = Rule::new("self.all(a, self.exists_one(b, !has(a.bind) ? !has(b.bind) && b.transport == a.transport : \
            has(b.bind) && b.bind == a.bind && (b.transport == 'rdma') == (a.transport == 'rdma')))").message(
            "spec.listeners must not bind the same address twice: give each listener a port of its own"),
        validation = Rule::new("self.all(a, !has(a.bind) || !a.bind.matches(r'^(0[.]0[.]0[.]0|\\[[0:.]+\\]):') || \
            self.exists_one(b, has(b.bind) && (b.transport == 'rdma') == (a.transport == 'rdma') && b.bind.substring(b.bind.lastIndexOf(':') + 1) == \
            a.bind.substring(a.bind.lastIndexOf(':') + 1)))").message(
            "spec.listeners that bind a wildcard take their port on every address of the machine: give the other \
            listeners another port"),
        validation = Rule::new("self.exists(a, a.transport == 'tcp')").message(
            "spec.listeners needs one with transport tcp, for replicas and for hosts without RDMA: it may have the address and port of an RDMA listener")
    )]
    pub listeners: Vec<Listener>,

    /// Pools of disks that hold volumes. A disk belongs to one pool.
    #[serde(default)]
    #[schemars(length(max = POOLS_MAX))]
    #[x_kube(
        merge_strategy = ListMerge::Map(vec!["name".into()]),
        validation = Rule::new("self.all(p, p.disks.all(d, self.exists_one(q, d in q.disks)))").message(
            "spec.pools must not share a disk: a disk belongs to exactly one pool"),
        validation = Rule::new("self.all(p, !has(p.cache) || p.cache.disks.all(d, !(d in p.disks) && \
            self.exists_one(q, d in q.disks || (has(q.cache) && d in q.cache.disks))))").message(
            "spec.pools[].cache.disks must not be used by a pool or another cache: give each cache its own \
            disks or partitions"),
        validation = Rule::new("self.all(p, !has(p.cache) || p.driver != 'vfio')").message(
            "spec.pools[].cache is not possible under driver vfio: set driver to kernel, or remove the cache")
    )]
    pub pools: Vec<Pool>,

    /// If true, no new volume or replica is placed on this node. Those that it holds stay and are served.
    #[serde(default)]
    pub unschedulable: bool,

    /// Permission for `driver: vfio` on a machine without an IOMMU. A disk can then read and write all of the
    /// machine's memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_no_iommu: bool,
}

/// The cores that run reactors.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(untagged)]
pub enum CoreSet {
    /// A number of cores, chosen by the daemon.
    Count(u32),
    /// Exactly these: numbers and ranges (from either end), separated by commas.
    List(String),
}

impl CoreSet {
    /// Number of cores; `None` for a malformed list.
    #[must_use]
    pub fn count(&self) -> Option<u32> {
        let list = match self {
            Self::Count(count) => return Some(*count),
            Self::List(list) => list,
        };
        let mut all = BTreeSet::new();
        for part in list.split(',') {
            let (one, other) = part.split_once('-').unwrap_or((part, part));
            let (one, other): (u16, u16) = (one.parse().ok()?, other.parse().ok()?);
            all.extend(one.min(other)..=one.max(other));
        }
        all.len().try_into().ok()
    }
}

impl Default for CoreSet {
    fn default() -> Self {
        Self::Count(1)
    }
}

impl JsonSchema for CoreSet {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "CoreSet".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        int_or_string()
    }
}

/// One address at which volumes are served.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.advertise) || !has(self.bind) || \
    !self.bind.matches(r'^(0[.]0[.]0[.]0|\\[[0:.]+\\])(:|$)')").message(
    "spec.listeners[].advertise is required where bind is a wildcard: give the address and port that hosts reach"))]
#[x_kube(validation = Rule::new("self.transport == 'iscsi' || \
    ((!has(self.bind) || self.bind.matches(':[0-9]+$')) && (!has(self.advertise) || self.advertise.matches(':[0-9]+$')))").message(
    "spec.listeners[].bind and advertise must be an IP address and a port, for example 192.0.2.7:4420: only iSCSI has a default port"))]
pub struct Listener {
    /// Name of the listener, unique within the node.
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message(
        "spec.listeners[].name must be lower-case letters, digits and dashes, for example tcp"))]
    pub name: String,

    /// Transport of the listener: `tcp` and `rdma` serve every volume of the node, `iscsi` those with
    /// `transport: iscsi`.
    #[serde(default)]
    pub transport: Transport,

    /// IP address and port that the daemon binds, for example `0.0.0.0:4420` or `[::]:4420`. Without a port,
    /// iSCSI takes 3260. Absent: the node's `address`, with port 4420, or 3260 for iSCSI.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(
        validation = Rule::new("self.matches(r'^([0-9.]+|\\[[0-9a-fA-F]*:[0-9a-fA-F:.]+\\])(:[1-9][0-9]{0,4})?$')").message(
            "spec.listeners[].bind must be an IP address and a port, for example 0.0.0.0:4420 or [::]:4420"),
        validation = Rule::new("!self.matches(r'^([0-9.]+|\\[[0-9a-fA-F]*:[0-9a-fA-F:.]+\\]):[1-9][0-9]{0,4}$') || \
            (isIP(self.replace('[', '').replace(']', '').substring(0, \
            self.replace('[', '').replace(']', '').lastIndexOf(':'))) && \
            int(self.substring(self.lastIndexOf(':') + 1)) <= 65535)").message(
            "spec.listeners[].bind must have a valid IP address and a port from 1 to 65535"),
        validation = Rule::new("self.matches(':[0-9]+$') || isIP(self.replace('[', '').replace(']', ''))").message(
            "spec.listeners[].bind must have a valid IP address"),
        validation = Rule::new(r"!self.matches('^(22[4-9]|23[0-9])[.]|^255[.]255[.]255[.]255|^\\[[fF][fF]')").message(
            "spec.listeners[].bind must be an address of the machine or a wildcard, not a multicast or broadcast one")
    )]
    pub bind: String,

    /// IP address and port that hosts are told to connect to. Absent: `bind`. Needed behind address
    /// translation, and where `bind` is a wildcard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(
        validation = Rule::new("self.matches(r'^([0-9.]+|\\[[0-9a-fA-F]*:[0-9a-fA-F:.]+\\])(:[1-9][0-9]{0,4})?$')").message(
            "spec.listeners[].advertise must be an IP address and a port, for example 192.0.2.7:4420"),
        validation = Rule::new("!self.matches(r'^([0-9.]+|\\[[0-9a-fA-F]*:[0-9a-fA-F:.]+\\]):[1-9][0-9]{0,4}$') || \
            (isIP(self.replace('[', '').replace(']', '').substring(0, \
            self.replace('[', '').replace(']', '').lastIndexOf(':'))) && \
            int(self.substring(self.lastIndexOf(':') + 1)) <= 65535)").message(
            "spec.listeners[].advertise must have a valid IP address and a port from 1 to 65535"),
        validation = Rule::new("self.matches(':[0-9]+$') || isIP(self.replace('[', '').replace(']', ''))").message(
            "spec.listeners[].advertise must have a valid IP address"),
        validation = Rule::new("!self.matches(r'^(0[.]0[.]0[.]0|\\[[0:.]+\\])(:|$)')").message(
            "spec.listeners[].advertise must be an address that hosts can reach, not a wildcard"),
        validation = Rule::new(r"!self.matches('^(22[4-9]|23[0-9])[.]|^255[.]255[.]255[.]255|^\\[[fF][fF]')").message(
            "spec.listeners[].advertise must be the address of one machine, not a multicast or broadcast one")
    )]
    pub advertise: Option<String>,
}

impl Listener {
    /// Address that hosts are told: `advertise`, or `bind` without it.
    #[must_use]
    pub fn advertised(&self) -> &str {
        self.advertise.as_deref().unwrap_or(&self.bind)
    }
}

/// Transport of a listener.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// NVMe/TCP.
    #[default]
    Tcp,
    /// NVMe/RDMA.
    Rdma,
    /// iSCSI.
    Iscsi,
}

/// Disks that hold logical volumes together.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Pool {
    /// Name of the pool, unique within the node.
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message(
        "spec.pools[].name must be lower-case letters, digits and dashes, for example fast"))]
    pub name: String,

    /// Absolute paths of block devices or files, by a name that survives a reboot (`/dev/disk/by-id/...`). An
    /// NVMe disk can also be `pci:0000:5e:00.0` or `serial:S4EWNX0R1234`, with `/2` at the end for
    /// namespace 2.
    #[schemars(length(min = 1, max = 32), inner(length(min = 2, max = 255)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(d, d.startsWith('/') ? !d.matches('/[.][.]?(/|$)') : \
            d.matches('^((pci:)?([0-9a-fA-F]{4,8}:)?[0-9a-fA-F]{2}:[01][0-9a-fA-F][.][0-7]|serial:[ -.0-~]{1,20})(/[1-9][0-9]{0,8})?$'))").message(
            "spec.pools[].disks must be absolute paths without . or .., for example /dev/disk/by-id/nvme-..., or NVMe disks such as \
            pci:0000:5e:00.0 and serial:S4EWNX0R1234, with /2 at the end for namespace 2"),
        validation = Rule::new("self.all(d, !d.matches('//|/$'))").message(
            "spec.pools[].disks must be written without // and without / at the end, so that one disk has one name"),
        validation = Rule::new("self.all(d, !d.matches('^/dev/((sd|vd|xvd|hd|nvme)[a-z0-9]+|dm-[0-9]+)$'))").message(
            "spec.pools[].disks must be names that survive a reboot: use the disk's link in /dev/disk/by-id \
            instead of /dev/sdX, /dev/vdX, /dev/dm-X or /dev/nvmeXnY")
    )]
    pub disks: Vec<String>,

    /// Driver of the disks. `kernel` (default): the daemon uses io_uring, and returns disks that it had bound
    /// to vfio-pci. `vfio`: the daemon binds the pool's NVMe disks to vfio-pci and drives them from user
    /// space. Can be changed while the pool holds data.
    #[serde(default)]
    pub driver: DiskDriver,

    /// Layout of data over the disks. `Concatenated` (default): a volume's space is on one disk that has
    /// some. `Striped`: the disks take turns, one allocation unit at a time, so a volume is as fast as
    /// several disks, and is lost if one of them is. Immutable once the pool exists.
    #[serde(default)]
    pub layout: PoolLayout,

    /// Unit in which volumes take space from the pool: 64Ki, 128Ki, 256Ki, 512Ki or 1Mi (default). Smaller
    /// units waste less space on sparsely written thin volumes, and the first overwrite after a snapshot
    /// copies a sixteenth of a unit. They need more memory: 46 MiB per mapped TiB with `1Mi`, and 510 MiB
    /// with `64Ki`. Immutable once the pool exists.
    #[serde(default)]
    #[x_kube(validation = AllocationUnit::rule())]
    pub allocation_unit: AllocationUnit,

    /// Labels of the pool. Volumes select pools by them (`spec.topology.poolLabels`), and spread their
    /// replicas by one (`spec.replication.spreadLabel`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 16, "additionalProperties" = label_value()))]
    #[x_kube(validation = Rule::new(LABEL_KEYS).message(
        "spec.pools[].labels must have keys of at most 63 letters, digits, dashes, dots and underscores, for example tier, which may follow \
        a domain and a slash, for example example.com/tier"))]
    #[x_kube(validation = Rule::new(LABEL_VALUES).message(
        "spec.pools[].labels must have values of letters, digits, dashes, dots and underscores that begin and end with a letter or \
        digit, for example nvme"))]
    pub labels: BTreeMap<String, String>,

    /// Limit of the total size of thin volumes, in percent of the space that thick volumes leave in the pool:
    /// from 100 to 10000. Absent: 400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self >= 100 && self <= 10000").message(
        "spec.pools[].overProvisioningPercent must be from 100 (no over-provisioning) to 10000"))]
    pub over_provisioning_percent: Option<i32>,

    /// Cache on fast disks in front of the pool's. Can be added, changed and removed while the pool holds
    /// data. Needs `driver: kernel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<Cache>,
}

impl Pool {
    /// Returns the disks of the pool, then those of its cache.
    pub fn all_disks(&self) -> impl Iterator<Item = &String> {
        self.disks.iter().chain(self.cache.iter().flat_map(|cache| &cache.disks))
    }
}

/// Order in which a pool takes space from its disks.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolLayout {
    /// Each volume stays on one disk until that is full.
    #[default]
    Concatenated,
    /// Disks take turns.
    Striped,
}

/// Unit in which volumes take space from a pool. Read in any of its spellings, and written in the first.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(try_from = "Size", into = "Size")]
pub enum AllocationUnit {
    /// 64 KiB.
    Kib64,
    /// 128 KiB.
    Kib128,
    /// 256 KiB.
    Kib256,
    /// 512 KiB.
    Kib512,
    /// 1 MiB.
    #[default]
    Mib1,
}

/// A text is none of the allocation units.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an allocation unit cannot be {0}: write 64Ki, 128Ki, 256Ki, 512Ki or 1Mi")]
pub struct NoAllocationUnit(Size);

impl AllocationUnit {
    /// Every unit with its spellings. They are a list because the apiserver's estimate of costs leaves no
    /// room to parse a quantity of each pool.
    const SPELLINGS: [(Self, &[&str]); 5] = [
        (Self::Kib64, &["64Ki", "65536", "0.0625Mi"]),
        (Self::Kib128, &["128Ki", "131072", "0.125Mi"]),
        (Self::Kib256, &["256Ki", "262144", "0.25Mi"]),
        (Self::Kib512, &["512Ki", "524288", "0.5Mi"]),
        (Self::Mib1, &["1Mi", "1048576", "1024Ki"]),
    ];

    /// Returns the unit in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        match self {
            Self::Kib64 => 64 << 10,
            Self::Kib128 => 128 << 10,
            Self::Kib256 => 256 << 10,
            Self::Kib512 => 512 << 10,
            Self::Mib1 => 1 << 20,
        }
    }

    /// Rule for the field: one of all spellings, with quotes or without. Numbers have a list of their own,
    /// because the apiserver's estimate for `string(self)` in each pool exceeds its budget.
    fn rule() -> Rule {
        let all: Vec<String> =
            Self::SPELLINGS.iter().flat_map(|(_, names)| *names).map(|name| format!("'{name}'")).collect();
        let numbers = Self::SPELLINGS.map(|(unit, _)| unit.bytes().to_string()).join(", ");
        let message = "'spec.pools[].allocationUnit cannot be ' + string(self) + ': write 64Ki, 128Ki, 256Ki, 512Ki or 1Mi'";
        Rule::new(format!("self in [{}] || self in [{numbers}]", all.join(", ")))
            .message(Message::Expression(message.to_owned()))
    }

    /// Comparison of the units of the pools `p` and `q`. Where one of them is not in its first spelling, the
    /// control plane compares.
    fn same() -> String {
        let first = Self::SPELLINGS.map(|(_, names)| format!("'{}'", names[0])).join(", ");
        format!(
            "!(q.allocationUnit in [{first}]) || !(p.allocationUnit in [{first}]) || \
             [{first}].all(u, (q.allocationUnit == u) == (p.allocationUnit == u))"
        )
    }
}

impl TryFrom<Size> for AllocationUnit {
    type Error = NoAllocationUnit;

    fn try_from(size: Size) -> Result<Self, NoAllocationUnit> {
        let text = size.to_string();
        let found = Self::SPELLINGS.iter().find(|(_, names)| names.contains(&text.as_str()));
        found.map(|(unit, _)| *unit).ok_or(NoAllocationUnit(size))
    }
}

impl From<AllocationUnit> for Size {
    fn from(unit: AllocationUnit) -> Self {
        Self::Text(format_bytes(unit.bytes()))
    }
}

impl JsonSchema for AllocationUnit {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "AllocationUnit".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        int_or_string()
    }
}

/// Schema of a number or a text that has a default: the apiserver puts it in the place of `null` only where
/// `null` is no value.
fn int_or_string() -> Schema {
    json_schema!({ "x-kubernetes-int-or-string": true, "nullable": false })
}

/// Rule for a setting that a pool keeps from the moment in which it has a capacity. `same` compares the pools
/// `p` and `q`.
fn kept(same: &str, message: &str) -> Rule {
    Rule::new(format!(
        "!has(self.status) || !has(self.status.pools) || \
         self.spec.pools.all(p, oldSelf.spec.pools.all(q, q.name != p.name || {same}) || \
         !self.status.pools.exists(s, s.name == p.name && has(s.capacity) && s.capacity != '0'))"
    ))
    .message(message)
    .field_path(".spec.pools")
}

/// The pattern of a label's key, as a CEL string: Kubernetes' own.
macro_rules! label_key {
    () => {
        "'^([a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?/)?[a-zA-Z0-9]([-_.a-zA-Z0-9]{0,61}[a-zA-Z0-9])?$'"
    };
}

/// The rule of labels' keys.
pub(crate) const LABEL_KEYS: &str = concat!("self.all(key, key.matches(", label_key!(), "))");

/// The rule of the keys in a list of requirements on labels.
pub(crate) const REQUIREMENT_KEYS: &str = concat!("self.all(e, e.key.matches(", label_key!(), "))");

/// The rule of labels' values: Kubernetes' own.
pub(crate) const LABEL_VALUES: &str =
    "self.all(key, self[key].matches('^([a-zA-Z0-9]([-_.a-zA-Z0-9]*[a-zA-Z0-9])?)?$'))";

/// The schema of a label's value: Kubernetes' own limit.
pub(crate) fn label_value() -> serde_json::Value {
    serde_json::json!({ "type": "string", "maxLength": 63 })
}
