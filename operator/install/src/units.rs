//! Pods as an upgrade sees them, and the way in which one is restarted.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use serde_json::json;

use crate::upgrade::{Health, Pull, Unit};
use crate::workloads::{self, Component, IMAGE, REVISION, WORKLOAD, Workload};
use crate::{Action, Holder, Machine, Observed, members};

/// Annotation of a pod whose image was changed in place: the id of the previous container, whose readiness
/// does not count.
const REPLACED: &str = "basalt.storage/replaced-container";

/// State of a workload's object in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    Absent,
    Outdated,
    /// Current, and not seen by its controller yet: a pod that is deleted now may come back outdated.
    Written,
    Current,
}

impl Stored {
    pub(crate) fn of(workload: &Workload, observed: &Observed) -> Self {
        let sets = observed.daemon_sets.iter().filter_map(|set| {
            Some((
                &set.metadata,
                &set.spec.as_ref()?.template,
                set.status.as_ref().and_then(|status| status.observed_generation),
            ))
        });
        let deployments = observed.deployments.iter().filter_map(|it| {
            Some((
                &it.metadata,
                &it.spec.as_ref()?.template,
                it.status.as_ref().and_then(|status| status.observed_generation),
            ))
        });
        match sets.chain(deployments).find(|(object, ..)| object.name.as_ref() == Some(&workload.name)) {
            None => Self::Absent,
            Some((_, template, _))
                if !template.metadata.as_ref().is_some_and(|pod| is_current(pod, workload)) =>
            {
                Self::Outdated
            }
            Some((object, _, seen)) if seen < object.generation => Self::Written,
            Some(_) => Self::Current,
        }
    }
}

/// Slot for one pod of a workload, with the pod if it exists.
pub(crate) struct Slot<'a> {
    observed: &'a Observed,
    workload: &'a Workload,
    stored: Stored,
    node: Option<&'a str>,
    pod: Option<&'a Pod>,
}

/// Returns the slots of a workload. The CSI controller is one slot on no node: its Deployment starts a new
/// pod before it stops the old one.
pub(crate) fn slots<'a>(workload: &'a Workload, observed: &'a Observed) -> Vec<Slot<'a>> {
    let stored = Stored::of(workload, observed);
    let is_own = |pod: &&Pod| {
        pod.labels().get(WORKLOAD) == Some(&workload.name) && pod.metadata.deletion_timestamp.is_none()
    };
    let pods: Vec<&Pod> = observed.pods.iter().filter(is_own).collect();
    let slot = |node, pod| Slot { observed, workload, stored, node, pod };
    if let Some(holder) = &workload.holder {
        return vec![slot(Some(holder.node()), pods.first().copied())];
    }
    if workload.component == Component::CsiController {
        let newest =
            pods.into_iter().filter(|pod| stored == Stored::Outdated || is_current(&pod.metadata, workload));
        return vec![slot(None, newest.max_by_key(|pod| is_ready(pod)))];
    }
    let on = |node: &String| {
        pods.iter()
            .copied()
            .find(|pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(node))
    };
    // Nodes that are down are left out: in a large cluster there always is one. Their pods are upgraded when
    // they are back.
    let settings = workload.component.settings(&observed.cluster.spec);
    let machines = observed.machines.iter().filter(|(_, machine)| machine.ready && machine.runs(settings));
    machines.map(|(node, _)| slot(Some(node.as_str()), on(node))).collect()
}

