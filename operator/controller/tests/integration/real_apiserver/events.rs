//! Events as users read them.

use basalt_plan::{Event, EventKind};
use serde_json::Value;

use super::*;

fn events(fixture: &Fixture) -> Vec<Value> {
    let list = kubectl(fixture, &["get", "events.events.k8s.io", "-o", "json"]);
    let list: Value = serde_json::from_str(&list).unwrap();
    // The apiserver may tell of the address of its own Service while it starts (Kubernetes,
    // `pkg/registry/core/service/ipallocator/controller/repairip.go`).
    let is_ours = |event: &&Value| event["reportingController"] != "ipallocator-repair-controller";
    list["items"].as_array().unwrap().iter().filter(is_ours).cloned().collect()
}

fn refused(note: &str) -> Event {
    Event { kind: EventKind::Warning, reason: "NoRoom".to_owned(), note: note.to_owned() }
}

#[tokio::test]
async fn every_sentence_is_told_also_of_an_object_that_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    apply(&fixture, VOLUME);
    let client = client(&fixture.kubeconfig()).await;
    let store = Store::new(client.clone(), "test".to_owned());
    let volume = Api::<Volume>::all(client).get("data").await.unwrap();
    kubectl(&fixture, &["delete", "bv", "data"]);

    for note in ["1 TiB is missing", "2 TiB are missing", "1 TiB is missing"] {
        store.publish(&volume, &refused(note)).await.unwrap();
    }
    let told = events(&fixture);
    let mut notes: Vec<_> =
        told.iter().map(|event| (event["note"].as_str(), event["series"]["count"].as_u64())).collect();
    notes.sort();
    assert_eq!(notes, [(Some("1 TiB is missing"), Some(2)), (Some("2 TiB are missing"), None)]);
    assert!(told.iter().all(|event| event["regarding"]["uid"].as_str() == volume.metadata.uid.as_deref()));

    // Events expire, and people delete them.
    kubectl(&fixture, &["delete", "events", "--all"]);
    store.publish(&volume, &refused("1 TiB is missing")).await.unwrap();
    assert_eq!(events(&fixture).len(), 1);
}
