//! Pods of a dead node. The test plays the node controller, the attacher and the `Volume`'s reconciler.

use basalt_controller::dead_nodes::DeadNodes;

use super::*;

/// The permissions that `docs/internals/csi.md` names.
const PERMISSIONS: &str = "
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: dead-nodes}, rules: [
  {apiGroups: [''], resources: [nodes], verbs: [list]},
  {apiGroups: [''], resources: [nodes/status], verbs: [patch]},
  {apiGroups: [''], resources: [pods], verbs: [list, delete]},
  {apiGroups: [''], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get]},
  {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, delete]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: dead-nodes},
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dead-nodes},
  subjects: [{kind: ServiceAccount, name: basalt-operator, namespace: kube-system}]}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: default}}";
pub(super) const CLAIM: &str = "
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: pv-NAME},
  spec: {accessModes: [ReadOnlyMany], capacity: {storage: 1Gi}, csi: {driver: DRIVER, volumeHandle: data}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: NAME},
  spec: {accessModes: [ReadOnlyMany], resources: {requests: {storage: 1Gi}}, volumeName: pv-NAME}}";
pub(super) const POD: &str = "
---
{apiVersion: v1, kind: Pod,
  metadata: {name: NAME, ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: s, uid: u, controller: true}]},
  spec: {nodeName: NODE, terminationGracePeriodSeconds: 0, containers: [{name: c, image: i}],
    volumes: [{name: v, persistentVolumeClaim: {claimName: 'CLAIM'}}]}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: NAME},
  spec: {attacher: basalt.storage, nodeName: NODE, source: {persistentVolumeName: PERSISTENT}}}";

pub(super) fn set_status(fixture: &Fixture, object: &str, status: &str) {
    let patch = format!("--patch=status: {{{status}}}");
    kubectl(fixture, &["patch", object, "--subresource=status", "--type=merge", &patch]);
}

pub(super) fn ready(status: &str) -> String {
    format!(
        "conditions: [{{type: Ready, status: '{status}', reason: R, message: m, lastTransitionTime: '2020-01-01T00:00:00Z'}}]"
    )
}

fn populate(fixture: &Fixture) {
    let mut all = format!("---\n{VOLUME}{PERMISSIONS}");
    for node in ["dead", "alive"] {
        all += &format!("\n---\n{{apiVersion: v1, kind: Node, metadata: {{name: {node}}}}}");
    }
    for (name, driver) in [("ours", "basalt.storage"), ("theirs", "example.com")] {
        all += &CLAIM.replace("NAME", name).replace("DRIVER", driver);
    }
    for (name, node, claim, persistent) in [
        ("elsewhere", "alive", "ours", "pv-ours"),
        ("foreign", "dead", "theirs", "pv-theirs"),
        ("misspelt", "dead", "our claim", "pv-none"),
        ("moving", "dead", "ours", "pv-ours"),
    ] {
        all += &POD
            .replace("NAME", name)
            .replace("NODE", node)
            .replace("CLAIM", claim)
            .replace("PERSISTENT", persistent);
    }
    apply(fixture, &all);
    set_status(fixture, "pvc/ours", "phase: Bound");
    set_status(fixture, "pvc/theirs", "phase: Bound");
    let attached = "observedGeneration: 1, attachments: [{node: dead, hostNqn: h, state: Attached}]";
    set_status(fixture, "bv/data", &format!("{attached}, {}", ready("True")));
}

#[tokio::test]
async fn a_pod_of_a_dead_node_is_deleted_once_the_node_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    populate(&fixture);
    let leadership = Leadership::new();
    leadership.extend(Instant::now() + Duration::from_secs(3600));
    let client = client(&fixture.kubeconfig()).await;
    let leader = DeadNodes::new(client.clone(), "test".to_owned(), leadership);
    let standby = DeadNodes::new(client, "test".to_owned(), Leadership::new());
    let get = |kind, path: &str| kubectl(&fixture, &["get", kind, &format!("-o=jsonpath={{.items{path}}}")]);
    let names = |kind| get(kind, "[*].metadata.name");
    let (all, others) = ("elsewhere foreign misspelt moving", "elsewhere foreign misspelt");
    assert_eq!(leader.pass().await.unwrap(), 0);

    set_status(&fixture, "node/dead", &ready("Unknown"));
    assert_eq!(standby.pass().await.unwrap(), 0);
    assert_eq!(leader.pass().await.unwrap(), 1);
    assert_eq!(get("pods", "[?(@.metadata.deletionTimestamp)].metadata.name"), "moving");
    assert_eq!(names("volumeattachments"), all);

    for _ in 0..3 {
        assert_eq!(leader.pass().await.unwrap(), 1);
    }
    assert_eq!(names("volumeattachments"), others);
    assert_eq!(names("pods"), all, "the node may still write");

    set_status(&fixture, "bv/data", "attachments: null");
    assert_eq!(leader.pass().await.unwrap(), 1);
    assert_eq!(names("pods"), others);
    assert!(get("events", "[*].message").contains("deleted pod default/moving"));
    assert_eq!(leader.pass().await.unwrap(), 0);
}
