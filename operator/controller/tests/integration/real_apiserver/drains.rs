//! Guards against `kubectl drain`, with the chart's permissions and policies. The test plays the kubelet and
//! the disruption controller.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};

use basalt_client::ClientError;
use basalt_controller::install::capacity;
use basalt_controller::install::drains::{Cordons, Drains};
use basalt_model::{Body, Cordon, Mutation, NodeName, Presence};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::Selector;
use serde_json::json;

use super::chart::{CHART, helm, render, storage_cluster, until_printed};
use super::*;

const OPERATOR: &str = "system:serviceaccount:basalt:basalt-operator";
const GUARD: &str = "basalt-guard-n-1";
const OWN_POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: own, namespace: basalt, \
    labels: {app.kubernetes.io/name: basalt, app.kubernetes.io/component: operator}, \
    ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: r, uid: u, controller: true}]}, \
    spec: {nodeName: n-1, terminationGracePeriodSeconds: 0, containers: [{name: c, image: i}]}}";

/// The model as a control plane; `None` for one that does not answer.
struct Leader(Option<Arc<Control>>);

impl Cordons for Leader {
    async fn list(&self) -> Result<BTreeMap<NodeName, Cordon>, ClientError> {
        let control = self.0.as_ref().ok_or(ClientError::NoEndpoints)?;
        if let Some(review) = control.state().review_cordons(Presence::default()) {
            control.apply(Body::ReviewCordons(review));
        }
        Ok(control.state().cordons().clone())
    }

    async fn set(&self, mutation: Mutation) -> Result<(), ClientError> {
        let Mutation::SetCordon { node, cordon } = mutation else { panic!("{mutation:?}") };
        self.0.as_ref().unwrap().apply(Body::SetCordon { node, cordon });
        Ok(())
    }
}

struct Scene {
    fixture: Fixture,
    client: Client,
    control: Arc<Control>,
    drains: Drains,
}

impl Scene {
    fn run(&self, command: &str) -> String {
        kubectl(
            &self.fixture,
            &[&["--namespace=basalt"], &command.split(' ').collect::<Vec<_>>()[..]].concat(),
        )
    }

    fn set_status(&self, object: &str, status: &serde_json::Value) {
        self.run(&format!(
            "patch {object} --subresource=status --type=merge --patch={}",
            json!({"status": status})
        ));
    }

    fn set_spec(&self, spec: &serde_json::Value) {
        self.run(&format!("patch bsc/basalt --type=merge --patch={}", json!({"spec": spec})));
    }

    /// Makes passes until a request is answered. Returns the pods and budgets.
    async fn pass(&mut self, answers: bool) -> String {
        let nodes = Api::<Node>::all(self.client.clone()).list(&Default::default()).await.unwrap();
        let nodes: Vec<_> = nodes.into_iter().map(Arc::new).collect();
        for _ in 0..2 {
            self.drains.pass(&nodes, &Leader(answers.then(|| Arc::clone(&self.control)))).await.unwrap();
        }
        self.run("get pods,pdb -o=jsonpath={.items[*].metadata.name}")
    }

    fn phase(&self) -> String {
        self.control.state().cordons().values().map(|cordon| format!("{:?}", cordon.phase)).collect()
    }

    /// Waits until a budget refuses the eviction of a pod, with these words.
    fn refuses(&self, pod: &str, words: &str) {
        self.answers_eviction(pod, "", |said| said.contains("disruption budget") && said.contains(words));
    }

    fn answers_eviction(&self, pod: &str, query: &str, is_awaited: impl Fn(&str) -> bool) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        std::fs::write(&file, eviction.to_string()).unwrap();
        let command = format!(
            "create --raw=/api/v1/namespaces/basalt/pods/{pod}/eviction{query} -f={}",
            file.path().display()
        );
        until_printed(&self.fixture, &command, is_awaited);
    }

    fn marks(&self, node: &str) -> String {
        self.run(&format!("get node/{node} -o=jsonpath={{.metadata.annotations}}"))
    }
}

