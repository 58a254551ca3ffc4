//! Plans of the commands, without a control plane. tests/ansible runs them against one.

use basalt_model::{Bytes, NodeSpec, VolumeSpec};
use clap::Parser as _;

use super::*;
use crate::document::tests::{a_node, a_volume};

const HOST: &str = "nqn.2014-08.org.example:a";

fn command(words: &[&str]) -> Request {
    requests(words).unwrap().remove(0)
}

fn requests(words: &[&str]) -> anyhow::Result<Vec<Request>> {
    #[derive(clap::Parser)]
    struct Line {
        #[command(subcommand)]
        command: Command,
    }
    match Line::parse_from([&["basalt"], words].concat()).command.into_wish()?.0 {
        flags::Wish::Put(requests) => Ok(requests),
        flags::Wish::Delete(_) => panic!("{words:?} is a deletion"),
    }
}

fn applied(kind: &str, spec: &str) -> Request {
    let text =
        format!("apiVersion: basalt.storage/v1alpha1\nkind: {kind}\nmetadata: {{name: a}}\nspec: {spec}");
    manifest::parse(&text, false).unwrap().remove(0)
}

fn refusal<T>(result: anyhow::Result<T>) -> String {
    format!("{:#}", result.err().expect("a refusal"))
}

fn created(spec: &str) -> anyhow::Result<Step> {
    volume::creation(&applied("Volume", spec), json!({}))
}

#[test]
fn every_stored_field_of_a_volume_survives_an_empty_manifest() {
    let spec = "{size: 1536Mi, replicas: 2, cache: false, checksums: true, scrubInterval: 36h, \
        thin: true, readOnly: true, transport: iscsi, reclaimPolicy: Retain, \
        allowedHosts: ['iqn.1993-08.org.debian:01:5f0c'], preferredNode: b, source: {snapshot: s}, \
        topology: {node: node-1, pool: fast, poolLabels: {tier: a}}, \
        replication: {spreadLabel: rack, followPod: true, replaceAfter: 1h1m1s, rebuildBandwidth: 2Mi}}";
    let after = created(spec).unwrap().after;
    let stored =
        |spec: &Value| basalt_plan::volume_spec(&serde_json::from_value(spec.clone()).unwrap()).unwrap();
    let volume = basalt_model::Volume { spec: stored(&manifest::fields(spec).unwrap()), ..a_volume() };
    assert_eq!(stored(&after), volume.spec);
    for again in ["{}", spec] {
        assert_eq!(volume::change(&applied("Volume", again), &volume).unwrap().action(), Action::Unchanged);
    }
    let reset = volume::change(&applied("Volume", "{replication: {spreadLabel: null}}"), &volume).unwrap();
    let left = json!({ "followPod": true, "replaceAfter": "3661s", "rebuildBandwidth": "2Mi" });
    assert_eq!(reset.after["replication"], left);
}

#[test]
fn every_stored_field_of_a_node_survives_an_empty_manifest() {
    let spec = "{address: 'fd00::1', cores: '3', unschedulable: true, unsafeNoIommu: true, listeners: [{name: a}, \
        {name: b, transport: rdma}, {name: c, transport: iscsi, bind: '[::]:1', advertise: '[fd00::2]:2'}], \
        pools: [{name: p, disks: ['5e:00.0', /b], driver: vfio, layout: Striped, allocationUnit: 64Ki, \
        labels: {a: b}, overProvisioningPercent: 200}]}";
    let stored = node::edited(&applied("StorageNode", spec), None).unwrap();
    for again in ["{}", "{pools: [{name: p}]}", spec] {
        assert_eq!(node::edited(&applied("StorageNode", again), Some(&stored)).unwrap(), stored);
    }
    let moved = node::edited(&applied("StorageNode", "{address: 'fd00::9'}"), Some(&stored)).unwrap();
    let binds: Vec<_> = moved.listeners.iter().map(|listener| listener.bind.to_string()).collect();
    assert_eq!(binds, ["[fd00::9]:4420", "[fd00::9]:4420", "[::]:1"]);
}

