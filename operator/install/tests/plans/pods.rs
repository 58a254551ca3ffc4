//! Resources, nodes and addresses of pods.

use basalt_crds::ZONE_LABEL;
use basalt_crds::storage_cluster::ClusterPhase::{Installing, Ready};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::world::{World, parse};

/// Replaces the StorageNodes by one for node a, whose status speaks of generation `heard` of 2.
fn storage_node(world: &mut World, cores: Value, heard: i64) {
    let conditions = ["Synced", "Connected"].map(|name| {
        json!({"type": name, "status": "True", "observedGeneration": heard, "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"})
    });
    let spec = json!({"address": "10.0.0.1", "listeners": [], "cores": cores});
    let object = json!({"metadata": {"name": "a", "generation": 2}, "spec": spec, "status": {"conditions": conditions}});
    world.observed.storage_nodes = vec![parse(object)];
}

fn resources(world: &mut World, workload: &str) -> Value {
    world.settles(Ready, "");
    world.template(workload)["containers"][0]["resources"].clone()
}

fn requests(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}})
}

#[test]
fn a_daemons_requests_follow_the_reactors_that_it_knows_of() {
    let mut world = World::installed();
    storage_node(&mut world, json!("0,4-2"), 1);
    assert_eq!(resources(&mut world, "basaltd-a"), requests("1000m", "128Mi"));
    storage_node(&mut world, json!("0,4-2"), 2);
    assert_eq!(resources(&mut world, "basaltd-a"), requests("4000m", "512Mi"));
    world.observed.storage_nodes.clear();
    assert_eq!(resources(&mut world, "basaltd-a"), requests("4000m", "512Mi"));
    assert_eq!(world.history, ["basaltd-a"], "one restart, and no other pod's");
}

#[test]
fn a_storage_node_overrides_the_polling_of_the_cluster() {
    let annotations = |mode: &str| parse(json!({"basalt.storage/polling": mode}));
    let modes = |world: &mut World| {
        world.settles(Ready, "");
        json!(["basaltd-a", "basaltd-b"].map(|name| {
            let env: Vec<Value> = parse(world.template(name)["containers"][0]["env"].clone());
            env.iter().find(|it| it["name"] == "BASALT_POLLING").map(|it| it["value"].clone())
        }))
    };
    let mut world = World::installed();
    storage_node(&mut world, json!(1), 2);
    world.observed.storage_nodes[0].metadata.annotations = annotations("busy");
    assert_eq!(modes(&mut world), json!(["busy", null]));
    assert_eq!(world.history, ["basaltd-a"]);
    world.observed.cluster.metadata.annotations = annotations("sleep");
    assert_eq!(modes(&mut world), json!(["busy", "sleep"]));
    for default in ["adaptive", "unknown"] {
        world.observed.storage_nodes[0].metadata.annotations = annotations(default);
        assert_eq!(modes(&mut world), json!([null, "sleep"]));
    }
}

#[test]
fn an_upgrade_raises_no_request_unasked() {
    let mut world = World::installed();
    world.remove_annotation("basaltd-a", "basalt.storage/reactors");
    storage_node(&mut world, json!(4), 2);
    assert_eq!(resources(&mut world, "basaltd-a"), requests("100m", "128Mi"));
}

#[test]
fn a_daemon_with_too_many_cores_still_fits_its_node() {
    let mut world = World::installed();
    world.node_with("a", json!({}), "True", |node| node["status"]["allocatable"] = json!({"cpu": "1930m"}));
    storage_node(&mut world, json!(64), 2);
    assert_eq!(resources(&mut world, "basaltd-a"), requests("965m", "256Mi"));
}

#[test]
fn given_resources_replace_the_defaults_one_by_one() {
    let mut world = World::installed();
    let guaranteed = json!({"limits": {"cpu": "3", "memory": "1Gi"}});
    world.spec().pods = parse(json!({
        "daemon": {"resources": guaranteed},
        "control": {"resources": {"requests": {"memory": "1Gi"}}},
        "sidecars": {"resources": guaranteed},
    }));
    assert_eq!(resources(&mut world, "basaltd-b"), guaranteed);
    assert_eq!(resources(&mut world, "basalt-control-1"), requests("100m", "1Gi"));
    assert_eq!(world.template("basalt-csi-controller")["containers"][1]["resources"], guaranteed);
}

