//! Observations of Kubernetes and of the control plane. A field is `None` if its source was not read.

use std::collections::BTreeMap;
use std::fmt::Debug;

use basalt_crds::GROUP;
use basalt_crds::storage_cluster::STORAGE_LABEL;
use basalt_model::RunningTime;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::version::Info;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, DynamicObject, ListParams};
use kube::{Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::probe::Probe;
use super::{Findings, karpenter, machines, production, sizing};
use crate::claims::Claims;
use crate::cluster::{self, Summary};
use crate::kubernetes::{KubeError, Kubernetes};
use crate::problems;
use crate::release::Release;
use crate::settings::Settings;

/// Labels of Nodes that stand for no machine, and on which Basalt runs no pod.
const VIRTUAL: [(&str, &str); 2] =
    [("eks.amazonaws.com/compute-type", "fargate"), ("type", "virtual-kubelet")];

/// Input of the checks.
#[derive(Default)]
pub(crate) struct Facts {
    /// Connection to Kubernetes, if it answers.
    pub(crate) kubernetes: Option<Kubernetes>,
    pub(crate) release: Option<Release>,
    pub(crate) control: Option<Summary>,
    pub(crate) claims: Claims,
    /// Sources that could not be read.
    pub(super) gaps: Findings,
    /// True if it is certain that Basalt is not installed.
    pub(super) is_before_install: bool,
    /// Work that began at this time or earlier is stuck.
    pub(super) stuck_since: Timestamp,
    pub(super) version: Option<Info>,
    /// Nodes that run Linux on a machine.
    pub(super) nodes: Option<Vec<Node>>,
    /// Spec and status of Karpenter's NodeClaims.
    pub(super) node_claims: Option<Vec<Value>>,
    /// Heartbeats of the kubelets.
    pub(super) leases: Option<Vec<Lease>>,
    /// Pods of the release.
    pub(super) pods: Option<Vec<Pod>>,
    /// Other pods that take one of Basalt's ports on their node.
    pub(super) rivals: Option<Vec<Pod>>,
    /// Classes of Basalt's driver.
    pub(super) classes: Option<Vec<StorageClass>>,
    /// Claims without a volume, of any class.
    pub(super) pending: Option<Vec<PersistentVolumeClaim>>,
    /// Attachments of Basalt's driver.
    pub(super) attachments: Option<Vec<VolumeAttachment>>,
    /// Basalt's own objects with their kinds. They are untyped, so that those of any version can be read.
    pub(super) objects: Option<Vec<(String, DynamicObject)>>,
    /// True if `objects` has all BackupTargets.
    pub(super) has_targets: bool,
    /// True if `objects` has all Volumes.
    pub(super) has_volumes: bool,
    /// True if `objects` has all Schedules.
    pub(super) has_schedules: bool,
    /// Kinds of the Prometheus operator of which the release's namespace has no object.
    pub(super) absent_monitoring: Vec<&'static str>,
    /// Lease of the operator, if it has lapsed.
    pub(super) operator_lease: Option<basalt_problems::Lease>,
    /// Memory for checksums by node and pool, of the nodes that hold much data.
    pub(super) checksum_memory: BTreeMap<String, BTreeMap<String, sizing::ChecksumMemory>>,
    pub(super) probes: Option<BTreeMap<String, Probe>>,
}

impl Facts {
    /// Reads all sources. Fails only if neither Kubernetes nor a control plane can be asked.
    pub(crate) async fn read(settings: &Settings, stuck_after: RunningTime) -> anyhow::Result<Self> {
        let since = Timestamp::now().as_millisecond().saturating_sub_unsigned(stuck_after.0);
        let mut facts =
            Self { stuck_since: Timestamp::from_millisecond(since).unwrap_or_default(), ..Self::default() };
        if settings.uses_kubernetes() {
            match facts.read_kubernetes(settings).await {
                Err(error) if settings.is_direct() => {
                    facts.gaps.warn("Kubernetes", &error.to_string(), "check that `kubectl version` works");
                }
                other => other?,
            }
        }
        if settings.is_direct() || facts.release.is_some() {
            match async { cluster::summary(&settings.client().await?).await }.await {
                Ok(summary) => facts.control = Some(summary),
                Err(error) => facts.gaps.fail(
                    "the control plane",
                    &basalt_telemetry::sentence(&*error),
                    "check your rights and the members' pods; see docs/operate/control-plane.md",
                ),
            }
        }
        sizing::read(&mut facts).await;
        Ok(facts)
    }

    async fn read_kubernetes(&mut self, settings: &Settings) -> anyhow::Result<()> {
        let kubernetes = settings.kubernetes().await?;
        let client = &kubernetes.client;
        self.version =
            Some(kubernetes.ask("read the version of Kubernetes", client.apiserver_version()).await?);
        self.kubernetes = Some(kubernetes.clone());
        match settings.release_if_installed().await {
            Ok(release) => {
                self.is_before_install = release.is_none() && !settings.is_direct();
                self.release = release;
            }
            Err(error) => self.gaps.fail("the release", &error.to_string(), "name its namespace with -n"),
        }
        self.nodes = self.list(Api::all(client.clone()), is_machine).await;
        let node_claims = karpenter::read(&kubernetes, self.nodes.as_deref().unwrap_or_default()).await;
        self.node_claims = self.known(node_claims);
        self.leases = self.list(Api::namespaced(client.clone(), "kube-node-lease"), |_| true).await;
        self.read_objects(&kubernetes).await;
        if let Some(release) = self.release.clone() {
            self.pods = self.known(release.pods(None).await);
            // Before an installation, -n names the namespace for the probes.
            if self.pods.as_ref().is_some_and(Vec::is_empty)
                && matches!(Release::find(&kubernetes).await, Ok(None))
            {
                (self.release, self.pods, self.is_before_install) = (None, None, !settings.is_direct());
            }
        }
        if let Some(release) = &self.release {
            self.absent_monitoring = production::absent_monitoring(&kubernetes, &release.namespace).await;
        }
        if self.is_before_install || self.release.is_some() {
            self.rivals = self.list(Api::all(client.clone()), machines::is_rival).await;
        }
        if !self.is_before_install {
            self.classes =
                self.list(Api::all(client.clone()), |class: &StorageClass| class.provisioner == GROUP).await;
            let is_pending =
                |claim: &PersistentVolumeClaim| claim.spec.iter().all(|spec| spec.volume_name.is_none());
            self.pending = self.list(Api::all(client.clone()), is_pending).await;
            self.attachments = self
                .list(Api::all(client.clone()), |one: &VolumeAttachment| one.spec.attacher == GROUP)
                .await;
            let lease =
                problems::lapsed_lease(&kubernetes, self.release.as_ref().map(|it| &*it.namespace)).await;
            self.operator_lease = self.known(lease).flatten();
            self.claims = self.known(Claims::read(&kubernetes).await).unwrap_or_default();
        }
        Ok(())
    }

    async fn read_objects(&mut self, kubernetes: &Kubernetes) {
        for (kind, plural) in basalt_problems::KINDS {
            let mut objects = Vec::new();
            let mut add = |mut object: DynamicObject| {
                object.managed_fields_mut().iter_mut().for_each(|write| write.fields_v1 = None);
                objects.push((kind.to_owned(), object));
            };
            if self
                .known(problems::visit(kubernetes, (kind, plural), problems::Scope::All, &mut add).await)
                .is_some()
            {
                self.has_targets |= kind == "BackupTarget";
                self.has_volumes |= kind == "Volume";
                self.has_schedules |= kind == "Schedule";
                self.objects.get_or_insert_default().append(&mut objects);
            }
        }
    }

    async fn list<K>(&mut self, api: Api<K>, keep: fn(&K) -> bool) -> Option<Vec<K>>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let mut kept = Vec::new();
        let add = |object| kept.extend(Some(object).filter(keep));
        let listed = self.kubernetes.as_ref()?.visit(&api, &K::plural(&()), ListParams::default(), add).await;
        self.known(listed).map(|()| kept)
    }

    fn known<T>(&mut self, read: Result<T, KubeError>) -> Option<T> {
        let remedy =
            "repeat with access to these objects; until then, the checks that need them are left out";
        read.inspect_err(|error| self.gaps.warn("Kubernetes", &error.to_string(), remedy)).ok()
    }

    /// Returns the spec and status of the StorageCluster.
    pub(super) fn cluster(&self) -> Option<&Value> {
        let (_, object) = self.objects.as_ref()?.iter().find(|(kind, _)| kind == "StorageCluster")?;
        Some(&object.data)
    }

    /// Returns true if a node runs a daemon, or will after the installation.
    pub(super) fn stores(&self, node: &Node) -> bool {
        let mut known = self.control.iter().flat_map(|control| &control.nodes);
        label(node, STORAGE_LABEL) == Some("true")
            || known.any(|known| Some(known.name.as_str()) == node.metadata.name.as_deref())
    }

    /// Returns the members' nodes.
    pub(super) fn member_nodes(&self) -> Vec<&str> {
        let members = self.cluster().and_then(|cluster| cluster["status"]["members"].as_array());
        members.into_iter().flatten().filter_map(|member| member["node"].as_str()).collect()
    }
}

/// Reports the sources that could not be read.
pub(super) fn gaps(facts: &Facts, findings: &mut Findings) -> Option<()> {
    findings.subjects.clone_from(&facts.gaps.subjects);
    Some(())
}

pub(super) fn label<'a>(object: &'a impl Resource, key: &str) -> Option<&'a str> {
    object.labels().get(key).map(String::as_str)
}

fn is_machine(node: &Node) -> bool {
    label(node, "kubernetes.io/os").is_none_or(|system| system == "linux")
        && !VIRTUAL.iter().any(|(key, value)| label(node, key) == Some(value))
}