#[tokio::test]
async fn a_drain_waits_with_a_reason_until_the_node_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    helm(Some(&fixture), &["install", "basalt", CHART, "--create-namespace"]).unwrap();
    until_printed(&fixture, "get bsc,bsn,bv", |said| said.contains("No resources"));
    let cluster = json!(storage_cluster(&render(&["--set=drainPolicy=Strict"])));
    let nodes = "{apiVersion: v1, kind: Node, metadata: {name: n-1, annotations: {karpenter.sh/do-not-disrupt: 'false'}}}\n---\n\
        {apiVersion: v1, kind: Node, metadata: {name: worker}}";
    let volume = VOLUME.replace("size:", "replicas: 1, size:");
    apply(&fixture, &["", &cluster.to_string(), NODE, &volume, OWN_POD, nodes].join("\n---\n"));
    let client = client_as(&fixture.kubeconfig(), Some(OPERATOR)).await;
    let control = Arc::new(Control::new(Arc::new(Faults::new(None)), None));
    work(&client, &context(&client, &control)).await;
    let drains = Drains::new(client.clone(), "basalt", "own");
    let mut scene = Scene { fixture, client, control, drains };

    a_guard_holds_before_any_decision(&mut scene).await;
    the_operator_only_marks_nodes(&scene).await;
    kubectl_drain_is_told_why_and_then_ends(&mut scene).await;
    the_release_ends_when_the_guard_runs_again(&mut scene).await;
    a_release_waits_for_the_restart_of_an_upgrade(&mut scene).await;
    the_cordons_of_an_upgrade_last_as_long_as_its_batch(&mut scene).await;
    a_member_counts_as_long_as_it_has_a_pod(&mut scene).await;
    an_autoscaler_waits_for_the_data_to_move(&mut scene).await;
    an_offered_node_is_held_without_a_budget(&mut scene).await;
    a_budget_replaces_the_hold_of_a_deleted_cluster(&mut scene, &cluster.to_string()).await;
    guards_follow_the_spec(&mut scene).await;
    a_future_node_has_capacity(&scene).await;
}

