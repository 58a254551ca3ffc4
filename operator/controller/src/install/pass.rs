//! One pass of the installer: observe, plan, store the status, act.

use std::time::Duration;

use basalt_crds::replication::ReplicationDefaults;
use basalt_crds::storage_cluster::{ClusterPhase, NAME};
use basalt_crds::{
    FIELD_MANAGER, Retention, StorageCluster, StorageClusterStatus, StorageNode, ZONE_LABEL, firewall, pages,
};
use basalt_install::repair::RECOVERY_ANNOTATION;
use basalt_install::{Action, Detail, MEMBERS_ANNOTATION, Observed, Plan, RELEASE, TestStep, digest, failed};
use basalt_model::{CordonRequest, FeatureLevel, Mutation};
use basalt_plan::{Event, EventKind};
use basalt_telemetry::sentence;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams, PostParams};
use kube_runtime::reflector::Store;
use serde_json::json;

use super::certificates::{Certificates, Subject};
use super::nodes::{self, Planner};
use super::{Connection, InstallError, Objects};
use crate::events::Recorder;

/// Annotation of the StorageCluster: the digest of the manifest that was applied last. Edits last until the
/// manifest changes.
const APPLIED: &str = "basalt.storage/applied";

/// State that outlives a pass. All of it can be observed again.
pub(super) struct Installer {
    objects: Objects,
    manifest: StorageCluster,
    connection: Connection,
    pub(super) events: Recorder,
    planner: Planner,
    /// Lists that the last plan needed, and that the next pass reads.
    detail: Detail,
    /// Failure of the last pass's actions, for the next status.
    failure: Option<String>,
}

impl Installer {
    pub(super) fn new(
        objects: Objects,
        manifest: StorageCluster,
        connection: Connection,
        identity: &str,
    ) -> Self {
        let events = Recorder::new(objects.kube.clone(), identity.to_owned());
        Self {
            objects,
            manifest,
            connection,
            events,
            planner: Planner::default(),
            detail: Detail::Nodes,
            failure: None,
        }
    }

    /// Makes one pass. Returns the pause before the next.
    pub(super) async fn pass(&mut self, nodes: &Store<Node>) -> Result<Duration, InstallError> {
        let stored = self.objects.global::<StorageCluster>().get_opt(NAME).await?;
        let (mut observed, certificates) = match (self.observe(stored.clone(), nodes).await, stored) {
            (Err(error), Some(cluster)) => {
                let status = cluster.status.clone().unwrap_or_default();
                self.store(&cluster, failed(&cluster, status, &sentence(&error), Timestamp::now())).await?;
                return Err(error);
            }
            (outcome, _) => outcome?,
        };
        let plan = self.planner.plan(&self.objects, &mut observed).await?;
        if std::mem::replace(&mut self.detail, plan.needs) < plan.needs {
            return Ok(Duration::ZERO);
        }
        let status = match &self.failure {
            Some(why) => failed(&observed.cluster, plan.status.clone(), why, observed.now),
            None => plan.status.clone(),
        };
        // Volumes wait for the first test of their node's firewall.
        let is_known = status.conditions.iter().all(|condition| condition.status != "Unknown");
        let pause = match status.phase {
            Some(ClusterPhase::Ready) if is_known && plan.firewall_tests.is_empty() => {
                Duration::from_secs(10)
            }
            Some(ClusterPhase::Upgrading) => Duration::from_millis(500),
            _ => Duration::from_secs(2),
        };
        self.store(&observed.cluster, status).await?;
        if self.is_overtaken(&plan, &observed).await? {
            return Ok(pause);
        }
        let outcome = self.carry_out(plan, &observed, &certificates).await;
        // A conflict only says that the observation is out of date.
        let lasting =
            outcome.as_ref().err().filter(|error| !matches!(error, InstallError::Refused { code: 409, .. }));
        self.failure = lasting.map(|error| sentence(error));
        outcome.map(|()| pause)
    }

    /// Returns true if the plan restarts a member or daemon, and a node was released since the observation.
    /// The step is stored before this read, and the loop of drains reads in the opposite order. So one of the
    /// two sees the other.
    async fn is_overtaken(&self, plan: &Plan, observed: &Observed) -> Result<bool, InstallError> {
        let is_new = plan.status.upgrade.as_ref().is_some_and(|upgrade| upgrade.since.0 == observed.now);
        let restarts = is_new && basalt_install::recent_restart(&plan.status, observed.now).is_some();
        match &observed.control {
            Ok(control) if restarts => Ok(!self.connection.released().await?.is_subset(&control.released)),
            _ => Ok(false),
        }
    }

