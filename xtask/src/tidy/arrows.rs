//! Direction of dependencies, from `cargo metadata`.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::metadata::{Metadata, Node, Package};

/// Allowed dependencies: for each of our crates the ones that it may use outside of its tests, without the
/// prefix `basalt-`. A crate that is missing here may use none.
const ARROWS: &[(&str, &[&str])] = &[
    ("backup", &["calls", "clock", "ids"]),
    ("desired", &["ids"]),
    ("calls", &["ids"]),
    ("backup-store", &["backup", "calls"]),
    ("model", &["clock", "desired", "ids"]),
    ("raft", &["clock", "model"]),
    ("core", &["clock", "desired", "model", "raft"]),
    ("wire", &["desired", "ids", "model", "proto"]),
    (
        "server",
        &[
            "calls",
            "client",
            "clock",
            "core",
            "identity",
            "model",
            "proto",
            "raft",
            "settings",
            "telemetry",
            "wire",
        ],
    ),
    ("client", &["calls", "identity", "model", "proto", "wire"]),
    ("ui", &["client", "crds", "model", "telemetry"]),
    ("install", &["crds"]),
    ("plan", &["calls", "crds", "model"]),
    (
        "csi",
        &[
            "calls",
            "client",
            "crds",
            "identity",
            "initiator",
            "model",
            "nvmf-auth",
            "nvmf-transport",
            "settings",
            "telemetry",
        ],
    ),
    (
        "controller",
        &[
            "calls",
            "client",
            "crds",
            "host-secret",
            "identity",
            "install",
            "model",
            "plan",
            "proto",
            "settings",
            "telemetry",
        ],
    ),
    ("host-secret", &["desired", "iscsi", "nvmf-auth", "nvmf-transport"]),
    ("reactor", &["clock", "dma"]),
    ("iscsi", &["bdev", "clock", "dma", "reactor", "scsi", "stream"]),
    ("stream", &["clock", "dma", "reactor"]),
    ("tls", &["dma", "reactor", "stream"]),
    ("xdp", &["clock", "dma", "reactor", "stream"]),
    ("bdev", &["clock", "dma", "ids", "reactor"]),
    ("cache", &["bdev", "clock", "dma", "reactor"]),
    ("crypt", &["bdev", "clock", "dma", "ids", "reactor"]),
    ("device-mem", &["bdev", "clock", "dma", "reactor"]),
    ("device-nvme", &["bdev", "clock", "dma", "nvme-wire", "reactor"]),
    ("device-uring", &["bdev", "clock", "dma", "reactor"]),
    ("files", &["bdev", "dma", "fuse-wire", "reactor"]),
    ("lvol", &["bdev", "clock", "dma", "ids", "reactor", "replica-wire"]),
    ("zoned", &["bdev", "dma", "reactor"]),
    ("reservation", &["nvme-wire", "nvmf-transport"]),
    ("scsi", &["bdev", "clock", "dma", "reactor", "reservation"]),
    ("vmm", &["bdev", "clock", "dma", "reactor"]),
    ("vhost", &["bdev", "clock", "dma", "reactor", "scsi", "vmm"]),
    (
        "nvmf-vfio-user",
        &[
            "bdev",
            "clock",
            "dma",
            "nvme-wire",
            "nvmf-engine",
            "nvmf-target",
            "nvmf-transport",
            "reactor",
            "vmm",
        ],
    ),
    ("replica-wire", &["bdev", "ids"]),
    ("replica", &["bdev", "clock", "dma", "ids", "lvol", "reactor", "replica-wire"]),
    ("mirror", &["bdev", "clock", "desired", "dma", "ids", "reactor", "replica-wire"]),
    (
        "device-nvmf",
        &[
            "bdev",
            "clock",
            "dma",
            "ids",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-tcp",
            "nvmf-transport",
            "reactor",
            "replica-wire",
        ],
    ),
    ("nvmf-transport", &["ids", "nvme-wire"]),
    ("nvmf-auth", &["nvme-wire", "nvmf-transport"]),
    ("nvmf-host", &["clock", "dma", "ids", "nvme-wire", "nvmf-auth", "nvmf-transport", "reactor"]),
    (
        "nvmf-target",
        &[
            "bdev",
            "clock",
            "dma",
            "ids",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-transport",
            "reactor",
            "reservation",
        ],
    ),
    (
        "nvmf-engine",
        &["bdev", "clock", "dma", "ids", "nvme-wire", "nvmf-target", "nvmf-transport", "reactor", "stream"],
    ),
    (
        "nvmf-rdma",
        &[
            "bdev",
            "clock",
            "dma",
            "nvme-wire",
            "nvmf-engine",
            "nvmf-host",
            "nvmf-target",
            "nvmf-transport",
            "reactor",
            "stream",
        ],
    ),
    (
        "nvmf-tcp",
        &[
            "bdev",
            "clock",
            "dma",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-engine",
            "nvmf-host",
            "nvmf-target",
            "nvmf-transport",
            "reactor",
            "stream",
            "tls",
        ],
    ),
    (
        "exports",
        &[
            "bdev",
            "clock",
            "desired",
            "device-nvmf",
            "dma",
            "host-secret",
            "ids",
            "iscsi",
            "lvol",
            "mirror",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-engine",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "reactor",
            "replica-wire",
            "scsi",
        ],
    ),
    (
        "agent",
        &[
            "bdev",
            "cache",
            "clock",
            "crypt",
            "desired",
            "device-nvmf",
            "dma",
            "exports",
            "ids",
            "lvol",
            "mirror",
            "nvmf-transport",
            "reactor",
            "replica",
            "replica-wire",
        ],
    ),
    (
        "fuzz",
        &[
            "backup",
            "bdev",
            "calls",
            "clock",
            "device-mem",
            "dma",
            "iscsi",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "nvmf-vfio-user",
            "reactor",
            "replica-wire",
            "scsi",
            "vhost",
        ],
    ),
    (
        "daemon",
        &[
            "agent",
            "backup",
            "backup-store",
            "bdev",
            "cache",
            "calls",
            "clock",
            "desired",
            "device-mem",
            "device-nvme",
            "device-uring",
            "dma",
            "files",
            "identity",
            "ids",
            "iscsi",
            "lvol",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "nvmf-vfio-user",
            "proto",
            "reactor",
            "replica",
            "scsi",
            "settings",
            "telemetry",
            "vhost",
            "wire",
            "xdp",
            "zoned",
        ],
    ),
    (
        "cli",
        &[
            "backup",
            "backup-store",
            "bdev",
            "calls",
            "client",
            "clock",
            "crds",
            "crypt",
            "dma",
            "identity",
            "install",
            "model",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-tcp",
            "nvmf-transport",
            "plan",
            "proto",
            "reactor",
            "settings",
            "telemetry",
            "ui",
        ],
    ),
    (
        "simulator",
        &[
            "agent",
            "backup",
            "bdev",
            "cache",
            "calls",
            "client",
            "clock",
            "core",
            "crypt",
            "desired",
            "device-mem",
            "device-nvme",
            "device-nvmf",
            "device-uring",
            "dma",
            "ids",
            "iscsi",
            "lvol",
            "model",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "plan",
            "proto",
            "raft",
            "reactor",
            "replica-wire",
            "scsi",
            "vhost",
            "wire",
        ],
    ),
    (
        "bench",
        &[
            "agent",
            "bdev",
            "cache",
            "client",
            "clock",
            "core",
            "crypt",
            "desired",
            "device-mem",
            "device-nvme",
            "device-uring",
            "dma",
            "identity",
            "ids",
            "iscsi",
            "lvol",
            "model",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "raft",
            "reactor",
        ],
    ),
    (
        "initiator",
        &[
            "clock",
            "desired",
            "dma",
            "fuse-wire",
            "nvme-wire",
            "nvmf-auth",
            "nvmf-host",
            "nvmf-rdma",
            "nvmf-tcp",
            "nvmf-transport",
            "reactor",
            "settings",
            "telemetry",
        ],
    ),
    (
        "e2e",
        &[
            "client",
            "clock",
            "crds",
            "identity",
            "kube",
            "model",
            "nvme-wire",
            "nvmf-host",
            "nvmf-tcp",
            "nvmf-transport",
            "wait",
        ],
    ),
    (
        "instructions",
        &[
            "bdev",
            "device-mem",
            "dma",
            "nvme-wire",
            "nvmf-host",
            "nvmf-target",
            "nvmf-tcp",
            "nvmf-transport",
            "reactor",
        ],
    ),
    ("certificates", &["identity"]),
    ("kube", &["launcher", "wait"]),
    ("xtask", &["kube", "launcher", "wait"]),
];

