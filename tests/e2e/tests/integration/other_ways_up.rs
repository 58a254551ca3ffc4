//! Tests of the other ways of `up`: on an existing Kubernetes, in the foreground without root, and without
//! conda-forge.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use basalt_e2e::cluster::{Cluster, XTASK_ENV};
use basalt_e2e::process;
use basalt_e2e::programs::PROGRAMS_ENV;
use basalt_kube::{Fixture, Source};
use basalt_wait::{eventually, pause, until};
use rustix::process::{Pid, Signal, kill_process};

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn up_uses_a_kubernetes_that_runs_already() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Fixture::start(&dir.path().join("kubernetes")).unwrap();
    let cluster = Cluster::up_on(&dir.path().join("cluster"), &kubernetes.kubeconfig()).unwrap();
    let expected = format!("KUBECONFIG={}", kubernetes.kubeconfig().display());
    assert!(cluster.announced().contains(&expected), "{:?}", cluster.announced());
    assert!(cluster.announced().iter().any(|line| line.starts_with("VOLUME data NQN=")));
    let processes = cluster.processes().unwrap();
    assert!(
        processes.iter().all(|name| !["etcd", "kube-apiserver"].contains(&name.as_str())),
        "{processes:?}"
    );

    // Another cluster's objects are not taken over.
    let disks = || {
        let query = "--output=jsonpath={.items[*].spec.pools[*].disks}";
        kubernetes.kubectl().args(["get", "bsn", query]).output().unwrap().stdout
    };
    let before = disks();
    let refused = Cluster::up_on(&dir.path().join("another"), &kubernetes.kubeconfig()).unwrap_err();
    assert!(refused.to_string().contains("stands for a node or volume of Basalt cluster"), "{refused}");
    assert_eq!(disks(), before);

    // Once more on the existing objects, and again after all processes were stopped: changes of the user
    // stay, and a missing example comes back.
    let kubectl = |args: &[&str]| {
        process::succeeded("kubectl", &cluster.kubectl(args, "").unwrap()).unwrap().trim().to_owned()
    };
    kubectl(&["patch", "bsn", "node-3", "--type=merge", "--patch", "{\"spec\": {\"unschedulable\": true}}"]);
    for stop in [false, true] {
        kubectl(&["delete", "bv", "data"]);
        if stop {
            cluster.down().unwrap();
        }
        cluster.up_again().unwrap();
        assert_eq!(kubectl(&["get", "bsn", "node-3", "--output=jsonpath={.spec.unschedulable}"]), "true");
        assert_eq!(kubectl(&["get", "bv", "data", "--output=jsonpath={.status.phase}"]), "Online");
    }

    // The other cluster must run on, and its objects must stay.
    cluster.down().unwrap();
    let volumes = kubernetes.kubectl().args(["get", "bv", "--output=name"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&volumes.stdout).trim(), "volume.basalt.storage/data");
}

/// Starts an apiserver that only answers its version; it ends with the test's process.
fn apiserver_of_version(minor: &str) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let body = serde_json::json!({
        "major": "1", "minor": minor, "gitVersion": format!("v1.{minor}.0"), "gitCommit": "", "gitTreeState": "", "buildDate": "",
        "goVersion": "", "compiler": "", "platform": "",
    })
    .to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = BufReader::new(&stream).lines().map(Result::unwrap);
            assert!(request.any(|line| line.is_empty()));
            let head =
                "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length:";
            write!(stream, "{head} {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    format!(
        "{{apiVersion: v1, kind: Config, current-context: c, contexts: [{{name: c, context: {{cluster: c, user: u}}}}], \
         clusters: [{{name: c, cluster: {{server: 'http://{address}'}}}}], users: [{{name: u, user: {{}}}}]}}"
    )
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn a_kubernetes_that_is_too_old_is_refused_in_words() {
    let dir = tempfile::tempdir().unwrap();
    let kubeconfig = dir.path().join("kubeconfig");
    std::fs::write(&kubeconfig, apiserver_of_version("29")).unwrap();
    let refused = Cluster::up_on(&dir.path().join("cluster"), &kubeconfig).unwrap_err().to_string();
    assert!(refused.contains("version 1.29, and Basalt needs 1.31 or newer"), "{refused}");
}

/// Stops the cluster at the end of the test, also after a panic.
struct Down<'a>(&'a Path);

impl Drop for Down<'_> {
    fn drop(&mut self) {
        process::run(xtask(&["down", "--wipe"], self.0), "").unwrap();
    }
}

