//! The Helm chart, and the installer with the chart's permissions. No pod runs here; `tests/e2e/tests/pods`
//! has those.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;
use std::time::Duration;

use basalt_controller::election::ElectionConfig;
use basalt_controller::install::{self, Installation};
use basalt_crds::StorageCluster;
use basalt_crds::storage_cluster::API_PORT;
use basalt_kube::Fixture;
use basalt_telemetry::Readiness;
use basalt_wait::until;
use serde_json::{Value, json};

use crate::real_apiserver::{apply, client_as, kubectl};

pub(super) const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/basalt");
const ALL_OPTIONS: &str = "--set=monitoring.serviceMonitor=true,monitoring.prometheusRule=true,monitoring.dashboards=true,\
    monitoring.detail={all},\
    snapshotClass.create=true,deletePodsOfDeadNodes=true,image.pullSecrets={no},storageClass.parameters.thin=false,\
    controllerNodeSelector.rack=7,members[0].id=1,members[0].node=no,featureLevel=20,trashRetention=0,\
    volumeDefaults.replicas=3,replication.replaceAfter=30m,replication.rebuildBandwidth=100Mi,\
    daemon.checksumMemory=1Gi,daemon.dataScrubRate=0,daemon.polling=busy,\
    kubevirt.storageProfiles={basalt},pods.operator.resources.limits.cpu=2,pods.operator.tolerations[0].key=infra,\
    pods.operator.nodeSelector.row=3,pods.daemon.resources.limits.cpu=4,pods.csiNode.nodeSelector.disks=true";
const DEADLINE: Duration = Duration::from_secs(120);

/// Runs Helm. Returns its output, or its complaint.
pub(super) fn helm(fixture: Option<&Fixture>, args: &[&str]) -> Result<String, String> {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(basalt_kube::helm(&mut |line| eprintln!("{line}")).unwrap());
    command
        .env_clear()
        .env("HOME", home.path())
        .envs(fixture.map(|fixture| ("KUBECONFIG", fixture.kubeconfig())));
    let output = command.arg("--namespace=basalt").args(args).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(out) } else { Err(out + &err) }
}

pub(super) fn render(flags: &[&str]) -> Vec<Value> {
    let text = helm(None, &[&["template", "basalt", CHART], flags].concat()).unwrap();
    text.split("\n---\n").map(|document| serde_saphyr::from_str(document).unwrap()).collect()
}

pub(super) fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    objects.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name).expect(name)
}

pub(super) fn storage_cluster(objects: &[Value]) -> StorageCluster {
    let pod = &find(objects, "Deployment", "basalt-operator")["spec"]["template"]["metadata"];
    serde_saphyr::from_str(pod["annotations"]["basalt.storage/storage-cluster"].as_str().unwrap()).unwrap()
}

/// Returns one line for each account, namespace and resource, with its verbs.
pub(super) fn permissions(objects: &[Value]) -> BTreeSet<String> {
    let words = |list: &Value| serde_json::from_value::<Vec<String>>(list.clone()).unwrap_or_default();
    let mut verbs = BTreeMap::<String, BTreeSet<String>>::new();
    for binding in objects.iter().filter(|object| object["roleRef"].is_object()) {
        let role = find(
            objects,
            binding["roleRef"]["kind"].as_str().unwrap(),
            binding["roleRef"]["name"].as_str().unwrap(),
        );
        let [subject] = &binding["subjects"].as_array().unwrap()[..] else { panic!("{binding}") };
        let (account, scope) = (
            subject["name"].as_str().unwrap(),
            binding["metadata"]["namespace"].as_str().unwrap_or("cluster"),
        );
        for rule in role["rules"].as_array().unwrap() {
            for resource in words(&rule["resources"]) {
                let parts =
                    [words(&rule["apiGroups"]).join(","), resource, words(&rule["resourceNames"]).join(",")];
                verbs
                    .entry(format!("{account} in {scope}: {}", parts.join(" ").trim()))
                    .or_default()
                    .extend(words(&rule["verbs"]));
            }
        }
    }
    verbs.into_iter().map(|(what, verbs)| format!("{what}: {}\n", Vec::from_iter(verbs).join(" "))).collect()
}

