//! Pods that recover by themselves, with the permissions and policies of the chart. The test plays the
//! kubelets and the node service.

use basalt_controller::dead_nodes::DeadNodes;
use basalt_controller::failed_mounts::FailedMounts;
use basalt_crds::mounts::annotation;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::chart::{CHART, helm, until_printed};
use super::dead_nodes::{CLAIM, POD, ready, set_status};
use super::*;

const OPERATOR: &str = "system:serviceaccount:basalt:basalt-operator";
const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: default, namespace: shop}}
---
{apiVersion: v1, kind: Node, metadata: {name: a}}
---
{apiVersion: v1, kind: Node, metadata: {name: b}}
---
{apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: data, annotations: {basalt.storage/claim: shop/db}},
  spec: {size: 1Gi, attachments: [{node: a, hostNqn: 'nqn.2026-01.example:a', hostId: 00000000-0000-4000-8000-00000000000a}]}}";
/// Pods on the node `a`. The node reports all but the last.
const PODS: [&str; 7] = ["p0", "p1", "p2", "p3", "p4", "p5", "sound"];

#[tokio::test]
async fn pods_leave_failed_mounts_and_dead_nodes_with_the_charts_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    let values = "--set=deletePodsOfDeadNodes=true,restartPodsOfFailedMounts=true";
    helm(Some(&fixture), &["install", "basalt", CHART, "--create-namespace", values]).unwrap();
    for kind in ["bv", "bsn"] {
        until_printed(&fixture, &format!("get {kind}"), |said| said.contains("No resources found"));
    }
    kubectl(&fixture, &["config", "set-context", "--current", "--namespace=shop"]);
    let mut all =
        format!("{OBJECTS}\n---\n{NODE}{}", CLAIM.replace("NAME", "db").replace("DRIVER", "basalt.storage"));
    for name in PODS {
        all += &POD
            .replace("NAME", name)
            .replace("NODE", "a")
            .replace("CLAIM", "db")
            .replace("PERSISTENT", "pv-db");
    }
    apply(&fixture, &all);
    set_status(&fixture, "pvc/db", "phase: Bound");
    let client = client_as(&fixture.kubeconfig(), Some(OPERATOR)).await;
    let context = context(&client, &Arc::new(Control::new(Arc::new(Faults::new(None)), None)));
    work(&client, &context).await;

    a_failed_mount_is_told_and_its_pods_are_restarted(&fixture, &client, &context).await;
    a_node_whose_daemon_is_gone_releases_its_volumes(&fixture, &client, &context).await;
}

async fn a_failed_mount_is_told_and_its_pods_are_restarted(
    fixture: &Fixture,
    client: &Client,
    context: &Arc<Context<Control>>,
) {
    let pods = Api::<Pod>::all(client.clone()).list(&Default::default()).await.unwrap().items;
    let uids: Vec<_> = pods[..6].iter().map(|pod| &pod.metadata.uid).collect();
    let report = format!("{}={}", annotation("a"), json!({"cause": "FileSystemStopped", "pods": uids}));
    kubectl(fixture, &["annotate", "bv/data", &report, "--as=system:serviceaccount:basalt:basalt-csi-node"]);
    work(client, context).await;
    let claim_events = || kubectl(fixture, &["describe", "pvc/db"]);
    assert!(claim_events().contains("pods on node a get I/O errors"), "{}", claim_events());

    let volume = Arc::new(Api::<Volume>::all(client.clone()).get("data").await.unwrap());
    let leader = FailedMounts::new(client.clone(), "test".to_owned(), context.leadership.clone());
    let standby = FailedMounts::new(client.clone(), "test".to_owned(), Leadership::new());
    let (once, later) = ([Arc::clone(&volume)], Timestamp::now() + Duration::from_secs(120));
    assert_eq!(leader.pass(&once, Timestamp::now()).await, 0, "the pods are new");
    assert_eq!(standby.pass(&once, later).await, 0);
    assert_eq!(leader.pass(&once, later).await, 6);
    assert_eq!(terminating(fixture), PODS[..6].join(" "));
    assert!(claim_events().contains("deleted pod p5"), "{}", claim_events());
    assert_eq!(leader.pass(&once, later).await, 0);

    // The cache still has a report that the node has withdrawn.
    let mut stale = (*volume).clone();
    let report = json!({"cause": "DeviceLost", "pods": [pods[6].metadata.uid]}).to_string();
    stale.metadata.annotations.get_or_insert_default().insert(annotation("a"), report);
    kubectl(fixture, &["annotate", "bv/data", &format!("{}-", annotation("a"))]);
    assert_eq!(leader.pass(&[Arc::new(stale)], later).await, 0);
    kubectl(fixture, &[&["delete", "pods", "--force"], &PODS[..6]].concat());
}

async fn a_node_whose_daemon_is_gone_releases_its_volumes(
    fixture: &Fixture,
    client: &Client,
    context: &Arc<Context<Control>>,
) {
    let [ours, theirs] =
        ["basalt.storage", "example.com"].map(|driver| format!("kubernetes.io/csi/{driver}^data"));
    let in_use = format!("volumesInUse: ['{ours}', '{theirs}']");
    set_status(fixture, "node/a", &format!("{}, {in_use}", ready("Unknown")));
    set_status(fixture, "node/b", &format!("{}, {in_use}", ready("True")));
    let nodes = Api::<Node>::all(client.clone());
    for (node, patch) in [
        ("b", json!({"status": {"volumesInUse": [theirs]}})),
        ("a", json!({"status": {"volumesInUse": [ours]}})),
        ("a", json!({"status": {"volumesInUse": [ours, theirs, "more"]}})),
        ("a", json!({"status": {"conditions": null}})),
        ("a", json!({"metadata": {"labels": {"a": "b"}}})),
    ] {
        let (params, patch) = (PatchParams::default().dry_run(), Patch::Merge(patch));
        let refused = async || match nodes.patch_status(node, &params, &patch).await {
            Err(error) if error.to_string().contains("may only take") => Ok(()),
            other => Err(format!("{patch:?}: {:?}", other.map(drop))),
        };
        until_async("the policy refuses a patch", Duration::from_secs(30), tokio::time::sleep, refused)
            .await
            .unwrap();
    }

    let leader = DeadNodes::new(client.clone(), "test".to_owned(), context.leadership.clone());
    let listed = || kubectl(fixture, &["get", "node/a", "-o=jsonpath={.status.volumesInUse[*]}"]);
    apply(fixture, &NODE.replace("n-1", "a"));
    let connected = |status| set_status(fixture, "bsn/a", &ready(status).replace("Ready", "Connected"));
    connected("True");
    assert_eq!(leader.pass().await.unwrap(), 0, "the machine runs");
    connected("False");
    for _ in 0..2 {
        assert_eq!(leader.pass().await.unwrap(), 1);
    }
    assert_eq!((terminating(fixture), listed()), ("sound".to_owned(), format!("{ours} {theirs}")));

    kubectl(fixture, &["delete", "bsn/a"]);
    kubectl(fixture, &["patch", "bv/data", "--type=merge", "--patch=spec: {attachments: null}"]);
    work(client, context).await;
    assert_eq!(leader.pass().await.unwrap(), 1);
    assert_eq!((terminating(fixture), listed()), (String::new(), theirs));
}

fn terminating(fixture: &Fixture) -> String {
    kubectl(fixture, &["get", "pods", "-o=jsonpath={.items[?(@.metadata.deletionTimestamp)].metadata.name}"])
}