#[test]
fn the_node_service_shares_its_image_and_its_state_with_a_watchdog() {
    let containers = World::installed().template("basalt-csi-node")["containers"].clone();
    let (service, watchdog) = (&containers[0], &containers[1]);
    assert_eq!(watchdog["image"], service["image"]);
    assert!(service["args"].as_array().unwrap().contains(&watchdog["args"][1]), "{watchdog}");
}

#[test]
fn only_nodes_that_get_a_pod_are_waited_for() {
    let gpu = json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]);
    let cordon = json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]);
    let tolerating = |toleration: Value| json!({"tolerations": [toleration]});
    for (labels, taints, settings, phase) in [
        (json!({}), &gpu, json!({}), Installing),
        (json!({"eks.amazonaws.com/compute-type": "fargate"}), &gpu, json!({}), Ready),
        (json!({"type": "virtual-kubelet"}), &gpu, json!({}), Ready),
        (json!({"pool": "web"}), &gpu, json!({"nodeSelector": {"pool": "db"}}), Ready),
        (json!({"pool": "db"}), &gpu, json!({"nodeSelector": {"pool": "db"}}), Installing),
        (json!({}), &gpu, json!({"tolerations": []}), Ready),
        (json!({}), &cordon, json!({"tolerations": []}), Installing),
        (json!({}), &gpu, tolerating(json!({"key": "gpu", "value": "yes"})), Installing),
        (json!({}), &gpu, tolerating(json!({"key": "gpu", "value": "no"})), Ready),
        (json!({}), &gpu, tolerating(json!({"key": "gpu", "operator": "Exists"})), Installing),
        (json!({}), &gpu, tolerating(json!({"operator": "Exists", "effect": "NoExecute"})), Ready),
    ] {
        let (mut world, mut labels) = (World::new(), labels);
        labels["basalt.storage/storage"] = json!("false");
        world.node_with("x", labels, "True", |node| node["spec"] = json!({"taints": taints}));
        world.failing.extend(["basalt-csi-node-x", "basalt-initiator-x"].map(str::to_owned));
        world.spec().pods = parse(json!({"csiNode": settings, "initiator": settings}));
        world.settles(phase, "");
        let template = world.template("basalt-csi-node");
        assert_eq!(template["nodeSelector"]["pool"], settings["nodeSelector"]["pool"]);
        assert_eq!(
            template["tolerations"],
            *settings.get("tolerations").unwrap_or(&json!([{"operator": "Exists"}]))
        );
        assert!(template["affinity"].to_string().contains("fargate"));
    }
}

#[test]
fn a_selector_that_matches_no_node_is_applied_too() {
    let mut world = World::installed();
    world.spec().pods = parse(json!({"csiNode": {"nodeSelector": {"pool": "none"}}}));
    world.settles(Ready, "");
    assert_eq!(world.template("basalt-csi-node")["nodeSelector"]["pool"], "none");
}

#[test]
fn selectors_choose_nodes_for_members_and_daemons_and_stop_none() {
    let mut world = World::new();
    let selector = json!({"nodeSelector": {"disk": "ssd"}});
    world.spec().pods = parse(json!({"control": selector, "daemon": selector}));
    world.settles(Installing, "there are 0");
    for node in ["a", "b", "c"] {
        world.node(node, json!({"disk": "ssd"}), "True");
    }
    world.node("0", json!({}), "True");
    world.settles(Ready, "");
    assert!(world.observed.daemon_sets.iter().all(|set| set.name_any() != "basaltd-0"));
    world.node("a", json!({}), "True");
    world.settles(Ready, "");
    assert!(world.history.is_empty() && world.template("basaltd-a")["nodeSelector"]["disk"].is_null());
}

