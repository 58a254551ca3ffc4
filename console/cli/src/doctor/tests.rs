//! Tests of the checks, on facts that are written down.

use basalt_client::ClusterStatus;
use basalt_model::{
    Bytes, FeatureLevel, Key, KeyStage, KeyUser, KeyView, Liveness, RepairPolicy, Replica, ReplicaId,
    ReplicaRole, Replication, Revision, Timestamp, Volume, VolumeHealth,
};
use basalt_problems::{Finding, Subject};
use serde::de::DeserializeOwned;

use super::probe::Probe;
use super::*;
use crate::cluster::Summary;
use crate::document::tests as faulted;

fn parsed<T: DeserializeOwned>(value: Value) -> Option<T> {
    Some(serde_json::from_value(value).unwrap())
}

fn a_volume() -> Volume {
    Volume { state: basalt_model::VolumeState::Online, ..faulted::a_volume() }
}

fn a_node() -> basalt_model::Node {
    let mut node =
        basalt_model::Node { liveness: Liveness::Live { since: Timestamp(0) }, ..faulted::a_node() };
    node.observed.problems.clear();
    for pool in node.observed.pools.values_mut() {
        (pool.health, pool.problem) = (basalt_model::PoolHealth::Online, None);
        pool.disks.clear();
    }
    node
}

fn node(name: &str, zone: Option<&str>, kernel: &str) -> Value {
    let mut labels = json!({ "basalt.storage/storage": (!name.starts_with("worker")).to_string() });
    if let Some(zone) = zone {
        labels[basalt_crds::ZONE_LABEL] = json!(zone);
    }
    json!({ "metadata": { "name": name, "labels": labels }, "status": {
        "conditions": [{ "type": "Ready", "status": "True" }], "nodeInfo": { "kernelVersion": kernel } } })
}