#[test]
fn each_account_may_do_what_is_listed() {
    let (usual, most) = (permissions(&render(&[])), permissions(&render(&[ALL_OPTIONS])));
    let more: String = most.difference(&usual).cloned().collect();
    let listed = format!("{}\nWith deletePodsOfDeadNodes:\n{more}", String::from_iter(usual));
    assert!(listed == include_str!("permissions.txt"), "permissions.txt would be:\n{listed}");
    assert!(!listed.contains('*') && !listed.contains("in cluster: secrets"));
}

#[test]
fn the_folder_and_its_package_stand_alone() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().to_str().unwrap();
    // A symbolic link stays one, and finds nothing in the new place.
    assert!(
        Command::new("cp")
            .args(["--recursive", "--no-dereference", CHART, place])
            .status()
            .unwrap()
            .success()
    );
    let folder = format!("{place}/basalt");
    let packaged = helm(None, &["package", &folder, "--destination", place]).unwrap();
    let rendered = |chart: &str| helm(None, &["template", "basalt", chart, ALL_OPTIONS]).unwrap();
    let whole = rendered(CHART);
    assert_eq!(whole.matches("\nkind: CustomResourceDefinition\n").count(), 8);
    assert!(rendered(&folder) == whole && rendered(packaged.split_whitespace().last().unwrap()) == whole);
}

#[test]
fn options_give_their_objects_and_texts_stay_texts() {
    helm(None, &["lint", "--strict", CHART]).unwrap();
    helm(None, &["lint", "--strict", CHART, ALL_OPTIONS]).unwrap();
    let emptied =
        render(&["--set=controllerNodeSelector=null,monitoring.labels=null,monitoring.dashboards=true"]);
    assert!(storage_cluster(&emptied).spec.controller_node_selector.is_empty());
    let objects = render(&[ALL_OPTIONS]);
    let spec = storage_cluster(&objects).spec;
    assert_eq!(spec.image.tag, env!("CARGO_PKG_VERSION"), "appVersion in Chart.yaml");
    assert_eq!(
        [&spec.members[0].node, &spec.image.pull_secrets[0], &spec.controller_node_selector["rack"]],
        ["no", "no", "7"]
    );
    assert_eq!(storage_cluster(&objects).metadata.annotations.unwrap()["basalt.storage/polling"], "busy");
    assert_eq!(spec.trash_retention.unwrap().to_string(), "0");
    assert_eq!([spec.daemon.checksum_memory.unwrap(), spec.daemon.data_scrub_rate.unwrap()], ["1Gi", "0"]);
    assert_eq!(find(&objects, "StorageClass", "basalt")["parameters"], json!({"thin": "false"}));
    assert_eq!(find(&objects, "VolumeSnapshotClass", "basalt")["driver"], "basalt.storage");
    let rules: Value =
        serde_saphyr::from_str(include_str!("../../../../../dashboards/rules/basalt.yaml")).unwrap();
    assert_eq!(find(&objects, "PrometheusRule", "basalt")["spec"], rules);
    assert_eq!(
        find(&objects, "ConfigMap", "basalt-dashboards")["data"]["basalt-pool.json"],
        include_str!("../../../../../dashboards/pool.json")
    );
    let sets = &find(&objects, "StorageProfile", "basalt")["spec"]["claimPropertySets"];
    assert_eq!(sets[0], json!({"volumeMode": "Block", "accessModes": ["ReadWriteMany"]}));
    let selector = &find(&objects, "ServiceMonitor", "basalt")["spec"]["selector"]["matchLabels"];
    assert_eq!(*selector, find(&objects, "Service", "basalt-metrics")["metadata"]["labels"]);
    let endpoint = &find(&objects, "ServiceMonitor", "basalt")["spec"]["endpoints"][0];
    assert_eq!(endpoint["params"], json!({"detail": ["all"]}));
}

