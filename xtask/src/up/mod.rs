//! Cluster on this machine.
//!
//! `up` checks the machine ([`preflight`]), builds the programs, prepares the state folder ([`state`]),
//! writes the plan ([`processes`]) and starts the supervisor ([`supervisor`]), which outlives it with
//! `--detach`. Then it acts as a user would: kubectl applies the examples, and a host connects to each
//! volume. With `--pods`, [`pods`] installs the chart in three nodes instead.

mod examples;
mod kubernetes;
mod pods;
mod preflight;
pub(crate) mod process_id;
mod processes;
mod shell;
mod state;
mod supervisor;
mod wait;
mod web;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, bail};
use basalt_kube::{Kubernetes, Layout, Source};

use crate::previous_release::{self, RELEASES};
use crate::programs::{self, Programs};
use crate::progress::Progress;
use examples::Examples;
use kubernetes::{Kubectl, Object};
pub(crate) use pods::images::busybox;
use processes::{CLUSTER, Cluster};
use state::{Ports, State};
use supervisor::{Plan, Process};
use web::WebPage;

const NODES: &str = "storagenodes.basalt.storage";
const VOLUMES: &str = "volumes.basalt.storage";
/// Exit status of kubectl-basalt when it would have to overwrite data.
const HOLDS_DATA: i32 = 3;
const RUNNING_ALREADY: &str = "the cluster is running already; it gets new programs only by `down` and `up`";