async fn the_operator_only_marks_nodes(scene: &Scene) {
    let marks = scene.marks("n-1");
    assert!(
        marks.contains(r#"scale-down-disabled":"true""#) && marks.contains(r#"disrupt":"false""#),
        "{marks}"
    );
    assert_eq!(scene.marks("worker"), "");
    let (api, params) = (Api::<Node>::all(scene.client.clone()), PatchParams::default().dry_run());
    for patch in [json!({"spec": {"unschedulable": true}}), json!({"metadata": {"labels": {"a": "b"}}})] {
        until_async("another patch is refused", Duration::from_secs(60), tokio::time::sleep, async || {
            let said = format!("{:?}", api.patch("worker", &params, &Patch::Merge(&patch)).await);
            if said.contains("may change only") { Ok(()) } else { Err(said) }
        })
        .await
        .unwrap();
    }
}

async fn a_guard_holds_before_any_decision(scene: &mut Scene) {
    scene.set_status("bsc/basalt", &json!({"featureLevel": 20}));
    assert_eq!(scene.pass(true).await, format!("{GUARD} own {GUARD}"));
    for pod in [GUARD, "own"] {
        scene.set_status(&format!("pod/{pod}"), &json!({"phase": "Running"}));
    }
    assert_eq!(scene.pass(true).await, format!("{GUARD} own {GUARD} basalt-operator"));
    for budget in [GUARD, "basalt-operator"] {
        scene.set_status(&format!("pdb/{budget}"), &json!({"observedGeneration": 1, "desiredHealthy": 1}));
    }
    scene.run("cordon n-1");
    scene.refuses(GUARD, "check that the node is cordoned and that basalt-operator runs");
    scene.refuses("own", "");
    scene.pass(false).await;
    scene.refuses(GUARD, "control plane must answer");
}

async fn kubectl_drain_is_told_why_and_then_ends(scene: &mut Scene) {
    const WHY: &str = "it has the only copy of volume data: add a replica";
    scene.pass(true).await;
    scene.refuses(GUARD, WHY);
    assert!(scene.run("events --all-namespaces --for=node/n-1").contains(WHY));
    let mut command = scene.fixture.kubectl();
    let mut drain = command.args(["drain", "n-1", "--timeout=100s"]).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(drain.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(said.any(|line| line.starts_with("Warning") && line.contains(WHY)));
    scene.set_spec(&json!({"drainPolicy": "Standard"}));
    scene.pass(true).await;
    scene.refuses(GUARD, "an autoscaler may delete it");
    scene.run("annotate --overwrite node n-1 karpenter.sh/do-not-disrupt=true");
    scene.pass(true).await;
    assert!(said.any(|line| line.contains("it may stop, but it has the only copy of volume data")));
    assert!(drain.wait().unwrap().success());
    assert_eq!((scene.pass(true).await, scene.phase()), (String::new(), "Released".into()));
}

async fn the_release_ends_when_the_guard_runs_again(scene: &mut Scene) {
    scene.run("uncordon n-1");
    assert_eq!((scene.pass(true).await, scene.phase()), (format!("{GUARD} {GUARD}"), "Released".into()));
    scene.set_status(&format!("pod/{GUARD}"), &json!({"phase": "Running"}));
    scene.pass(true).await;
    assert_eq!(scene.phase(), "");
    assert!(!scene.run("get bsc/basalt -o=jsonpath={.metadata.annotations}").contains("drain.basalt"));
}

async fn a_release_waits_for_the_restart_of_an_upgrade(scene: &mut Scene) {
    let restarted = |scene: &Scene, step: &str, seconds_ago: i64| {
        let since = (Timestamp::now() - SignedDuration::from_secs(seconds_ago)).to_string();
        scene.set_status("bsc/basalt", &json!({"upgrade": {"target": "t", "step": step, "since": since}}));
    };
    scene.run("cordon n-1");
    restarted(scene, "daemon/n-2", 0);
    assert_eq!((scene.pass(true).await, scene.phase()), (format!("{GUARD} {GUARD}"), "Released".into()));
    assert!(scene.run("get bsc/basalt -o=jsonpath={.metadata.annotations}").contains("restarts daemon/n-2"));
    for (step, seconds_ago) in [("daemon/n-2", 61), ("csi-node/n-2", 0)] {
        restarted(scene, step, seconds_ago);
        assert_eq!(scene.pass(true).await, GUARD, "{step}");
    }
    scene.set_status("bsc/basalt", &json!({"upgrade": null}));
    scene.run("uncordon n-1");
    scene.pass(true).await;
}

async fn the_cordons_of_an_upgrade_last_as_long_as_its_batch(scene: &mut Scene) {
    let (before, since) = (scene.pass(true).await, Timestamp::now().to_string());
    let upgrade = json!({"target": "t", "batch": ["n-1", "n-2"], "since": since});
    scene.set_status("bsc/basalt", &json!({"upgrade": upgrade}));
    // Only n-1 has a guard.
    for node in ["n-1", "n-2"] {
        let cordon = Some(basalt_model::CordonRequest::default());
        scene.control.apply(Body::SetCordon { node: node.parse().unwrap(), cordon });
    }
    assert_eq!((scene.pass(true).await, scene.phase()), (before, "ReleasedReleased".into()));
    scene.set_status("bsc/basalt", &json!({"upgrade": null}));
    scene.pass(true).await;
    assert_eq!(scene.phase(), "");
}

async fn a_member_counts_as_long_as_it_has_a_pod(scene: &mut Scene) {
    let labels = json!({"app.kubernetes.io/name": "basalt", "app.kubernetes.io/component": "control",
        "basalt.storage/workload": "basalt-control-7"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "unlisted", "namespace": "basalt", "labels": labels},
        "spec": {"nodeName": "worker", "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "i"}]}});
    apply(&scene.fixture, &pod.to_string());
    assert!(scene.pass(true).await.contains("basalt-guard-worker"));
    scene.run("cordon worker");
    scene.pass(true).await;
    let cordons = scene.control.state().cordons().clone();
    assert_eq!(Vec::from_iter(cordons.values().flat_map(|it| &it.members).map(|id| id.get())), [7]);
    scene.run("delete pod/unlisted");
    assert_eq!(scene.pass(true).await, format!("{GUARD} {GUARD}"));
}

/// The policy is `Standard`, under which a cordon lets the node's single copy go.
async fn an_autoscaler_waits_for_the_data_to_move(scene: &mut Scene) {
    scene.set_status(&format!("pdb/{GUARD}"), &json!({"observedGeneration": 1, "desiredHealthy": 1}));
    for taint in ["karpenter.sh/disrupted", "ToBeDeletedByClusterAutoscaler"] {
        scene.run(&format!("taint node n-1 {taint}:NoSchedule"));
        assert_eq!(scene.pass(true).await, format!("{GUARD} {GUARD}"));
        scene.refuses(GUARD, "node n-1: Evict");
        scene.run(&format!("taint node n-1 {taint}-"));
        scene.pass(true).await;
        assert_eq!(scene.phase(), "");
    }
}

async fn an_offered_node_is_held_without_a_budget(scene: &mut Scene) {
    let is_safe = |scene: &Scene| scene.run(&format!("get pod/{GUARD} -o=yaml")).contains("safe-to-evict");
    let with_budget = format!("{GUARD} {GUARD}");
    scene.run("annotate --overwrite node n-1 karpenter.sh/do-not-disrupt=false");
    scene.set_spec(&json!({"drainPolicy": "Evict"}));
    assert_eq!((scene.pass(true).await, is_safe(scene)), (GUARD.into(), true));
    scene.answers_eviction(GUARD, "?dryRun=All", |said| said.contains("must move the node's data"));
    assert_eq!(scene.phase(), "", "the node stays in service");
    assert_eq!(scene.pass(false).await, with_budget);
    assert_eq!(scene.pass(true).await, GUARD);

    scene.run("taint node n-1 karpenter.sh/disrupted:NoSchedule");
    assert_eq!(scene.pass(true).await, with_budget);
    scene.set_status(&format!("pdb/{GUARD}"), &json!({"observedGeneration": 1, "desiredHealthy": 1}));
    scene.refuses(GUARD, "node n-1: Evict");
    scene.run("taint node n-1 karpenter.sh/disrupted-");
    scene.run("annotate --overwrite node n-1 karpenter.sh/do-not-disrupt=true");
    assert_eq!((scene.pass(true).await, is_safe(scene)), (with_budget, false));
    scene.run("annotate --overwrite node n-1 karpenter.sh/do-not-disrupt=false");
}

async fn a_budget_replaces_the_hold_of_a_deleted_cluster(scene: &mut Scene, manifest: &str) {
    assert_eq!(scene.pass(true).await, GUARD);
    scene.run("delete bsc/basalt");
    assert_eq!(scene.pass(true).await, format!("{GUARD} {GUARD}"));
    scene.run(&format!("delete pdb/{GUARD}"));
    apply(&scene.fixture, manifest);
    assert_eq!(scene.pass(true).await, format!("{GUARD} {GUARD}"), "the new one has no level yet");
    scene.set_status("bsc/basalt", &json!({"featureLevel": 20}));
}

/// The test plays the provisioner. No Node here has the driver's label.
async fn a_future_node_has_capacity(scene: &Scene) {
    let publish = |name: &str, owner: &str, class: &str, largest: Option<&str>| {
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": owner, "uid": "u"});
        let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity",
            "metadata": {"name": name, "namespace": "basalt", "ownerReferences": [owner]},
            "nodeTopology": {"matchLabels": {"basalt.storage/node": name}},
            "storageClassName": class, "capacity": "9Gi", "maximumVolumeSize": largest});
        apply(&scene.fixture, &object.to_string());
    };
    let copies = async || {
        capacity::pass(scene.client.clone(), "basalt").await.unwrap();
        let params = ListParams::default().labels(basalt_install::SELECTOR);
        let api = Api::<CSIStorageCapacity>::namespaced(scene.client.clone(), "basalt");
        let describe = |it: CSIStorageCapacity| {
            let selector = Selector::try_from(it.node_topology.unwrap()).unwrap();
            let nodes = kubectl(&scene.fixture, &["get", "nodes", "-o=name", &format!("-l={selector}")]);
            json!([it.storage_class_name, it.maximum_volume_size, nodes.trim()])
        };
        serde_json::Value::from_iter(api.list(&params).await.unwrap().into_iter().map(describe))
    };
    scene.run("label node n-1 kubernetes.io/os=windows");
    publish("foreign", "another-driver", "slow", None);
    for largest in [None, Some("5Gi")] {
        for node in ["a", "b"] {
            publish(node, "basalt-csi-controller", "fast", largest);
        }
        assert_eq!(copies().await, json!([["fast", largest, "node/worker"]]));
    }
    scene.set_spec(&json!({"pods": {"csiNode": {"nodeSelector": {"uses": "basalt"}}}}));
    assert_eq!(copies().await, json!([["fast", "5Gi", ""]]));
    scene.run("delete csistoragecapacity a b");
    assert_eq!(copies().await, json!([]));
}

async fn guards_follow_the_spec(scene: &mut Scene) {
    let guard =
        |scene: &Scene| scene.run(&format!("get pod/{GUARD} -o=jsonpath={{.metadata.uid}}{{..image}}"));
    let before = guard(scene);
    scene.set_spec(&json!({"image": {"tag": "next"}, "drainPolicy": "Strict"}));
    scene.run("taint node n-1 karpenter.sh/disrupted:NoSchedule");
    scene.pass(true).await;
    assert_eq!((guard(scene), scene.phase()), (before.clone(), "Waiting".into()));
    scene.set_status("bsc/basalt", &json!({"version": "next"}));
    scene.pass(true).await;
    assert_eq!(guard(scene), before.replace(concat!(":", env!("CARGO_PKG_VERSION")), ":next"));

    scene.set_spec(&json!({"drainPolicy": "Unguarded"}));
    assert_eq!((scene.pass(true).await, scene.phase()), (String::new(), String::new()));
    scene.run(r#"patch bsn/n-1 --type=merge --patch={"metadata":{"finalizers":null}}"#);
    scene.run("delete bsn/n-1");
    scene.pass(true).await;
    assert_eq!(scene.marks("n-1"), r#"{"karpenter.sh/do-not-disrupt":"false"}"#);
}
