//! Steps of `cargo xtask test`. Of those that may start, the first in the list does.

use std::ffi::OsString;

use anyhow::{Context, Result, ensure};

use super::changed::Suite;
use crate::metadata::Metadata;
use crate::programs::{PROGRAMS_ENV, RELEASED, SHIPPED};
use crate::{previous_release, simulate, workspace};

/// Test programs of `basalt-e2e` whose scenarios share a cluster.
pub(crate) const SCENARIO_PROGRAMS: [&str; 3] = ["whole_cluster", "fabric", "pods"];
/// Arguments of cargo for all test programs of `basalt-e2e`.
pub(super) const END_TO_END_TESTS: [&str; 4] =
    ["--test=end_to_end", "--test=whole_cluster", "--test=fabric", "--test=pods"];

const POD_TESTS: Inputs = Inputs::Suites(&[Suite::Pods]);

/// Tests of crates that drive real TCP connections.
const TCP_TESTS: &str = "kind(test) & (package(basalt-reactor) | package(basalt-nvmf-tcp))";

/// Seeds of each scenario in a quick and in a long run. The scenario without a name is all those that take
/// turns.
const SEEDS: [(&str, u32, u32); 21] = [
    ("", 30, 300),
    ("attach", 4, 20),
    ("backup", 6, 200),
    ("cache", 6, 40),
    ("cached-pools", 6, 40),
    ("imports", 4, 60),
    ("replication", 65, 200),
    ("rot", 6, 200),
    ("everything", 12, 400),
    ("overload", 1, 8),
    ("nvme", 10, 100),
    ("vhost", 4, 20),
    ("vhost-scsi", 2, 10),
    ("vhost-migration", 2, 40),
    ("rdma", 4, 20),
    ("iscsi", 4, 20),
    ("limits", 2, 24),
    ("limited-iscsi", 1, 20),
    ("limited-rdma", 1, 20),
    ("limited-vhost", 1, 12),
    ("limited-vhost-scsi", 1, 12),
];

/// Actions that belong together.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) tier: Tier,
    pub(super) what: &'static str,
    pub(super) actions: Vec<Action>,
    /// Steps that must have passed. They stand earlier in the list.
    pub(super) needs: &'static [&'static str],
    pub(super) load: Load,
    pub(super) inputs: Inputs,
    pub(super) environment: Vec<(&'static str, OsString)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// In every run.
    Quick,
    /// Only with `--full` or `--nightly`. A test is long if it has `nightly` in its name.
    Long,
}