fn xtask(args: &[&str], state: &Path) -> Command {
    let mut command = process::interruptible(std::env::var_os(XTASK_ENV).unwrap());
    command.args(args).arg("--state-dir").arg(state).stdin(Stdio::null());
    command
}

/// Makes the same command for the user nobody. Its only capability opens the files in root's cache.
fn without_root(command: &Command) -> Command {
    let mut dropped = Command::new("/usr/bin/setpriv");
    dropped.args([
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
    ]);
    dropped.arg(command.get_program()).args(command.get_args()).stdin(Stdio::null());
    dropped
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn all_that_is_missing_is_named_in_one_message() {
    let mut up = Command::new(std::env::var_os(XTASK_ENV).unwrap());
    up.args(["up", "--pods", "--state-dir=/proc/cluster"]);
    let mut up = without_root(&up);
    up.env("PATH", "/nowhere").env(PROGRAMS_ENV, "/nowhere").env(basalt_kube::CACHE_ENV, "/proc/cache");
    let refusal = process::succeeded("up", &process::run(up, "").unwrap()).unwrap_err().to_string();
    for missing in [
        "to /proc/cache",
        "--state-dir",
        "basalt-initiator in /nowhere",
        "root, for the namespaces",
        "install the packages",
        "Go 1.25",
    ] {
        assert!(refusal.contains(missing), "{refusal}");
    }
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn a_supervisor_that_cannot_listen_ends_up_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let up = |state: &Path| {
        let output = process::run(xtask(&["up", "--detach"], state), "").unwrap();
        process::succeeded("up", &output).unwrap_err().to_string()
    };
    let refusal = up(&dir.path().join("x".repeat(100)));
    assert!(refusal.contains("a shorter path in --state-dir"), "{refusal}");

    let state = dir.path().join("cluster");
    std::fs::create_dir_all(state.join("run/supervisor.sock")).unwrap();
    File::create(state.join("basalt-development-cluster")).unwrap();
    let failure = up(&state);
    assert!(failure.contains("the cluster did not start") && failure.contains("cannot remove"), "{failure}");
}

#[test]
#[ignore = "builds programs for minutes; `cargo xtask test --full` runs it"]
fn nightly_up_builds_its_programs_and_runs_kubernetes_from_go_modules() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("cluster");
    let _down = Down(&state);
    let mut up = xtask(&["up", "--detach"], &state);
    // A target folder of its own: other tests run the programs in the usual one.
    up.env("CARGO_TARGET_DIR", basalt_kube::cache_root().unwrap().join("target-of-up"));
    up.env(basalt_kube::SOURCE_ENV, "go").env_remove(PROGRAMS_ENV);
    let announced = process::succeeded("up", &process::run(up, "").unwrap()).unwrap();
    assert!(announced.contains("VOLUME data NQN="), "{announced}");
    assert_eq!(Source::of_cluster(&state.join("kube")).unwrap(), Source::Go);
}

#[test]
#[ignore = "needs the built programs; `cargo xtask test` runs it"]
fn up_needs_no_root_and_in_the_foreground_stays_until_it_is_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("cluster");
    let _down = Down(&state);
    let said = dir.path().join("said");
    let mut up = without_root(&xtask(&["up"], &state)).stdout(File::create(&said).unwrap()).spawn().unwrap();
    until("the volume is announced", process::LIMIT, || {
        assert!(up.try_wait().unwrap().is_none(), "it ended before the volume was announced");
        let said = std::fs::read_to_string(&said).unwrap();
        if said.lines().any(|line| line.starts_with("VOLUME data NQN=")) { Ok(()) } else { Err(said) }
    })
    .unwrap();
    pause("the program must not end", Duration::from_secs(3));
    assert!(up.try_wait().unwrap().is_none(), "it does not stay");
    let socket = state.join("run/supervisor.sock");
    assert!(socket.exists(), "its supervisor has stopped");
    // A member that has lost its disk must not found another cluster when it is restarted.
    let plan = std::fs::read_to_string(state.join("run/plan.json")).unwrap();
    assert!(plan.contains("control-1") && !plan.contains("--bootstrap"), "{plan}");

    let minute = Duration::from_secs(60);
    kill_process(Pid::from_child(&up), Signal::INT).unwrap();
    process::wait(&mut up, "xtask up", minute).unwrap();
    eventually("the cluster stops", 2 * minute, || assert!(!socket.exists()));
}
