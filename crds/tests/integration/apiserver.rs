//! A real apiserver takes the definitions and the examples, and refuses what is wrong with the words that we
//! wrote.

use std::io::Write as _;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use basalt_crds::{NOT_AS_CREATED, Size};
use basalt_kube::Fixture;
use basalt_wait::eventually;

const VOLUME: &str =
    "{apiVersion: basalt.storage/v1alpha1, kind: Volume, metadata: {name: data}, spec: {size: 1Gi SPEC}}";
const NODE: &str = "{apiVersion: basalt.storage/v1alpha1, kind: StorageNode, metadata: {name: extra}, spec: \
    {address: 192.0.2.7, listeners: [{name: tcp, bind: '192.0.2.7:4420'}], \
    pools: [{name: fast, disks: [/dev/disk/by-id/nvme-a]}] SPEC}}";

fn apply(fixture: &Fixture, manifest: &str) -> Output {
    let mut child = fixture
        .kubectl()
        .args(["apply", "--server-side", "--force-conflicts", "-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(manifest.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

#[track_caller]
fn accepted(fixture: &Fixture, manifest: &str) {
    let output = apply(fixture, manifest);
    assert!(output.status.success(), "{manifest}: {}", String::from_utf8_lossy(&output.stderr));
}

#[track_caller]
fn refused(fixture: &Fixture, manifest: &str, words: &[&str]) {
    let output = apply(fixture, manifest);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "accepted {manifest}");
    for words in words {
        assert!(said.contains(words), "wanted {words:?} in {said:?}");
    }
}

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(path).unwrap().replace("${BASALT_STATE}", "/var/lib/basalt")
}

fn output(fixture: &Fixture, args: &[&str]) -> String {
    let output = fixture.kubectl().args(args).output().unwrap();
    assert!(output.status.success(), "kubectl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn definitions_examples_and_refusals() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path()).unwrap();
    for manifest in basalt_crds::manifests().unwrap() {
        accepted(&fixture, &manifest.content);
    }
    for until in basalt_kube::DEFINITION_WAITS {
        eventually("the definitions are served", Duration::from_secs(30), || {
            output(&fixture, &["wait", until, "--timeout=0", "crd", "--all"]);
        });
    }
    for example in ["node-1", "node-2", "node-3", "volume"] {
        accepted(&fixture, &read(&format!("examples/{example}.yaml")));
    }
    accepted(&fixture, &VOLUME.replace("1Gi SPEC", "512Mi, allowedHosts: ['*']"));
    defaults_columns_and_short_names(&fixture);
    wrong_volumes(&fixture);
    wrong_nodes(&fixture);
    sizes(&fixture);
    quotas(&fixture);
    changes_before_the_volume_exists(&fixture);
    changes_of_a_volume(&fixture);
    changes_of_pools(&fixture);
    many_pools(&fixture);
    for example in ["node", "vm-disk"] {
        accepted(&fixture, &read(&format!("examples/transports/{example}.yaml")));
    }
}

fn defaults_columns_and_short_names(fixture: &Fixture) {
    let spec = output(fixture, &["get", "bv", "data", "-o", "jsonpath={.spec}"]);
    for default in
        [r#""thin":false"#, r#""readOnly":false"#, r#""transport":"tcp""#, r#""reclaimPolicy":"Delete""#]
    {
        assert!(spec.contains(default), "wanted {default} in {spec}");
    }
    assert!(!spec.contains("replicas"), "only the control plane knows that default: {spec}");
    let volumes = output(fixture, &["get", "bv"]);
    assert!(
        volumes.starts_with("NAME   PHASE   SIZE    READY   REASON   SYNCED   NODE   ADDRESS   USED   AGE"),
        "{volumes}"
    );
    let nodes = output(fixture, &["get", "bsn"]);
    assert!(
        nodes.starts_with(
            "NAME     PHASE   READY   REASON   SYNCED   CORDONED   CAPACITY   USED   VOLUMES   VERSION   AGE"
        ),
        "{nodes}"
    );
}

fn quotas(fixture: &Fixture) {
    let with = |quotas: &str| {
        format!(
            "{{apiVersion: basalt.storage/v1alpha1, kind: StorageCluster, metadata: {{name: basalt}}, spec: {{image: \
             {{repository: r, tag: t, pullPolicy: Never}}, sidecars: {{provisioner: p, attacher: a, resizer: r, \
             snapshotter: s}}, memberCount: 3, volumeDefaults: {{thin: true}}, daemon: {{pin: false}}, kubeletDir: /k, \
             quotas: {quotas}}}}}"
        )
    };
    accepted(fixture, &with("{default: 500Gi, namespaces: {shop: 1.5Ti, archive: 0, logs: '0'}}"));
    for (quotas, field) in [
        ("{default: 10GB}", "spec.quotas.default"),
        ("{default: -1}", "spec.quotas.default"),
        ("{namespaces: {shop: 512m}}", "spec.quotas.namespaces.shop"),
        ("{namespaces: {Shop: 1Gi}}", "the names of namespaces"),
    ] {
        refused(fixture, &with(quotas), &[field]);
    }
}

fn wrong_volumes(fixture: &Fixture) {
    for (change, words) in [
        (VOLUME.replace("1Gi SPEC", "10GB"), ["\"10GB\" is not a size", "for example 10G"]),
        (VOLUME.replace("1Gi SPEC", "1 Gi"), ["\"1 Gi\" is not a size", "for example 1Gi"]),
        (VOLUME.replace("1Gi SPEC", "-1.5Gi"), ["\"-1.5Gi\" is not a size", "for example 1.5Gi"]),
        (VOLUME.replace("1Gi SPEC", "512m"), ["\"512m\" is not a size", "for example 512M"]),
        (VOLUME.replace("1Gi SPEC", "0"), ["\"0\" is not a size", "for example 10Gi"]),
        (VOLUME.replace("1Gi SPEC", "2Pi"), ["spec.size", "at most 1Pi"]),
        (VOLUME.replace("SPEC", ", replicas: 4"), ["spec.replicas", "1, 2 or 3"]),
        (VOLUME.replace("SPEC", ", allowedHosts: [host]"), ["spec.allowedHosts", "must be host NQNs"]),
        (VOLUME.replace("SPEC", ", transport: fc"), ["spec.transport", "supported values: \"tcp\""]),
        (VOLUME.replace("SPEC", ", vhost: {nodes: [a]}"), ["spec.vhost needs", "transport: vhost"]),
        (
            VOLUME.replace("SPEC", ", transport: vhost, vhost: {nodes: [A]}"),
            ["spec.vhost.nodes", "StorageNodes"],
        ),
        (
            VOLUME.replace("SPEC", ", transport: vhost, allowedHosts: ['*']"),
            ["spec.allowedHosts", "no socket"],
        ),
        (VOLUME.replace("SPEC", ", volumeId: x"), ["spec.volumeId", "lower-case UUID"]),
        (VOLUME.replace("SPEC", ", encryption: {}"), ["spec.encryption", "not declared in schema"]),
        (
            VOLUME.replace("name: data", &format!("name: {}", "v".repeat(64))).replace("SPEC", ""),
            ["metadata.name", "63 characters"],
        ),
    ] {
        refused(fixture, &change.replace("name: data", "name: wrong"), &words);
    }
}

fn wrong_nodes(fixture: &Fixture) {
    for (from, to, words) in [
        ("address: 192.0.2.7", "address: storage-1", ["spec.address", "must be an IP address"]),
        ("192.0.2.7:4420", "192.0.2.7", ["spec.listeners[0]", "must be an IP address and a port"]),
        ("192.0.2.7:4420", "192.0.2.7:70000", ["spec.listeners[0].bind", "from 1 to 65535"]),
        ("192.0.2.7:4420", "0.0.0.0:4420", ["spec.listeners[0]", "advertise is required"]),
        ("192.0.2.7:4420", "224.0.0.1:4420", ["spec.listeners[0].bind", "not a multicast"]),
        ("192.0.2.7:4420", "[ff02::1]:4420", ["spec.listeners[0].bind", "not a multicast"]),
        (
            "'192.0.2.7:4420'",
            "'[::]:1', advertise: '239.0.0.1:1'",
            ["spec.listeners[0].advertise", "multicast"],
        ),
        ("address: 192.0.2.7", "address: 255.255.255.255", ["spec.address", "not the broadcast one"]),
        ("192.0.2.7:4420", "[::0]:4420", ["spec.listeners[0]", "advertise is required"]),
        ("address: 192.0.2.7", "address: 0.0.0.0", ["spec.address", "not a wildcard"]),
        (
            "[{name: tcp, bind: '192.0.2.7:4420'}]",
            "[{name: a, bind: '192.0.2.7:1'}, {name: b, bind: '[::]:1', advertise: '192.0.2.7:1'}]",
            ["spec.listeners", "take their port on every address"],
        ),
        ("/dev/disk/by-id/nvme-a", "/a//x", ["spec.pools[0].disks", "without //"]),
        ("/dev/disk/by-id/nvme-a", "/dev/sda", ["spec.pools[0].disks", "survive a reboot"]),
        ("/dev/disk/by-id/nvme-a", "disk.img", ["spec.pools[0].disks", "must be absolute paths"]),
        ("/dev/disk/by-id/nvme-a", "'pci:5e:00'", ["spec.pools[0].disks", "pci:0000:5e:00.0"]),
        ("name: tcp", "name: a, transport: rdma", ["spec.listeners", "one with transport tcp"]),
        ("SPEC", ", cores: 0", ["spec.cores", "at least 1"]),
        ("SPEC", ", cores: 9999", ["spec.cores", "up to 1023"]),
        ("SPEC", ", cores: '0-1024'", ["spec.cores", "up to 1023"]),
        ("SPEC", ", cores: all", ["spec.cores", "a list of cores"]),
    ] {
        refused(fixture, &NODE.replace(from, to).replace("SPEC", ""), &words);
    }
    accepted(fixture, &NODE.replace("SPEC", ", cores: '0,2-5'"));
}

/// Writes a status as the operator does.
fn set_status(fixture: &Fixture, object: &str, status: &str) {
    let patch = format!("{{\"status\": {status}}}");
    output(fixture, &["patch", object, "--subresource=status", "--type=merge", "--patch", &patch]);
}

fn sizes(fixture: &Fixture) {
    for size in ["1G", "100M", "1.5Gi", "1e9", "1E9", "'1e9'", "1048577", "'1048577'", "+1Gi", ".5Ti", "1Pi"]
    {
        accepted(fixture, &VOLUME.replace("1Gi SPEC", size).replace("name: data", "name: sized"));
        let stored = output(fixture, &["get", "bv", "sized", "--output=jsonpath={.spec.size}"]);
        assert!(serde_json::from_value::<Size>(stored.clone().into()).unwrap().bytes().is_ok(), "{stored}");
    }
}

fn changes_before_the_volume_exists(fixture: &Fixture) {
    for spec in [
        "900Ti, topology: {node: nod-2}",
        "1Gi, topology: {node: node-2, poolLabels: {tier: fast}}, thin: true, source: {snapshot: monday}",
        "1Gi, volumeId: 0f0f0f0f-0000-4000-8000-000000000002",
        "1Gi",
    ] {
        accepted(fixture, &VOLUME.replace("1Gi SPEC", spec));
    }
}

fn changes_of_a_volume(fixture: &Fixture) {
    const ID: &str = "0f0f0f0f-0000-4000-8000-000000000001";
    set_status(fixture, "bv/data", &format!("{{\"volumeId\": \"{ID}\", \"size\": \"1Gi\"}}"));
    let with = |spec: &str| VOLUME.replace("1Gi SPEC", spec);
    for (spec, words) in [
        ("256Mi", "the volume has 1Gi, and 256Mi is less"),
        ("1G", "can never shrink"),
        ("1Gi, thin: true", "spec.thin is immutable"),
        ("1Gi, topology: {node: node-2}", "spec.topology is immutable"),
        ("1Gi, thin: true, source: {snapshot: monday}", "spec.source is immutable"),
        ("1Gi, volumeId: 0f0f0f0f-0000-4000-8000-000000000002", "spec.volumeId is immutable"),
    ] {
        refused(fixture, &with(spec), &[words]);
    }
    // The same in other words, and a size to which it cannot grow.
    for spec in [
        "1024Mi",
        "1073741824",
        "1073741823",
        "1Gi, topology: {}",
        "1Gi, topology: {poolLabels: {}}",
        "1Gi, topology: null, source: null, volumeId: null, thin: null",
        "1Gi, thin: false, replicas: 1, transport: tcp, reclaimPolicy: Delete",
        &format!("1Gi, volumeId: {ID}"),
        "1Gi, replicas: 3, replication: {spreadLabel: rack, rebuildBandwidth: 100Mi, replaceAfter: 1h}",
        "900Ti",
        "1Gi",
    ] {
        accepted(fixture, &with(spec));
    }
    // Rules about changes let the operator tell what it sees.
    set_status(fixture, "bv/data", "{\"size\": \"2Gi\"}");
    let corrected = format!(
        "{{\"conditions\": [{{\"type\": \"Synced\", \"status\": \"False\", \"reason\": \"{NOT_AS_CREATED}\", \
         \"message\": \"\", \"lastTransitionTime\": \"2026-01-01T00:00:00Z\"}}]}}"
    );
    set_status(fixture, "bv/data", &corrected);
    accepted(fixture, &with("2Gi, topology: {node: node-2}"));
}

fn changes_of_pools(fixture: &Fixture) {
    let with = |pool: &str| {
        let disks = "disks: [/dev/disk/by-id/nvme-a]";
        NODE.replace(disks, &format!("{disks}, {pool}")).replace("SPEC", "")
    };
    for pool in
        ["layout: Striped", "allocationUnit: 64Ki", "allocationUnit: 131072", "allocationUnit: '262144'"]
    {
        accepted(fixture, &with(pool));
    }
    refused(fixture, &with("allocationUnit: 64KB"), &["allocationUnit cannot be 64KB", "write 64Ki"]);
    accepted(fixture, &with("allocationUnit: null, layout: null"));
    let made = "{\"pools\": [{\"name\": \"fast\", \"state\": \"Online\", \"capacity\": \"1Ti\"}]}";
    set_status(fixture, "bsn/extra", made);
    refused(fixture, &with("layout: Striped"), &["spec.pools[].layout is immutable"]);
    refused(fixture, &with("allocationUnit: 64Ki"), &["spec.pools[].allocationUnit is immutable"]);
    accepted(fixture, &with("allocationUnit: 1024Ki"));
}

/// The rules that compare all pools with each other stay within the apiserver's budget of costs.
fn many_pools(fixture: &Fixture) {
    let list = |count, entry: &dyn Fn(usize) -> String| Vec::from_iter((0..count).map(entry)).join(", ");
    let node = |count, layout: &str| {
        let disks = |pool| list(8, &|disk| format!("/dev/disk/by-id/nvme-eui.{pool:08x}{disk:08x}"));
        let pools =
            list(count, &|pool| format!("{{name: p{pool}, layout: {layout}, disks: [{}]}}", disks(pool)));
        let node = NODE.replace("{name: fast, disks: [/dev/disk/by-id/nvme-a]}", &pools);
        node.replace("name: extra", "name: large").replace("SPEC", "")
    };
    accepted(fixture, &node(64, "Striped"));
    let made = list(64, &|pool| format!(r#"{{"name": "p{pool}", "state": "Online", "capacity": "1Ti"}}"#));
    set_status(fixture, "bsn/large", &format!(r#"{{"pools": [{made}]}}"#));
    refused(fixture, &node(64, "Concatenated"), &["spec.pools[].layout is immutable"]);
    refused(fixture, &node(65, "Striped"), &["spec.pools", "at most 64"]);
}