/// Options of `up`.
#[derive(clap::Args)]
pub(crate) struct UpArguments {
    /// Return once the volumes are verified, and leave the cluster running
    #[arg(long)]
    detach: bool,
    /// Use this existing Kubernetes cluster instead of starting an apiserver
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Run three Kubernetes nodes, install the Helm chart, and verify a claim from a pod; needs root
    #[arg(long, conflicts_with = "kubeconfig")]
    pods: bool,
    /// Run optimised programs, for measurements; their first build takes several times as long
    #[arg(long)]
    release: bool,
    /// Value of the chart, as for `helm --set`; may be repeated
    #[arg(long, value_name = "KEY=VALUE", requires = "pods")]
    set: Vec<String>,
    /// Leave out the example claim and its pod
    #[arg(long, requires = "pods")]
    no_example: bool,
    /// Install the previous release or an older one, built from git; the nodes also get all later images
    #[arg(long, requires = "pods", value_name = "VERSION", num_args = 0..=1)]
    #[arg(default_missing_value = previous_release::VERSION, value_parser = RELEASES.map(|it| it.version))]
    previous_release: Option<String>,
    /// Only start the nodes, and leave Basalt's images as archives in pods/images of the state folder
    #[arg(long, requires = "pods", conflicts_with_all = ["set", "no_example", "previous_release"])]
    bare: bool,
    /// Folder of disks, logs and certificates [default: $HOME/.cache/basalt/up]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

/// Options of `down`.
#[derive(clap::Args)]
pub(crate) struct DownArguments {
    /// Remove the state folder with all data as well
    #[arg(long)]
    wipe: bool,
    /// State folder that `up` was given
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

/// Options of the supervisor.
#[derive(clap::Args)]
pub(crate) struct SuperviseArguments {
    #[arg(long)]
    state_dir: PathBuf,
    /// Stop when standard input is closed
    #[arg(long)]
    until_closed: bool,
    /// Keep the nodes of `up --pods`
    #[arg(long)]
    pods: bool,
}

/// Starts the cluster, or reports on the one that runs.
pub(crate) fn up(arguments: &UpArguments) -> Result<()> {
    let progress = Progress::start();
    arguments.kubeconfig.as_deref().map_or(Ok(()), check_readable)?;
    let state = preflight::check(arguments)?;
    let lock = state.lock()?;
    let (processes_run, nodes_run) =
        (supervisor::ask(&state, "status")?.is_some(), state.nodes().is_running());
    let (running, other_kind_runs) =
        if arguments.pods { (nodes_run, processes_run) } else { (processes_run, nodes_run) };
    if other_kind_runs || (running && !arguments.detach) {
        bail!("a cluster is running on {}; stop it with `{}`", state.dir().display(), down_command(&state));
    }
    let supervisor = match arguments.pods {
        true => pods::up(arguments, &state, running, progress)?,
        false => up_as_processes(arguments, &state, running, progress)?,
    };
    drop(lock);
    supervisor.filter(|_| !arguments.detach).map_or(Ok(()), |supervisor| stay(&state, supervisor))
}

/// Runs Basalt as processes of this machine. Returns the supervisor, unless it ran already.
fn up_as_processes(
    arguments: &UpArguments,
    state: &State,
    running: bool,
    progress: Progress,
) -> Result<Option<Child>> {
    let fetch = || match arguments.kubeconfig {
        Some(_) => Ok(None),
        None => Ok(Some(Kubernetes::ensure_from(Source::of_cluster(&state.kube())?, &mut |text| {
            progress.say(text)
        })?)),
    };
    let (programs, kubernetes) = build_beside(fetch, &programs::CLUSTER, arguments, progress)?;
    arguments.kubeconfig.as_deref().map_or(Ok(()), |path| check_version(&programs, path))?;
    let mut ports = Ports::load(state)?;
    let examples = Examples::load(state, &mut ports)?;
    let cluster = Cluster::new(state, &programs, &examples.nodes, &mut ports)?;
    let page = WebPage::new(state, &mut ports)?;
    ports.save()?;

    let kubeconfig = arguments.kubeconfig.clone().unwrap_or_else(|| state.kube().join("kubeconfig"));
    // An existing cluster comes with its kubectl.
    let program = kubernetes.as_ref().map_or_else(|| "kubectl".into(), Kubernetes::kubectl);
    let kubectl = Kubectl::new(&program, &kubeconfig);
    let started = if running {
        progress.say(RUNNING_ALREADY);
        // An apiserver that was emptied has lost the definitions too.
        kubectl.install_resources()?;
        check_owner(state, &programs, &kubectl, &examples)?;
        None
    } else {
        progress.say(&format!("preparing {}", state.dir().display()));
        examples.make_disks(progress)?;
        issue_certificates(state, &programs, &cluster.identities())?;
        write_files(state, &cluster)?;
        let (mut plan, supervisor) =
            start(state, &cluster, kubernetes, &kubectl, arguments.detach, progress)?;
        if let Err(error) = check_owner(state, &programs, &kubectl, &examples) {
            supervisor::ask(state, "stop")?;
            return Err(error);
        }
        plan.processes.push(cluster.operator(kubectl.kubeconfig()));
        supervisor::publish(state, &plan)?;
        Some((plan, supervisor))
    };
    progress.say("applying crds/examples");
    let (nodes, volumes): (Vec<_>, Vec<_>) =
        examples.objects.iter().cloned().partition(|it| it.kind == NODES);
    kubectl.create_missing(&nodes, progress)?;
    progress.say("waiting for nodes and volumes to be online");
    let online = |kind: &str, names: &[String]| wait::until_online(state, &kubectl, kind, names, progress);
    online(NODES, &examples.nodes)?;
    // With all nodes online, a volume begins with all its replicas and needs no rebuild.
    kubectl.create_missing(&volumes, progress)?;
    let supervisor = match started {
        Some((mut plan, supervisor)) => {
            plan.processes.push(page.process(programs.path("kubectl-basalt"), kubectl.kubeconfig()));
            // The cluster is founded: a member that has lost its disk must not found another one when it is
            // restarted.
            supervisor::publish(state, &plan.without_flag(processes::FOUNDS))?;
            Some(supervisor)
        }
        None => None,
    };
    pin_client(state, &programs, &cluster)?;
    let volumes = online(VOLUMES, &examples.volumes)?;
    for volume in &volumes {
        verify(state, &programs, volume, progress)?;
    }
    progress.say("every volume is online, and hosts reach it");
    explain(state, &programs, &cluster, &kubectl)?;
    page.announce();
    // All volumes that are served, also those that users made.
    announce(&kubectl, &kubectl.objects(VOLUMES)?);
    Ok(supervisor)
}

/// Builds programs while `fetch` gets Kubernetes.
fn build_beside<T: Send>(
    fetch: impl FnOnce() -> Result<T> + Send,
    names: &[&str],
    arguments: &UpArguments,
    progress: Progress,
) -> Result<(Programs, T)> {
    std::thread::scope(|scope| {
        let fetched = scope.spawn(|| {
            fetch().inspect_err(|error| progress.say(&format!("getting Kubernetes failed: {error:#}")))
        });
        let programs = Programs::for_up(names, arguments.release, progress);
        Ok((programs?, fetched.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?))
    })
}

fn check_readable(kubeconfig: &Path) -> Result<()> {
    let opened = std::fs::File::open(kubeconfig);
    opened.map(drop).with_context(|| format!("cannot read the kubeconfig {}", kubeconfig.display()))
}

/// Refuses a Kubernetes that cannot store Basalt's resources, before any process is started.
fn check_version(programs: &Programs, kubeconfig: &Path) -> Result<()> {
    let output = Command::new(programs.path("basalt-operator"))
        .arg("--check-kubernetes")
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .stdin(Stdio::null())
        .output()
        .context("cannot run basalt-operator")?;
    if !output.status.success() {
        bail!("{}: {}", kubeconfig.display(), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Refuses a Kubernetes whose objects of these names belong to another cluster: ours would move the disks and
/// paths of theirs.
fn check_owner(state: &State, programs: &Programs, kubectl: &Kubectl, examples: &Examples) -> Result<()> {
    for (kind, names) in [(NODES, &examples.nodes), (VOLUMES, &examples.volumes)] {
        let objects = kubectl.objects(kind)?;
        let theirs: Vec<(&str, &str)> = objects
            .iter()
            .filter(|object| names.contains(&object.metadata.name))
            .filter_map(|object| Some((object.metadata.name.as_str(), object.status.cluster_id.as_deref()?)))
            .collect();
        if theirs.is_empty() {
            continue;
        }
        let ours = cluster_id(state, programs)?;
        if let Some((name, cluster)) = theirs.iter().find(|(_, cluster)| *cluster != ours) {
            let remedy = if kubectl.kubeconfig().starts_with(state.dir()) {
                "the control plane's data in this state folder were lost or replaced: put them back, or remove the folder with its disks \
                 by `cargo xtask down --wipe` and begin anew"
            } else {
                "use another Kubernetes, or the state folder of that cluster; if that cluster is permanently gone, remove its finalizers \
                 from its objects and delete them"
            };
            bail!(
                "{name} of {kind} in this Kubernetes stands for a node or volume of Basalt cluster {cluster}, and this one is \
                 {ours}: {remedy}"
            );
        }
    }
    Ok(())
}

/// Pins kubectl-basalt to this cluster.
fn pin_client(state: &State, programs: &Programs, cluster: &Cluster<'_>) -> Result<()> {
    let id = cluster_id(state, programs)?;
    write(&state.client_config(), &cluster.client_config(Some(&id)))
}

/// Returns the identity of the cluster in this state folder.
fn cluster_id(state: &State, programs: &Programs) -> Result<String> {
    let output = Command::new(programs.path("kubectl-basalt"))
        .arg("--config")
        .arg(state.client_config())
        .args(["--output=json", "status"])
        .stdin(Stdio::null())
        .output()
        .context("cannot run kubectl-basalt")?;
    if !output.status.success() {
        bail!("the control plane does not answer: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    let status: serde_json::Value =
        serde_json::from_slice(&output.stdout).context("kubectl-basalt's answer is damaged")?;
    let id = status["cluster"]["id"].as_str().context("the control plane is not founded yet")?;
    Ok(id.to_owned())
}

/// Starts the supervisor and all processes but the operator, which needs its custom resources and the right
/// cluster.
fn start(
    state: &State,
    cluster: &Cluster<'_>,
    kubernetes: Option<Kubernetes>,
    kubectl: &Kubectl,
    detach: bool,
    progress: Progress,
) -> Result<(Plan, Child)> {
    let (mut plan, owns_apiserver) = (Plan::default(), kubernetes.is_some());
    if let Some(kubernetes) = kubernetes {
        let layout = Layout::prepare(&state.kube(), kubernetes)?;
        plan.processes.extend([layout.etcd(), layout.apiserver()].map(|component| Process {
            name: component.name.to_owned(),
            program: component.program,
            args: component.args,
        }));
    }
    plan.processes.extend(cluster.control_plane());
    plan.processes.extend(cluster.data_plane());
    supervisor::publish(state, &plan)?;
    let mut supervisor = start_supervisor(state, detach, &[])?;
    progress.say("starting the control plane, the data plane and the apiserver");
    wait::until_ready(state, kubectl, &mut supervisor)?;
    kubectl.install_resources()?;
    // In an existing cluster, Helm would later refuse a policy that it does not own.
    if owns_apiserver {
        kubectl.install_size_policy()?;
    }
    Ok((plan, supervisor))
}

/// Stops the cluster.
pub(crate) fn down(arguments: &DownArguments) -> Result<()> {
    let progress = Progress::start();
    let Some(state) = State::open(arguments.state_dir.as_deref())? else {
        progress.say("nothing to stop: there is no state folder");
        return Ok(());
    };
    // An `up` that is still starting would go on to start processes, or lose its folder to the wipe.
    let _lock = state.wait_for_lock(|| {
        progress.say("waiting for the `up` or `down` that is at work here; Ctrl-C in its terminal ends it");
    })?;
    if !state.dir().exists() {
        progress.say("another `down` has removed the cluster");
        return Ok(());
    }
    let nodes_ran = pods::down(&state)?;
    if supervisor::ask(&state, "stop")?.is_some() || nodes_ran {
        progress.say("the cluster is stopped");
    } else {
        supervisor::end_leftovers(&state)?;
        progress.say("no supervisor was running; nothing of it is left");
    }
    if arguments.wipe {
        state.wipe()?;
        progress.say(&format!("{} is removed", state.dir().display()));
    }
    Ok(())
}

/// Runs the supervisor.
pub(crate) fn supervise(arguments: &SuperviseArguments) -> Result<()> {
    // A session of its own: neither Ctrl-C nor a closed terminal reaches the supervisor or its processes. The
    // call fails only for the leader of a group, which is detached from the terminal already.
    if let Err(error) = rustix::process::setsid() {
        eprintln!("stays in its session: {error}");
    }
    let Some(state) = State::open(Some(&arguments.state_dir))? else {
        bail!("{} does not exist", arguments.state_dir.display());
    };
    match arguments.pods {
        true => pods::supervise(&state, arguments.until_closed),
        false => supervisor::run(&state, arguments.until_closed),
    }
}

fn issue_certificates(state: &State, programs: &Programs, identities: &[String]) -> Result<()> {
    let output = Command::new(programs.path("basalt-certificates"))
        .arg("--dir")
        .arg(state.pki())
        .args(["--cluster", CLUSTER])
        .args(identities)
        .output()
        .context("cannot run basalt-certificates")?;
    if !output.status.success() {
        bail!("making certificates: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Writes the configuration of kubectl-basalt and the targets of Prometheus.
fn write_files(state: &State, cluster: &Cluster<'_>) -> Result<()> {
    // No labels: each process names itself in its metrics.
    let targets: Vec<String> = cluster.metrics().into_iter().map(|target| target.address).collect();
    let targets = serde_json::json!([{"targets": targets}]);
    let files = [
        (state.client_config(), cluster.client_config(None)),
        (state.metrics_targets(), serde_json::to_string_pretty(&targets)?),
    ];
    files.iter().try_for_each(|(path, text)| write(path, text))
}

/// Replaces a file in one step: a process may be reading it.
fn write(path: &Path, text: &str) -> Result<()> {
    let unfinished = path.with_extension("unfinished");
    let written = std::fs::write(&unfinished, text).and_then(|()| std::fs::rename(&unfinished, path));
    written.with_context(|| format!("cannot write {}", path.display()))
}

fn start_supervisor(state: &State, detach: bool, flags: &[&str]) -> Result<Child> {
    let path = state.log("supervisor");
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("cannot open {}", path.display()))?;
    let mut command = Command::new(std::env::current_exe().context("cannot find this program")?);
    command.args(["supervise", "--state-dir"]).arg(state.dir()).args(flags).stdout(Stdio::null()).stderr(log);
    if detach {
        command.stdin(Stdio::null());
    } else {
        // The pipe closes with this process, however it ends.
        command.arg("--until-closed").stdin(Stdio::piped());
    }
    command.spawn().context("cannot start the supervisor")
}

/// Connects to the volume as an NVMe/TCP host, writes and reads back. A volume that was verified before is
/// its user's, and is only read.
fn verify(state: &State, programs: &Programs, volume: &Object, progress: Progress) -> Result<()> {
    let name = &volume.metadata.name;
    let (nqn, address) = volume.served().with_context(|| format!("Volume {name} has no path"))?;
    if !volume.lets_any_host_in() {
        progress.say(&format!("volume {name} lets only named hosts in: it is not tried"));
        return Ok(());
    }
    let host = |task: &[&str]| {
        Command::new(programs.path("kubectl-basalt"))
            .arg("--config")
            .arg(state.client_config())
            .args(task)
            .args(["--address", &address, "--nqn", nqn])
            .stdin(Stdio::null())
            .output()
            .context("cannot run kubectl-basalt")
    };
    let words = |output: &Output| String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if volume.spec.read_only || state.is_verified(nqn)? {
        progress
            .say(&format!("reading volume {name} at {address}; it is read-only, or may hold data of yours"));
        let output = host(&["perf", "--seconds=1"])?;
        if !output.status.success() {
            bail!("volume {name} cannot be read: {}", words(&output));
        }
        return Ok(());
    }
    progress.say(&format!("writing and verifying volume {name} at {address}"));
    let output = host(&["verify"])?;
    if output.status.code() == Some(HOLDS_DATA) {
        progress.say(&format!("volume {name} holds data of yours: nothing is written to it"));
    } else if !output.status.success() {
        bail!("volume {name} does not hold what was written to it: {}", words(&output));
    }
    state.set_verified(nqn)
}

/// Prints the addresses of the volumes, for scripts.
fn announce(kubectl: &Kubectl, volumes: &[Object]) {
    println!("KUBECONFIG={}", kubectl.kubeconfig().display());
    for volume in volumes {
        if let Some((nqn, address)) = volume.served() {
            println!("VOLUME {} NQN={nqn} ADDRESS={address}", volume.metadata.name);
        }
    }
}

/// Writes the file for the user's shell, and prints the next steps.
fn explain(state: &State, programs: &Programs, cluster: &Cluster<'_>, kubectl: &Kubectl) -> Result<()> {
    shell::prepare(state, kubectl.program(), &programs.path("kubectl-basalt"), kubectl.kubeconfig())?;
    eprintln!();
    eprint!("{}", kubectl.table(&["get", "storagenodes.basalt.storage"]));
    eprint!("{}", kubectl.table(&["get", "volumes.basalt.storage"]));
    eprintln!("\ngo on with:");
    eprintln!("  . {}", shell::quoted(&state.env()));
    eprintln!("  kubectl get bsn,bv");
    eprintln!("  kubectl basalt status");
    eprintln!("  the web page is at the address after UI= below");
    for target in cluster.metrics() {
        eprintln!("  curl http://{}/metrics   # {}", target.address, target.process);
    }
    explain_down(state, &state.logs());
    Ok(())
}

fn explain_down(state: &State, logs: &Path) {
    eprintln!("  logs are in {}; `{}` stops everything\n", logs.display(), down_command(state));
}

fn down_command(state: &State) -> String {
    match state.is_default() {
        true => "cargo xtask down".to_owned(),
        false => format!("cargo xtask down --state-dir {}", shell::quoted(state.dir())),
    }
}

/// Stays in the foreground until `down`, or until Ctrl-C ends this process; the supervisor notices that and
/// stops the rest.
fn stay(state: &State, mut supervisor: Child) -> Result<()> {
    eprintln!("running; Ctrl-C stops everything");
    // Waiting for a child closes the pipe to it, which would tell the supervisor to stop.
    let _pipe = supervisor.stdin.take();
    let status = supervisor.wait().context("cannot wait for the supervisor")?;
    if !status.success() {
        let (log, down) = (state.log("supervisor"), down_command(state));
        bail!("the supervisor ended ({status}): see {}; `{down}` stops what is left", log.display());
    }
    eprintln!("`cargo xtask down` has stopped the cluster");
    Ok(())
}
