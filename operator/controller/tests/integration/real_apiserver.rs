//! Against a real apiserver: what is written is taken, seen with kubectl, and safe when the apiserver loses
//! everything.

mod chart;
mod dead_nodes;
mod definitions;
mod distributions;
mod drains;
mod events;
mod floor;
mod quiesce;
mod recovery;
mod schedules;

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use crate::world::{Control, Faults};
use basalt_controller::backoff::Backoff;
use basalt_controller::control_plane::ControlPlane as _;
use basalt_controller::election::{Election, ElectionConfig, Lost};
use basalt_controller::leadership::Leadership;
use basalt_controller::managed::Managed;
use basalt_controller::quiesce::Quiescer;
use basalt_controller::reconcile::{Context, reconcile};
use basalt_controller::store::Store;
use basalt_crds::{StorageNode, Volume};
use basalt_kube::Fixture;
use basalt_model::Lifecycle;
use basalt_wait::{eventually, until_async};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client};
use tokio::time::Instant;

const NODE: &str = "{apiVersion: basalt.storage/v1alpha1, kind: StorageNode, metadata: {name: n-1}, spec: \
    {address: 127.0.0.1, listeners: [{name: tcp, bind: '127.0.0.1:4420'}], pools: [{name: pool, disks: [/disks/a]}]}}";
const VOLUME: &str = "{apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: data}, spec: \
    {size: 1Gi, allowedHosts: ['*']}}";

fn kubectl(fixture: &Fixture, args: &[&str]) -> String {
    let output = fixture.kubectl().args(args).output().unwrap();
    assert!(output.status.success(), "kubectl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn apply(fixture: &Fixture, manifest: &str) {
    let mut command = fixture.kubectl();
    command
        .args(["apply", "--server-side", "--force-conflicts", "-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(manifest.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{manifest}");
}

/// The definitions, and what the operator may do.
fn define(fixture: &Fixture) {
    apply(fixture, include_str!("../../../../deploy/operator-rbac.yaml"));
    for manifest in basalt_crds::manifests().unwrap() {
        apply(fixture, &manifest.content);
    }
    for until in basalt_kube::DEFINITION_WAITS {
        eventually("the definitions are served", Duration::from_secs(30), || {
            kubectl(fixture, &["wait", until, "--timeout=0", "crd", "--all"]);
        });
    }
    // A first list of each kind, as the operator's watches make: it starts the kind's cache in the apiserver.
    // Without it the first try to delete the definition fails, and the second one can be lost for five
    // minutes (apiextensions-apiserver 0.34, `pkg/controller/finalizer/crd_finalizer.go`: a conflict is not
    // retried).
    let plurals = kubectl(fixture, &["get", "crd", "-o", "jsonpath={.items[*].spec.names.plural}"]);
    for plural in plurals.split_whitespace() {
        kubectl(fixture, &["get", "--raw", &format!("/apis/basalt.storage/v1alpha1/{plural}")]);
    }
}

/// A client that may do what `deploy/operator-rbac.yaml` allows, and nothing else.
async fn client(kubeconfig: &Path) -> Client {
    client_as(kubeconfig, Some("system:serviceaccount:kube-system:basalt-operator")).await
}

async fn client_as(kubeconfig: &Path, user: Option<&str>) -> Client {
    basalt_identity::install_provider();
    let kubeconfig = Kubeconfig::read_from(kubeconfig).unwrap();
    let mut config =
        kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.unwrap();
    config.auth_info.impersonate = user.map(str::to_owned);
    Client::try_from(config).unwrap()
}

fn context(client: &Client, control: &Arc<Control>) -> Arc<Context<Control>> {
    let leadership = Leadership::new();
    leadership.extend(Instant::now() + Duration::from_secs(3600));
    let store = Store::new(client.clone(), "test".to_owned());
    Arc::new(Context {
        control: Arc::clone(control),
        proofs: crate::world::proof_reader(client.clone()),
        store,
        quiescer: Quiescer::new(client.clone(), leadership.clone()),
        leadership,
        backoff: Arc::new(Backoff::default()),
        unreadable: basalt_controller::unreadable::Unreadable::default(),
        waves: basalt_controller::waves::Waves::default(),
        removals: tokio::sync::Mutex::new(()),
    })
}

/// Daemons and operator take turns.
async fn work(client: &Client, context: &Arc<Context<Control>>) {
    for _ in 0..4 {
        reconcile_all::<StorageNode>(client, context).await;
        reconcile_all::<Volume>(client, context).await;
        context.control.daemons_work();
    }
}

async fn reconcile_all<K: Managed>(client: &Client, context: &Arc<Context<Control>>) {
    for object in Api::<K>::all(client.clone()).list(&kube::api::ListParams::default()).await.unwrap() {
        reconcile(Arc::new(object), Arc::clone(context)).await.unwrap();
    }
}

#[tokio::test]
async fn a_life_and_the_loss_of_the_apiserver() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    let client = client(&fixture.kubeconfig()).await;
    let control = Arc::new(Control::new(Arc::new(Faults::new(None)), None));
    let context = context(&client, &control);

    apply(&fixture, NODE);
    apply(&fixture, VOLUME);
    work(&client, &context).await;
    let volumes = kubectl(&fixture, &["get", "bv", "data"]);
    let row: Vec<&str> = volumes.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..8], ["data", "Online", "1Gi", "True", "Online", "True", "n-1", "127.0.0.1:4420"]);
    let nodes = kubectl(&fixture, &["get", "bsn", "n-1"]);
    let row: Vec<&str> = nodes.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..10], ["n-1", "Online", "True", "Online", "True", "false", "1Ti", "0", "1", "1.0"]);
    let described = kubectl(&fixture, &["describe", "bv", "data"]);
    assert!(described.contains("hosts can read and write") && described.contains("AnyHost"), "{described}");

    // A second look writes nothing.
    let version = || kubectl(&fixture, &["get", "bv", "data", "-o", "jsonpath={.metadata.resourceVersion}"]);
    let before = version();
    reconcile_all::<Volume>(&client, &context).await;
    assert_eq!(version(), before);

    fixture.wipe().unwrap();
    define(&fixture);
    apply(&fixture, NODE);
    apply(&fixture, VOLUME);
    work(&client, &context).await;
    lost_and_found(&fixture, &client, &context).await;
}