    async fn observe(
        &mut self,
        stored: Option<StorageCluster>,
        nodes: &Store<Node>,
    ) -> Result<(Observed, Certificates), InstallError> {
        let cluster = self.apply_manifest(stored).await?;
        let objects = &self.objects;
        let certificates = Certificates::load(objects).await?;
        let members = cluster.status.as_ref().map_or(&[][..], |status| &status.members);
        self.connection.update(members, &certificates.ensure(objects, &Subject::operator()).await?)?;
        // Pods are read before the control plane: its answer must not be older than the restart that they
        // show.
        let observed = Observed {
            cluster,
            // The sizing of a node reads its managed fields.
            storage_nodes: pages::select(objects.global(), Default::default(), Some).await?,
            daemon_sets: objects.list().await?,
            deployments: objects.list().await?,
            pods: objects.list().await?,
            control: self.connection.view(self.detail).await,
            machines: nodes.state().iter().map(|node| (node.name_any(), node.as_ref().into())).collect(),
            memory: Default::default(),
            supported_level: FeatureLevel::SUPPORTED.0,
            now: Timestamp::now(),
        };
        Ok((observed, certificates))
    }

    /// Returns the StorageCluster, with this operator's manifest applied once.
    async fn apply_manifest(&self, stored: Option<StorageCluster>) -> Result<StorageCluster, InstallError> {
        let version = digest(&json!(self.manifest).to_string());
        if let Some(cluster) = stored.filter(|cluster| cluster.annotations().get(APPLIED) == Some(&version)) {
            return Ok(cluster);
        }
        let mut manifest = self.manifest.clone();
        manifest.annotations_mut().insert(APPLIED.to_owned(), version);
        manifest.owner_references_mut().extend(self.objects.owner().await?);
        Ok(self
            .objects
            .global()
            .patch(NAME, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(manifest))
            .await?)
    }

    /// Writes the status over the one that was observed, or fails. Each new phase and each restart is also an
    /// event.
    async fn store(
        &self,
        cluster: &StorageCluster,
        mut status: StorageClusterStatus,
    ) -> Result<(), InstallError> {
        status.namespace = Some(self.objects.namespace.clone());
        if cluster.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let updated = StorageCluster { status: Some(status.clone()), ..cluster.clone() };
        self.objects
            .global::<StorageCluster>()
            .replace_status(NAME, &PostParams::default(), &updated)
            .await?;
        let stage = |status: &StorageClusterStatus| {
            (status.phase, status.upgrade.as_ref().and_then(|it| it.step.clone()))
        };
        if let Some(condition) =
            status.conditions.first().filter(|_| cluster.status.as_ref().map(stage) != Some(stage(&status)))
        {
            tracing::info!(phase = condition.reason, "{}", condition.message);
            let is_bad = matches!(status.phase, Some(ClusterPhase::Paused | ClusterPhase::Degraded));
            let kind = if is_bad { EventKind::Warning } else { EventKind::Normal };
            let event = Event { kind, reason: condition.reason.clone(), note: condition.message.clone() };
            if let Err(error) = self.events.publish(cluster, &event).await {
                tracing::warn!(%error, "an event was not written");
            }
        }
        Ok(())
    }

    async fn carry_out(
        &self,
        plan: Plan,
        observed: &Observed,
        certificates: &Certificates,
    ) -> Result<(), InstallError> {
        let csi = observed.cluster.spec.snapshot_metadata.is_some().then(Subject::csi);
        for subject in plan.holders.iter().map(Subject::of).chain([Subject::cli()]).chain(csi) {
            certificates.ensure(&self.objects, &subject).await?;
        }
        let Some(settings) = plan.member_settings else { return Ok(()) };
        self.objects.set_data(RELEASE, settings).await?;
        // Its failure must not hold back the pods.
        let firewall = self.objects.set_data(firewall::CONFIG_MAP, plan.firewall).await;
        for step in plan.firewall_tests {
            if let Err(error) = self.test_firewall(step).await {
                tracing::warn!(reason = sentence(&error), "a firewall cannot be tested; will try again");
                break;
            }
        }
        for action in plan.actions {
            self.act(action, &observed.cluster).await?;
        }
        firewall?;
        if observed.control.is_err() || plan.status.upgrade.is_some() {
            return Ok(());
        }
        let spec = &observed.cluster.spec;
        if let Some(retention) = &spec.trash_retention {
            self.set_retention(retention).await?;
        }
        if let Some(asked) = &spec.replication {
            self.set_repair_policy(asked).await?;
        }
        self.set_quotas(observed).await
    }

