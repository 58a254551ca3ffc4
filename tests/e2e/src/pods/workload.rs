//! Claims, and the StatefulSet that writes checksummed records to one (`tests/kube/go/records`).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{BASALT, Pods, TESTS, wait_until};

/// PersistentVolumeClaim of a test.
#[derive(Clone, Debug)]
pub struct TestClaim {
    /// Name of the claim, of its writer and of its ledger.
    pub name: String,
    /// Class of `classes.yaml`, or the chart's.
    pub class: &'static str,
    /// Requested size.
    pub size_mib: u64,
    /// Access mode.
    pub access: &'static str,
    /// True for a raw block volume.
    pub block: bool,
    /// `spec.dataSource`, or null.
    pub source: Value,
    /// Ledger of the records that the source holds.
    pub records: String,
}

impl TestClaim {
    /// Claim of an empty ext4 volume on node-1.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            class: "ext4",
            size_mib: 128,
            access: "ReadWriteOnce",
            block: false,
            source: Value::Null,
            records: String::new(),
        }
    }

    /// Object for [`Pods::apply`].
    #[must_use]
    pub fn manifest(&self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": self.name},
            "spec": {
                "storageClassName": self.class,
                "accessModes": [self.access],
                "volumeMode": if self.block { "Block" } else { "Filesystem" },
                "resources": {"requests": {"storage": format!("{}Mi", self.size_mib)}},
                "dataSource": self.source,
            },
        })
    }

    /// Returns the `Volume` that the claim is bound to.
    pub fn volume(&self, pods: &Pods) -> Result<Value> {
        let claim = pods.get(&format!("{TESTS}/persistentvolumeclaims"), &self.name)?;
        pods.get(
            &format!("{BASALT}/volumes"),
            claim["spec"]["volumeName"].as_str().context("the claim is not bound")?,
        )
    }

    /// Starts a pod that holds the claim on `node` and does nothing. Returns its name once it runs.
    pub fn hold(&self, pods: &Pods, node: &str) -> Result<String> {
        let name = self.ask_for(pods, node)?;
        until_running(pods, &name)?;
        Ok(name)
    }

    /// Applies the claim and such a pod, and returns the pod's name at once.
    pub fn ask_for(&self, pods: &Pods, node: &str) -> Result<String> {
        let name = format!("{}-on-{node}", self.name);
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": self.pod(&[node])});
        pods.apply(&[self.manifest(), pod])?;
        Ok(name)
    }

    /// Verifies every record of the ledger, from a pod that has the claim.
    pub fn check(&self, pods: &Pods, pod: &str) -> Result<()> {
        let [program, verb, data, ledger] = self.command("check");
        let count = pods.kubectl(&["exec", pod, "--", &program, &verb, &data, &ledger])?;
        ensure!(count.trim().parse::<u64>()? > 0, "the ledger of {} is empty", self.name);
        Ok(())
    }

    /// Begins the ledger with the source's records, and with no error.
    pub fn open_ledger(&self, pods: &Pods) -> Result<()> {
        for (path, text) in [(self.ledger(pods), self.records.as_str()), (self.errors(pods), "")] {
            fs::write(&path, text)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
        }
        Ok(())
    }

    fn ledger(&self, pods: &Pods) -> PathBuf {
        pods.nodes.shared().join(&self.name)
    }

    fn errors(&self, pods: &Pods) -> PathBuf {
        self.ledger(pods).with_extension("errors")
    }

    fn command(&self, verb: &str) -> [String; 4] {
        let data = if self.block { "/dev/data" } else { "/data/records" };
        ["records", verb, data, &format!("/ledgers/{}", self.name)].map(str::to_owned)
    }

    /// Returns the spec of a pod on one of `nodes`. A file system is used without root, so it works only if
    /// `fsGroup` does.
    #[must_use]
    pub fn pod(&self, nodes: &[&str]) -> Value {
        let mut mounts = vec![json!({"name": "ledgers", "mountPath": "/ledgers"})];
        mounts.extend((!self.block).then(|| json!({"name": "data", "mountPath": "/data"})));
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]});
        json!({
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsUser": if self.block { 0 } else { 1000 }, "fsGroup": 2000},
            "containers": [{
                "name": "records",
                "image": "fixture.local/busybox:1",
                "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
                "volumeMounts": mounts,
                "volumeDevices": Vec::from_iter(self.block.then(|| json!({"name": "data", "devicePath": "/dev/data"}))),
            }],
            "volumes": [
                {"name": "ledgers", "hostPath": {"path": "/run/shared"}},
                {"name": "data", "persistentVolumeClaim": {"claimName": self.name, "readOnly": self.access == "ReadOnlyMany"}},
            ],
        })
    }
}