#[test]
fn the_production_values_give_three_members_monitoring_and_recovery() {
    let objects = render(&["--values", &format!("{CHART}/values-production.yaml")]);
    let spec = storage_cluster(&objects).spec;
    assert_eq!((spec.member_count, spec.volume_defaults.replicas), (3, None));
    assert!(find(&objects, "StorageClass", "basalt")["parameters"]["replicas"].is_null());
    find(&objects, "ServiceMonitor", "basalt");
    find(&objects, "PrometheusRule", "basalt");
    find(&objects, "ConfigMap", "basalt-dashboards");
    let operator = find(&objects, "Deployment", "basalt-operator").to_string();
    assert!(
        operator.contains("--delete-pods-of-dead-nodes")
            && operator.contains("--restart-pods-of-failed-mounts")
    );
    let restarts = permissions(&render(&["--set=restartPodsOfFailedMounts=true"]));
    let more = String::from_iter(permissions(&objects).difference(&restarts).cloned());
    assert!(
        more.lines().count() == 2 && more.contains("nodes/status") && more.contains("volumeattachments"),
        "{more}"
    );
}

#[test]
fn pods_take_their_values() {
    let objects = render(&[ALL_OPTIONS]);
    let operator = &find(&objects, "Deployment", "basalt-operator")["spec"]["template"]["spec"];
    assert_eq!(
        operator["containers"][0]["resources"],
        json!({"requests": {"memory": "128Mi"}, "limits": {"cpu": "2"}})
    );
    assert_eq!(operator["nodeSelector"], json!({"kubernetes.io/os": "linux", "rack": "7", "row": "3"}));
    assert_eq!(operator["tolerations"][2], json!({"key": "infra"}));
    let pods = storage_cluster(&objects).spec.pods;
    assert_eq!([&pods.daemon.resources.limits["cpu"], &pods.csi_node.node_selector["disks"]], ["4", "true"]);
    for (flag, wanted) in [
        ("pods=null", (true, true)),
        ("daemon.pin=true", (true, false)),
        ("daemon.pin=false", (false, false)),
    ] {
        let daemon = storage_cluster(&render(&["--set", flag])).spec.daemon;
        assert_eq!((daemon.pin, daemon.exclusive_only), wanted, "{flag}");
    }
}

#[test]
fn the_class_of_group_snapshots_comes_with_the_feature_gate() {
    let objects = render(&["--set", "groupSnapshotClass.create=true"]);
    assert_eq!(find(&objects, "VolumeGroupSnapshotClass", "basalt")["driver"], "basalt.storage");
    assert!(storage_cluster(&objects).spec.group_snapshots);
    assert!(!storage_cluster(&render(&["--set", "groupSnapshotClass=null"])).spec.group_snapshots);
}

#[test]
fn the_scheduler_waits_for_capacities_only_if_they_are_published() {
    // `helm upgrade --reuse-values` lacks the values that are new.
    for (flag, wanted) in
        [("kubevirt=null", true), ("capacityTracking=false", false), ("capacityTracking=null", false)]
    {
        let objects = render(&["--set", flag]);
        assert_eq!(find(&objects, "CSIDriver", "basalt.storage")["spec"]["storageCapacity"], wanted);
        assert_eq!(storage_cluster(&objects).spec.capacity_tracking, wanted);
    }
}

#[test]
fn snapshot_metadata_is_served_only_on_request() {
    assert_eq!(storage_cluster(&render(&["--set", "snapshotMetadata=null"])).spec.snapshot_metadata, None);
    let objects = render(&["--set", "snapshotMetadata.enabled=true,snapshotMetadata.caCert=pem"]);
    assert_eq!(find(&objects, "SnapshotMetadataService", "basalt.storage")["spec"]["caCert"], "cGVt");
    assert!(storage_cluster(&objects).spec.snapshot_metadata.is_some());
}

