//! Cluster of `up --pods`: Basalt from its Helm chart, in the three nodes of [`Nodes`].

pub(super) mod images;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, Result, anyhow, bail, ensure};
use basalt_kube::Nodes;
use serde_json::json;

use super::examples::Example;
use super::kubernetes::Kubectl;
use super::state::{Ports, State};
use super::web::{self, WebPage};
use super::{NODES, RUNNING_ALREADY, UpArguments, build_beside, explain_down, shell, start_supervisor};
use crate::previous_release::PreviousRelease;
use crate::programs::PRODUCT;
use crate::progress::Progress;
use crate::workspace;

/// Size of the file that stands for a node's disk; it is sparse.
const DISK_BYTES: u64 = 8 << 30;
/// Path of that file, below the node's /var.
const DISK: &str = "lib/basalt/disk-0.img";
/// Time that one step may take, also on a busy machine.
const DEADLINE: Duration = Duration::from_secs(300);
/// Check of the example's file, past the page cache.
const VERIFY: &str = r#"test "$(dd if=sample bs=1M iflag=direct | sha256sum)" = "$(cat sample.sha256)""#;

/// Starts what does not run, and installs or upgrades the chart. Returns the supervisor, unless it ran
/// already.
pub(super) fn up(
    arguments: &UpArguments,
    state: &State,
    running: bool,
    progress: Progress,
) -> Result<Option<Child>> {
    if let Some(bad) = arguments.set.iter().find(|value| !value.contains('=')) {
        bail!("--set {bad:?} has no value: write KEY=VALUE, for example trashRetention=1h");
    }
    let previous = match &arguments.previous_release {
        Some(version) => PreviousRelease::since(version, progress)?,
        None => Vec::new(),
    };
    let nodes = state.nodes();
    let say = move |text: &str| progress.say(text);
    let fetch =
        || Ok((Nodes::ensure(nodes.source()?, &mut { say })?.kubectl(), basalt_kube::helm(&mut { say })?));
    let (programs, (program, helm)) = match running {
        true => (None, fetch()?),
        false => build_beside(fetch, &PRODUCT, arguments, progress)
            .map(|(built, fetched)| (Some(built), fetched))?,
    };
    let kubectl = Kubectl::new(&program, &nodes.kubeconfig());
    let supervisor = if let Some(programs) = programs {
        progress.say("starting Kubernetes' control plane");
        nodes.start(&mut |text| progress.say(text))?;
        let supervisor = start_supervisor(state, arguments.detach, &["--pods"])?;
        progress.say("writing images");
        images::provide(state, &programs, arguments.bare, progress)?;
        previous.iter().try_for_each(|release| images::provide_previous(state, release))?;
        shell::link_programs(
            &state.pods().join("bin"),
            &[&program, &helm, &programs.path("kubectl-basalt")],
        )?;
        Some(supervisor)
    } else {
        progress.say(RUNNING_ALREADY);
        None
    };
    progress.say("booting three nodes");
    boot(&nodes, &kubectl)?;
    shell::write_env(state, &state.pods().join("bin"), kubectl.kubeconfig())?;
    if arguments.bare {
        explain_down(state, &state.pods().join("logs"));
        println!("KUBECONFIG={}", kubectl.kubeconfig().display());
        return Ok(supervisor);
    }
    let label = [&["label", "--overwrite", "nodes"][..], &Nodes::NAMES, &["basalt.storage/storage=true"]];
    retry(&kubectl, &label.concat(), None)?;
    progress.say("installing deploy/helm/basalt");
    let source = previous.first().map_or_else(|| workspace::root().to_owned(), PreviousRelease::source);
    install(&helm, &source, &nodes, &arguments.set)?;
    // Helm can return before the apiserver serves the chart's resources.
    retry(&kubectl, &["get", "storagenodes.basalt.storage"], None)?;
    let storage: Vec<_> =
        Nodes::NAMES.iter().map(|node| storage_node(&nodes, node)).collect::<Result<_>>()?;
    kubectl.create_missing(&storage, progress)?;
    progress.say("waiting for the StorageCluster and its nodes");
    retry(&kubectl, &["wait", "--for=condition=Ready", "storagecluster/basalt"], None)?;
    retry(&kubectl, &["wait", "--for=condition=Ready", "storagenodes", "--all"], None)?;
    if !arguments.no_example {
        progress.say("writing and verifying the claim `example` from a pod");
        if kubectl.run(&["get", "pvc/example", "pod/example"], None).is_err() {
            retry(&kubectl, &["apply", "--filename=-"], Some(include_str!("example.yaml")))?;
        }
        retry(&kubectl, &["wait", "--for=condition=Ready", "pod/example"], None)?;
        retry(&kubectl, &["exec", "example", "--", "sh", "-c", VERIFY], None)?;
        progress.say("the pod reads what it wrote");
    }
    explain(state, &kubectl, !arguments.no_example);
    start_page(state, &kubectl)?;
    Ok(supervisor)
}

/// Starts the web page, and prints its address.
fn start_page(state: &State, kubectl: &Kubectl) -> Result<()> {
    let mut ports = Ports::load(state)?;
    let page = WebPage::new(state, &mut ports)?;
    ports.save()?;
    page.start_beside_nodes(state.pods().join("bin/kubectl-basalt"), kubectl.kubeconfig())?;
    page.announce();
    Ok(())
}