#[tokio::test]
async fn an_old_copy_of_a_volume_lets_no_detached_node_in() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    let client = client(&fixture.kubeconfig()).await;
    let context = context(&client, &Arc::new(Control::new(Arc::new(Faults::new(None)), None)));
    apply(&fixture, NODE);
    let attach = async |list: &str| {
        apply(&fixture, &VOLUME.replace("allowedHosts: ['*']", &format!("attachments: [{list}]")));
        work(&client, &context).await;
        Api::<Volume>::all(client.clone()).get("data").await.unwrap()
    };
    let old =
        attach("{node: a, hostNqn: 'nqn.2026-01.example:a', hostId: 00000000-0000-4000-8000-00000000000a}")
            .await;
    assert_eq!(
        kubectl(&fixture, &["get", "bv", "data", "-o", "jsonpath={.status.attachments[*].state}"]),
        "Attached"
    );
    assert!(attach("").await.has_cut_off("a"));

    reconcile(Arc::new(old), Arc::clone(&context)).await.unwrap_err();
    let volume = context.control.volume(&"data".parse().unwrap()).await.unwrap().unwrap();
    assert_eq!(volume.attachments.all().next(), None);
}

/// Objects that were applied anew do not take over what others owned, until somebody says so.
async fn lost_and_found(fixture: &Fixture, client: &Client, context: &Arc<Context<Control>>) {
    let control = &context.control;
    let reason = "jsonpath={.status.conditions[?(@.type==\"Ready\")].reason}";
    for kind in ["bv/data", "bsn/n-1"] {
        assert_eq!(kubectl(fixture, &["get", kind, "-o", reason]), "NameTaken");
    }
    kubectl(fixture, &["delete", "bv", "data", "--wait=false"]);
    work(client, context).await;
    assert_eq!(
        kubectl(fixture, &["get", "bv", "-o", "name"]),
        "",
        "an object that owns nothing goes at once"
    );
    let active = |control: &Control| {
        control.state().volumes().values().filter(|volume| volume.lifecycle == Lifecycle::Active).count()
    };
    assert_eq!(active(control), 1, "the volume of the lost object was deleted");

    apply(fixture, VOLUME);
    for (kind, uid) in [
        ("bv/data", control.state().volumes().values().next().unwrap().uid.clone().unwrap()),
        ("bsn/n-1", control.state().nodes().values().next().unwrap().uid.clone().unwrap()),
    ] {
        kubectl(fixture, &["annotate", kind, &format!("basalt.storage/owner-uid={uid}")]);
    }
    work(client, context).await;
    for kind in ["bv/data", "bsn/n-1"] {
        assert_eq!(kubectl(fixture, &["get", kind, "-o", reason]), "Online", "{kind}");
    }
    kubectl(fixture, &["delete", "bv/data", "bsn/n-1", "--wait=false"]);
    work(client, context).await;
    let deletable = "jsonpath={.status.conditions[?(@.type==\"Deletable\")].reason}";
    assert_eq!(kubectl(fixture, &["get", "bsn/n-1", "-o", deletable]), "NodeHoldsTrash");
    let generation = kubectl(fixture, &["get", "bsn/n-1", "-o", "jsonpath={.metadata.generation}"]);
    kubectl(fixture, &["annotate", "bsn/n-1", &format!("basalt.storage/discard-trash={generation}")]);
    work(client, context).await;
    assert_eq!(kubectl(fixture, &["get", "bv,bsn", "-o", "name"]), "");
    assert!(control.state().volumes().is_empty() && control.state().nodes().is_empty());
}

