//! Schedules. Each pass is that of a new operator, and the test sets its clock.

use basalt_controller::schedules::{RequestError, Schedules};
use basalt_crds::Snapshot;
use kube::api::ListParams;

use super::dead_nodes::{ready, set_status};
use super::*;

const SCHEDULE: &str = include_str!("../../../../../crds/examples/schedules/nightly.yaml");

const CLAIM: &str = "
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: pv}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
  csi: {driver: basalt.storage, volumeHandle: data}, claimRef: {namespace: default, name: db}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db, labels: {snapshots: nightly}},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, volumeName: pv}}
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: volumesnapshotcontents.snapshot.storage.k8s.io, annotations: {api-approved.kubernetes.io: unapproved}},
  spec: {group: snapshot.storage.k8s.io, scope: Cluster, names: {kind: VolumeSnapshotContent, plural: volumesnapshotcontents},
    versions: [{name: v1, served: true, storage: true,
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}";

const CONTENT: &str = "{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotContent, metadata: {name: c}, \
    spec: {driver: basalt.storage, source: {snapshotHandle: NAME}}}";

type Cache = (Vec<Arc<Volume>>, Vec<Arc<Snapshot>>);

async fn cache(client: &Client) -> Cache {
    let volumes = Api::<Volume>::all(client.clone()).list(&ListParams::default()).await.unwrap();
    let snapshots = Api::<Snapshot>::all(client.clone()).list(&ListParams::default()).await.unwrap();
    (volumes.into_iter().map(Arc::new).collect(), snapshots.into_iter().map(Arc::new).collect())
}

async fn pass(client: &Client, cache: &Cache, day: u8) -> Result<(), RequestError> {
    let leadership = Leadership::new();
    leadership.extend(Instant::now() + Duration::from_secs(3600));
    let now = format!("2027-01-{day:02}T12:00:00Z").parse().unwrap();
    Schedules::new(client.clone(), "test".to_owned(), leadership).pass(&|| cache.clone(), now).await
}

#[tokio::test]
async fn a_claim_gets_one_snapshot_a_night_and_unused_ones_expire() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    let client = client(&fixture.kubeconfig()).await;
    pass(&client, &Cache::default(), 1).await.unwrap_err();
    define(&fixture);
    mistakes_are_refused(&fixture, &dir.path().join("schedule.yaml"));
    apply(&fixture, &format!("{}---\n{VOLUME}{CLAIM}", SCHEDULE.replace("count: 7", "count: 1")));
    set_status(&fixture, "pv/pv", "phase: Bound");
    set_status(&fixture, "bv/data", "phase: Online, volumeId: v");
    let names =
        async || Vec::from_iter(cache(&client).await.1.iter().map(|one| one.metadata.name.clone().unwrap()));
    let fresh_pass = async |day| pass(&client, &cache(&client).await, day).await.unwrap();
    let take = |name: &str| {
        set_status(&fixture, &format!("bsnap/{name}"), &format!("takenAt: t, {}", ready("True")))
    };
    eventually("VolumeSnapshotContents are served", Duration::from_secs(30), || {
        kubectl(&fixture, &["get", "volumesnapshotcontents"]);
    });

    let stale = cache(&client).await;
    for day in [1, 2, 2] {
        pass(&client, &stale, day).await.unwrap();
    }
    let [first] = <[String; 1]>::try_from(names().await).unwrap();
    assert!(first.starts_with("nightly-20270102-0130-"), "{first}");
    take(&first);
    apply(&fixture, &CONTENT.replace("NAME", &first));
    fresh_pass(5).await;
    let second = names().await.remove(1);
    take(&second);
    fresh_pass(5).await;
    assert_eq!(names().await.len(), 2, "the first one is in use");

    kubectl(&fixture, &["delete", "volumesnapshotcontents", "c"]);
    let stale = cache(&client).await;
    kubectl(&fixture, &["label", "bsnap", &first, "changed=yes"]);
    pass(&client, &stale, 5).await.unwrap();
    assert_eq!(names().await.len(), 2, "the first one has changed");
    fresh_pass(5).await;
    assert_eq!(names().await, [second]);
    assert_eq!(cache(&client).await.1[0].metadata.owner_references, None);

    let table = kubectl(&fixture, &["get", "bsched"]);
    assert!(
        ["OnSchedule", "True", "2027-01-06T01:30:00Z"].iter().all(|cell| table.contains(cell)),
        "{table}"
    );
    let events = kubectl(&fixture, &["get", "events", "-o=jsonpath={.items[*].reason}"]);
    assert!(events.contains("RunsMissed") && !events.contains("Failed"), "{events}");
}

fn mistakes_are_refused(fixture: &Fixture, file: &Path) {
    let wrong = [
        ("30 2", "TZ=UTC 30 2", "spec.cron must"),
        ("{count: 7}", "{}", "spec.retention needs"),
        ("count: 7", "age: '7'", "spec.retention.age must"),
        ("task: Snapshot", "task: Trim", "spec.retention does not"),
        ("matchLabels: {snapshots: nightly}", "matchExpressions: [{key: a, operator: In}]", "need values"),
    ];
    std::fs::write(file, wrong.map(|(old, new, _)| SCHEDULE.replace(old, new)).join("---\n")).unwrap();
    let output = fixture.kubectl().args(["create", "-f"]).arg(file).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.stdout.is_empty() && wrong.iter().all(|(.., words)| errors.contains(words)), "{errors}");
}