/// StatefulSet of one pod, which verifies all acknowledged records at its start and then appends more.
#[derive(Debug)]
pub struct Writer<'a> {
    pods: &'a Pods,
    claim: TestClaim,
}

impl<'a> Writer<'a> {
    /// Applies the claim and its StatefulSet, whose pod may run on `nodes`, and waits for the first record.
    pub fn start(pods: &'a Pods, claim: &TestClaim, nodes: &[&str]) -> Result<Self> {
        claim.open_ledger(pods)?;
        let mut pod = claim.pod(nodes);
        pod["containers"][0]["command"] = json!(claim.command("write"));
        let labels = json!({"writer": claim.name});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": claim.name},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        pods.apply(&[claim.manifest(), set])?;
        let writer = Self { pods, claim: claim.clone() };
        writer.next_record(nodes)?;
        Ok(writer)
    }

    /// Name of the pod.
    #[must_use]
    pub fn pod(&self) -> String {
        format!("{}-0", self.claim.name)
    }

    /// Returns the ledger: a line for each record that was acknowledged so far.
    pub fn records(&self) -> Result<String> {
        let mut text = fs::read_to_string(self.claim.ledger(self.pods))?;
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        Ok(text)
    }

    /// Returns the time since the last record was acknowledged.
    pub fn silence(&self) -> Result<std::time::Duration> {
        Ok(fs::metadata(self.claim.ledger(self.pods))?.modified()?.elapsed().unwrap_or_default())
    }

    /// Waits until one of `nodes` has written a new record, and returns that node.
    pub fn next_record<'n>(&self, nodes: &[&'n str]) -> Result<&'n str> {
        let known = self.records()?.len();
        wait_until(&format!("{} writes on {nodes:?}", self.pod()), || {
            let (records, errors) = (self.records()?, self.errors()?);
            let writer = nodes.iter().copied().find(|node| records[known..].contains(node));
            writer.with_context(|| format!("its last error: {:?}", errors.lines().last()))
        })
    }

    /// Checks that the pod goes on writing, that the volume has every acknowledged record, and that no I/O
    /// has failed.
    pub fn verify(&self) -> Result<()> {
        self.next_record(&basalt_kube::Nodes::NAMES)?;
        until_running(self.pods, &self.pod())?;
        self.claim.check(self.pods, &self.pod())?;
        let errors = self.errors()?;
        ensure!(errors.is_empty(), "{} had errors:\n{errors}", self.pod());
        Ok(())
    }

    /// Forgets the errors of a node that died or was cut off, where I/O has to fail.
    pub fn excuse(&self, node: &str) -> Result<()> {
        let others: String =
            self.errors()?.split_inclusive('\n').filter(|line| !line.starts_with(node)).collect();
        Ok(fs::write(self.claim.errors(self.pods), others)?)
    }

    /// Ends the pod, and waits until its volume is detached.
    pub fn stop(&self) -> Result<()> {
        self.pods.kubectl(&["scale", "statefulset", &self.claim.name, "--replicas=0"])?;
        wait_until("the volume is detached", || {
            let attachments = &self.claim.volume(self.pods)?["status"]["attachments"];
            ensure!(attachments[0].is_null(), "{attachments}");
            Ok(())
        })
    }

    /// Undoes [`Writer::stop`], and verifies.
    pub fn resume(&self) -> Result<()> {
        self.pods.kubectl(&["scale", "statefulset", &self.claim.name, "--replicas=1"])?;
        self.verify()
    }

    fn errors(&self) -> Result<String> {
        Ok(fs::read_to_string(self.claim.errors(self.pods))?)
    }
}

/// Waits until commands can be run in a pod.
pub fn until_running(pods: &Pods, name: &str) -> Result<()> {
    wait_until(&format!("pod {name} runs"), || {
        let status = &pods.get(&format!("{TESTS}/pods"), name)?["status"];
        ensure!(status["phase"] == "Running", "{status}");
        pods.kubectl(&["exec", name, "--", "true"]).map(drop)
    })
}
