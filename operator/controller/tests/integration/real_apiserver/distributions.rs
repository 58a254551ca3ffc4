//! Each row of docs/guide/distributions.md, before one apiserver that has the admission rules of GKE and
//! Talos at once.

use std::fs;
use std::path::Path;

use basalt_install::{Action, Machine, Observed, plan};
use basalt_kube::Fixture;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::chart::{CHART, find, helm, permissions, render, storage_cluster, until_printed};
use super::kubectl;

const PAGE: &str = include_str!("../../../../../docs/guide/distributions.md");
const LABEL: &str = "pod-security.kubernetes.io/enforce=privileged";

/// Returns the name and the values of each distribution.
fn rows() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    let table = PAGE.lines().skip_while(|line| !line.starts_with("| distribution |")).skip(2);
    table.take_while(|line| line.starts_with('|')).map(|line| {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        (cells[1], cells[2].split('`').skip(1).step_by(2).flat_map(|value| ["--set", value]).collect())
    })
}

fn strict_apiserver(dir: &Path) -> Fixture {
    let critical = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical", "system-cluster-critical"]});
    let plugins = json!([
        {"name": "ResourceQuota", "configuration": {
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "ResourceQuotaConfiguration",
            "limitedResources": [{"resource": "pods", "matchScopes": [critical]}],
        }},
        {"name": "PodSecurity", "configuration": {
            "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration", "defaults": {"enforce": "restricted"},
        }},
    ]);
    let file = dir.join("admission.json");
    let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": plugins});
    fs::write(&file, config.to_string()).unwrap();
    let mut fixture = Fixture::start(&dir.join("kube")).unwrap();
    fixture.configure(vec![format!("--admission-control-config-file={}", file.display())]).unwrap();
    fixture
}

/// Returns a pod of each workload: the chart's, and those that the operator makes on one storage node.
fn pods(objects: &[Value]) -> Vec<Value> {
    let node = json!({"metadata": {"labels": {"basalt.storage/storage": "true"}}, "status": {
        "addresses": [{"type": "InternalIP", "address": "fd00::1"}], "conditions": [{"type": "Ready", "status": "True"}],
    }});
    let mut observed = Observed {
        cluster: storage_cluster(objects),
        machines: [("a".to_owned(), Machine::from(&serde_json::from_value(node).unwrap()))].into(),
        storage_nodes: Vec::new(),
        daemon_sets: Vec::new(),
        deployments: Vec::new(),
        pods: Vec::new(),
        control: Err(String::new()),
        memory: Default::default(),
        supported_level: 21,
        now: Timestamp::UNIX_EPOCH,
    };
    observed.cluster.spec.member_count = 1;
    let made = plan(&observed).actions.into_iter().map(|action| match action {
        Action::Apply(manifest) => manifest,
        other => panic!("{other:?}"),
    });
    let pod = |workload: Value| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": workload["metadata"]["name"]}, "spec": workload["spec"]["template"]["spec"]});
    made.chain([find(objects, "Deployment", "basalt-operator").clone()]).map(pod).collect()
}

/// Waits until the apiserver admits `count` of the pods, and names `refusal` for the others.
fn admits(fixture: &Fixture, pods: &[Value], count: usize, refusal: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string()).unwrap();
    until_printed(
        fixture,
        &format!("create --dry-run=server --filename={}", file.path().display()),
        |said| said.matches(" created (server dry run)").count() == count && said.contains(refusal),
    );
}

/// Checks that each pod's account exists and may use a security context constraint that allows the pod, and
/// no wider one.
fn suits_openshift(objects: &[Value], pods: &[Value]) {
    for spec in pods.iter().map(|pod| &pod["spec"]) {
        let account = spec["serviceAccountName"].as_str().unwrap();
        find(objects, "ServiceAccount", account);
        let constraint = if spec["hostNetwork"] == true { "privileged" } else { "nonroot-v2" };
        let rule = format!(
            "{account} in basalt: security.openshift.io securitycontextconstraints {constraint}: use\n"
        );
        assert!(permissions(objects).contains(&rule), "{rule}");
        assert_eq!(spec["automountServiceAccountToken"] == false, account == "basalt-host");
    }
}

#[test]
fn the_values_of_each_distribution_give_pods_that_are_admitted() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = strict_apiserver(dir.path());
    let usual = pods(&render(&[]));
    helm(Some(&fixture), &["install", "basalt", CHART, "--create-namespace", "--set=priorityQuota=false"])
        .unwrap();
    admits(&fixture, &usual, 0, "insufficient quota to match these scopes");
    helm(Some(&fixture), &["upgrade", "basalt", CHART, "--reset-values"]).unwrap();
    // The operator is among the two, and so can name the label.
    admits(&fixture, &usual, 2, "violates PodSecurity");
    assert!(PAGE.contains(LABEL) && include_str!("../../../../../docs/guide/install.md").contains(LABEL));
    kubectl(&fixture, &["label", "namespace", "basalt", LABEL]);
    assert!(rows().count() >= 8);
    for (name, values) in rows() {
        let objects = render(&values);
        let pods = pods(&objects);
        admits(&fixture, &pods, 6, "");
        suits_openshift(&objects, &pods);
        let root = match name {
            "MicroK8s" => "/var/snap/microk8s/common/var/lib/kubelet",
            "k0s" => "/var/lib/k0s/kubelet",
            _ => "/var/lib/kubelet",
        };
        let mounts = find(&pods, "Pod", "basalt-csi-node")["spec"]["containers"][0]["volumeMounts"]
            .as_array()
            .unwrap();
        assert!(
            mounts.contains(
                &json!({"name": "kubelet", "mountPath": root, "mountPropagation": "Bidirectional"})
            ),
            "{name}"
        );
        let sidecar = &find(&pods, "Pod", "basalt-csi-controller")["spec"]["containers"][1];
        assert!(sidecar["args"].to_string().contains("--enable-capacity"));
    }
}
