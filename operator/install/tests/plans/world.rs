//! Model of Kubernetes and the control plane that carries plans out, one second at a time.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::storage_cluster::ClusterPhase;
use basalt_crds::{StorageClusterSpec, StorageClusterStatus};
use basalt_install::repair::RECOVERY_ANNOTATION;
use basalt_install::{
    Action, ControlView, CordonView, Machine, Observed, Plan, Problems, ReplicatedVolume, plan,
};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::machines::Group;

/// Seconds from the start of a container until it is ready.
const START: i64 = 3;

pub(crate) struct World {
    pub(crate) observed: Observed,
    pub(crate) level: u32,
    pub(crate) group: Group,
    pub(crate) problems: Problems,
    pub(crate) replicated: Vec<ReplicatedVolume>,
    /// Volumes with vfio-user guests, by node.
    pub(crate) guests: BTreeMap<String, String>,
    /// Nodes that are released for a drain.
    pub(crate) released: BTreeSet<String>,
    /// Nodes that the control plane knows.
    pub(crate) storage: BTreeSet<String>,
    /// Cordons of the upgrade. A new one is released at once, unless its node is among `needed`.
    pub(crate) cordons: BTreeMap<String, CordonView>,
    pub(crate) needed: BTreeSet<String>,
    pub(crate) peers: BTreeMap<String, BTreeSet<String>>,
    pub(crate) lagging: BTreeSet<String>,
    /// True if the control plane does not answer, whatever its pods say.
    pub(crate) silent: bool,
    /// Names of pods, and images, that never become ready; and of nodes that reject pulls.
    pub(crate) failing: BTreeSet<String>,
    /// Restarts, retirements and rises of the level, in their order.
    pub(crate) history: Vec<String>,
    workloads: BTreeMap<String, Value>,
    /// Pods by name, with the second of their start.
    pods: BTreeMap<String, (Value, i64)>,
    /// Images with the nodes that have them.
    pulled: BTreeSet<(String, String)>,
}

