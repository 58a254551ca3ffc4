//! Inputs of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use basalt_crds::storage_cluster::STORAGE_LABEL;
use basalt_crds::{GROUP, INTERFACES_ANNOTATION, StorageCluster, StorageNode, ZONE_LABEL, firewall};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::{MachinesView, Memory, ReplicatedVolume, guard, scheduling};

/// Problem messages by subject, such as `volume/data`.
pub type Problems = BTreeMap<String, String>;

/// State of Kubernetes and of the control plane.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The StorageCluster.
    pub cluster: StorageCluster,
    /// All Nodes by name.
    pub machines: BTreeMap<String, Machine>,
    /// All StorageNodes.
    pub storage_nodes: Vec<StorageNode>,
    /// The operator's DaemonSets.
    pub daemon_sets: Vec<DaemonSet>,
    /// The operator's Deployments.
    pub deployments: Vec<Deployment>,
    /// The operator's pods, read without a cache: a stale list would hide the last restart.
    pub pods: Vec<Pod>,
    /// Answer of the control plane, or the reason why there is none.
    pub control: Result<ControlView, String>,
    /// State from earlier passes.
    pub memory: Memory,
    /// Highest feature level that this operator supports.
    pub supported_level: u32,
    /// Time of the observation.
    pub now: Timestamp,
}

impl Observed {
    /// Returns the id of the cluster if anything in Kubernetes remembers one.
    pub(crate) fn known_cluster(&self) -> Option<&str> {
        let own = self.cluster.status.as_ref().and_then(|status| status.cluster_id.as_deref());
        own.or_else(|| self.storage_nodes.iter().find_map(|node| node.status.as_ref()?.cluster_id.as_deref()))
    }
}

/// State of the control plane.
#[derive(Clone, Debug, Default)]
pub struct ControlView {
    /// Id of the cluster.
    pub id: String,
    /// The committed feature level.
    pub level: u32,
    /// Highest feature level that all members and daemons are known to support.
    pub supported_level: u32,
    /// Id of the leader.
    pub leader: Option<i64>,
    /// Members by id; true for a voter that answers and has caught up.
    pub members: BTreeMap<i64, bool>,
    /// Names of the storage nodes.
    pub nodes: BTreeSet<String>,
    /// Running machines that count as down because of a drain.
    pub released: BTreeSet<String>,
    /// Cordons by node. They are read before the volumes and snapshots.
    pub cordons: BTreeMap<String, CordonView>,
    /// Nodes that have a replica of the same volume or snapshot, by node.
    pub peers: BTreeMap<String, BTreeSet<String>>,
    /// Nodes with a replica of a mirrored volume that is not in sync, or not in service.
    pub lagging: BTreeSet<String>,
    /// Names of the volumes whose guests lose them at a restart of the daemon, by its node.
    pub guests: BTreeMap<String, String>,
    /// Lost nodes, vacant disks and used member ids.
    pub machines: MachinesView,
    /// Problems of nodes, pools and volumes.
    pub problems: Problems,
    /// Volumes with more than one replica.
    pub replicated: Vec<ReplicatedVolume>,
}

/// Cordon in the control plane.
#[derive(Clone, Debug)]
pub struct CordonView {
    /// Reason why the node must not stop; `None` if it is released.
    pub obstacle: Option<String>,
    /// True if the cordon has ended, and the node catches up.
    pub is_returning: bool,
}

/// Lists that a [`ControlView`] is made from. Each includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Detail {
    /// Members, nodes and cordons.
    #[default]
    Nodes,
    /// Volumes, which only an upgrade needs.
    Volumes,
    /// Snapshots, which only the choice and the restart of a batch of daemons need.
    Snapshots,
}

/// The parts of a Node that matter here.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Internal addresses. The first is of the cluster's primary family.
    pub(crate) addresses: Vec<IpAddr>,
    /// Addresses of all its network interfaces.
    pub(crate) interfaces: Vec<IpAddr>,
    /// Volume of another driver that is attached, or about to be.
    pub(crate) foreign_volume: Option<String>,
    /// State of its firewall, as its node service has reported it.
    pub(crate) firewall: Option<String>,
    /// Last test of its firewall.
    pub(crate) firewall_test: Option<firewall::Test>,
    pub(crate) cordoned: bool,
    pub(crate) ready: bool,
    /// CPU that pods can request.
    pub(crate) cpu_millis: Option<u32>,
    pub(crate) taints: Vec<Taint>,
    labels: BTreeMap<String, String>,
}

impl Machine {
    pub(crate) fn has(&self, label: &str, value: &str) -> bool {
        self.labels.get(label).is_some_and(|found| found == value)
    }

    pub(crate) fn is_labelled_for_storage(&self) -> bool {
        self.has(STORAGE_LABEL, "true")
    }

    /// Returns true if its node service has set the firewall's rules.
    pub(crate) fn has_rules(&self) -> bool {
        matches!(self.firewall.as_deref().map(firewall::Rules::of), Some(firewall::Rules::InPlace(_)))
    }

    /// Returns true if it is cordoned, or an autoscaler drains it.
    pub(crate) fn is_drained(&self) -> bool {
        self.cordoned || self.taints.iter().any(|taint| guard::DRAIN_TAINTS.contains(&taint.key.as_str()))
    }

    pub(crate) fn zone(&self) -> Option<&String> {
        self.labels.get(ZONE_LABEL)
    }
}

impl From<&Node> for Machine {
    fn from(node: &Node) -> Self {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let cpu = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("cpu"));
        Self {
            addresses: addresses
                .filter(|entry| entry.type_ == "InternalIP")
                .filter_map(|entry| entry.address.parse().ok())
                .collect(),
            interfaces: (node.annotations().get(INTERFACES_ANNOTATION).into_iter())
                .flat_map(|list| list.split(',').filter_map(|address| address.parse().ok()))
                .collect(),
            foreign_volume: foreign_volume(node),
            firewall: node.annotations().get(firewall::ANNOTATION).cloned(),
            firewall_test: firewall::Test::of(&node.metadata),
            cordoned: node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true),
            ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            cpu_millis: cpu.and_then(|quantity| scheduling::cpu_millis(&quantity.0)),
            taints: node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default(),
            labels: node.labels().clone(),
        }
    }
}

/// Returns a volume of another driver that the Node's status lists. Its name there is
/// `kubernetes.io/csi/DRIVER^HANDLE`.
fn foreign_volume(node: &Node) -> Option<String> {
    let status = node.status.as_ref()?;
    let attached = status.volumes_attached.iter().flatten().map(|volume| &volume.name);
    let names = attached.chain(status.volumes_in_use.iter().flatten());
    let mut names = names.map(|name| name.trim_start_matches("kubernetes.io/csi/"));
    names.find(|name| name.split('^').next() != Some(GROUP)).map(str::to_owned)
}
