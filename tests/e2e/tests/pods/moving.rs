//! `kubectl basalt import`, `export` and `migrate`, killed after each of their steps.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, wait_until};
use basalt_e2e::process::{run, succeeded};
use serde_json::{Value, json};

/// Folder of the local PersistentVolume on node-2.
const FOLDER: &str = "/var/lib/moving";
const FILL: &str = "head -c 8M /dev/urandom >file; ln file link; ln -s /absent symlink; mkfifo pipe
    truncate -s 300M sparse; mkdir -m 2700 private; echo a >'private/a b'; chown -R 70:71 . ; chmod 4750 file
    setfacl -m u:77:r file; setfacl -dm g:78:rx private
    setfattr -n user.a -v b file; setfattr -n trusted.c -v d file";
/// Listing of content and metadata that does not depend on rsync.
const LIST: &str = "find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort; cksum file sparse private/*
    getfattr -d -m - file private";

/// Migrates a local volume, after a cancelled attempt. A pod that appears meanwhile gets the new volume.
pub(super) fn a_local_volume(pods: &Pods) -> Result<()> {
    let on_node = |script: &str| pods.nodes().run("node-2", &["sh", "-ec", script]);
    let before = on_node(&format!("rm -rf {FOLDER}; mkdir {FOLDER}; cd {FOLDER}; {FILL}; {LIST}"))?;
    let claim = TestClaim { class: "local", ..TestClaim::new("moved") };
    pods.apply(&[local_volume(), claim.manifest()])?;
    let phase = |name: &str| {
        wait_until(name, || {
            pods.kubectl(&["wait", "pvc/moved", &format!("--for=jsonpath={{.status.phase}}={name}")])
        })
    };
    phase("Bound")?;
    let (home, line) = (tempfile::tempdir()?, "migrate $NAMESPACE/moved --class=ext4");
    let plugin = Plugin { pods, home: home.path() };
    let is_fence = |step: &str| step == "changed PersistentVolume local";
    plugin.run_until(line, is_fence)?;
    phase("Lost")?;
    plugin.run("migrate $NAMESPACE/moved --cancel")?;
    phase("Bound")?;

    plugin.run_until(line, is_fence)?;
    phase("Lost")?;
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    pods.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "early"}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": "node-2"}, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "idle", "image": "fixture.local/busybox:1", "volumeMounts": mounts}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "moved"}}],
    }})])?;
    plugin.run_with_kills(line)?;
    wait_until("the pod runs", || pods.kubectl(&["wait", "pod/early", "--for=condition=Ready"]))?;
    let volume = &claim.volume(pods)?["metadata"]["name"];
    for folder in [FOLDER, &format!("/var/lib/kubelet/pods/*/volumes/*csi/{volume}/mount")] {
        let after = on_node(&format!("cd {folder}; {LIST}"))?;
        ensure!(after == before, "{folder} has\n{after}\ninstead of\n{before}");
    }
    let refusal =
        plugin.run("migrate $NAMESPACE/moved --class=thick").err().context("a claim in use has moved")?;
    ensure!(refusal.to_string().contains("pods use the claim (early)"), "{refusal}");

    plugin.run("export $NAMESPACE/moved files.img")?;
    plugin.run_with_kills("import files.img --claim=$NAMESPACE/again --class=xfs")?;
    let pod = TestClaim { class: "xfs", ..TestClaim::new("again") }.hold(pods, "node-3")?;
    let [copy, original] =
        [&pod, "early"].map(|pod| pods.kubectl(&["exec", pod, "--", "md5sum", "/data/file"]));
    ensure!(copy? == original?, "the imported file system has other data");
    pods.kubectl(&["delete", "pv/local"]).map(drop)
}