#[test]
fn a_bad_spec_is_refused_with_its_field() {
    for (spec, words) in [
        ("{}", "spec.size is missing"),
        ("{size: 1Gi, replica: 2}", "unknown field spec.replica; the fields are"),
        ("{size: 1Gi, replication: {spread: a}}", "unknown field spec.replication.spread"),
        ("{size: 1Gi, replicas: two}", "spec.replicas is \"two\", and must be a whole number"),
        ("{size: 1Gi, replicas: 4}", "spec.replicas must be 1, 2 or 3"),
        ("{size: 512m}", "is not a size"),
        ("{size: -1}", "spec.size is -1"),
        ("{size: 1Gi, transport: fc}", "must be one of"),
        ("{size: 1Gi, allowedHosts: [me]}", "must be host NQNs"),
        ("{size: 1Gi, vhost: {nodes: [a]}}", "needs spec.transport: vhost"),
        ("{size: 1Gi, scrubInterval: weekly}", "scrubInterval"),
        ("{size: 1Gi, trashRetention: 1h}", "--retention"),
    ] {
        let said = refusal(created(spec));
        assert!(said.contains(words), "{spec}: {said}");
    }
    for (spec, words) in [
        ("{}", "spec.address is missing"),
        ("{address: 0.0.0.0}", "not a wildcard"),
        ("{address: 192.0.2.1, pools: [7]}", "spec.pools[] is 7"),
        ("{address: 192.0.2.1, pools: [{name: a, disks: [/dev/sdb]}]}", "survive a reboot"),
        ("{address: 192.0.2.1, pools: [{name: a, disks: [/a]}, {name: a, disks: [/b]}]}", "twice"),
    ] {
        let said = refusal(node::edited(&applied("StorageNode", spec), None));
        assert!(said.contains(words), "{spec}: {said}");
    }
}

#[test]
fn a_bad_file_is_refused_with_its_document() {
    let start = "apiVersion: basalt.storage/v1alpha1\nkind: Volume\n";
    for (text, words) in [
        ("kind: List".to_owned(), "items is missing"),
        ("{kind: List, items: [{kind: Pod}]}".to_owned(), "document 1: item 1: kind must be"),
        (format!("{start}spec:\n\u{a0}\u{a0}size: 1Gi"), "line 4 has a no-break space"),
        (format!("{start}spec:\u{a0}1\nstatus: 1"), "line 3 has a no-break space"),
        ("a: [".to_owned(), "cannot parse"),
        ("7".to_owned(), "kind must be"),
        (format!("{start}spec: {{}}"), "metadata.name"),
        (
            format!("{start}metadata: {{name: a}}\nspec: {{}}\n---\n{start}size: 1"),
            "document 2: unknown field size",
        ),
    ] {
        let said = refusal(manifest::parse(&text, false));
        assert!(said.contains(words), "{text}: {said}");
    }
}

#[test]
fn a_file_may_have_50_000_volumes() {
    let one =
        "---\napiVersion: basalt.storage/v1alpha1\nkind: Volume\nmetadata: {name: a}\nspec: {size: 1Gi}\n";
    assert_eq!(manifest::parse(&one.repeat(50_000), false).unwrap().len(), 50_000);
}

#[test]
fn the_items_of_a_list_may_share_one_spec() {
    let item = "- {apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: a}, spec: *spec}\n";
    let text = format!("kind: List\nshared: &spec {{size: 1Gi}}\nitems:\n{}", item.repeat(200));
    assert_eq!(manifest::parse(&text, false).unwrap().len(), 200);
}

#[test]
fn a_file_that_aliases_multiply_is_refused_with_a_remedy() {
    let level = |n: u32| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9));
    let text = format!("a0: &a0 [x, x, x, x, x, x, x, x, x]\n{}", String::from_iter((1..10).map(level)));
    let words = refusal(manifest::parse(&text, false));
    assert!(words.contains("split it into several files, or use fewer aliases"), "{words}");
}