#[test]
fn a_wrong_value_is_refused_by_its_name() {
    for (value, name) in [
        ("memberCount=2", "memberCount"),
        ("image.repository=https://example", "repository"),
        ("image.tga=1", "tga"),
        ("image.pullPolicy=Always", "pullPolicy"),
        ("trashRetention=24", "trashRetention"),
        ("kubeletDir=kubelet", "kubeletDir"),
        ("nodes.network=10.1.0.0", "network"),
        ("nodes.replaceMemberAfter=10s", "replaceMemberAfter"),
        ("nodes.claimDisks.model=a", "model"),
        ("nodes.claimDisks.minSize=500", "minSize"),
        ("daemon.pin=always", "pin"),
        ("drainPolicy=strict", "drainPolicy"),
        ("pods.daemon.resources.requests.memory=1GB", "memory"),
        ("pods.sidecars.nodeSelector.a=b", "nodeSelector"),
        ("members[0].id=1,members[0].node=a,members[1].id=2,members[1].node=a", "node a is named twice"),
    ] {
        let said = helm(None, &["template", "basalt", CHART, "--set", value]).unwrap_err();
        assert!(said.contains(name), "{said}");
    }
}

/// Repeats a kubectl command until all that it prints, errors included, is as wanted.
pub(super) fn until_printed(fixture: &Fixture, command: &str, wanted: impl Fn(&str) -> bool) -> String {
    let printed = until(&format!("kubectl {command} prints what is wanted"), DEADLINE, || {
        let output = fixture.kubectl().arg("--namespace=basalt").args(command.split(' ')).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if wanted(&said) { Ok(said) } else { Err(said) }
    });
    printed.unwrap_or_else(|timed_out| panic!("{timed_out}\n{}", kubectl(fixture, &["get", "bsc"])))
}

#[tokio::test]
async fn the_installer_works_with_the_charts_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    // Stand-in for the member, on a loopback address of this process.
    let member =
        TcpListener::bind((Ipv4Addr::from_bits(0x7f80_0000 | std::process::id()), API_PORT)).unwrap();
    let address = member.local_addr().unwrap().ip().to_string();
    helm(Some(&fixture), &["install", "basalt", CHART, "--create-namespace"]).unwrap();
    let installation = Installation {
        kube: client_as(&fixture.kubeconfig(), Some("system:serviceaccount:basalt:basalt-operator")).await,
        manifest: storage_cluster(&render(&[
            "--set=memberCount=1,pods.daemon.resources.limits.cpu=2,pods.csiNode.tolerations[0].key=a",
        ])),
        election: ElectionConfig {
            namespace: "basalt".into(),
            name: "test".into(),
            identity: "test".into(),
            duration: DEADLINE,
        },
        readiness: Readiness::new(),
        clients: tokio::sync::watch::channel(None).0,
    };
    let user = tokio::task::spawn_blocking(move || {
        until_printed(&fixture, "get bsc", |said| {
            said.contains("Installing") && said.contains("label more nodes")
        });
        certificates_are_renewed(&fixture);
        a_labelled_node_gets_workloads(&fixture, &address);
        the_node_service_changes_only_its_fields(&fixture);
        the_rights_for_shares_reach_no_other_object(&fixture);
        a_storage_node_gets_its_zone(&fixture);
        a_storage_node_follows_its_machine(&fixture, &address);
        a_size_without_a_unit_gets_a_warning(&fixture);
        uninstall_waits_for_detach(&fixture);
    });
    install::run(installation, async { user.await.unwrap() }).await.unwrap();
}

fn certificates_are_renewed(fixture: &Fixture) {
    let other = |file: &str, before: &str| {
        until_printed(fixture, &format!("get secret basalt-cli -o=jsonpath={{.data.{file}\\.crt}}"), |said| {
            said.starts_with("LS0t") && said != before
        })
    };
    let (authority, first) = (other("ca", ""), other("tls", ""));
    kubectl(
        fixture,
        &[
            "-n=basalt",
            "annotate",
            "--overwrite",
            "secret/basalt-cli",
            "basalt.storage/issued=2001-01-01T00:00:00Z",
        ],
    );
    other("tls", &first);
    assert_eq!(other("ca", ""), authority);
    kubectl(fixture, &["-n=basalt", "delete", "--wait=false", "secret/basalt-authority"]);
    other("ca", &authority);
}

