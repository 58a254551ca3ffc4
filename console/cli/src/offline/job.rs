//! Runs of a tool in a copy of a workload's pod, which has the same image, mounts and privileges.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use basalt_crds::storage_cluster::{COMPONENT_LABEL, NAME};
use basalt_model::RunningTime;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use kube::ResourceExt as _;
use kube::api::{DeleteParams, LogParams, PostParams};
use serde_json::json;

use super::{POD_TIMEOUT, STOPPED, Site, Workload};
use crate::kubernetes::KubeError;
use crate::wait::{self, Poll};

/// File whose content the kubelet copies into the status of a pod that has ended. That works even where the
/// apiserver cannot reach the kubelet.
pub(super) const MESSAGE_FILE: &str = "/termination-log";
/// Longest wait for a line of progress. A kubelet that does not answer must not hide the tool's end.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Reasons of a waiting container that time may mend.
const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// Kind of a run. A workload has at most one pod of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Run that is safe beside the workload.
    Beside,
    /// Run in place of the stopped workload.
    Instead,
}

impl Kind {
    /// Returns the component label of its pods, which is also the end of their names.
    pub(super) const fn component(self) -> &'static str {
        match self {
            Self::Beside => "tool",
            Self::Instead => "offline-repair",
        }
    }

    fn pod_name(self, workload: &Workload) -> String {
        format!("{}-{}", workload.name, self.component())
    }
}

/// Pod that runs a tool.
#[derive(Debug)]
pub(super) struct Job {
    name: String,
    uid: Option<String>,
    node: String,
}

/// End of a tool.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) code: i32,
    /// Content of [`MESSAGE_FILE`], or after a failure the end of the output.
    pub(super) message: String,
}

impl Job {
    /// Starts the workload's program with other arguments. A pod of an earlier run is ended first.
    pub(super) async fn start(
        site: &Site,
        workload: &Workload,
        kind: Kind,
        arguments: Vec<String>,
    ) -> anyhow::Result<Self> {
        let name = kind.pod_name(workload);
        remove(site, &name).await?;
        let mut spec = workload.template.clone();
        spec.node_selector.iter_mut().for_each(|selector| drop(selector.remove(STOPPED)));
        spec.node_name = Some(workload.node.clone());
        spec.restart_policy = Some("Never".to_owned());
        // The tools handle no signal, and survive a kill as they do a power cut.
        spec.termination_grace_period_seconds = Some(1);
        spec.containers.truncate(1);
        for container in &mut spec.containers {
            container.args = Some(arguments.clone());
            // The kubelet would refuse a second pod with the same host port, and perhaps its requests.
            (container.ports, container.readiness_probe, container.resources) = (None, None, None);
            container.termination_message_path = Some(MESSAGE_FILE.to_owned());
            container.termination_message_policy = Some("FallbackToLogsOnError".to_owned());
        }
        let metadata = json!({
            "name": name,
            "labels": {"app.kubernetes.io/name": NAME, COMPONENT_LABEL: kind.component()},
            "ownerReferences": workload.set.metadata.owner_references,
        });
        let pod = Pod { metadata: serde_json::from_value(metadata)?, spec: Some(spec), status: None };
        let (api, params) = (site.release.api::<Pod>(), PostParams::default());
        site.check_record().await?;
        let pod = site.kubernetes().ask(&format!("create pod {name}"), api.create(&params, &pod)).await?;
        Ok(Self { name, uid: pod.uid(), node: workload.node.clone() })
    }

    /// Waits until the tool has started. Returns its end if it has ended already.
    pub(super) async fn started(&self, site: &Site) -> anyhow::Result<Option<Ended>> {
        let poll = async || {
            let state = self.state(site).await?;
            let has_started = state.running.is_some() || state.terminated.is_some();
            let left = format!(
                "`kubectl -n {} describe pod {}` says why it has not",
                site.release.namespace, self.name
            );
            Ok(if has_started { Poll::Done(ended(state)) } else { Poll::Left(left) })
        };
        wait::until(&format!("pod {} has started", self.name), POD_TIMEOUT, poll).await
    }