/// Crates that the simulator runs, and those that only compute: neither they nor their dependencies may bring
/// a runtime, a clock or a network of their own.
const PURE: &[&str] = &[
    "agent",
    "backup",
    "bdev",
    "clock",
    "core",
    "desired",
    "device-mem",
    "device-nvme",
    "device-uring",
    "dma",
    "exports",
    "fuse-wire",
    "host-secret",
    "install",
    "lvol",
    "model",
    "nvme-wire",
    "nvmf-auth",
    "nvmf-engine",
    "nvmf-host",
    "nvmf-rdma",
    "nvmf-target",
    "nvmf-tcp",
    "nvmf-transport",
    "plan",
    "raft",
    "reactor",
    "reservation",
    "scsi",
];
const KEPT_OUT_OF_PURE: &[&str] = &["async-std", "hyper", "tokio", "tonic"];
/// Exception: `install` and `plan` use the types of the custom resources, and these depend on the Kubernetes
/// client.
const USES_CRD_TYPES: &[&str] = &["install", "plan"];

pub(super) fn judge(metadata: &Metadata) -> Vec<Finding> {
    let packages: BTreeMap<&str, &Package> =
        metadata.packages.iter().map(|package| (package.id.as_str(), package)).collect();
    let edges: BTreeMap<&str, Vec<&str>> =
        metadata.resolve.nodes.iter().map(|node| (node.id.as_str(), normal_dependencies(node))).collect();
    let allowed: BTreeMap<&str, &[&str]> = ARROWS.iter().copied().collect();

    let mut findings = Vec::new();
    for member in &metadata.workspace_members {
        let Some(package) = packages.get(member.as_str()) else { continue };
        let name = short(&package.name);
        let mut report = |message: String| {
            findings.push(Finding { path: package.manifest().to_owned(), line: None, message });
        };
        let own = allowed.get(name).copied().unwrap_or_default();
        for dependency in edges.get(member.as_str()).into_iter().flatten() {
            let Some(used) = packages.get(dependency) else { continue };
            if metadata.workspace_members.contains(*dependency) && !own.contains(&short(&used.name)) {
                report(format!(
                    "{name} must not depend on {}; the arrows are in tidy/arrows.rs",
                    short(&used.name)
                ));
            }
        }
        if PURE.contains(&name) && !USES_CRD_TYPES.contains(&name) {
            for banned in reachable(member, &edges).iter().filter_map(|id| packages.get(id)) {
                if KEPT_OUT_OF_PURE.contains(&banned.name.as_str()) {
                    report(format!("{name} is pure, and {} comes with one of its dependencies", banned.name));
                }
            }
        }
    }
    findings
}