fn a_labelled_node_gets_workloads(fixture: &Fixture, address: &str) {
    apply(
        fixture,
        "{apiVersion: v1, kind: Node, metadata: {name: a.example, labels: {basalt.storage/storage: 'true'}}}",
    );
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": address}], "conditions": [{"type": "Ready", "status": "True"}]}});
    kubectl(fixture, &["patch", "node/a.example", "--subresource=status", "--patch", &status.to_string()]);
    until_printed(fixture, "get daemonsets,deployments -o=jsonpath={.items[*].metadata.name}", |said| {
        said == "basalt-control-1 basalt-csi-node basalt-initiator basaltd-a.example basalt-csi-controller basalt-operator"
    });
    kubectl(fixture, &["-n=basalt", "get", "secrets", "basalt-control-1", "basaltd-a.example"]);
}

fn the_node_service_changes_only_its_fields(fixture: &Fixture) {
    apply(
        fixture,
        "{apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: idle}, spec: {size: 1Gi}}",
    );
    let config = kubectl(fixture, &["config", "view", "--raw", "--output=json"]);
    let mut config: serde_json::Value = serde_json::from_str(&config).unwrap();
    let user = &mut config["users"][0]["user"];
    user["as"] = json!("system:serviceaccount:basalt:basalt-csi-node");
    user["as-user-extra"] = json!({"authentication.kubernetes.io/node-name": ["a.example"]});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config.to_string()).unwrap();
    for (object, patch, answer) in [
        ("bv/idle", json!({"spec": {"allowedHosts": ["*"]}}), "may change only"),
        ("bv/idle", json!({"spec": {"initialized": true}}), "patched"),
        ("bv/idle", json!({"metadata": {"annotations": {"attach.basalt.storage/trim": "{}"}}}), "patched"),
        ("bv/idle", json!({"metadata": {"annotations": {"basalt.storage/trim": "1"}}}), "may change only"),
        ("bv/idle", json!({"spec": {"logins": {"a.example": {"version": 1}}}}), "patched"),
        ("bv/idle", json!({"spec": {"logins": {"b.example": {"version": 1}}}}), "of its own node"),
        (
            "node/a.example",
            json!({"metadata": {"labels": {"basalt.storage/storage": null}}}),
            "may change only",
        ),
        (
            "node/a.example",
            json!({"metadata": {"labels": {"attach.basalt.storage/fuse": "true"}, "annotations": {"connected.basalt.storage/idle": ""}}}),
            "patched",
        ),
    ] {
        let command = format!(
            "patch {object} --type=merge --patch={patch} --dry-run=server --kubeconfig={}",
            file.path().display()
        );
        until_printed(fixture, &command, |said| said.contains(answer));
    }
}

fn the_rights_for_shares_reach_no_other_object(fixture: &Fixture) {
    for (account, command, answer) in [
        ("operator", "delete bv/idle", "only the companions"),
        ("share", "annotate lease/test-install a=b", "only the Lease of its own pod"),
    ] {
        let command =
            format!("{command} --dry-run=server --as=system:serviceaccount:basalt:basalt-{account}");
        until_printed(fixture, &command, |said| said.contains(answer));
    }
}

fn a_storage_node_gets_its_zone(fixture: &Fixture) {
    apply(fixture, super::NODE);
    for (node, zone) in [("n-1", "east"), ("n-2", "west")] {
        let metadata = json!({"name": node, "labels": {basalt_crds::ZONE_LABEL: zone}});
        apply(fixture, &json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}).to_string());
    }
    until_printed(fixture, "get bsn --selector=topology.kubernetes.io/zone=east", |said| {
        said.contains("n-1")
    });
}