#[test]
fn members_take_the_primary_family_and_keep_their_address() {
    let addressed = |world: &mut World, addresses: &[&str]| {
        let list: Value =
            addresses.iter().map(|address| json!({"type": "InternalIP", "address": address})).collect();
        world.node_with("a", json!({}), "True", |node| node["status"]["addresses"] = list);
        world.settles(Ready, "");
        world.status().members[0].address.clone()
    };
    assert_eq!(addressed(&mut World::installed(), &["fd00::a", "10.0.0.97"]), "10.0.0.97");
    assert_eq!(addressed(&mut World::new(), &["fd00::a", "10.0.0.97"]), "fd00::a");
    let mut world = World::new();
    assert_eq!(addressed(&mut world, &["fd00::a"]), "fd00::a");
    let args = |name| world.template(name)["containers"][0]["args"].to_string();
    for flag in [
        "api-listen=[::]:7440",
        "api-advertise=[fd00::a]:7440",
        "peer-listen=[fd00::a]:7441",
        "metrics-listen=[::]:",
    ] {
        assert!(args("basalt-control-1").contains(flag), "{flag}");
    }
    assert!(args("basaltd-b").contains("--control=[fd00::a]:7440,10.0.0.98:7440"));
    assert!(world.tick(0).member_settings.unwrap()["BASALT_PEERS"].starts_with("1=[fd00::a]:7441,"));
}

#[test]
fn a_storage_node_gets_its_nodes_zone_where_there_are_several() {
    let mut world = World::installed();
    storage_node(&mut world, json!(1), 2);
    let mut zone_after = |node, zone: Option<&str>| {
        world.node(node, zone.map_or(json!({}), |zone| json!({ZONE_LABEL: zone})), "True");
        world.settles(Ready, "");
        world.observed.storage_nodes[0].labels().get(ZONE_LABEL).cloned().unwrap_or_default()
    };
    assert_eq!(zone_after("a", Some("east")), "");
    assert_eq!(zone_after("b", Some("west")), "east");
    assert_eq!(zone_after("a", Some("north")), "north");
    assert_eq!(zone_after("a", None), "north");
}

#[test]
fn pod_security_is_named_when_only_the_confined_pod_exists() {
    let mut world = World::new();
    world.silent = true;
    world.settles(Installing, "no leader");
    let message = |world: &World| basalt_install::plan(&world.observed).status.conditions[0].message.clone();
    assert!(!message(&world).contains("Pod Security"));
    world.observed.pods.retain(|pod| pod.name_any() == "basalt-csi-controller");
    assert!(message(&world).ends_with("pod-security.kubernetes.io/enforce=privileged"));
}

#[test]
fn settings_of_checksums_reach_daemons_as_variables_that_older_images_ignore() {
    let mut world = World::installed();
    let mut wanted = world.template("basaltd-a")["containers"][0].clone();
    wanted["env"].as_array_mut().unwrap().extend([
        json!({"name": "BASALT_CHECKSUM_MEMORY", "value": "1Gi"}),
        json!({"name": "BASALT_DATA_SCRUB_RATE", "value": "0"}),
    ]);
    world.spec().daemon = parse(json!({"pin": true, "checksumMemory": "1Gi", "dataScrubRate": "0"}));
    world.settles(Ready, "");
    assert_eq!(world.template("basaltd-a")["containers"][0], wanted);
}

#[test]
fn daemons_have_a_fixed_threshold_for_giving_memory_back() {
    let env: Vec<Value> = parse(World::installed().template("basaltd-a")["containers"][0]["env"].clone());
    assert!(env.contains(&json!({"name": "MALLOC_MMAP_THRESHOLD_", "value": "131072"})));
}

#[test]
fn the_csi_controller_gets_a_certificate_only_for_snapshot_metadata() {
    let mut world = World::installed();
    assert!(!world.template("basalt-csi-controller")["volumes"].to_string().contains("secret"));
    world.observed.cluster.spec.snapshot_metadata =
        Some(parse(json!({"image": "cbt:1", "tlsSecret": "own"})));
    world.settles(Ready, "");
    let pod = world.template("basalt-csi-controller");
    assert_eq!(pod["volumes"][1]["projected"]["sources"][0]["secret"]["name"], "basalt-csi");
    assert_eq!(pod["containers"].as_array().unwrap().last().unwrap()["image"], "cbt:1");
}

#[test]
fn daemons_get_the_backup_folder_with_later_mounts_of_their_nodes() {
    let mut world = World::installed();
    world.spec().daemon.backup_folder = Some("/mnt/b".to_owned());
    world.settles(Ready, "");
    let daemon = world.template("basaltd-a")["containers"][0].clone();
    let has = |list: &str, entry| daemon[list].as_array().unwrap().contains(&entry);
    assert!(has("env", json!({"name": "BASALT_BACKUP_FOLDER", "value": "/mnt/b"})));
    assert!(has(
        "volumeMounts",
        json!({"name": "backups", "mountPath": "/mnt/b", "mountPropagation": "HostToContainer"})
    ));
}