/// Imports an image, encrypts its claim, and takes it through an export and a plain Volume.
pub(super) fn an_image(pods: &Pods) -> Result<()> {
    let home = tempfile::tempdir()?;
    let plugin = Plugin { pods, home: home.path() };
    plugin.shell(
        "head -c 8M /dev/urandom >raw; truncate -s 1023M raw; head -c 2M /dev/urandom >>raw
         qemu-img convert -O qcow2 raw in.qcow2",
    )?;
    plugin.run_with_kills("import in.qcow2 --claim=$NAMESPACE/disk --class=ext4")?;
    let plain = TestClaim::new("disk").volume(pods)?;
    plugin.run("migrate $NAMESPACE/disk --class=encrypted")?;
    ensure!(TestClaim::new("disk").volume(pods)?["spec"]["encrypted"] == true, "the claim is not encrypted");
    plugin.run_until("export $NAMESPACE/disk out.img", |step| step.starts_with("changed ConfigMap"))?;
    plugin.shell("test ! -e out.img")?;
    plugin.run_with_kills("export $NAMESPACE/disk out.img")?;
    plugin.shell(
        "qemu-img compare in.qcow2 out.img; test $(du -m out.img | cut -f 1) -lt 16; truncate -s 16M raw",
    )?;

    plugin.run_with_kills("import raw --volume=disk --class=encrypted")?;
    plugin.run("export disk out.qcow2 --direct --node=node-2")?;
    plugin.shell("qemu-img compare -F qcow2 raw out.qcow2")?;
    let kept = plain["metadata"]["name"].as_str().context("no name")?;
    pods.kubectl(&["patch", "pv", kept, "-p", r#"{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}"#])?;
    pods.kubectl(&["delete", "bv/disk"]).map(drop)
}

fn local_volume() -> Value {
    let node = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]});
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "local"}, "spec": {
        "storageClassName": "local", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "128Mi"},
        "persistentVolumeReclaimPolicy": "Delete", "local": {"path": FOLDER},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
    }})
}

pub(super) struct Plugin<'a> {
    pub(super) pods: &'a Pods,
    pub(super) home: &'a Path,
}

impl Plugin<'_> {
    fn run(&self, line: &str) -> Result<()> {
        self.run_until(line, |_| false).map(drop)
    }

    /// Repeats a command until it completes. Every run replaces the worker, so that is fatal only once.
    fn run_with_kills(&self, line: &str) -> Result<()> {
        let (mut of_worker, mut kills) = (BTreeSet::new(), 0);
        let mut is_fatal = |step: &str| match Vec::from_iter(step.split(' '))[..] {
            ["deleted", "ConfigMap", _] => false,
            [verb, "Pod", _] => of_worker.insert(verb.to_owned()),
            ["created" | "changed" | "deleted", _, _] => true,
            _ => false,
        };
        while self.run_until(line, &mut is_fatal)? {
            kills += 1;
            ensure!(kills < 40, "`{line}` makes no progress");
        }
        eprintln!("`{line}` is complete after {kills} kills");
        ensure!(kills >= 6, "the plugin does not report its steps");
        Ok(())
    }

    /// Runs a command, and kills it once it reports a chosen step. Returns true if it was killed.
    fn run_until(&self, line: &str, mut is_fatal: impl FnMut(&str) -> bool) -> Result<bool> {
        let mut command = self.command(&format!("exec kubectl-basalt {line} --verbose"))?;
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut said = Vec::new();
        for step in BufReader::new(child.stderr.take().context("no pipe")?).lines() {
            let step = step?;
            if is_fatal(&step) {
                child.kill()?;
                return Ok(!child.wait()?.success());
            }
            said.push(step);
        }
        ensure!(child.wait()?.success(), "`{line}` has failed:\n{}", said.join("\n"));
        Ok(false)
    }

    pub(super) fn shell(&self, script: &str) -> Result<String> {
        Ok(succeeded(script, &run(self.command(script)?, "")?)?)
    }

    fn command(&self, script: &str) -> Result<Command> {
        let (kubeconfig, mut command) = (self.pods.nodes().kubeconfig(), Command::new("sh"));
        let path = format!("{}:{}", kubeconfig.with_file_name("bin").display(), std::env::var("PATH")?);
        command.args(["-ec", script]).current_dir(self.home).env("PATH", path).env("KUBECONFIG", kubeconfig);
        command.env("NAMESPACE", "tests");
        Ok(command)
    }
}
