//! Offline repairs of an installed cluster: commands that stop a member or a daemon, and run a tool in a copy
//! of its pod. docs/internals/disasters.md has the protocol.
//!
//! All progress is stored in Kubernetes before it is made, so each command can be run again after an
//! interruption. Begin with [`Site`], then read [`control_plane`] or [`pool`].

mod choice;
pub(crate) mod control_plane;
mod job;
pub(crate) mod pool;

use anyhow::{Context as _, ensure};
use basalt_crds::storage_cluster::{COMPONENT_LABEL, NAME};
use basalt_crds::{StorageCluster, StorageNode};
use basalt_install::SELECTOR;
use basalt_install::repair::{RECOVERY_ANNOTATION, REPAIR_ANNOTATION, Recovery, Repair};
use basalt_model::RunningTime;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};

use crate::kubernetes::{KubeError, Kubernetes};
use crate::release::Release;
use crate::settings::Settings;
use crate::wait::{self, Poll};

/// Key of a node selector that no node matches. A DaemonSet with it has no pod and keeps its template
/// (`podsShouldBeOnNode` in Kubernetes, `pkg/controller/daemon/daemon_controller.go`).
const STOPPED: &str = "basalt.storage/stopped-for-repair";
/// Time that a pod may take to start or to end.
const POD_TIMEOUT: RunningTime = RunningTime(180_000);

/// The installed cluster, and this command's claim on it.
struct Site {
    release: Release,
    cluster: StorageCluster,
    nodes: Vec<StorageNode>,
    /// Value of [`REPAIR_ANNOTATION`] as it was last read or written.
    record: Option<String>,
    /// Id of this run. It is part of the record, so a run that another has taken over can write no more.
    run: String,
}

/// Error of a run that finds another record than it has read or written.
#[derive(Debug, thiserror::Error)]
#[error("another repair has taken over, so this one ends: `kubectl get bsc` shows the state")]
struct TakenOver;

/// DaemonSet of a member or of a daemon.
#[derive(Debug, Clone)]
struct Workload {
    name: String,
    node: String,
    set: DaemonSet,
    template: PodSpec,
}

impl Site {
    async fn open(settings: &Settings) -> anyhow::Result<Self> {
        anyhow::ensure!(
            !settings.is_direct() || settings.kubernetes.has_flags(),
            "this command works through Kubernetes, and ignores the members that --control or the settings file \
             names: choose the cluster with --context; without the Helm chart, run `basalt-control recover` or \
             `basaltd pool` on the machine"
        );
        let release = settings.release().await?;
        let api = Api::<StorageCluster>::all(release.kubernetes.client.clone());
        let cluster = release.kubernetes.ask("read the StorageCluster", api.get(NAME)).await?;
        let record = cluster.annotations().get(REPAIR_ANNOTATION).cloned();
        let nodes = release.kubernetes.list(&Api::all(release.kubernetes.client.clone()), "").await?;
        Ok(Self { release, cluster, nodes, record, run: uuid::Uuid::new_v4().to_string() })
    }

    fn kubernetes(&self) -> &Kubernetes {
        &self.release.kubernetes
    }