#[tokio::test]
async fn one_leads_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    define(&fixture);
    let client = client(&fixture.kubeconfig()).await;
    let candidate = |identity: &str| {
        let config = ElectionConfig {
            namespace: "kube-system".to_owned(),
            name: "basalt-operator".to_owned(),
            identity: identity.to_owned(),
            duration: Duration::from_secs(8),
        };
        let leadership = Leadership::new();
        (Election::new(client.clone(), config, leadership.clone()), leadership)
    };
    let (mut first, first_leadership) = candidate("first");
    let (mut second, second_leadership) = candidate("second");
    assert!(first.try_acquire().await.unwrap());
    assert!(!second.try_acquire().await.unwrap());
    assert!(first_leadership.deadline().is_some() && second_leadership.deadline().is_none());

    // While the first one renews, the second never gets it.
    let kept = tokio::time::timeout(Duration::from_secs(10), first.keep(|_| ())).await;
    assert!(kept.is_err(), "the lease was lost: {kept:?}");
    assert!(!second.try_acquire().await.unwrap());

    // The first one is silent from now on: the second gets it only after the first one's right has ended.
    until_async("the second one leads", Duration::from_secs(60), tokio::time::sleep, async || {
        second.try_acquire().await.unwrap().then_some(()).ok_or("the lease is held")
    })
    .await
    .unwrap();
    assert!(first_leadership.deadline().is_none(), "both may act");
    assert_eq!(first.keep(|_| ()).await, Lost::Taken);
    assert!(!first.try_acquire().await.unwrap());

    second.release().await.unwrap();
    assert!(second_leadership.deadline().is_none());
    assert!(first.try_acquire().await.unwrap(), "a lease that was given up is free at once");
    let transitions = "jsonpath={.spec.leaseTransitions}";
    let lease =
        kubectl(&fixture, &["-n", "kube-system", "get", "lease", "basalt-operator", "-o", transitions]);
    assert_eq!(lease, "2");
}

#[tokio::test]
async fn an_apiserver_that_was_emptied_or_restored_ends_the_lease() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::start(&dir.path().join("kube")).unwrap();
    let client = client_as(&fixture.kubeconfig(), None).await;
    let config = ElectionConfig {
        namespace: "kube-system".to_owned(),
        name: "basalt-operator".to_owned(),
        identity: "only".to_owned(),
        duration: Duration::from_secs(60),
    };
    let leadership = Leadership::new();
    let mut election = Election::new(client, config, leadership.clone());
    let renews = Duration::from_secs(15);
    let copy = dir.path().join("copy");

    assert!(election.try_acquire().await.unwrap());
    let first_deadline = leadership.deadline();
    fixture.back_up(&copy).unwrap();
    let limit = renews + Duration::from_secs(3);
    let renewal = until_async("the lease is renewed", limit, tokio::time::sleep, async || {
        (leadership.deadline() > first_deadline).then_some(()).ok_or("its deadline is the first one")
    });
    tokio::select! {
        lost = election.keep(|_| ()) => panic!("the lease was lost with nothing else: {lost:?}"),
        renewed = renewal => renewed.unwrap(),
    }
    // An apiserver takes as long to start as the machine likes, so that time does not count against the
    // lease.
    let discount_the_restart = || leadership.extend(tokio::time::Instant::now() + 3 * renews);
    // The lease was renewed once, so the state that is put back is older.
    fixture.restore(&copy).unwrap();
    discount_the_restart();
    assert_eq!(election.keep(|_| ()).await, Lost::Forgotten);
    assert!(leadership.deadline().is_none());

    assert!(election.try_acquire().await.unwrap(), "it is free for everybody, or ours");
    fixture.wipe().unwrap();
    discount_the_restart();
    assert_eq!(election.keep(|_| ()).await, Lost::Forgotten);
    assert!(election.try_acquire().await.unwrap());
}
