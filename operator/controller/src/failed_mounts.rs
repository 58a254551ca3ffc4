//! The loop that restarts the pods of failed mounts, by the plan of [`basalt_plan::failed_mounts`].
//!
//! The loop finds the reports in the cache of volumes, and asks the apiserver only while there is one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::Volume;
use basalt_crds::mounts::Report;
use basalt_plan::dead_nodes::claims;
use basalt_plan::failed_mounts::{Restart, is_sound, plan};
use basalt_plan::{Event, EventKind};
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt};
use kube_runtime::reflector::Store as Cache;
use tokio::sync::watch;

use crate::events::Recorder;
use crate::leadership::Leadership;
use crate::pods::{Pods, StepError};

/// Pause between two passes.
const PAUSE: Duration = Duration::from_secs(10);
/// Number of restarts after which a pass takes no further report. The others wait for the next pass.
const RESTARTS_MAX: usize = 5;
/// Longest pass. The next one begins with fresh observations.
const PASS_TIME_MAX: Duration = Duration::from_secs(60);

/// Restarter of the pods of failed mounts.
pub struct FailedMounts {
    pods: Pods,
    recorder: Recorder,
}

impl FailedMounts {
    /// Returns a restarter whose events name `instance`.
    #[must_use]
    pub fn new(kube: Client, instance: String, leadership: Leadership) -> Self {
        Self { recorder: Recorder::new(kube.clone(), instance), pods: Pods { kube, leadership } }
    }

    /// Runs until the future is dropped. It rests while `reached` is false: volumes keep their last status in
    /// an outage of the control plane, and no new pod could log in.
    pub async fn run(&self, volumes: &Cache<Volume>, reached: &watch::Receiver<bool>) {
        loop {
            tokio::time::sleep(PAUSE).await;
            let is_reached = *reached.borrow();
            let pass = async { self.pass(&volumes.state(), Timestamp::now()).await };
            if is_reached && tokio::time::timeout(PASS_TIME_MAX, pass).await.is_err() {
                tracing::warn!("the search for pods of failed mounts took too long; will try again");
            }
        }
    }

    /// Deletes the pods that are due, and returns their number. A failure is only logged, so that it holds no
    /// other volume back.
    pub async fn pass(&self, volumes: &[Arc<Volume>], now: Timestamp) -> usize {
        let mut restarts = 0;
        for volume in volumes {
            let nodes: Vec<_> = Report::all(volume).map(|(node, _)| node).collect();
            for node in nodes.into_iter().filter(|node| is_sound(volume, node)) {
                if restarts >= RESTARTS_MAX {
                    return restarts;
                }
                let name = volume.name_any();
                if let Err(error) = self.answer(&name, node, now, &mut restarts).await {
                    tracing::warn!(volume = name, node, %error, "cannot restart the pods of a failed mount");
                }
            }
        }
        restarts
    }

    /// Restarts the pods in one node's report, and counts them in `restarts`.
    async fn answer(
        &self,
        name: &str,
        node: &str,
        now: Timestamp,
        restarts: &mut usize,
    ) -> Result<(), StepError> {
        // The cache may be behind, and a pod keeps its UID over a reboot of its node.
        let volume = Api::<Volume>::all(self.pods.kube.clone()).get_opt(name).await?;
        let Some(report) = volume.and_then(|volume| Report::of(&volume, node)) else { return Ok(()) };
        let mut pods = self.pods.on(node).await?;
        pods.retain(|pod| pod.uid().is_some_and(|uid| report.pods.contains(&uid)));
        let mut volumes = BTreeMap::new();
        for claim in pods.iter().flat_map(claims).collect::<BTreeSet<_>>() {
            volumes.extend(self.pods.resolve(&claim).await?.map(|(_, volume)| (claim, volume)));
        }
        for restart in plan(name, node, &pods, &volumes, now) {
            let Restart { pod, claim: (namespace, claim), grace_seconds } = restart;
            self.pods.delete(Api::namespaced(self.pods.kube.clone(), &namespace), pod, grace_seconds).await?;
            *restarts += 1;
            let cause = report.cause.as_str();
            let note =
                format!("deleted pod {}, so that the next one gets a new mount: {cause}", pod.name_any());
            tracing::info!(volume = name, node, namespace, "{note}");
            let event = Event { kind: EventKind::Warning, reason: "PodRestarted".to_owned(), note };
            if let Err(error) = self.recorder.publish_on_claim(&namespace, &claim, &event).await {
                tracing::warn!(volume = name, reason = event.reason, %error, "event lost");
                crate::meters::event_lost();
            }
        }
        Ok(())
    }
}
