//! Snapshots of a mounted volume, whose node service is played by the test.

use std::pin::pin;
use std::sync::Arc;

use basalt_controller::reconcile::{Context, reconcile};
use basalt_crds::quiesce::{MODE_ANNOTATION, NODE_LABEL, OUTCOME_ANNOTATION, REPORT_PREFIX, Request, Step};
use basalt_crds::{Snapshot, Volume};
use basalt_kube::Fixture;
use futures::StreamExt as _;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use kube_runtime::watcher::watch_object;
use serde_json::{Value, json};

use super::{NODE, VOLUME, apply, client, context, define, kubectl, work};
use crate::world::{Control, Faults};

const HOST: &str = "00000000-0000-4000-8000-000000000001";

#[tokio::test]
async fn the_status_says_what_the_node_has_done() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    let client = client(&fixture.kubeconfig()).await;
    let context = context(&client, &Arc::new(Control::new(Arc::new(Faults::new(None)), None)));
    let attached =
        format!("thin: true, attachments: [{{node: w, hostNqn: nqn.2020-01.w, hostId: '{HOST}'}}]");
    apply(&fixture, NODE);
    apply(&fixture, &VOLUME.replace("allowedHosts: ['*']", &attached));
    apply(&fixture, "{apiVersion: v1, kind: Node, metadata: {name: w}}");
    work(&client, &context).await;
    let take = async |name, mode, states| take(&client, &context, name, mode, states).await;

    assert_eq!(take("unmounted", Some("freeze"), &[]).await, "");
    kubectl(&fixture, &["annotate", "node/w", "connected.basalt.storage/data=1"]);
    let old = take("old", None, &[]).await;
    assert!(old.starts_with("False NotSynced") && old.contains("has not started"), "{old}");
    kubectl(&fixture, &["label", "node/w", &format!("{NODE_LABEL}=true")]);
    for (name, mode, states, expected) in [
        ("usual", None, &["Synced"][..], "True Synced"),
        ("frozen", Some("freeze"), &["Synced", "Frozen", "Thawed"], "True Frozen"),
        ("expired", Some("freeze"), &["Synced", "Frozen", "Failed"], "False NotFrozen"),
        ("failed", Some("freeze"), &["Failed"], "False NotSynced"),
        ("wrong", Some("yes"), &[], "False Invalid"),
    ] {
        let said = take(name, mode, states).await;
        assert!(said.starts_with(expected), "{name}: {said}");
    }
    assert_eq!(take("unasked", Some("none"), &[]).await, "");
    let dead = r#"--patch={"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    kubectl(&fixture, &["patch", "node/w", "--subresource=status", dead]);
    assert!(take("dead", None, &[]).await.contains("unreachable"));
    let volume = Api::<Volume>::all(client.clone()).get("data").await.unwrap();
    assert!(!volume.annotations().keys().any(|key| key.contains("quiesce")), "{volume:?}");
}

/// Takes a snapshot whose manifest was copied from a frozen one. Returns its outcome or its refusal.
async fn take(
    client: &Client,
    context: &Arc<Context<Control>>,
    name: &str,
    mode: Option<&str>,
    states: &[&str],
) -> String {
    let api = Api::<Snapshot>::all(client.clone());
    let mut object = Snapshot::new(name, serde_json::from_value(json!({"volume": "data"})).unwrap());
    let annotations = object.annotations_mut();
    annotations.insert(OUTCOME_ANNOTATION.into(), r#"{"reason":"Frozen","message":""}"#.into());
    annotations.extend(mode.map(|mode| (MODE_ANNOTATION.into(), mode.into())));
    let object = api.create(&PostParams::default(), &object).await.unwrap();
    tokio::select! {
        done = reconcile(Arc::new(object), Arc::clone(context)) => drop(done.unwrap()),
        () = answer(client, &context.control, name, states) => (),
    }
    context.control.daemons_work();
    let conditions = api.get(name).await.unwrap().status.unwrap().conditions;
    let found = conditions.iter().find(|it| it.type_ == "WritesFlushed" || it.reason == "Invalid");
    assert_eq!(exists(&context.control, name), found.is_none_or(|it| it.reason != "Invalid"));
    found.map_or_else(String::new, |it| format!("{} {} {}", it.status, it.reason, it.message))
}

/// Answers each step with the next state, and checks that the snapshot falls between freeze and thaw.
async fn answer(client: &Client, control: &Control, snapshot: &str, states: &[&str]) {
    let api = Api::<Volume>::all(client.clone());
    let (mut versions, mut last, mut states) = (pin!(watch_object(api.clone(), "data")), None, states.iter());
    while let Some(volume) = versions.next().await {
        let request = Request::of(&volume.unwrap().unwrap());
        let Some(request) = request.filter(|it| last.replace(it.step) != Some(it.step)) else { continue };
        assert_eq!(exists(control, snapshot), request.step == Step::Thaw);
        let report = json!({"id": request.id, "state": states.next().unwrap(), "message": "why"});
        let mut patch = Value::Null;
        patch["metadata"]["annotations"][format!("{REPORT_PREFIX}{HOST}")] = report.to_string().into();
        api.patch("data", &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
        if request.step == Step::Freeze {
            let created = async || exists(control, snapshot).then_some(()).ok_or("it is missing");
            let limit = std::time::Duration::from_secs(60);
            basalt_wait::until_async("the snapshot exists", limit, tokio::time::sleep, created)
                .await
                .unwrap();
            assert_eq!(Request::of(&api.get("data").await.unwrap()), Some(request));
            control.daemons_work();
        }
    }
}

fn exists(control: &Control, name: &str) -> bool {
    control.state().snapshots().values().any(|snapshot| snapshot.name.as_str() == name)
}