impl Slot<'_> {
    /// Returns the unit, and its problem in words if it has one.
    pub(crate) fn unit(&self) -> (Unit, Option<String>) {
        let component = self.workload.component;
        let subject = match (&self.workload.holder, self.node) {
            (Some(Holder::Member(member)), _) => members::subject(member.id),
            (_, Some(node)) => format!("{}/{node}", component.label()),
            (_, None) => component.label().to_owned(),
        };
        let health = self.health();
        let problem = match (health, self.pod) {
            (Health::Ready, _) => None,
            (Health::Unreachable, _) => Some("its node is not ready".to_owned()),
            (_, None) => Some(format!("{} has no pod", self.workload.name)),
            (_, Some(pod)) => Some(format!(
                "pod {} is {}",
                pod.name_any(),
                waiting(pod).map_or("not ready".to_owned(), |why| format!("in {why}"))
            )),
        };
        let storage_node = self.node.filter(|_| component == Component::Daemon).map(str::to_owned);
        let goes_by_zone = matches!(component, Component::Daemon | Component::CsiNode);
        let machine = self.node.filter(|_| goes_by_zone).and_then(|node| self.observed.machines.get(node));
        (
            Unit {
                subject,
                component,
                storage_node,
                zone: machine.and_then(Machine::zone).cloned(),
                is_drained: machine.is_some_and(Machine::is_drained),
                health,
                is_stranded: health != Health::Unreachable && self.is_stranded(),
                outdated: self.is_outdated().then(|| self.pull()),
            },
            problem,
        )
    }

    /// Returns the image and the node, if the image must get there before the restart.
    pub(crate) fn needs_image(&self) -> Option<(&str, &str)> {
        let has_image = self.pod.is_some_and(|pod| has(&pod.metadata, IMAGE, &self.workload.image));
        let node =
            self.node.filter(|_| self.is_outdated() && !has_image && self.health() != Health::Unreachable)?;
        Some((&self.workload.image, node))
    }

    /// Returns the next actions that bring the pod up to date.
    ///
    /// A new image alone is written into the running pod. The kubelet then restarts only the container
    /// (Kubernetes 1.34, `computePodActions` in `pkg/kubelet/kuberuntime/kuberuntime_manager.go`): hosts wait
    /// for no scheduler and no sandbox.
    pub(crate) fn restart(&self) -> Vec<Action> {
        let Workload { image, revision, component, manifest, .. } = self.workload;
        let mut actions = Vec::new();
        if self.stored == Stored::Outdated {
            actions.push(Action::Apply(manifest.clone()));
        }
        let Some(pod) =
            self.pod.filter(|pod| self.node.is_some() && !is_current(&pod.metadata, self.workload))
        else {
            return actions;
        };
        // The node service treats SIGTERM as a shutdown of its machine, unless its pod is being deleted.
        if *component != Component::CsiNode
            && self.health() == Health::Ready
            && has(&pod.metadata, REVISION, revision)
        {
            let container = self.container().and_then(|container| container.container_id.as_ref());
            let patch = json!({
                "metadata": {"uid": pod.uid(), "annotations": {IMAGE: image, REPLACED: container}},
                "spec": {"containers": [{"name": component.program(), "image": image}]},
            });
            actions.push(Action::PatchPod { name: pod.name_any(), patch });
        } else if self.stored == Stored::Current {
            actions.push(Action::DeletePod(pod.name_any()));
        }
        actions
    }

    /// Returns true if the pod needs a restart. The initiator never does: its restart fails the devices that
    /// it serves, so only an administrator deletes its pod.
    fn is_outdated(&self) -> bool {
        let pod_is_old = self.pod.is_some_and(|pod| !is_current(&pod.metadata, self.workload));
        self.workload.component != Component::Initiator && (self.stored == Stored::Outdated || pod_is_old)
    }

    /// Returns true for the pod of a member whose node has another address, unless the group still hears it.
    /// The kubelet's verdict does not count: it may be from before the change.
    fn is_stranded(&self) -> bool {
        let (Some(Holder::Member(member)), Some(pod)) = (&self.workload.holder, self.pod) else {
            return false;
        };
        let flag = workloads::peer_flag(member);
        let mut args =
            pod.spec.iter().flat_map(|spec| &spec.containers).flat_map(|it| it.args.iter().flatten());
        let is_heard = self
            .observed
            .control
            .as_ref()
            .is_ok_and(|control| control.members.get(&member.id) == Some(&true));
        !is_heard && !args.any(|arg| *arg == flag)
    }

    fn container(&self) -> Option<&ContainerStatus> {
        containers(self.pod?).find(|container| container.name == self.workload.component.program())
    }

    fn health(&self) -> Health {
        if self
            .node
            .is_some_and(|node| !self.observed.machines.get(node).is_some_and(|machine| machine.ready))
        {
            return Health::Unreachable;
        }
        let running =
            self.container().filter(|it| it.state.as_ref().is_some_and(|state| state.running.is_some()));
        let Some((pod, container)) = self.pod.zip(running) else { return Health::Stopped };
        let is_replaced = container.container_id.as_ref().is_some_and(|id| has(&pod.metadata, REPLACED, id));
        // A daemon without a StorageNode is refused by the control plane and serves nothing, so it counts as
        // ready.
        let is_spare = matches!((&self.workload.holder, &self.observed.control),
            (Some(Holder::Daemon(node)), Ok(control)) if !control.nodes.contains(node));
        if !is_replaced && (is_ready(pod) || is_spare) { Health::Ready } else { Health::Unready }
    }

    fn pull(&self) -> Pull {
        let Some((image, node)) = self.needs_image() else { return Pull::Done };
        let name = workloads::pull_name(image, node);
        let Some(pod) = self.observed.pods.iter().find(|pod| pod.metadata.name.as_ref() == Some(&name))
        else {
            return Pull::Pending;
        };
        match rejection(pod) {
            // Nodes at their pod limit are common, and no I/O waits while the node service's new pod pulls
            // its image.
            Some(_) if self.workload.component == Component::CsiNode => return Pull::Done,
            Some(why) => {
                return Pull::Failed(format!(
                    "{image} cannot be pulled on {node}: its kubelet rejects the pod ({why})"
                ));
            }
            None => (),
        }
        match (pod.status.as_ref().and_then(|status| status.phase.as_deref()), waiting(pod)) {
            (Some("Succeeded"), _) => Pull::Done,
            (Some("Failed"), _) => Pull::Failed(format!(
                "{image} does not run on {node}; look at pod {name}, and delete it to try again"
            )),
            (_, None | Some("ContainerCreating")) => Pull::Pending,
            (_, Some(why)) => Pull::Failed(format!("{image} cannot be pulled on {node}: {why}")),
        }
    }
}

/// Returns the reason why the kubelet rejected or evicted a pod, such as `OutOfpods`.
pub(crate) fn rejection(pod: &Pod) -> Option<&str> {
    pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Failed"))?.reason.as_deref()
}

fn has(object: &ObjectMeta, annotation: &str, value: &str) -> bool {
    object.annotations.as_ref().and_then(|all| all.get(annotation)).is_some_and(|found| found == value)
}

fn is_current(pod: &ObjectMeta, workload: &Workload) -> bool {
    has(pod, REVISION, &workload.revision) && has(pod, IMAGE, &workload.image)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    containers(pod).next().is_some() && containers(pod).all(|container| container.ready)
}

/// Returns the kubelet's reason why a container does not run.
pub(crate) fn waiting(pod: &Pod) -> Option<&str> {
    containers(pod).find_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_deref())
}
