//! The database's pods, and the ledger of acknowledged transactions, which lies outside the volume.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use basalt_crds::Size;
use basalt_e2e::pods::{Pods, TESTS, TestClaim, until_running, wait_until};
use serde_json::{Value, json};

/// Pod of the load.
pub(crate) const POD: &str = "postgres-0";
/// Claim of the load, as kubectl-basalt names it.
pub(crate) const CLAIM: &str = concat!("tests", "/postgres");
/// Nodes of that pod. It could not leave a dead node-1, which has the only CSI controller.
const WORKERS: [&str; 2] = ["node-2", "node-3"];
const SCRIPT: &str = "/ledgers/soak/database.sh";
const NOBODY: u32 = 65534;

pub(crate) fn claim() -> TestClaim {
    TestClaim { class: "soak", size_mib: 1024, ..TestClaim::new("postgres") }
}

/// Returns the status of the load's Volume.
pub(crate) fn status(pods: &Pods) -> Result<Value> {
    Ok(claim().volume(pods)?["status"].take())
}

/// Converts a quantity to MiB.
pub(crate) fn mib(quantity: &Value) -> Result<u64> {
    let size: Size = serde_json::from_value(quantity.clone()).context("a quantity is missing")?;
    Ok(size.bytes()? >> 20)
}

/// Imports the image, starts the load, and waits for its first transaction.
pub(crate) fn start(pods: &Pods, image: &Path) -> Result<()> {
    fs::copy(image, pods.nodes().shared().join("postgres.tar")).context("cannot copy the image")?;
    for node in WORKERS {
        pods.nodes()
            .run(node, &["ctr", "--namespace=k8s.io", "images", "import", "/run/shared/postgres.tar"])?;
    }
    fs::create_dir(folder(pods))?;
    fs::set_permissions(folder(pods), fs::Permissions::from_mode(0o777))?;
    for (name, text) in [("database.sh", include_str!("database.sh")), ("ledger", "")] {
        fs::write(folder(pods).join(name), text)?;
        std::os::unix::fs::chown(folder(pods).join(name), Some(NOBODY), None)?;
    }
    let (mut spec, labels) = (pod(&claim()), json!({"app": "postgres"}));
    spec["containers"][0]["command"] = json!(["env", "LOG=$(NODE)", "sh", SCRIPT, "load"]);
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "postgres"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    });
    pods.apply(&[claim().manifest(), set])?;
    until_running(pods, POD)?;
    until_committing(pods)
}

/// Kills the load, and waits until the volume is detached, so that no page cache holds its data.
pub(crate) fn stop(pods: &Pods) -> Result<()> {
    pods.kubectl(&["scale", "statefulset/postgres", "--replicas=0"])?;
    wait_until("the volume is detached", || {
        let attachments = &status(pods)?["attachments"];
        ensure!(attachments[0].is_null(), "{attachments}");
        Ok(())
    })
}

/// Returns the node of the load.
pub(crate) fn node(pods: &Pods) -> Result<String> {
    let pod = pods.get(&format!("{TESTS}/pods"), POD)?;
    Ok(pod["spec"]["nodeName"].as_str().context("the pod has no node")?.to_owned())
}

/// Returns the number of acknowledged transactions.
pub(crate) fn acknowledged(pods: &Pods) -> Result<usize> {
    Ok(fs::read_to_string(folder(pods).join("ledger"))?.matches('\n').count())
}

/// Returns the sorted times of the acknowledgements.
pub(crate) fn commits(pods: &Pods) -> Result<Vec<f64>> {
    let ledger = fs::read_to_string(folder(pods).join("ledger"))?;
    let time = |line: &str| line.strip_suffix('\n')?.split_once(' ')?.1.parse::<f64>().ok();
    let mut times: Vec<f64> = ledger.split_inclusive('\n').filter_map(time).collect();
    times.sort_by(f64::total_cmp);
    Ok(times)
}

/// Waits for more transactions than can have been under way.
pub(crate) fn until_committing(pods: &Pods) -> Result<()> {
    let length = || fs::metadata(folder(pods).join("ledger")).map(|file| file.len());
    let known = length()?;
    let waited = wait_until("transactions are acknowledged", || {
        ensure!(length()? > known + 1024, "the ledger stands still");
        Ok(())
    });
    waited.with_context(|| WORKERS.map(|node| end_of_log(pods, node)).join(""))
}

/// Sets aside the log of a node that was killed or cut off, where I/O has to fail.
pub(crate) fn excuse(pods: &Pods, node: &str) -> Result<()> {
    let log = folder(pods).join(format!("{node}.log"));
    Ok(fs::rename(&log, log.with_extension(format!("until-{:.0}.log", crate::now())))?)
}

/// Checks that PostgreSQL has logged no error.
pub(crate) fn no_errors(pods: &Pods) -> Result<()> {
    let signs = ["PANIC:", "ERROR:", "page verification failed", "Input/output error"];
    for node in WORKERS {
        let log = read_log(pods, node);
        let errors = log.lines().filter(|line| signs.iter().any(|sign| line.contains(sign)));
        let errors: Vec<_> = errors.filter(|line| !line.contains("canceling autovacuum")).take(10).collect();
        ensure!(errors.is_empty(), "PostgreSQL had errors on {node}: {errors:#?}");
    }
    Ok(())
}

/// Verifies the database of a claim, which must have the first `count` transactions. A pod with the claim's
/// name stays.
pub(crate) fn verify(pods: &Pods, name: &str, count: usize) -> Result<()> {
    ensure!(count > 0, "no transaction was acknowledged");
    let spec = pod(&TestClaim::new(name));
    pods.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})])?;
    until_running(pods, name)?;
    pods.kubectl(&[
        "exec",
        name,
        "--",
        "env",
        &format!("LOG={name}"),
        "sh",
        SCRIPT,
        "check",
        &count.to_string(),
    ])
    .with_context(|| end_of_log(pods, name))?;
    println!("{name} has all {count} transactions, and passes pg_amcheck and pg_checksums");
    Ok(())
}

/// Returns a count of blocks of a pod's file system in MiB: `%b` for all, `%f` for the free ones.
pub(crate) fn file_system_mib(pods: &Pods, pod: &str, blocks: &str) -> Result<u64> {
    let script = format!("sync -f /data && echo $(($(stat -f -c '{blocks} * %S' /data) >> 20))");
    Ok(pods.kubectl(&["exec", pod, "--", "sh", "-c", &script])?.trim().parse()?)
}

fn pod(claim: &TestClaim) -> Value {
    let mut spec = claim.pod(&WORKERS);
    spec["securityContext"]["runAsUser"] = json!(NOBODY);
    spec["securityContext"]["fsGroupChangePolicy"] = json!("OnRootMismatch");
    spec["containers"][0]["image"] = json!("fixture.local/postgres:1");
    spec
}

fn folder(pods: &Pods) -> PathBuf {
    pods.nodes().shared().join("soak")
}

/// Returns a log, which is empty if no pod has written it.
fn read_log(pods: &Pods, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(folder(pods).join(format!("{name}.log"))).unwrap_or_default())
        .into_owned()
}

fn end_of_log(pods: &Pods, name: &str) -> String {
    let log = read_log(pods, name);
    let lines: Vec<_> = log.lines().collect();
    format!("{name}.log ends with:\n{}\n", lines[lines.len().saturating_sub(40)..].join("\n"))
}