    async fn act(&self, action: Action, cluster: &StorageCluster) -> Result<(), InstallError> {
        let (objects, params) = (&self.objects, &PatchParams::default());
        match action {
            Action::Apply(manifest) => match manifest["kind"].as_str() {
                Some("DaemonSet") => drop(objects.apply::<DaemonSet>(manifest).await?),
                Some("Deployment") => drop(objects.apply::<Deployment>(manifest).await?),
                _ => drop(objects.apply::<Pod>(manifest).await?),
            },
            Action::PatchPod { name, patch } => {
                drop(objects.local::<Pod>().patch(&name, params, &Patch::Strategic(patch)).await?)
            }
            Action::DeletePod(name) => objects.delete::<Pod>(&name).await?,
            Action::Retire(name) => {
                objects.delete::<Secret>(&name).await?;
                objects.delete::<DaemonSet>(&name).await?;
            }
            Action::RecordMembers { node, members } => {
                let patch = json!({"metadata": {"annotations": {MEMBERS_ANNOTATION: members}}});
                objects.global::<StorageNode>().patch(&node, params, &Patch::Merge(patch)).await?;
            }
            Action::RecordRecovery { node, recovery } => {
                let patch = json!({"metadata": {"annotations": {RECOVERY_ANNOTATION: recovery}}});
                objects.global::<StorageNode>().patch(&node, params, &Patch::Merge(patch)).await?;
            }
            Action::RecordZone { node, zone } => {
                let patch = json!({"metadata": {"labels": {ZONE_LABEL: zone}}});
                objects.global::<StorageNode>().patch(&node, params, &Patch::Merge(patch)).await?;
            }
            Action::Node(action) => {
                let event = nodes::act(objects, &self.connection, action).await?;
                if let Err(error) = self.events.publish(cluster, &event).await {
                    tracing::warn!(%error, "an event was not written");
                }
            }
            Action::MoveTarget(name) => {
                self.connection
                    .client()?
                    .change_once(&Mutation::MoveTarget { name: name.parse()?, to: None })
                    .await?;
            }
            Action::Cordon(node) => self.set_cordon(&node, Some(CordonRequest::default())).await?,
            Action::Uncordon(node) => self.set_cordon(&node, None).await?,
            Action::AddMember { id, peer_address, api_address } => {
                let Some(id) = basalt_model::MemberId::new(id.unsigned_abs()) else { return Ok(()) };
                self.connection
                    .client()?
                    .change_once(&Mutation::AddMember { id, peer_address, api_address })
                    .await?;
            }
            Action::RaiseLevel(level) => {
                self.connection
                    .client()?
                    .change_once(&Mutation::SetFeatureLevel { level: FeatureLevel(level) })
                    .await?;
            }
        }
        Ok(())
    }

    async fn set_cordon(&self, node: &str, cordon: Option<CordonRequest>) -> Result<(), InstallError> {
        self.connection.client()?.change_once(&Mutation::SetCordon { node: node.parse()?, cordon }).await?;
        Ok(())
    }

    async fn test_firewall(&self, step: TestStep) -> Result<(), InstallError> {
        match step {
            TestStep::Start(pod) => self.objects.apply_evictable(pod).await,
            TestStep::Remove(name) => self.objects.delete::<Pod>(&name).await,
            TestStep::Record { node, test } => {
                let annotations = json!({firewall::TEST_ANNOTATION: json!(test).to_string()});
                let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
                self.objects.global::<Node>().patch_metadata(&node, &PatchParams::default(), &patch).await?;
                Ok(())
            }
        }
    }

    async fn set_repair_policy(&self, asked: &ReplicationDefaults) -> Result<(), InstallError> {
        let client = self.connection.client()?;
        let status = client.cluster_status().await?;
        if let Some(on) = asked.evacuate_disks
            && client.balance().await?.evacuates_disks != on
        {
            client.change_once(&Mutation::Balance(basalt_model::BalanceRequest::EvacuateDisks(on))).await?;
        }
        let present = status.repair;
        let policy = basalt_plan::repair_policy(asked, present)?;
        if policy != present {
            client.change_once(&Mutation::SetRepairPolicy { policy }).await?;
        }
        Ok(())
    }

    /// Makes the control plane's quotas those of the spec. Below their feature level, a quota in the spec is
    /// refused with the remedy, and members may not know the call that reads them.
    async fn set_quotas(&self, observed: &Observed) -> Result<(), InstallError> {
        let (client, quotas) =
            (self.connection.client()?, basalt_plan::quotas(&observed.cluster.spec.quotas)?);
        let has_level = observed.control.as_ref().is_ok_and(|view| view.level >= FeatureLevel::QUOTAS.0);
        let present = if has_level { client.quotas().await? } else { Default::default() };
        if quotas != present {
            client.change_once(&Mutation::SetQuotas { quotas }).await?;
        }
        Ok(())
    }

    async fn set_retention(&self, retention: &Retention) -> Result<(), InstallError> {
        let (client, retention) = (self.connection.client()?, retention.to_string().parse()?);
        if client.trash_retention().await? != retention {
            client.change_once(&Mutation::SetRetention { retention }).await?;
        }
        Ok(())
    }
}
