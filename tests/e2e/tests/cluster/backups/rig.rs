//! Store of a test, and a user's commands for one cluster that has it as its target.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use basalt_e2e::Error;
use basalt_e2e::cluster::Cluster;
use basalt_e2e::process::{run_within, succeeded};
use basalt_e2e::programs::program;
use basalt_kube::s3::{ACCESS_KEY_ID, BUCKET, S3Server, SEAWEEDFS};
use basalt_wait::until;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{ONLINE_DEADLINE, online};

pub(super) const BACKUP_KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Bucket or folder.
pub(super) struct Store {
    pub(super) server: Option<S3Server>,
    url: String,
    /// Working directory of the plugin. It has the backup key in `key`, and a folder's objects in `store`.
    dir: TempDir,
}

/// Cluster with the BackupTarget `store`.
pub(super) struct Site<'a> {
    pub(super) cluster: &'a Cluster,
    store: &'a Store,
}

impl Store {
    /// Starts SeaweedFS behind its proxy. A machine without conda gets a folder instead.
    pub(super) fn bucket(cluster: &Cluster) -> Self {
        let mut store = Self::folder(cluster);
        if SEAWEEDFS.is_available() {
            store.server = Some(S3Server::start(&store.path("store")).unwrap());
            store.url = format!("s3://{BUCKET}/site");
        } else {
            eprintln!("SeaweedFS needs conda, so this test uses a folder");
        }
        store
    }

    pub(super) fn folder(cluster: &Cluster) -> Self {
        let dir = tempfile::tempdir_in(cluster.state().join("backups")).unwrap();
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::write(dir.path().join("key"), BACKUP_KEY).unwrap();
        Self { server: None, url: format!("file://{}/store", dir.path().display()), dir }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command of `backup` that has the backup key, and knows of no cluster.
    pub(super) fn backup(&self, line: &str) -> Result<Value, Error> {
        self.backup_without_key(&format!("{line} --key-file=key"))
    }

    pub(super) fn backup_without_key(&self, line: &str) -> Result<Value, Error> {
        let mut command = self.plugin(&format!("backup {line} --url={}", self.url));
        if let Some(server) = &self.server {
            command.arg(format!("--endpoint={}", server.endpoint())).env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID);
            command.env("AWS_SECRET_ACCESS_KEY", server.secret_access_key());
        }
        document(line, command)
    }

    /// Returns the names of the backups, the newest first.
    pub(super) fn names(&self) -> Vec<Value> {
        let listed = self.backup("list").unwrap();
        listed["backups"].as_array().unwrap().iter().map(|backup| backup["name"].clone()).collect()
    }

    /// Returns the image of a backup.
    pub(super) fn export(&self, name: &str) -> Vec<u8> {
        self.backup(&format!("export {name} image --overwrite")).unwrap();
        fs::read(self.path("image")).unwrap()
    }

    fn plugin(&self, line: &str) -> Command {
        let mut command = Command::new(program("kubectl-basalt").unwrap());
        command.env_clear().env("HOME", self.dir.path()).current_dir(&self.dir);
        command.args(line.split(' ')).arg("--output=json");
        command
    }
}

impl<'a> Site<'a> {
    pub(super) fn new(cluster: &'a Cluster, store: &'a Store, mut spec: Value) -> Self {
        let secret = |name: &str, entries: Value| {
            let metadata = json!({"name": name, "namespace": "kube-system"});
            let object =
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": entries});
            cluster.apply(&object.to_string()).unwrap();
            json!(name)
        };
        (spec["url"], spec["keySecret"]) =
            (json!(store.url), secret("backup-key", json!({"key": BACKUP_KEY})));
        if let Some(server) = &store.server {
            let entries = json!({"AWS_ACCESS_KEY_ID": ACCESS_KEY_ID, "AWS_SECRET_ACCESS_KEY": server.secret_access_key()});
            (spec["endpoint"], spec["credentialsSecret"]) =
                (json!(server.endpoint()), secret("store", entries));
        }
        cluster.apply_spec("BackupTarget", "store", &spec).unwrap();
        let site = Self { cluster, store };
        site.status("backuptargets", "store", |status| status["conditions"][0]["status"] == "True");
        site
    }

    pub(super) fn plugin(&self, line: &str) -> Result<Value, Error> {
        let (mut command, state) = (self.store.plugin(line), self.cluster.state());
        command.arg("--config").arg(state.join("kubectl-basalt.toml")).arg("--namespace=kube-system");
        command.env("KUBECONFIG", state.join("kube/kubeconfig"));
        document(line, command)
    }

    /// Runs a command of `backup`, and waits for its work.
    #[track_caller]
    pub(super) fn finish(&self, line: &str) -> Value {
        self.plugin(&format!("backup {line} --wait")).unwrap()
    }

    pub(super) fn kubectl(&self, line: &str) -> String {
        succeeded(line, &self.cluster.kubectl(&Vec::from_iter(line.split(' ')), "").unwrap()).unwrap()
    }

    /// Deletes objects, and waits until they are gone.
    pub(super) fn delete(&self, objects: &str) {
        self.cluster.delete(objects, 2 * ONLINE_DEADLINE).unwrap();
    }

    /// Waits for a status, and returns it.
    #[track_caller]
    pub(super) fn status(&self, kind: &str, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let object =
            self.cluster.wait(kind, name, 3 * ONLINE_DEADLINE, "as expected", |it| holds(&it["status"]));
        object.unwrap()["status"].take()
    }

    /// Creates the thin volume `original`.
    pub(super) fn create_original(&self, mut spec: Value) {
        (spec["thin"], spec["allowedHosts"]) = (json!(true), json!(["*"]));
        self.cluster.apply_spec("Volume", "original", &spec).unwrap();
        online(self.cluster, "original");
    }

    /// Writes a pattern to the first MiB of `original`.
    pub(super) fn write(&self, seed: u64, mib: usize) {
        self.host("original", seed, mib, "--overwrite");
    }

    pub(super) fn check(&self, volume: &str, seed: u64, mib: usize) {
        self.host(volume, seed, mib, "--check-only");
    }

    /// Deletes the backups, these volumes and the target. The operator must leave no snapshot behind.
    pub(super) fn close(&self, volumes: &str) {
        self.delete("bbk --all");
        self.kubectl(&format!(
            r#"patch bv {volumes} --type=merge --patch={{"spec":{{"trashRetention":"0"}}}}"#
        ));
        self.delete(&format!("bv {volumes}"));
        self.delete("bbt store");
        until("the operator's snapshots are gone", ONLINE_DEADLINE, || {
            let listed = self.cluster.basalt(&["snapshots"]).map_err(|error| error.to_string())?;
            (!listed.contains("backup-") && !listed.contains("restore-")).then_some(()).ok_or(listed)
        })
        .unwrap();
    }

    fn host(&self, volume: &str, seed: u64, mib: usize, mode: &str) {
        let (size, seed) = (format!("--size={mib}MiB"), format!("--seed={seed}"));
        self.cluster.basalt(&["verify", volume, &size, &seed, mode]).unwrap();
    }
}

fn document(line: &str, command: Command) -> Result<Value, Error> {
    Ok(succeeded(line, &run_within(2 * ONLINE_DEADLINE, command, "")?)?.parse().unwrap())
}