fn a_storage_node_follows_its_machine(fixture: &Fixture, address: &str) {
    apply(
        fixture,
        "{apiVersion: basalt.storage/v1alpha1, kind: StorageNode, metadata: {name: a.example}, spec: {}}",
    );
    let recorded = "get bsn a.example -o=jsonpath={.metadata.annotations.basalt\\.storage/address}";
    until_printed(fixture, recorded, |said| said == address);
    let as_node_service = "--as=system:serviceaccount:basalt:basalt-csi-node";
    kubectl(
        fixture,
        &["annotate", "node/a.example", "attach.basalt.storage/addresses=127.1.0.7", as_node_service],
    );
    let rules = |network: &str| json!({"spec": {"nodes": {"network": network}}});
    until_printed(
        fixture,
        &format!("patch bsc basalt --type=merge --patch={}", rules("127.1.0.0")),
        |said| said.contains("CIDR notation"),
    );
    kubectl(
        fixture,
        &["patch", "bsc", "basalt", "--type=merge", "--patch", &rules("127.1.0.0/24").to_string()],
    );
    until_printed(fixture, recorded, |said| said == "127.1.0.7");
}

fn a_size_without_a_unit_gets_a_warning(fixture: &Fixture) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let start = "apiVersion: basalt.storage/v1alpha1\nkind: Volume\nmetadata: {name: small}";
    for (size, warns) in [("10", true), ("'10'", true), ("10Gi", false), ("1048576", false)] {
        std::fs::write(&file, format!("{start}\nspec: {{size: {size}}}")).unwrap();
        until_printed(fixture, &format!("create --dry-run=server -f {}", file.path().display()), |said| {
            said.contains("small created") && said.contains("has no unit") == warns
        });
    }
}

/// Deletes as Argo CD does: without hooks, in the foreground, the last sync wave first.
fn tools_without_hooks_are_refused(fixture: &Fixture) {
    let objects = render(&[]);
    let wave = |object: &&Value| {
        object["metadata"]["annotations"]["argocd.argoproj.io/sync-wave"].as_str().map(str::to_owned)
    };
    let first: Vec<_> =
        objects.iter().filter(|object| wave(object).is_some_and(|wave| wave == "1")).collect();
    assert_eq!(first, [find(&objects, "CSIDriver", "basalt.storage")]);
    for object in ["csidriver/basalt.storage", "clusterrole/basalt-installer"] {
        until_printed(fixture, &format!("delete {object} --cascade=foreground --dry-run=server"), |said| {
            said.contains("volumes are attached: data, logs.")
        });
    }
}

fn uninstall_waits_for_detach(fixture: &Fixture) {
    let attach = |name: &str, attachments: Value| {
        let spec = json!({"size": "1Gi", "attachments": attachments});
        apply(fixture, &json!({"apiVersion": "basalt.storage/v1alpha1", "kind": "Volume", "metadata": {"name": name}, "spec": spec}).to_string());
    };
    for name in ["data", "logs"] {
        attach(
            name,
            json!([{"node": "a", "hostNqn": "nqn.2014-08.example:a", "hostId": uuid::Uuid::new_v4()}]),
        );
    }
    until_printed(fixture, "delete configmap basalt-uninstall-guard --dry-run=server", |said| {
        said.contains("logs")
    });
    tools_without_hooks_are_refused(fixture);
    let said = helm(Some(fixture), &["uninstall", "basalt"]).unwrap_err();
    assert!(said.contains("volumes are attached: data, logs."), "{said}");
    // The refusal has left the release as it was.
    helm(Some(fixture), &["upgrade", "basalt", CHART, "--set=image.tag=next"]).unwrap();
    assert!(
        kubectl(fixture, &["-n=basalt", "get", "configmap/basalt-release", "-o=yaml"])
            .contains("BASALT_PEERS")
    );
    tools_without_hooks_are_refused(fixture);
    for name in ["data", "logs"] {
        attach(name, json!([]));
    }
    until_printed(fixture, "get configmap basalt-uninstall-guard", |said| said.contains("NotFound"));
    helm(Some(fixture), &["uninstall", "basalt"]).unwrap();
    kubectl(fixture, &["get", "bv", "data", "logs"]);
    assert!(
        !kubectl(fixture, &["get", "clusterroles,csidrivers,storageclasses", "-o=name"]).contains("basalt")
    );
}