pub(crate) fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn parse_all<'a, T: DeserializeOwned>(values: impl Iterator<Item = &'a Value>) -> Vec<T> {
    values.map(|value| T::deserialize(value).unwrap()).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn image(pod: &Value) -> String {
    text(&pod["spec"]["containers"][0]["image"])
}

impl World {
    /// Returns the nodes a, b and c, on which nothing runs yet.
    pub(crate) fn new() -> Self {
        let cluster = parse(json!({"metadata": {"name": "basalt"}, "spec": {
            "image": {"repository": "r", "tag": "1", "pullPolicy": "Never"},
            "sidecars": {"provisioner": "p", "attacher": "a", "resizer": "r", "snapshotter": ""},
            "memberCount": 3, "featureLevel": 20, "volumeDefaults": {"thin": true}, "daemon": {"pin": true}, "kubeletDir": "/k",
        }}));
        let observed = Observed {
            cluster,
            machines: BTreeMap::new(),
            storage_nodes: Vec::new(),
            daemon_sets: Vec::new(),
            deployments: Vec::new(),
            pods: Vec::new(),
            control: Err(String::new()),
            memory: Default::default(),
            supported_level: 21,
            now: Timestamp::UNIX_EPOCH,
        };
        let (problems, replicated, failing, history, workloads, pods, pulled) = Default::default();
        let mut world = Self {
            observed,
            level: 20,
            group: Group::default(),
            problems,
            replicated,
            guests: BTreeMap::new(),
            released: BTreeSet::new(),
            storage: ["a", "b", "c"].map(str::to_owned).into(),
            cordons: BTreeMap::new(),
            needed: BTreeSet::new(),
            peers: BTreeMap::new(),
            lagging: BTreeSet::new(),
            silent: false,
            failing,
            history,
            workloads,
            pods,
            pulled,
        };
        for node in ["a", "b", "c"] {
            world.node(node, json!({}), "True");
        }
        world
    }

    /// Returns a ready cluster of version 1 at level 20, which member 1 leads.
    pub(crate) fn installed() -> Self {
        let mut world = Self::new();
        world.settles(ClusterPhase::Ready, "all pods are ready");
        assert!(world.history.is_empty());
        world
    }

    /// Adds or replaces a node. It is a storage node unless its labels say otherwise.
    pub(crate) fn node(&mut self, name: &str, labels: Value, ready: &str) {
        self.node_with(name, labels, ready, |_| ());
    }

    /// The same, with an `edit` of the Node.
    pub(crate) fn node_with(
        &mut self,
        name: &str,
        mut labels: Value,
        ready: &str,
        edit: impl FnOnce(&mut Value),
    ) {
        labels["kubernetes.io/os"] = json!("linux");
        labels.as_object_mut().unwrap().entry("basalt.storage/storage").or_insert(json!("true"));
        let mut node = json!({"metadata": {"labels": labels}, "status": {
            "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{}", name.as_bytes()[0])}],
            "conditions": [{"type": "Ready", "status": ready}],
        }});
        edit(&mut node);
        self.observed.machines.insert(name.to_owned(), Machine::from(&parse(node)));
    }

    /// Makes a pod fail with this exit status.
    pub(crate) fn crash(&mut self, pod: &str, status: i32) {
        self.failing.insert(pod.to_owned());
        self.group.crashing.insert(pod.to_owned());
        self.group.exits.insert(pod.to_owned(), status);
    }

    /// Returns the pod spec of a DaemonSet or Deployment.
    pub(crate) fn template(&self, name: &str) -> &Value {
        &self.workloads[name]["spec"]["template"]["spec"]
    }

    /// Takes an annotation off a workload's pods, as a release that did not know it left them.
    pub(crate) fn remove_annotation(&mut self, workload: &str, key: &str) {
        let template = &mut self.workloads.get_mut(workload).unwrap()["spec"]["template"];
        template["metadata"]["annotations"].as_object_mut().unwrap().remove(key).unwrap();
    }

    pub(crate) fn spec(&mut self) -> &mut StorageClusterSpec {
        &mut self.observed.cluster.spec
    }

    pub(crate) fn status(&self) -> &StorageClusterStatus {
        self.observed.cluster.status.as_ref().unwrap()
    }

    /// Lets time pass until the cluster is ready, or for 150 seconds. Asserts phase and message.
    #[track_caller]
    pub(crate) fn settles(&mut self, phase: ClusterPhase, words: &str) {
        for _ in 0..150 {
            if self.tick(usize::MAX).status.phase == Some(ClusterPhase::Ready) {
                break;
            }
        }
        let status = self.status();
        assert!(
            status.phase == Some(phase) && status.conditions[0].message.contains(words),
            "{status:#?} after {:?}",
            self.history
        );
    }

    /// Makes one pass, of an operator that dies after `actions_max` actions.
    pub(crate) fn tick(&mut self, actions_max: usize) -> Plan {
        self.observed.now += SignedDuration::from_secs(1);
        self.run_controllers();
        self.observe();
        let plan = plan(&self.observed);
        self.observed.cluster.status = Some(plan.status.clone());
        self.observed.memory.timers = plan.timers.clone();
        plan.actions.iter().take(actions_max).for_each(|action| self.act(action.clone()));
        plan
    }

    /// Returns the members and daemons that are not ready.
    pub(crate) fn down(&self) -> Vec<&'static str> {
        let all = [
            "basalt-control-1",
            "basalt-control-2",
            "basalt-control-3",
            "basaltd-a",
            "basaltd-b",
            "basaltd-c",
        ];
        all.into_iter().filter(|name| !self.is_ready(name)).collect()
    }

    /// Returns the pods that have another image tag.
    pub(crate) fn other_than(&self, tag: &str) -> Vec<&str> {
        self.pods
            .iter()
            .filter(|(_, (pod, _))| !image(pod).ends_with(tag))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    pub(crate) fn is_ready(&self, name: &str) -> bool {
        self.pods.get(name).is_some_and(|(pod, started)| {
            self.observed.now.as_second() >= started + START
                && !self.failing.contains(name)
                && !self.failing.contains(&image(pod))
        })
    }

    fn run_controllers(&mut self) {
        for (name, workload) in &self.workloads {
            let template = &workload["spec"]["template"];
            let affinity = &template["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
            let places = match affinity.pointer("/nodeSelectorTerms/0/matchFields/0/values/0") {
                Some(node) => vec![(name.clone(), text(node))],
                None if workload["kind"] == "Deployment" => vec![(name.clone(), "a".to_owned())],
                None => self
                    .observed
                    .machines
                    .keys()
                    .map(|node| (format!("{name}-{node}"), node.clone()))
                    .collect(),
            };
            for (name, node) in places {
                self.pods.entry(name.clone()).or_insert_with(|| {
                    let mut pod = template.clone();
                    (pod["metadata"]["name"], pod["spec"]["nodeName"]) = (json!(name), json!(node));
                    (pod, self.observed.now.as_second())
                });
            }
        }
    }

    fn observe(&mut self) {
        for name in self.pods.keys().cloned().collect::<Vec<_>>() {
            let ready = self.is_ready(&name);
            let (pod, started) = self.pods.get_mut(&name).unwrap();
            let (age, is_pull) = (self.observed.now.as_second() - *started, name.starts_with("basalt-pull"));
            // The kubelet's report is late: at first a patched pod still looks ready.
            if age < 2 {
                continue;
            }
            if is_pull
                && (pod["status"]["phase"] == "Failed"
                    || self.failing.contains(&text(&pod["spec"]["nodeName"])))
            {
                pod["metadata"]["creationTimestamp"] =
                    json!(Timestamp::from_second(*started).unwrap().to_string());
                pod["status"] = json!({"phase": "Failed", "reason": "OutOfpods"});
                continue;
            }
            let exists = !image(pod).ends_with("missing");
            self.pulled.extend(exists.then(|| (image(pod), text(&pod["spec"]["nodeName"]))));
            // A container that crashes has always just started.
            let is_crashing = self.group.crashing.contains(&name);
            let since =
                if is_crashing { self.observed.now } else { Timestamp::from_second(*started).unwrap() };
            pod["status"] = json!({"phase": if is_pull && exists { "Succeeded" } else { "Running" }, "containerStatuses": [{
                "name": pod["spec"]["containers"][0]["name"], "containerID": started.to_string(), "ready": ready,
                "lastState": {"terminated": self.group.exits.get(&name).map(|code| json!({"exitCode": code}))},
                "state": if exists { json!({"running": {"startedAt": since.to_string()}}) } else { json!({"waiting": {"reason": "ErrImagePull"}}) },
            }]});
        }
        let of_kind = |kind: &'static str| self.workloads.values().filter(move |it| it["kind"] == kind);
        self.observed.daemon_sets = parse_all(of_kind("DaemonSet"));
        self.observed.deployments = parse_all(of_kind("Deployment"));
        self.observed.pods = parse_all(self.pods.values().map(|(pod, _)| pod));
        let ready =
            (1..=self.group.highest).filter(|id| self.is_ready(&format!("basalt-control-{id}"))).collect();
        let (members, has_majority) = self.group.step(&ready);
        let control = ControlView {
            id: "c1".to_owned(),
            level: self.level,
            supported_level: 21,
            leader: Some(if members.get(&1) == Some(&true) { 1 } else { 2 }),
            members,
            nodes: self.storage.clone(),
            cordons: self.cordons.clone(),
            peers: self.peers.clone(),
            lagging: self.lagging.clone(),
            machines: self.group.view(),
            problems: self.problems.clone(),
            replicated: self.replicated.clone(),
            guests: self.guests.clone(),
            released: self.released.iter().chain(self.cordons.keys()).cloned().collect(),
        };
        self.observed.control =
            (has_majority && !self.silent).then_some(control).ok_or("no leader".to_owned());
    }

    fn act(&mut self, action: Action) {
        let now = self.observed.now.as_second();
        match action {
            Action::Apply(pod) if pod["kind"] == "Pod" => {
                drop(self.pods.insert(text(&pod["metadata"]["name"]), (pod, now)))
            }
            Action::Apply(workload) => {
                let name = text(&workload["metadata"]["name"]);
                if workload["kind"] == "Deployment" && self.pods.remove(&name).is_some() {
                    self.history.push(name.clone());
                }
                self.workloads.insert(name, workload);
            }
            Action::PatchPod { name, patch } => {
                let (pod, started) = self.pods.get_mut(&name).unwrap();
                assert!(
                    self.pulled.contains(&(image(&patch), text(&pod["spec"]["nodeName"]))),
                    "{name} stops before its image is there"
                );
                pod["spec"]["containers"][0]["image"] = json!(image(&patch));
                pod["metadata"]["annotations"]
                    .as_object_mut()
                    .unwrap()
                    .extend(patch["metadata"]["annotations"].as_object().unwrap().clone());
                *started = now;
                self.history.push(name);
            }
            Action::DeletePod(name) => {
                self.pods.remove(&name);
                self.history.extend(Some(name).filter(|name| !name.starts_with("basalt-pull")));
            }
            Action::Retire(name) => {
                self.workloads.remove(&name);
                self.pods.remove(&name);
                self.history.push(format!("retire {name}"));
            }
            Action::RecordMembers { node, members } => {
                let node = self.observed.storage_nodes.iter_mut().find(|it| it.name_any() == node).unwrap();
                node.annotations_mut().insert(basalt_install::MEMBERS_ANNOTATION.to_owned(), members);
            }
            Action::RecordRecovery { node, recovery } => {
                let node = self.observed.storage_nodes.iter_mut().find(|it| it.name_any() == node).unwrap();
                node.annotations_mut().insert(RECOVERY_ANNOTATION.to_owned(), recovery);
            }
            Action::RecordZone { node, zone } => {
                let node = self.observed.storage_nodes.iter_mut().find(|it| it.name_any() == node).unwrap();
                node.labels_mut().insert(basalt_crds::ZONE_LABEL.to_owned(), zone);
            }
            Action::Node(action) => self.act_on_node(action),
            Action::MoveTarget(name) => {
                let volume = self.replicated.iter_mut().find(|volume| volume.name == name).unwrap();
                volume.target = volume.in_sync.iter().find(|node| **node != volume.target).unwrap().clone();
                self.history.push(format!("{name} to {}", volume.target));
            }
            Action::Cordon(node) => {
                let obstacle = self.needed.contains(&node).then(|| "it is needed".to_owned());
                self.cordons.insert(node, CordonView { obstacle, is_returning: false });
            }
            Action::Uncordon(node) => drop(self.cordons.remove(&node)),
            Action::AddMember { .. } => unreachable!("no recovery is played here"),
            Action::RaiseLevel(level) => {
                self.level = level;
                self.history.push(format!("level {level}"));
            }
        }
    }
}
