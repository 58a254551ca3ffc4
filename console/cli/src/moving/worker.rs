//! Worker pod of a move. It holds the claims and sleeps, while the plugin runs passes in it.

use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use basalt_crds::StorageCluster;
use basalt_crds::storage_cluster::NAME;
use k8s_openapi::api::core::v1::Event;
use kube::api::{Api, ListParams};
use serde_json::{Value, json};

use super::MoveArguments;
use super::apiserver::Apiserver;
use super::driver::Cluster as _;
use super::record::Record;
use super::shell::{SOCKET_VARIABLE, Shell, TOKEN_VARIABLE, private_folder};
use super::steps::Kind;
use crate::backup::objects::is_live;
use crate::backup::objects::{Objects, is_ready, name_of, text};
use crate::wait::{self, Poll};

/// Paths of the staging claim and of a migration's source, as devices or folders.
pub(super) const STAGING: &str = "/claims/staging";
pub(super) const SOURCE: &str = "/claims/source";
/// Time between two checks that the worker still runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Reasons of a container that waits because it lacks its image (Kubernetes, `pkg/kubelet/images/types.go`).
const IMAGE_FAILURES: [&str; 5] =
    ["ErrImageNeverPull", "ErrImagePull", "ImageInspectError", "ImagePullBackOff", "InvalidImageName"];
/// Capabilities with which rsync reads all files, and sets their owners, modes and attributes.
const FOR_FILES: [&str; 6] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "MKNOD", "SETFCAP"];

pub(super) struct Worker<'a> {
    cluster: &'a Apiserver,
    flags: &'a MoveArguments,
    manifest: Value,
    token: String,
    /// Folder of this machine that the pod mounts, with `--direct`.
    shared: Option<tempfile::TempDir>,
}

impl<'a> Worker<'a> {
    pub(super) async fn new(
        cluster: &'a Apiserver,
        record: &Record,
        flags: &'a MoveArguments,
    ) -> anyhow::Result<Self> {
        let installed = Objects::of::<StorageCluster>(&cluster.kubernetes).require(NAME).await?;
        let source = match record.source() {
            Some(source) => cluster.get(Kind::PersistentVolume, text(&source.spec["volumeName"])).await?,
            None => Value::Null,
        };
        record.source().map_or(Ok(()), |source| source.check_node(flags.node.as_deref()))?;
        let is_placed = flags.node.is_some() || source["spec"]["nodeAffinity"].is_object();
        ensure!(
            is_placed || source["spec"]["hostPath"].is_null(),
            "the source is a hostPath that names no node: give --node with the one that has the data"
        );
        let token = uuid::Uuid::new_v4().to_string();
        let shared = flags.direct.then(private_folder).transpose()?;
        let mut spec =
            spec(record, flags, &installed["spec"]["image"], &token, shared.as_ref().map(|it| it.path()));
        if is_placed {
            spec["tolerations"] = json!([{"operator": "Exists", "effect": "NoSchedule"}]);
        } else {
            spec["affinity"] = super::spread::affinity(cluster, record).await?;
        }
        Ok(Self { cluster, flags, manifest: record.temporary(&record.name, &spec), token, shared })
    }

