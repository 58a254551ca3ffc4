//! `kubectl basalt` through the port-forwards of real kubelets.

use std::process::Command;

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, wait_until};
use basalt_e2e::process::{run, succeeded};
use serde_json::Value;

/// Runs the everyday commands with only `KUBECONFIG` set.
pub(super) fn with_a_kubeconfig(pods: &Pods) -> Result<()> {
    let (home, kubeconfig) = (tempfile::tempdir()?, pods.nodes().kubeconfig());
    let plugin = |line: &str| -> Result<Value> {
        let mut command = Command::new(kubeconfig.with_file_name("bin/kubectl-basalt"));
        command.env_clear().env("KUBECONFIG", &kubeconfig).current_dir(home.path());
        command.args(line.split(' ')).arg("--output=json");
        let output = run(command, "")?;
        // Only the findings tell why `doctor` has failed.
        ensure!(output.status.code() != Some(3), "{}", String::from_utf8_lossy(&output.stdout));
        Ok(serde_json::from_str(&succeeded(line, &output)?)?)
    };
    let status = plugin("status")?;
    ensure!(status["nodes"]["total"] == 3, "{status}");

    let claim = pods.bind_claims(1)?.remove(0);
    let listed = plugin(&format!("volumes tests/{claim}"))?;
    ensure!(
        listed["volumes"][0]["name"] == TestClaim::new(&claim).volume(pods)?["metadata"]["name"],
        "{listed}"
    );

    // The scenario before may have left a pod that is not ready yet.
    wait_until("doctor finds no error", || plugin("doctor"))?;
    let report = plugin("doctor --probe --probe-image=fixture.local/busybox:1 --timeout=5m")?;
    let checks = report["checks"].as_array().into_iter().flatten();
    ensure!(checks.clone().all(|check| check["status"] != "skipped"), "{report:#}");
    ensure!(
        checks.filter(|check| check["name"] == "access" && check["status"] == "ok").count() == 1,
        "{report:#}"
    );

    let bundle = plugin("support-bundle bundle.tar.gz")?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--to-stdout", "--file"]).arg(home.path().join("bundle.tar.gz"));
    tar.args(["--wildcards", "*/metrics/basaltd-node-2-*", "*/logs/basalt-control-1-*", "*/objects/*"]);
    let content = succeeded("tar", &run(tar, "")?)?;
    ensure!(content.contains("basalt_build_info") && !content.contains("PRIVATE KEY"), "{bundle:#}");
    Ok(())
}