fn control(problems: &[Finding]) -> Summary {
    let status = ClusterStatus {
        cluster: None,
        name: "basalt".to_owned(),
        incarnation: basalt_model::Incarnation(1),
        level: FeatureLevel::RELEASE_0_3,
        repair: RepairPolicy::default(),
        answered_by: None,
        leader: None,
        term: 1,
        revision: Revision(1),
        members: 3,
        nodes: 1,
        volumes: 0,
        snapshots: 0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    Summary {
        space: Vec::new(),
        status,
        members: Vec::new(),
        nodes: vec![a_node()],
        volumes: Vec::new(),
        snapshots: Vec::new(),
        operations: problems.to_vec(),
    }
}

/// Asserts the findings: each has the next of these texts, as `CHECK SEVERITY SUBJECTS MESSAGE`.
#[track_caller]
fn assert_finds(facts: &Facts, expected: &[&str]) {
    let report = Report::of(facts).document();
    let line = |one: &Value| {
        ["check", "severity", "subjects", "message"]
            .map(|field| one[field].to_string().replace(['"', '[', ']'], ""))
            .join(" ")
    };
    let found: Vec<_> = report["findings"].as_array().unwrap().iter().map(line).collect();
    assert!(
        found.len() == expected.len()
            && found.iter().zip(expected).all(|(line, text)| line.starts_with(text)),
        "{found:#?}"
    );
}

#[test]
fn an_old_kernel_is_an_error_only_where_data_is_stored() {
    let nodes = [("a", "5.15.0-1"), ("b", "6.1.0"), ("c", "6.10"), ("d", "odd"), ("worker", "6.0.9")];
    let facts = Facts {
        nodes: parsed(json!(nodes.map(|(name, kernel)| node(name, None, kernel)))),
        ..Facts::default()
    };
    assert_finds(&facts, &["kernels error node a Linux 5.15", "kernels warning node worker Linux 6.0"]);
}

#[test]
fn a_clock_is_compared_with_the_write_of_its_heartbeat() {
    let lease = |name, renewed| {
        let write = |time, fields| json!({ "time": time, "fieldsV1": fields });
        let writes = [
            write("2030-01-02T12:00:00Z", json!({ "f:spec": { "f:renewTime": {} } })),
            write("2031-01-01T00:00:00Z", json!({})),
        ];
        json!({ "metadata": { "name": name, "managedFields": writes }, "spec": { "renewTime": renewed } })
    };
    let leases = [
        lease("a", "2030-01-02T11:59:55Z"),
        lease("b", "2030-01-02T12:03:00Z"),
        lease("c", "2030-01-01T11:00:00Z"),
    ];
    let facts = Facts { leases: parsed(json!(leases)), ..Facts::default() };
    assert_finds(
        &facts,
        &["clocks error node c its clock is 1d 1h behind", "clocks warning node b its clock is 3m ahead"],
    );
}

#[test]
fn no_firewall_is_suspected_for_a_machine_that_is_off() {
    for (ready, suspicions) in [("True", 1), ("Unknown", 0)] {
        let mut control = control(&[]);
        control.nodes[0].liveness = Liveness::Lost { since: Timestamp(0) };
        let name = control.nodes[0].name.to_string();
        let mut machine = node(&name, None, "6.8");
        machine["status"]["conditions"][0]["status"] = json!(ready);
        let container = json!({ "name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
            "state": { "running": {} } });
        let labels = json!({ basalt_crds::storage_cluster::COMPONENT_LABEL: "daemon" });
        let pod = json!({ "metadata": { "labels": labels },
            "spec": { "nodeName": name, "containers": [] }, "status": { "containerStatuses": [container] } });
        let (nodes, pods) = (parsed(json!([machine])), parsed(json!([pod])));
        let mut findings = Findings::default();
        storage::ports(&Facts { control: Some(control), nodes, pods, ..Facts::default() }, &mut findings)
            .unwrap();
        assert_eq!(findings.subjects.len(), suspicions, "{ready}");
    }
}

#[test]
fn zones_must_outlast_the_loss_of_one() {
    let cluster = json!({ "metadata": {}, "status": { "members": [{ "node": "a" }, { "node": "b" }, { "node": "c" }] } });
    let facts = |zones: [Option<&str>; 5]| Facts {
        nodes: parsed(
            ["a", "b", "c", "worker-1", "worker-2"]
                .into_iter()
                .zip(zones)
                .map(|(name, zone)| node(name, zone, "6.8"))
                .collect(),
        ),
        objects: parsed(json!([["StorageCluster", cluster]])),
        ..Facts::default()
    };
    let [x, y, z] = ["x", "y", "z"].map(Some);
    assert_finds(&facts([None; 5]), &[]);
    assert_finds(&facts([x, y, z, x, x]), &[]);
    assert_finds(&facts([x, x, y, z, z]), &["zones warning the control plane zone x holds 2 of 3"]);
    assert_finds(
        &facts([x, x, None, y, y]),
        &["zones warning storage nodes all are in zone x", "zones warning node c it has no zone"],
    );
}

#[test]
fn lines_of_status_get_a_check_and_work_in_progress_is_no_finding() {
    let (node, volume) = (Subject::new("node", "a"), |name: &str| Subject::new("volume", name));
    let lines = [
        Finding::new(&Subject::pool("a", "p"), "NearFull", "87% is used"),
        Finding::new(&Subject::disk("a", "p", "/dev/x"), "DiskFailed", "not online"),
        Finding::new(&node, "Draining", "2 left to move"),
        Finding::new(&node, "DrainBlocked", "v: no room"),
        Finding::new(&volume("v"), "Creating", "waiting for node a"),
        Finding::new(&volume("v"), "ZoneShared", "both in x"),
        Finding::new(&volume("w"), "BlocksLost", "gone"),
        Finding::new(&volume("x"), "BlocksLost", "gone"),
    ];
    assert_finds(
        &Facts { control: Some(control(&lines)), ..Facts::default() },
        &[
            "zones warning volume v ZoneShared",
            "room warning node a, pool p NearFull",
            "health error volume w,volume x BlocksLost",
            "health error node a, pool p, disk /dev/x",
            "work warning node a DrainBlocked",
        ],
    );
}

#[test]
fn a_lost_key_and_its_stuck_rotation_are_found() {
    let facts = |stage, problem: Option<&str>| {
        let (id, name) = (a_volume().id, "data".to_owned());
        let view = KeyView {
            id: id.to_string().parse().unwrap(),
            key: Key {
                wrapped: None,
                stage,
                created_at: Timestamp(0),
                wrapped_at: Revision(1),
                imported: None,
            },
            family: vec![KeyUser { id, name, is_snapshot: false, is_deleted: false, has_newest_wrap: true }],
            held_back: None,
            is_missing: false,
            problem: problem.map(str::to_owned),
        };
        let operations = basalt_problems::of_key(&view);
        Facts { control: Some(Summary { operations, ..control(&[]) }), ..Facts::default() }
    };
    let lost = "health error volume data KeyUnavailable: gone; if the key is lost, copy the data out now";
    assert_finds(&facts(KeyStage::Rotating, None), &[]);
    assert_finds(&facts(KeyStage::Ready, Some("gone")), &[lost]);
    assert_finds(&facts(KeyStage::Rotating, Some("gone")), &[lost]);
    assert!(Report::of(&facts(KeyStage::Rotating, Some("gone"))).text(false).contains("affects: key "));
    assert_finds(&facts(KeyStage::Creating, Some("gone")), &["work warning key "]);
}

#[test]
fn secrets_beside_a_wildcard_keep_nobody_out() {
    let facts = |host: &str| {
        let mut volume = a_volume();
        volume.spec.allowed_hosts.0 = [host.parse().unwrap()].into();
        volume.attachments.secrets.insert("db".to_owned(), Default::default());
        Facts { control: Some(Summary { volumes: vec![volume], ..control(&[]) }), ..Facts::default() }
    };
    assert_finds(&facts("nqn.2026-01.io.example:a"), &[]);
    assert_finds(&facts("*"), &["logins warning volume data it has spec.hostSecrets"]);
}

#[test]
fn other_versions_and_late_creations_are_found() {
    let mut control = control(&[]);
    control.nodes[0].observed.version = "0.0.1".to_owned();
    control.volumes.push(Volume { state: basalt_model::VolumeState::Creating, ..a_volume() });
    assert_finds(
        &Facts { control: Some(control), ..Facts::default() },
        &[
            "versions warning node node-1 it runs version 0.0.1",
            "work warning volume data Creating: waiting for node node-1",
        ],
    );
}

#[test]
fn other_nodes_must_have_room_for_the_replicas_of_one() {
    let facts = |used| {
        let mut control = control(&[]);
        control.nodes = ["a", "b", "c"]
            .map(|name| basalt_model::Node {
                name: name.parse().unwrap(),
                liveness: Liveness::Live { since: Timestamp(0) },
                ..a_node()
            })
            .into();
        control
            .nodes
            .iter_mut()
            .flat_map(|node| node.observed.pools.values_mut())
            .for_each(|pool| pool.used = Bytes(used));
        let replica = |node: &str| Replica {
            id: ReplicaId(1),
            placement: basalt_model::Placement { node: node.parse().unwrap(), ..a_volume().placement },
            role: ReplicaRole::InSync,
            health: VolumeHealth::Online,
            progress: None,
            failure: None,
            in_sync_until: None,
            internal: Default::default(),
        };
        let replication =
            Some(Replication { replicas: vec![replica("a"), replica("b")], ..Replication::default() });
        control.volumes.push(Volume { replication, footprint: Bytes(500 << 20), ..a_volume() });
        control.volumes[0].spec.replicas = 2;
        Facts { control: Some(control), ..Facts::default() }
    };
    assert_finds(&facts(500 << 20), &[]);
    assert_finds(&facts(800 << 20), &["room warning node a,node b its replicas take 500.0 MiB"]);
}

#[test]
fn objects_are_stuck_once_they_are_old_enough() {
    let condition = json!({ "type": "Synced", "status": "False", "reason": "Applying", "message": "m", "lastTransitionTime": "2030-01-01T00:00:00Z" });
    let objects = json!([
        ["Volume", { "metadata": { "name": "a" }, "status": { "conditions": [condition] } }],
        ["Snapshot", { "metadata": { "name": "b", "deletionTimestamp": "2030-01-01T00:00:00Z" }, "status": {} }],
    ]);
    let facts = |since: &str| Facts {
        objects: parsed(objects.clone()),
        stuck_since: since.parse().unwrap(),
        ..Facts::default()
    };
    assert_finds(&facts("2029-12-31T23:59:59Z"), &[]);
    assert_finds(
        &facts("2030-01-01T00:00:00Z"),
        &["work warning volume a Applying: m", "work warning snapshot b Deleting: its deletion waits"],
    );
}

#[test]
fn a_probe_tells_what_a_kernel_lacks() {
    let reports = [
        ("a", "module nfsv4\nmodule fuse\nmodule loop"),
        ("b", "module nfsv4\nmodule nvme_tcp\noff multipath"),
        ("c", "module nfsv4\nmodule ublk_drv\noff io_uring"),
        ("d", "module nvme_tcp"),
        ("e", "module nfsv4\nmodule nvme_tcp"),
    ];
    let facts = Facts {
        nodes: parsed(json!(reports.map(|(name, _)| node(name, None, "6.8")))),
        probes: Some(reports.map(|(name, text)| (name.to_owned(), Probe(text.to_owned()))).into()),
        ..Facts::default()
    };
    assert_finds(
        &facts,
        &[
            "modules error node c io_uring",
            "modules warning node a its kernel has neither",
            "modules warning node d its kernel has no NFS",
            "modules warning node b native NVMe multipath",
        ],
    );
}

#[test]
fn the_text_is_short_and_has_no_control_characters() {
    let mut facts = Facts::default();
    (0..100).for_each(|number| facts.gaps.fail(&format!("node {number:02}"), "red \u{1b}[31m", "wait"));
    let text = Report::of(&facts).text(false);
    assert!(
        text.contains("node 09 and 90 more: red  [31m\n    remedy: wait")
            && text.contains("1 error, 0 warnings"),
        "{text}"
    );
}

#[test]
fn a_lost_cache_is_an_error_and_an_offline_one_a_warning() {
    for (reason, found) in [("CacheLost", "health error node a"), ("CacheOffline", "health warning node a")] {
        let control = Some(control(&[Finding::new(&Subject::pool("a", "p"), reason, "gone")]));
        assert_finds(&Facts { control, ..Facts::default() }, &[found]);
    }
}

#[test]
fn lost_blocks_are_an_error_and_a_late_scrub_is_a_warning() {
    use basalt_model::{Integrity, Timestamp};

    use crate::integrity::tests::{one_lost_block, volume_with};

    let facts = |integrity| {
        let volumes = vec![volume_with(integrity)];
        Facts { control: Some(Summary { volumes, ..control(&[]) }), ..Facts::default() }
    };
    let due = |at| Integrity { overdue_at: Some(Timestamp(at)), ..Integrity::default() };
    assert_finds(&facts(due(u64::MAX)), &[]);
    assert_finds(&facts(due(1)), &["health warning volume data no scrub has ended"]);
    assert_finds(&facts(one_lost_block()), &["health error volume data BlocksLost: "]);
}

#[test]
fn a_node_that_is_sized_too_small_is_named() {
    let remedies = |cpu: &str, cores: u32, used_mib: u64, limit_mib: u64| {
        let mut control = control(&[]);
        let stored = &mut control.nodes[0];
        stored.spec.cores = basalt_model::Cores::Count(cores);
        stored.spec.pools.values_mut().for_each(|pool| pool.disks = vec![pool.disks[0].clone(); 4]);
        let (name, pool) = stored.observed.pools.iter_mut().next().unwrap();
        (pool.capacity, pool.used) = (Bytes(4 << 40), Bytes(1 << 40));
        let page = [("bytes", used_mib << 20), ("limit_bytes", limit_mib << 20)].map(|(metric, value)| {
            format!("basalt_pool_checksum_memory_{metric}{{pool=\"{name}\"}} {value}\n")
        });
        let mut machine = node(stored.name.as_str(), None, "6.1");
        machine["status"]["allocatable"] = json!({ "cpu": cpu });
        let facts = Facts {
            checksum_memory: [(stored.name.to_string(), sizing::parse(&page.concat()))].into(),
            nodes: parsed(json!([machine])),
            control: Some(control),
            ..Facts::default()
        };
        let report = Report::of(&facts).document();
        let found = report["findings"].as_array().unwrap().iter().filter(|it| it["check"] == "room");
        found.map(|it| it["remedy"].as_str().unwrap().split(';').next().unwrap()).collect::<String>()
    };
    assert_eq!(remedies("64", 1, 0, 256), "set spec.cores of its StorageNode to 8");
    assert_eq!(remedies("2", 1, 255, 256), "raise the value daemon.checksumMemory, up to 1234Mi");
    assert_eq!(remedies("64", 4, 1024, 1024), "");
}

/// Returns an installation with one class, one volume, and a target and a schedule with these specs.
fn installed(replicas: u8, target: &Value, schedule: &Value) -> Facts {
    let object = |kind: &str, spec: &Value| json!([kind, { "metadata": { "name": "a" }, "spec": spec }]);
    let cluster = object("StorageCluster", &json!({ "volumeDefaults": { "replicas": replicas } }));
    let mut volume = a_volume();
    volume.spec.replicas = replicas;
    Facts {
        objects: parsed(json!([cluster, object("BackupTarget", target), object("Schedule", schedule)])),
        classes: parsed(json!([{ "metadata": { "name": "basalt" }, "provisioner": "basalt.storage" }])),
        control: Some(Summary { volumes: vec![volume], ..control(&[]) }),
        has_targets: true,
        has_schedules: true,
        ..Facts::default()
    }
}

fn noted(facts: &Facts) -> String {
    production::notes(facts).into_iter().map(|note| note.message).collect::<Vec<_>>().join("\n")
}

#[test]
fn what_a_trial_lacks_for_production_is_noted_and_not_counted() {
    let mut facts = installed(1, &json!({ "readOnly": true }), &json!({}));
    let before = Report::of(&facts).document();
    facts.absent_monitoring = vec!["ServiceMonitor", "PrometheusRule"];
    let expected = [
        "these classes give fewer than 3 replicas: basalt",
        "volumes with fewer than 3 replicas: 1 of 1",
        "Basalt's namespace has no ServiceMonitor and no PrometheusRule",
        "no BackupTarget takes backups",
    ];
    assert_eq!(noted(&facts), expected.join("\n"));
    let report = Report::of(&facts);
    assert!(report.text(false).contains("  note: no BackupTarget takes backups\n    remedy: create one"));
    assert_eq!(report.document()["notes"][2]["message"], expected[2]);
    for field in ["errors", "warnings", "checks", "findings"] {
        assert_eq!(report.document()[field], before[field]);
    }
    assert_eq!(noted(&Facts { is_before_install: true, ..facts }), "");
}

#[test]
fn a_class_can_give_fewer_replicas_than_the_production_values() {
    let mut facts = installed(3, &json!({}), &json!({ "task": "Backup", "target": "a" }));
    assert_eq!(noted(&facts), "");
    facts.classes.as_mut().unwrap()[0].parameters = parsed(json!({ "replicas": "2" }));
    assert_eq!(noted(&facts), "these classes give fewer than 3 replicas: basalt");
}

#[test]
fn production_needs_a_schedule_that_makes_backups() {
    for schedule in [
        json!({ "task": "Snapshot" }),
        json!({ "task": "Backup", "target": "absent" }),
        json!({ "task": "Backup", "target": "a", "suspend": true }),
    ] {
        let facts = installed(3, &json!({}), &schedule);
        assert_eq!(noted(&facts), "no Schedule makes backups");
        assert_eq!(noted(&Facts { has_schedules: false, ..facts }), "");
    }
}