/// Stops the nodes, and waits for the end of their supervisor. Returns true if they ran.
pub(super) fn down(state: &State) -> Result<bool> {
    let ran = state.nodes().is_running();
    if state.pods().exists() {
        state.nodes().stop()?;
        supervisor_lock(state)?;
        web::stop_beside_nodes(state)?;
    }
    Ok(ran)
}

/// Relays to the apiserver until the control plane ends, or standard input with `until_closed`. Then stops
/// all machines.
pub(super) fn supervise(state: &State, until_closed: bool) -> Result<()> {
    let _lock = supervisor_lock(state)?;
    let (sender, ended) = std::sync::mpsc::channel();
    let watch = |task: fn(&Nodes) -> Result<()>| {
        let (nodes, sender) = (state.nodes(), sender.clone());
        thread::spawn(move || sender.send(task(&nodes)));
    };
    watch(|nodes| Ok(nodes.relay()?));
    watch(|nodes| {
        nodes.wait()?;
        bail!("Kubernetes' control plane has ended")
    });
    if until_closed {
        watch(|_| Ok(io::copy(&mut io::stdin(), &mut io::sink()).map(drop)?));
    }
    let cause = ended.recv()?;
    state.nodes().stop()?;
    web::stop_beside_nodes(state)?;
    // `down` ends the control plane on purpose, and holds the folder's lock until this function returns.
    cause.or_else(|error| if state.lock().is_err() { Ok(()) } else { Err(error) })
}

/// Takes the lock that the supervisor holds for its lifetime.
fn supervisor_lock(state: &State) -> Result<File> {
    let locked = File::open(state.pods()).and_then(|folder| folder.lock().map(|()| folder));
    locked.with_context(|| format!("cannot lock {}", state.pods().display()))
}

/// Boots the nodes side by side, and waits until they are ready.
fn boot(nodes: &Nodes, kubectl: &Kubectl) -> Result<()> {
    thread::scope(|scope| {
        let boots = Nodes::NAMES.map(|node| scope.spawn(move || nodes.boot(node)));
        boots
            .into_iter()
            .try_for_each(|boot| boot.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    retry(kubectl, &[&["wait", "--for=condition=Ready", "nodes"][..], &Nodes::NAMES].concat(), None)
}

/// Installs or upgrades the release from a source tree. Values that an earlier run has set stay.
fn install(program: &Path, source: &Path, nodes: &Nodes, values: &[String]) -> Result<()> {
    let helm = |args: &[&str]| {
        let mut command = Command::new(program);
        command
            .args(args)
            .args(["--namespace=basalt", "--kubeconfig"])
            .arg(nodes.kubeconfig())
            .current_dir(source);
        command
    };
    let exists = helm(&["status", "basalt"]).output().context("cannot run helm")?.status.success();
    let output = helm(&["upgrade", "--install", "basalt", "deploy/helm/basalt", "--create-namespace"])
        .arg(if exists { "--reset-then-reuse-values" } else { "--values=xtask/src/up/pods/values.yaml" })
        .args(values.iter().map(|value| format!("--set={value}")))
        .output()
        .context("cannot run helm")?;
    ensure!(output.status.success(), "helm: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Makes a node's disk unless it exists, and returns its StorageNode.
fn storage_node(nodes: &Nodes, node: &str) -> Result<Example> {
    let disk = nodes.folder(node).join(DISK);
    if !disk.exists() {
        fs::create_dir_all(disk.with_file_name(""))
            .and_then(|()| File::create(&disk)?.set_len(DISK_BYTES))
            .with_context(|| format!("cannot make the disk {}", disk.display()))?;
    }
    let address = Nodes::address(node);
    let manifest = json!({
        "apiVersion": "basalt.storage/v1alpha1", "kind": "StorageNode", "metadata": {"name": node},
        "spec": {
            "address": address,
            // The nodes share this machine.
            "cores": 1,
            "listeners": [{"name": "tcp", "bind": format!("{address}:4420")}],
            "pools": [{"name": "pool-0", "disks": [format!("/var/{DISK}")]}],
        },
    });
    Ok(Example { kind: NODES, name: node.to_owned(), manifest: manifest.to_string() })
}

/// Repeats a command of kubectl until it succeeds. The error at the deadline shows pods and warnings.
fn retry(kubectl: &Kubectl, args: &[&str], input: Option<&str>) -> Result<()> {
    let goal = format!("`kubectl {}` succeeds", args.join(" "));
    basalt_wait::until(&goal, DEADLINE, || kubectl.run(args, input)).map(drop).map_err(|timed_out| {
        let objects = kubectl.table(&["get", "storageclusters,storagenodes,pods", "--all-namespaces"]);
        anyhow!("{timed_out}\n{objects}{}", kubectl.table(&["events", "--all-namespaces", "--types=Warning"]))
    })
}

/// Prints the next steps for the user, and the kubeconfig for scripts.
fn explain(state: &State, kubectl: &Kubectl, has_example: bool) {
    let kubeconfig = kubectl.kubeconfig().display();
    eprintln!("\n{}\ngo on with:", kubectl.table(&["get", "bsc,bsn,bv,pvc,pods"]));
    eprintln!("  . {}", shell::quoted(&state.env()));
    if has_example {
        eprintln!("  kubectl exec -it example -- sh   # the claim is at /data");
    }
    eprintln!("  kubectl --namespace basalt get pods");
    eprintln!("  helm --namespace basalt get values basalt");
    eprintln!("  pods of your own can use the image fixture.local/busybox:1");
    eprintln!("  the web page is at the address after UI= below");
    explain_down(state, &state.pods().join("logs"));
    println!("KUBECONFIG={kubeconfig}");
}