#[test]
fn nothing_shrinks_or_goes_without_a_word() {
    let spec = VolumeSpec { size: Bytes(2 << 20), replicas: 2, ..VolumeSpec::default() };
    let volume = basalt_model::Volume { spec, ..a_volume() };
    for (spec, words) in [
        ("{size: 1Mi}", "never shrinks"),
        ("{replicas: 1}", "--allow-removal"),
        ("{thin: true}", "spec.thin"),
        ("{source: {snapshot: s}}", "spec.source"),
        ("{volumeId: 00000000-0000-4000-8000-000000000001}", "belongs to volume"),
    ] {
        let said = refusal(volume::change(&applied("Volume", spec), &volume));
        assert!(said.contains(words), "{spec}: {said}");
    }
    let rising = VolumeSpec { replicas_rise: true, ..volume.spec.clone() };
    let rising = basalt_model::Volume { spec: rising, ..a_volume() };
    assert!(
        refusal(volume::change(&applied("Volume", "{replicas: 1}"), &rising)).contains("--allow-removal")
    );
    let larger = volume::change(&applied("Volume", "{size: 3Mi}"), &rising).unwrap();
    assert!(!larger.words(true).contains("replicas"), "another change must not fix the default count");
    let fewer = volume::change(&command(&["change", "volume", "a", "--replicas=1"]), &volume).unwrap();
    assert_eq!(fewer.words(true), "volume a changed (dry run)\n  replicas: 2 -> 1");
    for spec in ["{pools: []}", "{pools: null}", "{pools: [{name: fast, disks: [/dev/y]}]}"] {
        let by_flag = command(&["change", "node", "a", "--spec", spec]);
        for request in [applied("StorageNode", spec), by_flag] {
            assert!(refusal(node::edited(&request, Some(&a_node().spec))).contains("leaves out"), "{spec}");
        }
    }
}

#[test]
fn flags_add_and_remove_disks_and_pools() {
    let change = |spec: &NodeSpec, line: &str| {
        let words: Vec<_> = "change node a".split(' ').chain(line.split(' ')).collect();
        node::edited(&command(&words), Some(spec))
    };
    let grown = change(&a_node().spec, "--pool fast --disk /dev/y --disk /dev/x --zone z1").unwrap();
    let two = change(&grown, "--pool slow --disk /dev/z").unwrap();
    let pools = node::document(&two)["pools"].clone();
    assert_eq!(pools[0]["disks"], json!(["/dev/x", "/dev/y"]));
    assert_eq!(pools[1]["labels"], json!({ "topology.kubernetes.io/zone": "z1" }));
    let own = node::document(&change(&two, "--disk /dev/v --disk /dev/z --disk /dev/w").unwrap());
    let added = |index: usize| json!([own["pools"][index]["name"], own["pools"][index]["disks"]]);
    assert_eq!([added(0), added(1)], [json!(["disk-2", ["/dev/v"]]), json!(["disk-3", ["/dev/w"]])]);
    assert_eq!(flags::list(&own["pools"]).len(), 4);
    let both = "--remove-disk /dev/x --remove-disk /dev/z --disk /dev/w";
    assert!(refusal(change(&two, both)).contains("several pools"));
    assert!(refusal(change(&two, "--remove-disk /dev/z")).contains("--remove-pool"));
    assert!(refusal(change(&two, "--remove-pool none")).contains("no pool none"));
    assert_eq!(change(&two, "--remove-pool slow").unwrap(), grown);
    let swapped = change(&grown, "--remove-disk /dev/x --disk /dev/w").unwrap();
    assert_eq!(node::document(&swapped)["pools"][0]["disks"], json!(["/dev/y", "/dev/w"]));
}

#[test]
fn names_of_hosts_follow_the_rules_of_the_resource() {
    let mut volume = a_volume();
    volume.spec.allowed_hosts.0.insert(HOST.parse().unwrap());
    assert!(naming(&volume, vec![HOST.to_owned()]).unwrap().is_none());
    assert!(naming(&volume, Vec::new()).unwrap().is_some());
    assert!(refusal(naming(&volume, vec![HOST.to_owned(), "*".to_owned()])).contains("lets any host in"));
}

#[test]
fn a_record_of_an_operator_is_left_alone() {
    let owner = ObjectUid::new("u").unwrap();
    assert!(refusal(applied("Volume", "{}").check(Some(Some(&owner)))).contains("kubectl apply"));
}

#[test]
fn a_wait_ends_when_the_volume_is_faulted() {
    assert!(refusal(volume::unready(&a_volume(), true, false)).contains("DiskGone"));
    let mut volume = basalt_model::Volume { state: basalt_model::VolumeState::Online, ..a_volume() };
    assert_eq!(volume::unready(&volume, true, false).unwrap(), None);
    volume.generation += 1;
    assert!(volume::unready(&volume, true, false).unwrap().unwrap().contains("not applied"));
}