    /// Waits for the end of the tool, for as long as its node is ready.
    pub(super) async fn ended(&self, site: &Site) -> anyhow::Result<Ended> {
        if let Some(end) = self.started(site).await? {
            return Ok(end);
        }
        let poll = async || {
            ensure!(site.is_node_ready(&self.node).await?, "node {} is not ready any more", self.node);
            Ok(match ended(self.state(site).await?) {
                Some(end) => Poll::Done(end),
                None => Poll::Left(self.last_line(site).await.unwrap_or_else(|| "it runs".to_owned())),
            })
        };
        wait::until(&format!("pod {} has ended", self.name), RunningTime(u64::MAX), poll).await
    }

    /// Returns the tool's latest line, which tells the progress of a wipe.
    async fn last_line(&self, site: &Site) -> Option<String> {
        let (api, params) =
            (site.release.api::<Pod>(), LogParams { tail_lines: Some(1), ..LogParams::default() });
        let log = tokio::time::timeout(PROGRESS_TIMEOUT, api.logs(&self.name, &params)).await.ok()?.ok()?;
        log.lines().next().map(str::to_owned)
    }

    /// Returns all that the tool has printed.
    pub(super) async fn output(&self, site: &Site) -> Result<String, KubeError> {
        let (api, params) = (site.release.api::<Pod>(), LogParams::default());
        site.kubernetes()
            .ask(&format!("read the log of pod {}", self.name), api.logs(&self.name, &params))
            .await
    }

    /// Deletes the pod, and waits until it is gone.
    pub(super) async fn remove(&self, site: &Site) -> anyhow::Result<()> {
        remove(site, &self.name).await
    }

    /// Returns the state of the container; an error if it will not run.
    async fn state(&self, site: &Site) -> anyhow::Result<ContainerState> {
        let Self { name, uid, node } = self;
        let pod = site.kubernetes().ask("read a pod", site.release.api::<Pod>().get_opt(name)).await?;
        let pod = pod.filter(|pod| pod.metadata.uid == *uid && pod.metadata.deletion_timestamp.is_none());
        let status =
            pod.with_context(|| format!("pod {name} was deleted, perhaps by another repair"))?.status;
        let status = status.unwrap_or_default();
        let container = status.container_statuses.into_iter().flatten().next();
        let state = container.and_then(|container| container.state).unwrap_or_default();
        if let Some(waiting) = &state.waiting
            && let Some(reason) = waiting.reason.as_deref().filter(|reason| !STARTING.contains(reason))
        {
            bail!(
                "pod {name} cannot start on {node}: {reason}: {}",
                waiting.message.as_deref().unwrap_or("")
            );
        }
        if state.terminated.is_none() && status.phase.as_deref() == Some("Failed") {
            bail!("the kubelet of {node} refuses pod {name}: {}", status.message.unwrap_or_default());
        }
        Ok(state)
    }
}

/// Ends the tool that an earlier run has left in place of a workload. On a node that is not ready, its pod is
/// only marked: that kubelet ends it when it is back.
pub(super) async fn remove_leftover(site: &Site, workload: &Workload) -> anyhow::Result<()> {
    let name = Kind::Instead.pod_name(workload);
    if site.is_node_ready(&workload.node).await? {
        return remove(site, &name).await;
    }
    delete(site, &name).await.map(drop)
}

/// Ends the tool that runs beside a workload, and relies on its locks.
pub(super) async fn remove_beside(site: &Site, workload: &Workload) -> anyhow::Result<()> {
    remove(site, &Kind::Beside.pod_name(workload)).await
}

async fn remove(site: &Site, name: &str) -> anyhow::Result<()> {
    let poll = async || {
        let is_gone = delete(site, name).await?;
        Ok(if is_gone { Poll::Done(()) } else { Poll::Left("its kubelet has not confirmed that".to_owned()) })
    };
    wait::until(&format!("pod {name} is gone"), POD_TIMEOUT, poll).await
}

/// Deletes a pod. Returns true if there was none.
async fn delete(site: &Site, name: &str) -> anyhow::Result<bool> {
    let (api, params) = (site.release.api::<Pod>(), DeleteParams::default());
    site.check_record().await?;
    match site.kubernetes().ask(&format!("delete pod {name}"), api.delete(name, &params)).await {
        Ok(_) => Ok(false),
        Err(KubeError::NotFound { .. }) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

fn ended(state: ContainerState) -> Option<Ended> {
    state.terminated.map(|end| Ended { code: end.exit_code, message: end.message.unwrap_or_default() })
}
