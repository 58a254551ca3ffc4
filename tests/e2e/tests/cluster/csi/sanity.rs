//! csi-sanity, Kubernetes' conformance suite, against the controller service, the node service and the
//! initiator.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::packages;
use basalt_e2e::process;
use basalt_kube::GoProgram;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::{Service, add_nodes, kubectl, objects};

/// Specs that never run: words of their names, their number, and the reason. `docs/internals/csi.md` has the
/// same table.
const LEFT_OUT: [(&str, usize, &str); 2] = [
    ("node max attach limit", 1, "the node reports its limit, and the scheduler enforces it"),
    (
        "pagination should detect volumes",
        1,
        "csi-sanity has disabled it; a test of our own deletes between pages",
    ),
];

pub(crate) fn passes(cluster: &Cluster) {
    packages::ensure(packages::NODE_SERVICE, &mut |line| eprintln!("{line}")).unwrap();
    add_nodes(cluster);
    let before = objects(cluster);
    let initiator = Initiator::start(cluster);
    let state = format!("--state-dir={}/csi-node", cluster.state().display());
    let socket = format!("--initiator-socket={}", initiator.0.socket.display());
    let node = Service::start(
        cluster,
        "csi-node",
        "basalt-csi",
        &["node", "--node=a", &state, &socket, "--endpoint"],
    );
    let controller = Service::controller(cluster);

    // Growing a mounted ext4 needs CAP_SYS_RESOURCE, which a container may lack. That spec runs on raw block
    // only.
    let mut specs = run(&controller, &node, "mount", "--ginkgo.skip=node-expand is called");
    specs.extend(run(&controller, &node, "block", "--ginkgo.focus=Node Service"));

    let passed: BTreeSet<_> = specs.iter().filter(|spec| spec["State"] == "passed").map(name).collect();
    let mut left_out = BTreeMap::new();
    for spec in BTreeSet::from_iter(specs.iter().map(name)).difference(&passed) {
        let entry = LEFT_OUT.iter().find(|(words, ..)| spec.contains(words));
        let (words, _, reason) = entry.unwrap_or_else(|| panic!("left out without a reason: {spec}"));
        eprintln!("left out: {spec}: {reason}");
        *left_out.entry(*words).or_insert(0) += 1;
    }
    eprintln!("{} specs have passed", passed.len());
    for (words, count, reason) in LEFT_OUT {
        assert_eq!(left_out.get(words), Some(&count), "{words}");
        let row = format!("| `{words}` | {count} | {reason} |");
        assert!(
            include_str!("../../../../../docs/internals/csi.md").contains(&row),
            "docs/internals/csi.md lacks {row}"
        );
    }

    assert_eq!(objects(cluster), before);
    assert_eq!(initiator.detach_all().unwrap(), [""; 0]);
    let mounts = fs::read_to_string(format!("/proc/{}/mounts", node.child.id())).unwrap();
    assert!(!mounts.contains("/sanity-"), "{mounts}");
    let annotations = kubectl(cluster, "get node a --output=jsonpath={.metadata.annotations}");
    assert!(!annotations.contains("connected.basalt.storage"), "{annotations}");
    // Other tests play this Node without a node service, so its labels must go.
    drop(node);
    kubectl(cluster, "delete node a");
}

/// Runs the chosen specs with one access type, and returns Ginkgo's reports of all specs.
fn run(controller: &Service<'_>, node: &Service<'_>, access: &str, choice: &str) -> Vec<Value> {
    let folder = node.cluster.state().join(format!("sanity-{access}"));
    fs::create_dir_all(&folder).unwrap();
    // Thin, because a request without a size gets 1 GiB, which a thick volume takes of this machine's disk.
    fs::write(folder.join("class.yaml"), "{attach: fuse, thin: 'true'}").unwrap();
    fs::write(folder.join("attributes.yaml"), "{iopsLimit: 5k}").unwrap();
    let mut command = Command::new(GoProgram::CSI_SANITY.ensure(&mut |line| eprintln!("{line}")).unwrap());
    command.current_dir(&folder).args([
        &format!("--csi.controllerendpoint={}", controller.url()),
        &format!("--csi.endpoint={}", node.url()),
        &format!("--csi.mountdir={}/mount", folder.display()),
        &format!("--csi.stagingdir={}/staging", folder.display()),
        &format!("--csi.testvolumeaccesstype={access}"),
        &format!("--csi.testvolumesize={}", 16 << 20),
        &format!("--csi.testvolumeexpandsize={}", 32 << 20),
        "--csi.testvolumeparameters=class.yaml",
        "--csi.testvolumemutableparameters=attributes.yaml",
        "--ginkgo.json-report=report.json",
        "--ginkgo.no-color",
        "--ginkgo.seed=1",
        choice,
    ]);
    let output = process::run_within(Duration::from_secs(300), command, "").unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    let report: Value = serde_json::from_slice(&fs::read(folder.join("report.json")).unwrap()).unwrap();
    report[0]["SpecReports"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|spec| spec["LeafNodeType"] == "It")
        .cloned()
        .collect()
}

fn name(spec: &Value) -> String {
    let parts = spec["ContainerHierarchyTexts"].as_array().unwrap().iter().chain([&spec["LeafNodeText"]]);
    Vec::from_iter(parts.filter_map(Value::as_str)).join(" ")
}

/// Initiator that removes its devices when dropped: loop devices belong to the machine, and would outlive a
/// failed test.
struct Initiator<'a>(Service<'a>);

impl<'a> Initiator<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let state = format!("--state-dir={}/initiator", cluster.state().display());
        Self(Service::start(cluster, "initiator", "basalt-initiator", &[&state, "--socket"]))
    }

    /// Removes all devices, and returns the names of their volumes.
    fn detach_all(&self) -> anyhow::Result<Vec<String>> {
        let client = basalt_initiator::Client::new(&self.0.socket);
        Runtime::new()?.block_on(async {
            let volumes: Vec<_> = client.list().await?.into_iter().map(|attached| attached.volume).collect();
            for volume in &volumes {
                client.detach(volume).await?;
            }
            Ok(volumes)
        })
    }
}

impl Drop for Initiator<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.detach_all() {
            eprintln!("loop devices may be left: {error}");
        }
    }
}