#[test]
fn a_cache_keeps_the_settings_that_a_manifest_leaves_out_and_goes_with_null() {
    let spec = "{address: 'fd00::1', pools: [{name: p, disks: [/a], cache: {disks: [/c], mode: WriteBack, \
        sequentialCutoff: 0, dirtyLimitPercent: 5, allowSingleReplicas: true}}]}";
    let stored = node::edited(&applied("StorageNode", spec), None).unwrap();
    let edited = |again| node::edited(&applied("StorageNode", again), Some(&stored)).unwrap();
    assert!(stored.pools.values().all(|pool| pool.cache.is_some()));
    assert_eq!(edited("{}"), stored);
    assert_eq!(edited("{pools: [{name: p, cache: {mode: WriteBack}}]}"), stored);
    assert!(edited("{pools: [{name: p, cache: null}]}").pools.values().all(|pool| pool.cache.is_none()));
}

#[test]
fn flags_turn_checksums_on_but_not_off() {
    let change = |flag, volume| volume::change(&command(&["change", "volume", "a", flag]), volume);
    let (plain, checked) = (a_volume(), crate::integrity::tests::volume_with(Default::default()));
    assert_eq!(change("--checksums=false", &plain).unwrap().action(), Action::Unchanged);
    assert_eq!(change("--checksums=true", &plain).unwrap().after["checksums"], true);
    assert_eq!(change("--scrub-interval=never", &checked).unwrap().after["scrubInterval"], "never");
    assert_eq!(change("--write-cache=Unsafe", &checked).unwrap().after["writeCache"], "Unsafe");
    assert!(refusal(change("--checksums=false", &checked)).contains("spec.checksums"));
}

#[test]
fn a_limit_that_is_left_out_stays() {
    let mut volume = a_volume();
    volume.spec.settings.limits = Some(basalt_model::IoLimits::new([500, 0, 0, 20 << 20, 0, 0], 90));
    let after = |spec: &str| {
        let after = volume::change(&applied("Volume", spec), &volume).unwrap().after;
        basalt_plan::volume_spec(&serde_json::from_value(after).unwrap()).unwrap().policy().limits
    };
    assert_eq!(after("{}"), volume.spec.policy().limits);
    assert_eq!(after("{limits: {iops: null, readIops: 2k}}").rates(), [0, 2000, 0, 20 << 20, 0, 0]);
    assert!(after("{limits: null}").is_default());
}

#[test]
fn sockets_keep_their_nodes_and_their_protocol_until_those_are_changed() {
    let mut volume = a_volume();
    let spec = json!({ "size": "1Gi", "transport": "vhost-scsi", "vhost": { "nodes": ["a"] } });
    let object = basalt_crds::Volume::new("v", serde_json::from_value(spec).unwrap());
    volume.attachments.attached.extend(basalt_plan::socket_attachments(&object, None));
    volume.spec.settings.socket_protocol = Some(basalt_model::SocketProtocol::VhostScsi);
    for (spec, transport, nodes) in [
        ("{}", "vhost-scsi", json!(["a"])),
        ("{transport: vfio-user}", "vfio-user", json!(["a"])),
        ("{transport: tcp}", "tcp", json!(null)),
    ] {
        let after = volume::change(&applied("Volume", spec), &volume).unwrap().after;
        assert_eq!((&after["transport"], &after["vhost"]["nodes"]), (&json!(transport), &nodes));
    }
}

#[test]
fn apply_takes_folders_lists_and_several_paths() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let volume = |name: &str| {
        let metadata = json!({ "name": name });
        json!({ "apiVersion": "basalt.storage/v1alpha1", "kind": "Volume", "metadata": metadata, "spec": {} })
    };
    std::fs::create_dir_all(at("sub/empty")).unwrap();
    std::os::unix::fs::symlink(folder.path(), at("sub/cycle")).unwrap();
    for (file, content) in [
        ("2.json", json!({ "apiVersion": "v1", "kind": "List", "items": [volume("b"), volume("c")] })),
        ("1.yaml", volume("a")),
        ("blank.yaml", Value::Null),
        (".#1.yaml", volume("lock")),
        ("other.txt", volume("e")),
        ("sub/3.YML", volume("d")),
    ] {
        std::fs::write(at(file), content.to_string()).unwrap();
    }
    let names = |words: &[&str]| {
        let found = requests(&[&["apply", "-f"], words].concat());
        found.map(|all| String::from_iter(all.into_iter().map(|request| request.name)))
    };
    assert_eq!(names(&[&at("")]).unwrap(), "abc");
    assert_eq!(names(&[&at(""), "-R"]).unwrap(), "abcd");
    assert_eq!(names(&[&at("other.txt"), "-f", &at("sub"), &at("1.yaml")]).unwrap(), "eda");
    for (path, words) in [("blank.yaml", "holds no"), ("sub/empty", "--recursive"), ("no", "cannot read")] {
        assert!(refusal(names(&[&at("1.yaml"), &at(path)])).contains(words), "{path}");
    }
}