    fn global<K: kube::Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.kubernetes().client.clone())
    }

    /// Returns the repair that is under way.
    fn repair(&self) -> anyhow::Result<Option<Repair>> {
        let repair = self.record.as_deref().map(serde_json::from_str).transpose();
        repair.with_context(|| {
            format!("another version of kubectl basalt has set {REPAIR_ANNOTATION}: finish with that one")
        })
    }

    /// Fails with [`TakenOver`] if the record has changed. Every change of a workload or pod follows this
    /// check.
    async fn check_record(&self) -> anyhow::Result<()> {
        let api = self.global::<StorageCluster>();
        let cluster = self.kubernetes().ask("read the StorageCluster", api.get(NAME)).await?;
        ensure!(cluster.annotations().get(REPAIR_ANNOTATION) == self.record.as_ref(), TakenOver);
        Ok(())
    }

    fn last_recovery(&self) -> Recovery {
        Recovery::last(&self.cluster, &self.nodes)
    }

    /// Copies the last recovery to all StorageNodes. The operator does that too, but may not be running.
    async fn copy_recovery(&self) -> anyhow::Result<()> {
        let recovery = json!(self.last_recovery()).to_string();
        let patch = Patch::Merge(json!({"metadata": {"annotations": {RECOVERY_ANNOTATION: recovery}}}));
        let (api, params) = (self.global::<StorageNode>(), PatchParams::default());
        for name in self.nodes.iter().map(StorageNode::name_any) {
            let action = format!("annotate StorageNode {name}");
            match self.kubernetes().ask(&action, api.patch(&name, &params, &patch)).await {
                Ok(_) | Err(KubeError::NotFound { .. }) => (),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Stores the next stage by compare-and-swap, and with it the outcome of a recovery. `None` ends the
    /// repair.
    async fn store(&mut self, repair: Option<&Repair>, recovery: Option<&Recovery>) -> anyhow::Result<()> {
        self.check_record().await?;
        let record = repair.map(|repair| {
            let mut record = json!(repair);
            record["run"] = json!(self.run);
            record.to_string()
        });
        let path = |key: &str| format!("/metadata/annotations/{}", key.replace('/', "~1"));
        let own = path(REPAIR_ANNOTATION);
        // The apiserver's test for null also passes for a key that is absent (evanphx/json-patch, `test`).
        let mut patch = vec![json!({"op": "test", "path": own, "value": self.record})];
        patch.push(match &record {
            Some(record) => json!({"op": "add", "path": own, "value": record}),
            None => json!({"op": "remove", "path": own}),
        });
        patch.extend(recovery.map(|recovery| {
            json!({"op": "add", "path": path(RECOVERY_ANNOTATION), "value": json!(recovery).to_string()})
        }));
        let (api, params) = (self.global::<StorageCluster>(), PatchParams::default());
        let patch = Patch::Json::<()>(serde_json::from_value(Value::Array(patch))?);
        let action = "store the progress in the StorageCluster, which another repair may have taken over";
        self.cluster = self.kubernetes().ask(action, api.patch(NAME, &params, &patch)).await?;
        self.record = record;
        Ok(())
    }

    /// Returns the workloads of a component.
    async fn workloads(&self, component: &str) -> anyhow::Result<Vec<Workload>> {
        let selector = format!("{SELECTOR},{COMPONENT_LABEL}={component}");
        let sets = self.kubernetes().list(&self.release.api::<DaemonSet>(), &selector).await?;
        let read = |set: DaemonSet| {
            let name = set.name_any();
            Workload::of(set).with_context(|| format!("DaemonSet {name} is not bound to one node"))
        };
        sets.into_iter().map(read).collect()
    }

    async fn is_node_ready(&self, name: &str) -> anyhow::Result<bool> {
        let node = self.kubernetes().ask("read a Node", self.global::<Node>().get_opt(name)).await?;
        let conditions = node.and_then(|node| node.status?.conditions).unwrap_or_default();
        Ok(conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True"))
    }

    /// Returns the pods of a workload, including those that are being deleted.
    async fn pods(&self, workload: &Workload) -> anyhow::Result<Vec<Pod>> {
        let labels = workload.set.spec.iter().flat_map(|spec| spec.selector.match_labels.iter().flatten());
        let selector: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        Ok(self.kubernetes().list(&self.release.api(), &selector.join(",")).await?)
    }

    /// Tells Kubernetes to end a workload's pod, or to start it again. The patch applies only to the
    /// generation that was read before the record, so a run that stalls in between undoes no other run's
    /// order.
    async fn set_stopped(&self, workload: &Workload, stopped: bool) -> anyhow::Result<DaemonSet> {
        let (api, params, name) = (self.release.api::<DaemonSet>(), PatchParams::default(), &workload.name);
        let set = self.kubernetes().ask(&format!("read DaemonSet {name}"), api.get(name)).await?;
        self.check_record().await?;
        let selector = set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.node_selector.as_ref());
        if selector.is_some_and(|selector| selector.contains_key(STOPPED)) == stopped {
            return Ok(set);
        }
        let path = format!("/spec/template/spec/nodeSelector/{}", STOPPED.replace('/', "~1"));
        let change = match stopped {
            true => json!({"op": "add", "path": path, "value": "true"}),
            false => json!({"op": "remove", "path": path}),
        };
        let test = json!({"op": "test", "path": "/metadata/generation", "value": set.metadata.generation});
        let patch = Patch::Json::<()>(serde_json::from_value(json!([test, change]))?);
        let action = format!("change DaemonSet {name}, which something else may have changed meanwhile");
        Ok(self.kubernetes().ask(&action, api.patch(name, &params, &patch)).await?)
    }

    /// Stops a workload, and waits until its kubelet has confirmed the end of the pod. Each poll repeats the
    /// order, because a pass of the operator that began before the repair may have undone it.
    async fn stop(&self, workload: &Workload) -> anyhow::Result<()> {
        let poll = async || {
            let set = self.set_stopped(workload, true).await?;
            if set.status.and_then(|status| status.observed_generation) < set.metadata.generation {
                return Ok(Poll::Left("kube-controller-manager has not seen its DaemonSet".to_owned()));
            }
            Ok(match self.pods(workload).await?.first() {
                Some(pod) => Poll::Left(format!("pod {} is still on {}", pod.name_any(), workload.node)),
                None => Poll::Done(()),
            })
        };
        wait::until(&format!("{} is stopped", workload.name), POD_TIMEOUT, poll).await
    }

    /// Ends the tools, starts the workloads again, and ends the repair.
    async fn undo(&mut self, workloads: &[Workload]) -> anyhow::Result<()> {
        // This write fails if another run has taken over.
        self.store(self.repair()?.as_ref(), None).await?;
        for workload in workloads {
            job::remove_leftover(self, workload).await?;
            self.set_stopped(workload, false).await?;
        }
        self.store(None, None).await
    }
}

impl Workload {
    fn of(set: DaemonSet) -> Option<Self> {
        let template = set.spec.as_ref()?.template.spec.clone()?;
        let affinity = template.affinity.as_ref()?.node_affinity.as_ref()?;
        let terms =
            &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
        let node = terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first()?.clone();
        Some(Self { name: set.name_any(), node, set, template })
    }

    /// Returns the arguments of its program, followed by `more`.
    fn arguments(&self, more: &[&str]) -> Vec<String> {
        let own = self.template.containers.first().and_then(|container| container.args.clone());
        own.into_iter().flatten().chain(more.iter().map(|word| (*word).to_owned())).collect()
    }
}