#[derive(Debug)]
pub(super) enum Action {
    /// Command line; `cargo` and `xtask` stand for the running ones.
    Command(Vec<String>),
    /// The same with a low priority. A cluster that waits for the CPU lives longer, and uses more of it.
    Background(Vec<String>),
    /// Tests of crates that a filterset of nextest chooses, each in a process of its own.
    Unit(&'static str),
    /// Listing of the built end-to-end tests, for the two actions below.
    ListEndToEnd,
    /// End-to-end tests that a filterset of nextest chooses.
    EndToEnd(String),
    /// One of [`SCENARIO_PROGRAMS`].
    Scenarios(&'static str, Tier),
    /// Tests of the Ansible collection that `tests/ansible/steps.py` gives this name.
    Pytest(&'static str),
}

/// CPU that a step uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    AllCores,
    /// Average, in percent of a core.
    Percent(usize),
    /// The whole machine: the step measures a time.
    Alone,
}

/// Changes that can affect a step.
#[derive(Clone, Copy, Debug)]
pub(super) enum Inputs {
    /// None: the step only prepares others.
    None,
    AnyFile,
    AnyPackage,
    /// Any package but that of the end-to-end tests.
    Crates,
    /// One of these packages, or its dependencies.
    Packages(&'static [&'static str]),
    /// The product's programs, or the rigs that drive them.
    Programs,
    /// The same, or one of these suites.
    Suites(&'static [Suite]),
    /// Any of [`Self::Crates`], the rigs, or the tests that boot Arm guests.
    Arm,
    /// The Ansible collection, its tests or the settings of its linters.
    Ansible,
    /// The same, or the product's programs.
    AnsibleOrPrograms,
}

/// Returns the quick steps, then the long ones.
pub(super) fn all() -> Result<Vec<Step>> {
    let mut steps = preparations()?;
    steps.extend(end_to_end(Tier::Quick)?);
    steps.extend(ansible()?);
    steps.extend(of_crates()?);
    let long = long_preparations()?.into_iter().chain(end_to_end(Tier::Long)?).chain(upgrade()?);
    let long = long
        .chain([restore()?, on_io_uring()?, operator_crashes(), file_crashes()])
        .chain(long_ansible()?)
        .chain([release()?])
        .chain(optimised()?)
        .chain(other_builds()?);
    steps.extend(long.map(|step| Step { tier: Tier::Long, ..step }));
    Ok(steps)
}

fn preparations() -> Result<Vec<Step>> {
    let programs = RELEASED.into_iter().chain(["basalt-test-setup"]);
    let programs: String = programs.map(|name| format!(" --bin={name}")).collect();
    let build =
        format!("cargo build --profile=test --workspace --locked{programs} {}", END_TO_END_TESTS.join(" "));
    // The listing needs cargo's lock, which the next build would hold for minutes.
    let build = vec![Action::Command(words(&build)), Action::ListEndToEnd];
    let setup = Action::Command(vec![built("basalt-test-setup")?]);
    let steps = [
        Step::new("tools", "nextest, Ansible, the linters and Kubernetes, once", commands(&["xtask tools"]))
            .light(),
        Step::new(
            "fixture",
            "the CSI sidecars from Go modules and containerd, once",
            commands(&["xtask fixture"]),
        )
        .light(),
        Step::new("programs", "the product's programs and the end-to-end tests", build).needs(&["tools"]),
        Step::new("guests", "the guests' image and the tests' Debian packages, once", vec![setup])
            .light()
            .needs(&["programs"]),
        Step::new(
            "machines",
            "the Debian root of the Ansible tests' machines, once",
            commands(&["xtask python python tests/ansible/machine_image.py"]),
        )
        .light()
        .needs(&["tools"]),
    ];
    Ok(steps.into_iter().map(|step| step.affected_by(Inputs::None)).collect())
}

/// Returns the steps that run the product's programs, the longest first.
fn end_to_end(tier: Tier) -> Result<Vec<Step>> {
    let length = if tier == Tier::Long { "" } else { "not " };
    let tests = |modules: &str| Action::EndToEnd(format!("test(/^({modules})::/) & {length}test(/nightly/)"));
    let scenarios = |program| Action::Scenarios(program, tier);
    let steps = [
        (
            "pods",
            "three nodes from the chart: upgrade, pods that move, dead nodes, snapshots, uninstall",
            scenarios("pods"),
            100,
        ),
        (
            "cluster",
            "a whole cluster: wrong input, SIGKILL of every process, full disks, the CSI driver",
            scenarios("whole_cluster"),
            100,
        ),
        ("doors", "guests with vhost-user, soft-RoCE and iSCSI; libiscsi's suite", tests("doors"), 100),
        (
            "replication",
            "three replicas in network namespaces: kills, pauses, cuts and moves",
            scenarios("fabric"),
            100,
        ),
        (
            "linux-host",
            "Linux's NVMe/TCP host: mkfs, fio with verify, SIGKILL of the target, reservations",
            tests("serve|guest_rig|linux_host|host_fates|xdp"),
            100,
        ),
        (
            "initiator",
            "block devices by FUSE: restarts of the target, crashes, 50 volumes; files by FUSE",
            tests("initiator|files"),
            30,
        ),
        (
            "up",
            "the guides; `up` on an existing Kubernetes and without root; the plugin by a kubeconfig",
            tests("bad_files|guides|other_ways_up|plugin|disasters"),
            70,
        ),
    ];
    let environment = programs_environment()?;
    let steps = steps.map(|(name, what, action, percent)| {
        let needs: &[&str] = match (name, tier) {
            ("cluster", Tier::Long) => &["guests", "fixture", "qemu", "tlshd"],
            ("pods" | "cluster", _) => &["guests", "fixture"],
            ("up", Tier::Long) => &["guests", "go", "vault"],
            ("doors", Tier::Long) => &["guests", "qemu"],
            ("linux-host", Tier::Long) => &["guests", "tlshd"],
            ("initiator", Tier::Long) => &["guests", "rocksdb"],
            _ => &["guests"],
        };
        let is_timed = matches!((name, tier), ("pods" | "replication" | "cluster", Tier::Long));
        let load = if is_timed { Load::Alone } else { Load::Percent(percent) };
        let what = if tier == Tier::Long {
            "the tests of this step that have `nightly` in their names"
        } else {
            what
        };
        let suites: &[Suite] = match name {
            "pods" => &[Suite::Pods],
            "cluster" => &[Suite::Cluster],
            "replication" => &[Suite::Fabric],
            _ => &[Suite::Integration],
        };
        let step = Step { load, ..Step::new(name, what, vec![action]) };
        step.needs(needs).affected_by(Inputs::Suites(suites)).with(&environment)
    });
    Ok(steps.into())
}

/// Returns the step that repeats the quick end-to-end tests of TCP on the other socket engine.
fn on_io_uring() -> Result<Step> {
    let uses_tcp = |step: &Step| ["doors", "replication", "linux-host", "initiator"].contains(&step.name);
    let actions = end_to_end(Tier::Quick)?.into_iter().filter(uses_tcp).flat_map(|step| step.actions);
    let step =
        Step::new("io-uring", "doors, replication, linux-host and initiator on io_uring", actions.collect());
    let step = step.needs(&["guests"]).affected_by(Inputs::Suites(&[Suite::Fabric, Suite::Integration]));
    Ok(step.with(&programs_environment()?).on_io_uring())
}

/// Returns the steps that get programs for long end-to-end tests.
fn long_preparations() -> Result<[Step; 6]> {
    let go = Step::new("go", "Kubernetes from Go modules, and go vet", commands(&["xtask go"]));
    let setup = built("basalt-test-setup")?;
    let get = |name: &'static str, what| {
        let step = Step::new(name, what, vec![Action::Command(vec![setup.clone(), name.to_owned()])]);
        step.light().needs(&["guests"]).affected_by(Inputs::None)
    };
    Ok([
        go.affected_by(Inputs::Packages(&["basalt-kube"])),
        get("vault", "Vault from conda-forge, once"),
        get("qemu", "QEMU with vfio-user from Debian 13's backports, once"),
        get("tlshd", "tlshd and nvme-cli from Debian 13, once"),
        get("rocksdb", "RocksDB's tools from Debian, once"),
        get("registry", "docker-registry from Debian, once"),
    ])
}

/// Returns the steps that build the earlier releases and upgrade them to this tree.
fn upgrade() -> Result<[Step; 2]> {
    let build = Step::new(
        "previous-release",
        "the images of the earlier releases, once",
        commands(&["xtask previous-release"]),
    );
    let scenario = Step::new(
        "upgrade",
        "each release is stopped and started anew; pods write through rolling upgrades and a rollback",
        vec![Action::Scenarios("fabric", Tier::Long), Action::Scenarios("pods", Tier::Long)],
    );
    let scenario = scenario
        .needs(&["guests", "fixture", "previous-release"])
        .affected_by(Inputs::Suites(&[Suite::Fabric, Suite::Pods]));
    let scenario = scenario.with(&[("BASALT_RELEASES", previous_release::folders()?.into())]);
    let scenario = scenario.with(&programs_environment()?).with(&[("BASALT_PREVIOUS_RELEASE", "1".into())]);
    Ok([build.needs(&["programs"]).affected_by(Inputs::None), Step { load: Load::Alone, ..scenario }])
}

/// Returns the step that wipes a cluster with pods, and restores its claim in another.
fn restore() -> Result<Step> {
    let what = "a cluster is wiped, and a pod in a new one finds its records in a backup";
    let step = Step::new("restore", what, vec![Action::Scenarios("pods", Tier::Long)]);
    let step = step.needs(&["guests", "fixture"]).affected_by(POD_TESTS);
    Ok(Step { load: Load::Alone, ..step.with(&programs_environment()?).with(&[("BASALT_WIPE", "1".into())]) })
}

/// Returns the step that kills the operator at each of its calls. The quick run takes a sample of them.
fn operator_crashes() -> Step {
    let tests = Action::Unit("package(basalt-controller) & test(/^crash::/)");
    let step = Step::new("unit", "a crash of the operator before and after each of its calls", vec![tests]);
    let step = step.needs(&["tools"]).affected_by(Inputs::Packages(&["basalt-controller"]));
    step.with(&[("BASALT_CRASH_EVERY_CALL", "1".into())])
}

/// Returns the step that cuts the file system's power at every event. The quick run takes a sample of them.
fn file_crashes() -> Step {
    let tests = Action::Unit("package(basalt-files) & test(/^crashes::/)");
    let step = Step::new("files", "a power failure at every event of the file system's device", vec![tests]);
    let step = step.needs(&["tools"]).affected_by(Inputs::Packages(&["basalt-files"]));
    step.with(&[("BASALT_CRASH_EVERY_CALL", "1".into())])
}

/// Returns the quick steps of the Ansible collection.
fn ansible() -> Result<[Step; 2]> {
    let what = "real playbooks on containers with systemd; the modules; the collection's installation";
    let tests = ansible_tests("ansible", what, "quick", Load::Percent(100))?;
    let lint = commands(&["xtask python tests/ansible/lint.sh"]);
    let lint = Step::new("ansible-lint", "ansible-lint, ruff and mypy", lint).affected_by(Inputs::Ansible);
    Ok([tests.needs(&["programs", "machines"]), Step { load: Load::Percent(100), ..lint.needs(&["tools"]) }])
}

/// Returns the long steps of the Ansible collection. Emulated guests need the cores, and the step `pods`
/// would take the loop devices of other Kubernetes nodes for its own leaks, so both run alone.
fn long_ansible() -> Result<[Step; 2]> {
    let hosts = "playbooks on guests: kernel settings, reboots, Linux's host, an upgrade";
    let hosts = ansible_tests("ansible", hosts, "long", Load::Alone)?;
    let pods = "playbooks on three Kubernetes nodes";
    let pods = ansible_tests("ansible-pods", pods, "kubernetes", Load::Alone)?;
    Ok([hosts.needs(&["programs", "machines", "previous-release"]), pods.needs(&["guests", "fixture"])])
}

/// Returns the step that publishes a release. It runs alone, as `up --pods` strips the same programs.
fn release() -> Result<Step> {
    let what = "a release is published to a registry on loopback, and installed from there";
    Ok(ansible_tests("release", what, "release", Load::Alone)?.needs(&["registry", "fixture"]))
}

fn ansible_tests(name: &'static str, what: &'static str, tests: &'static str, load: Load) -> Result<Step> {
    let step = Step { load, ..Step::new(name, what, vec![Action::Pytest(tests)]) };
    Ok(step.affected_by(Inputs::AnsibleOrPrograms).with(&programs_environment()?))
}

/// Returns the variables by which end-to-end tests find the programs.
fn programs_environment() -> Result<[(&'static str, OsString); 2]> {
    Ok([
        (PROGRAMS_ENV, workspace::target_dir()?.join("debug").into_os_string()),
        ("BASALT_XTASK", std::env::current_exe().context("cannot find this program")?.into_os_string()),
    ])
}

/// Returns the steps that check sources and crates. The builds that can wait for the CPU come before the
/// unit tests, and use what the clusters leave.
fn of_crates() -> Result<Vec<Step>> {
    let build = "cargo build --profile=test --workspace --locked --bin=basalt-simulator";
    let seeds = [words(build)].into_iter().chain(seed_runs(&[built("basalt-simulator")?], Tier::Quick));
    let tests = "cargo test --no-run --workspace --locked --lib --bins --tests";
    let clippy = "cargo clippy --workspace --all-targets --locked -- --deny warnings";
    Ok(vec![
        Step::new(
            "tidy",
            "dependency arrows, file sizes, unsafe code, names, sleeps",
            commands(&["xtask tidy"]),
        )
        .light()
        .affected_by(Inputs::AnyFile),
        Step::new("format", "rustfmt", commands(&["cargo fmt --all --check -- --color=never"])).light(),
        Step::new(
            "scripts",
            "shellcheck, actionlint, gofmt and the warnings of cc",
            commands(&["xtask lint-scripts"]),
        )
        .light()
        .affected_by(Inputs::AnyFile)
        .needs(&["tools"]),
        Step::new(
            "licences",
            "licences and sources of the dependencies",
            commands(&["xtask check-licences"]),
        )
        .light()
        .affected_by(Inputs::AnyFile)
        .needs(&["tools"]),
        Step::new("unit-programs", "the test programs of all crates", vec![Action::Background(words(tests))])
            .affected_by(Inputs::None),
        Step::new(
            "clippy",
            "lints of all crates, warnings are errors",
            vec![Action::Background(words(clippy))],
        ),
        Step::new(
            "simulate",
            "seeds of every scenario of the simulator",
            seeds.map(Action::Command).collect(),
        )
        .affected_by(Inputs::Packages(&["basalt-simulator"])),
        Step::new(
            "unit",
            "tests of all crates, with crash states, corpora and a real apiserver",
            vec![Action::Unit("all()")],
        )
        .needs(&["tools", "unit-programs"]),
        Step::new(
            "io-uring",
            "tests of the reactor and of NVMe/TCP again, on the other socket engine",
            vec![Action::Unit(TCP_TESTS)],
        )
        .needs(&["tools", "unit-programs"])
        .on_io_uring(),
    ])
}

/// Returns the steps of the optimised build. It holds the planted bugs: a bug that is not chosen changes
/// nothing.
fn optimised() -> Result<Vec<Step>> {
    let environment = simulate::planted_environment()?;
    let simulator = "cargo run --locked --profile=sim --package=basalt-simulator --";
    let pools = "cargo test --locked --profile=sim --package=basalt-lvol --test=integration -- --nocapture";
    let agent = "cargo test --locked --profile=sim --package=basalt-agent --test=agent -- --nocapture";
    let pairs = "cargo test --locked --profile=sim --package=basalt-mirror --package=basalt-replica --tests";
    let [pool_bugs, pair_bugs] = [pools, pairs].map(|tests| format!("{tests} every_planted_bug_is_found"));
    let counts = format!("{agent} --test-threads=1 --ignored counts::");
    let crash_effort = [
        ("BASALT_CRASH_SEEDS", simulate::CRASH_WORKLOADS),
        ("BASALT_CRASH_STATES", simulate::CRASH_STATES),
        ("BASALT_CRASH_LEAST", 100_000),
    ];
    let mut seeds = seed_runs(&words(simulator), Tier::Long);
    seeds.push(words(&format!("{simulator} run --scenario=replication --seeds=2000 --from=200")));
    let steps = [
        Step::new(
            "simulate",
            "1,400 seeds, which must reach every mark, and 2,000 more of replication",
            seeds.into_iter().map(Action::Command).collect(),
        )
        .affected_by(Inputs::Packages(&["basalt-simulator"])),
        Step::new(
            "crash",
            "500 workloads on pools, and 100,000 distinct states that power cuts leave",
            commands(&[&format!("{pools} every_crash_state_keeps_every_promise")]),
        )
        .with(&crash_effort.map(|(name, value)| (name, value.to_string().into())))
        .affected_by(Inputs::Packages(&["basalt-lvol"])),
        Step::new(
            "zoned",
            "more crashes of a simulated zoned disk, and its write amplification",
            commands(&["cargo test --locked --profile=sim --package=basalt-zoned --test=zoned -- --ignored"]),
        )
        .affected_by(Inputs::Packages(&["basalt-zoned"])),
        Step::new("counts", "disk steps of each kind of request, in all setups", commands(&[&counts]))
            .affected_by(Inputs::Packages(&["basalt-agent"])),
        Step::new(
            "xdp",
            "more seeds of user-space TCP on a faulty network",
            commands(&["cargo test --locked --profile=sim --package=basalt-xdp --test=xdp -- --ignored"]),
        )
        .affected_by(Inputs::Packages(&["basalt-xdp"])),
        Step::new(
            "fuzz",
            "mutated inputs of everything that reads foreign bytes",
            commands(&["cargo run --locked --profile=sim --package=basalt-fuzz -- run"]),
        )
        .affected_by(Inputs::Packages(&["basalt-fuzz"])),
        Step::new(
            "planted",
            "every planted bug is found",
            commands(&[&format!("{simulator} planted"), &pool_bugs, &pair_bugs]),
        )
        .affected_by(Inputs::Packages(&["basalt-simulator", "basalt-lvol"])),
    ];
    let unplanted = Step::new(
        "unplanted",
        "the shipped programs hold no planted bug, mark or simulator",
        commands(&["xtask check-planted"]),
    );
    let unplanted = unplanted.affected_by(Inputs::Programs);
    Ok(steps.into_iter().map(|step| step.with(&environment)).chain([unplanted]).collect())
}

/// Returns the steps that need yet other flags or another architecture.
fn other_builds() -> Result<Vec<Step>> {
    let packages: String = Metadata::load()?
        .data_plane()
        .filter(|package| workspace::root().join(package.folder()).join("src/models.rs").is_file())
        .map(|package| format!(" --package={}", package.name))
        .collect();
    ensure!(!packages.is_empty(), "no crate of the data plane has a src/models.rs for loom");
    let loom = format!("cargo test --locked --no-fail-fast --lib --profile=dev{packages} -- models::");
    let environment = [
        ("RUSTFLAGS", "--cfg loom".into()),
        ("CARGO_TARGET_DIR", workspace::target_dir()?.join("loom").into_os_string()),
    ];
    let rigs = ["xtask bench scale daemons", "xtask bench scale members", "xtask bench scale kubernetes"];
    let scale =
        Step::new("scale", "the scale rigs at their full sizes, with optimised programs", commands(&rigs));
    Ok(vec![
        Step { load: Load::Alone, ..scale.affected_by(Inputs::Programs) },
        Step::new(
            "shipped",
            "lints of the shipped packages without the feature `testing`, warnings are errors",
            commands(&[&format!("cargo clippy --locked {} -- --deny warnings", SHIPPED.join(" "))]),
        )
        .affected_by(Inputs::Crates),
        Step::new(
            "loom",
            "models of the atomics that reactors share, in every order of their accesses",
            commands(&[&loom]),
        )
        .affected_by(Inputs::Crates)
        .with(&environment),
        Step::new(
            "arm",
            "Arm under emulation: lints, the data plane's tests, Linux's host, a mixed cluster, images",
            commands(&["xtask arm lints serve cluster images instructions", "xtask arm tests"]),
        )
        .affected_by(Inputs::Arm),
    ])
}

/// Returns the command lines that run the seeds of each scenario.
fn seed_runs(simulator: &[String], tier: Tier) -> Vec<Vec<String>> {
    let run = |(scenario, quick, long): (&str, u32, u32)| {
        let seeds = format!("--seeds={}", if tier == Tier::Quick { quick } else { long });
        let scenario = (!scenario.is_empty()).then(|| format!("--scenario={scenario}"));
        simulator.iter().cloned().chain(["run".to_owned(), seeds]).chain(scenario).collect()
    };
    // Seeds of replication have checksums from 2,000 on. The long run gets there by itself.
    let checksummed = words("run --scenario=replication --seeds=4 --from=2000");
    let checksummed = (tier == Tier::Quick).then(|| [simulator, &checksummed[..]].concat());
    SEEDS.into_iter().map(run).chain(checksummed).collect()
}

/// Path of a program of the tests' build.
fn built(name: &str) -> Result<String> {
    Ok(workspace::target_dir()?.join("debug").join(name).display().to_string())
}

fn commands(lines: &[&str]) -> Vec<Action> {
    lines.iter().map(|line| Action::Command(words(line))).collect()
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

impl Step {
    /// Makes a quick step that uses all cores, and that a change of any package affects.
    pub(super) fn new(name: &'static str, what: &'static str, actions: Vec<Action>) -> Self {
        let (tier, load, inputs) = (Tier::Quick, Load::AllCores, Inputs::AnyPackage);
        Self { name, tier, what, actions, needs: &[], load, inputs, environment: Vec::new() }
    }

    /// Name for people. A quick and a long step may have one name.
    pub(super) fn label(&self) -> String {
        if self.tier == Tier::Long { format!("{} (long)", self.name) } else { self.name.to_owned() }
    }

    /// Lets the step start at once: it takes seconds, or waits for downloads.
    fn light(self) -> Self {
        Self { load: Load::Percent(0), ..self }
    }

    fn on_io_uring(self) -> Self {
        self.with(&[("BASALT_SOCKET_ENGINE", "io-uring".into())])
    }

    fn needs(self, needs: &'static [&'static str]) -> Self {
        Self { needs, ..self }
    }

    fn affected_by(self, inputs: Inputs) -> Self {
        Self { inputs, ..self }
    }

    fn with(mut self, environment: &[(&'static str, OsString)]) -> Self {
        self.environment.extend_from_slice(environment);
        self
    }
}