#[test]
fn a_fifo_in_a_folder_is_refused_and_a_link_to_a_file_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    let apply = || requests(&["apply", "-R", "-f", folder.path().to_str().unwrap()]);
    let text = "{apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: a}, spec: {}}";
    std::fs::create_dir(at("sub")).unwrap();
    std::fs::write(at("text"), text).unwrap();
    std::os::unix::fs::symlink(at("text"), at("a.yaml")).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(at("pipe")).status().unwrap().success());
    assert_eq!(apply().unwrap().len(), 1);
    std::os::unix::fs::symlink(at("pipe"), at("sub/b.yaml")).unwrap();
    assert!(refusal(apply()).contains("b.yaml is not a regular file"));
    std::fs::rename(at("pipe"), at("sub/b.yaml")).unwrap();
    assert!(refusal(apply()).contains("b.yaml is not a regular file"));
}

#[test]
fn a_source_is_created_before_what_is_made_from_it() {
    let volume = |name: &str, spec| Step { name: name.to_owned(), ..created(spec).unwrap() };
    let snapshot = |of: &str| Step {
        kind: Kind::Snapshot,
        after: json!({ "volume": of }),
        ..volume("s", "{size: 1Gi}")
    };
    let (plain, clone) =
        (|name| volume(name, "{size: 1Gi}"), || volume("c", "{size: 1Gi, source: {snapshot: s}}"));
    let order = |steps| String::from_iter(sources_first(steps).into_iter().map(|step| step.name));
    assert_eq!(order(vec![plain("a"), clone(), plain("b"), snapshot("v"), plain("v")]), "avscb");
    assert_eq!(order(vec![snapshot("c"), clone()]), "sc");
}

#[tokio::test]
async fn a_source_must_exist_or_be_created_by_the_same_files() {
    let clone = |name: &str, of: &str| Step {
        name: name.to_owned(),
        ..created(&format!("{{size: 1Gi, source: {{snapshot: {of}}}}}")).unwrap()
    };
    let snapshot =
        |of: &str| Step { kind: Kind::Snapshot, after: json!({ "volume": of }), ..clone("s", "old") };
    let lookups = std::cell::Cell::new(0);
    let exists = async |kind: Kind, name: String| -> anyhow::Result<bool> {
        lookups.set(lookups.get() + 1);
        Ok(kind == Kind::Snapshot && name == "old")
    };
    let steps = vec![clone("c", "s"), snapshot("a"), clone("a", "old"), clone("b", "old")];
    check_sources(&sources_first(steps), &exists).await.unwrap();
    assert_eq!(lookups.get(), 1);
    for (steps, words) in [
        (vec![clone("c", "typo")], "volume c: there is no snapshot typo"),
        (vec![snapshot("old")], "snapshot s: there is no volume old"),
        (vec![snapshot("c"), clone("c", "s")], "snapshot s: there is no volume c"),
    ] {
        let said = refusal(check_sources(&sources_first(steps), &exists).await);
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn the_polling_annotation_of_a_node_gets_a_warning() {
    let mut node = json!({"kind": "StorageNode", "metadata": {"annotations": {"team": "a"}}});
    assert_eq!(manifest::ignored_polling(&node), None);
    node["metadata"]["annotations"]["basalt.storage/polling"] = json!("busy");
    assert!(manifest::ignored_polling(&node).unwrap().ends_with("--polling"));
}

#[test]
fn a_small_size_without_a_unit_gets_a_warning() {
    let warning = |size: Value| volume::missing_unit(&serde_json::from_value(size).unwrap());
    assert!(warning(json!(10)).unwrap().ends_with("write 10Gi"));
    assert!(warning(json!("1.5")).unwrap().ends_with("write 1.5Gi"));
    assert_eq!([json!(1_048_576), json!("10Gi"), json!("4Ki")].map(warning), [None, None, None]);
}