fn short(name: &str) -> &str {
    name.strip_prefix("basalt-").unwrap_or(name)
}

fn normal_dependencies(node: &Node) -> Vec<&str> {
    node.deps
        .iter()
        .filter(|dependency| dependency.dep_kinds.iter().any(|kind| kind.kind.is_none()))
        .map(|dependency| dependency.pkg.as_str())
        .collect()
}

fn reachable<'a>(from: &'a str, edges: &BTreeMap<&'a str, Vec<&'a str>>) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut open = vec![from];
    while let Some(id) = open.pop() {
        for next in edges.get(id).into_iter().flatten() {
            if seen.insert(*next) {
                open.push(next);
            }
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{Dependency, DependencyKind, Resolve};

    fn metadata(edges: &[(&str, &str, Option<&str>)], members: &[&str]) -> Metadata {
        let mut names: BTreeSet<&str> = members.iter().copied().collect();
        names.extend(edges.iter().flat_map(|(from, to, _)| [*from, *to]));
        Metadata {
            packages: names
                .iter()
                .map(|name| Package {
                    targets: Vec::new(),
                    id: (*name).to_owned(),
                    name: (*name).to_owned(),
                    manifest_path: format!("{name}/Cargo.toml"),
                })
                .collect(),
            resolve: Resolve {
                nodes: names
                    .iter()
                    .map(|name| Node {
                        id: (*name).to_owned(),
                        deps: edges
                            .iter()
                            .filter(|(from, ..)| from == name)
                            .map(|(_, to, kind)| Dependency {
                                pkg: (*to).to_owned(),
                                dep_kinds: vec![DependencyKind { kind: kind.map(str::to_owned) }],
                            })
                            .collect(),
                    })
                    .collect(),
            },
            workspace_members: members.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn an_arrow_against_the_direction_is_found() {
        let members = ["basalt-model", "basalt-raft"];
        assert_eq!(judge(&metadata(&[("basalt-raft", "basalt-model", None)], &members)), []);
        let findings = judge(&metadata(&[("basalt-model", "basalt-raft", None)], &members));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.starts_with("model must not depend on raft"), "{}", findings[0]);
    }

    #[test]
    fn tests_may_look_anywhere() {
        let edges = [("basalt-model", "basalt-raft", Some("dev"))];
        assert_eq!(judge(&metadata(&edges, &["basalt-model", "basalt-raft"])), []);
    }

    #[test]
    fn a_runtime_deep_below_a_pure_crate_is_found() {
        let edges = [("basalt-core", "anything", None), ("anything", "tokio", None)];
        let findings = judge(&metadata(&edges, &["basalt-core"]));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.contains("tokio"), "{}", findings[0]);
    }

    #[test]
    fn every_arrow_names_crates_that_differ() {
        for (from, targets) in ARROWS {
            assert!(!targets.contains(from), "{from}");
            let unique: BTreeSet<_> = targets.iter().collect();
            assert_eq!(unique.len(), targets.len(), "{from}");
        }
    }
}