    /// Asks whether Kubernetes would admit the pod.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        let admitted = self.cluster.objects(Kind::Pod).create(&self.manifest, true).await;
        // Each admission plugin refuses with 403 `Forbidden`, and only the message names it (`admission` in
        // k8s.io/pod-security-admission). The name chooses only the advice.
        admitted.map(drop).map_err(|error| match error.to_string() {
            why if why.contains("PodSecurity") => anyhow!(
                "{}; the worker needs the level baseline, and privileged with --direct, or for files without \
                 --skip-trusted-xattrs",
                why.rsplit_once("; ").map_or(&*why, |parts| parts.0)
            ),
            _ => error,
        })
    }

    /// Creates the pod, and waits until it runs.
    pub(super) async fn start(&self) -> anyhow::Result<Shell> {
        let name = name_of(&self.manifest);
        self.cluster.create(Kind::Pod, &self.manifest).await?;
        let poll = async || {
            let pod = self.cluster.get(Kind::Pod, name).await?;
            let status = &pod["status"];
            ensure!(is_live(&pod) && status["phase"] != "Failed", "pod {name} has failed, or was deleted");
            let waiting = &status["containerStatuses"][0]["state"]["waiting"];
            ensure!(
                !IMAGE_FAILURES.contains(&text(&waiting["reason"])),
                "pod {name} lacks its image: {}; provide it, or give --image",
                text(&waiting["message"])
            );
            let obstacle = self.obstacle(pod["spec"]["nodeName"].is_string()).await;
            // The kubelet's event `FailedMount` names the volume only in its message. If that is worded
            // otherwise, the wait ends at its timeout and shows the message.
            ensure!(
                !obstacle.contains("volume \"plugin\""),
                "--direct works only on the node itself: {obstacle}"
            );
            Ok(if is_ready(status) { Poll::Done(()) } else { Poll::Left(obstacle) })
        };
        wait::until(&format!("pod {name} runs"), self.flags.timeout, poll).await?;
        let mut words = self.cluster.kubectl_flags.clone();
        words.extend(
            ["exec", "-i", "-n", &self.cluster.namespace, name, "-c", "worker", "--"].map(Into::into),
        );
        let socket = self.shared.as_ref().map(|folder| folder.path().join("nbd"));
        Ok(Shell { program: "kubectl", words, token: self.token.clone(), socket })
    }

    /// Returns once the pod has stopped. A pass on a dead node would never end.
    pub(super) async fn stopped(&self) -> anyhow::Error {
        let name = name_of(&self.manifest);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.cluster.get(Kind::Pod, name).await.is_ok_and(|pod| !is_ready(&pod["status"])) {
                return anyhow!("pod {name} or its node has stopped");
            }
        }
    }

    /// Returns the latest warning about the pod or the staging claim, which have the same name.
    async fn obstacle(&self, is_scheduled: bool) -> String {
        let Apiserver { kubernetes, namespace, .. } = self.cluster;
        let api = Api::<Event>::namespaced(kubernetes.client.clone(), namespace);
        let current = if is_scheduled { "reason!=FailedScheduling," } else { "" };
        let fields = format!("{current}type=Warning,involvedObject.name={}", name_of(&self.manifest));
        let events = kubernetes.ask("list events", api.list(&ListParams::default().fields(&fields))).await;
        let latest = events.into_iter().flatten().max_by_key(|event| event.last_timestamp.clone());
        latest.and_then(|event| event.message).unwrap_or_else(|| "it is starting".to_owned())
    }
}

fn spec(record: &Record, flags: &MoveArguments, image: &Value, token: &str, shared: Option<&Path>) -> Value {
    let is_block = record.copies_blocks();
    let mut volumes = vec![json!({"name": "tmp", "emptyDir": {}})];
    let (mut mounts, mut devices) = (vec![json!({"name": "tmp", "mountPath": "/tmp"})], Vec::new());
    let source = record.source().map(|_| ("source", SOURCE, record.private_claim()));
    for (name, path, claim) in source.into_iter().chain([("staging", STAGING, record.name.clone())]) {
        // A file system is read-only just in the container, so that the node can replay its journal.
        let claim = json!({"claimName": claim, "readOnly": is_block && path == SOURCE});
        volumes.push(json!({"name": name, "persistentVolumeClaim": claim}));
        match is_block {
            true => devices.push(json!({"name": name, "devicePath": path})),
            false => mounts.push(json!({"name": name, "mountPath": path, "readOnly": path == SOURCE})),
        }
    }
    // Without SYS_ADMIN, Linux hides the attributes trusted.* (xattr(7)), so their loss would go unnoticed.
    let capabilities = FOR_FILES.into_iter().chain((!flags.skip_trusted_xattrs).then_some("SYS_ADMIN"));
    let mut capabilities = Vec::from_iter(capabilities.filter(|_| !is_block));
    let mut variables = vec![json!({"name": TOKEN_VARIABLE, "value": token})];
    if let Some(path) = shared.map(Path::to_string_lossy) {
        volumes.push(json!({"name": "plugin", "hostPath": {"path": path, "type": "Directory"}}));
        mounts.push(json!({"name": "plugin", "mountPath": "/plugin", "readOnly": true}));
        variables.push(json!({"name": SOCKET_VARIABLE, "value": "/plugin/nbd"}));
        capabilities.push("DAC_OVERRIDE");
    }
    let installed = format!("{}/basalt-transfer:{}", text(&image["repository"]), text(&image["tag"]));
    let secrets = image["pullSecrets"].as_array().into_iter().flatten().map(|name| json!({"name": name}));
    let affinity = flags.node.as_ref().map(|node| {
        let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}})
    });
    json!({
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false, "enableServiceLinks": false,
        "nodeSelector": {"kubernetes.io/os": "linux"}, "affinity": {"nodeAffinity": affinity},
        "imagePullSecrets": Vec::from_iter(secrets), "volumes": volumes,
        "containers": [{
            "name": "worker", "command": ["sleep", "infinity"],
            "image": flags.image.as_ref().unwrap_or(&installed), "imagePullPolicy": image["pullPolicy"],
            "env": variables,
            "volumeMounts": mounts, "volumeDevices": devices,
            "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": flags.memory.to_string()}},
            "securityContext": {
                "runAsUser": 0, "readOnlyRootFilesystem": true, "seccompProfile": {"type": "RuntimeDefault"},
                "capabilities": {"drop": ["ALL"], "add": capabilities},
            },
        }],
    })
}
