//! Manifests of Basalt's pods: the only place in the operator that knows the flags of the other programs.
//!
//! Each member and each daemon has a DaemonSet of its own, bound to one node. So its pod mounts only its own
//! key, stays through a drain, and comes back without the operator in the version that it had.

mod snapshot_metadata;
mod watchdog;

use std::collections::BTreeMap;

use basalt_crds::StorageClusterSpec;
use basalt_crds::pods::PodSettings;
use basalt_crds::storage_cluster::{API_PORT, COMPONENT_LABEL, MemberStatus, NAME};
use serde_json::{Value, json};

use crate::members::{PEER_PORT, socket};
use crate::scheduling::{self, REACTORS, Requests, Storage};
use crate::{digest, endpoints, guard};

/// The chart's ConfigMap with the settings that members read at each start.
pub const RELEASE: &str = "basalt-release";
/// Label selector of all objects that the operator makes.
pub const SELECTOR: &str = "app.kubernetes.io/managed-by=basalt-operator";
/// Annotation of a pod: the digest of its manifest without the image.
pub(crate) const REVISION: &str = "basalt.storage/revision";
/// Annotation of a pod: the image that was asked for. An admission webhook may rewrite the one in its spec.
pub(crate) const IMAGE: &str = "basalt.storage/image";
/// Label of a pod: the name of its workload.
pub(crate) const WORKLOAD: &str = "basalt.storage/workload";
/// Component label of the pods that pull an image.
pub(crate) const PULL: &str = "image-pull";

const STATE_DIR: &str = "/var/lib/basalt";
const RUN_DIR: &str = "/run/basalt";
const TLS_DIR: &str = "/etc/basalt/tls";
/// Folder in a daemon's pod with the entry [`ENDPOINTS`] of [`RELEASE`].
const CONTROL_DIR: &str = "/etc/basalt/control";
/// Key in [`RELEASE`] with the members' addresses for daemons.
const ENDPOINTS: &str = "endpoints";
pub(crate) const NON_ROOT: u32 = 65_532;
/// Service account of the pods that need host access and no token. The chart exempts it from OpenShift's
/// security context constraints.
pub(crate) const HOST_ACCOUNT: &str = "basalt-host";
/// Flags of all sidecars. By default they make 5 requests a second, and wait up to five minutes after a
/// failure.
const SIDECAR_FLAGS: &[&str] = &[
    "--csi-address=/csi/csi.sock",
    "--leader-election",
    "--timeout=60s",
    "--kube-api-qps=50",
    "--kube-api-burst=100",
    "--retry-interval-max=30s",
];
/// Longest value of a label.
pub(crate) const LABEL_BYTES_MAX: usize = 63;

/// Part of Basalt, in the order of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    Control,
    Daemon,
    CsiController,
    CsiNode,
    Initiator,
}

impl Component {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Daemon => "daemon",
            Self::CsiController => "csi-controller",
            Self::CsiNode => "csi-node",
            Self::Initiator => "initiator",
        }
    }

    /// Returns the name of the program, its image and its container.
    pub(crate) fn program(self) -> &'static str {
        match self {
            Self::Control => "basalt-control",
            Self::Daemon => "basaltd",
            Self::CsiController | Self::CsiNode => "basalt-csi",
            Self::Initiator => "basalt-initiator",
        }
    }

    pub(crate) fn settings(self, spec: &StorageClusterSpec) -> &PodSettings {
        match self {
            Self::Control => &spec.pods.control,
            Self::Daemon => &spec.pods.daemon,
            Self::CsiController => &spec.pods.csi_controller,
            Self::CsiNode => &spec.pods.csi_node,
            Self::Initiator => &spec.pods.initiator,
        }
    }

    fn metrics_port(self) -> u16 {
        match self {
            Self::Control => 9465,
            Self::Daemon => 9466,
            Self::CsiController | Self::CsiNode => 9467,
            Self::Initiator => 9468,
        }
    }
}

/// Certificate holder: a process with its own identity, bound to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Member of the control plane.
    Member(MemberStatus),
    /// Daemon of the node of this name.
    Daemon(String),
}

impl Holder {
    /// Returns the name of its DaemonSet and of its Secret.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Member(member) => member_name(member.id),
            Self::Daemon(node) => Some(format!("basaltd-{node}"))
                .filter(|name| name.len() <= LABEL_BYTES_MAX)
                .unwrap_or_else(|| format!("basaltd-{}", digest(node))),
        }
    }

    pub(crate) fn node(&self) -> &str {
        match self {
            Self::Member(MemberStatus { node, .. }) | Self::Daemon(node) => node,
        }
    }
}

pub(crate) fn member_name(id: i64) -> String {
    format!("basalt-control-{id}")
}

/// Returns the id of the member whose pod has these labels.
#[must_use]
pub fn member_of(labels: &BTreeMap<String, String>) -> Option<u64> {
    labels.get(WORKLOAD)?.strip_prefix("basalt-control-")?.parse().ok()
}

/// DaemonSet or Deployment as it should be.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) name: String,
    pub(crate) component: Component,
    pub(crate) holder: Option<Holder>,
    pub(crate) image: String,
    pub(crate) revision: String,
    pub(crate) manifest: Value,
}

/// Returns all workloads.
pub(crate) fn all(spec: &StorageClusterSpec, members: &[MemberStatus], storage: &[Storage]) -> Vec<Workload> {
    let mut all: Vec<_> = members.iter().map(|member| control(spec, member)).collect();
    all.extend(storage.iter().map(|node| daemon(spec, node, members)));
    all.extend([csi_controller(spec), csi_node(spec), initiator(spec)]);
    all
}

/// Returns the metadata of an object that [`SELECTOR`] finds.
#[must_use]
pub fn metadata(name: &str, component: &str) -> Value {
    json!({"name": name, "labels": {
        "app.kubernetes.io/name": NAME,
        "app.kubernetes.io/managed-by": "basalt-operator",
        COMPONENT_LABEL: component,
    }})
}

/// Returns the data of [`RELEASE`]: the members' environment, which the kubelet reads at each start of a
/// container, and the file that daemons follow. So a change restarts nobody.
pub(crate) fn member_settings(
    members: &[MemberStatus],
    bootstrap_level: Option<u32>,
) -> BTreeMap<String, String> {
    let list = |port: u16| {
        let entries = members.iter().map(|member| format!("{}={}", member.id, socket(member, port)));
        entries.collect::<Vec<_>>().join(",")
    };
    let mut settings = vec![("BASALT_PEERS", list(PEER_PORT)), ("BASALT_API_PEERS", list(API_PORT))];
    settings.push((ENDPOINTS, endpoints(members)));
    if let Some(level) = bootstrap_level {
        settings.extend([
            ("BASALT_BOOTSTRAP", true.to_string()),
            ("BASALT_INITIAL_FEATURE_LEVEL", level.to_string()),
        ]);
    }
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the name of the pod that pulls an image onto a node.
pub(crate) fn pull_name(image: &str, node: &str) -> String {
    format!("basalt-pull-{}", digest(&format!("{image} {node}")))
}

/// Returns the manifest of an image-pull pod. Its success also shows that the program runs on this machine.
pub(crate) fn pull(spec: &StorageClusterSpec, image: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata(&pull_name(image, node), PULL),
        "spec": {
            "nodeName": node,
            "hostNetwork": true,
            "restartPolicy": "Never",
            "serviceAccountName": HOST_ACCOUNT,
            "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}],
            "imagePullSecrets": pull_secrets(spec),
            "containers": [{
                "name": "pull",
                "image": image,
                "imagePullPolicy": spec.image.pull_policy,
                "args": ["--version"],
                "securityContext": confined(NON_ROOT),
            }],
        },
    })
}

/// Returns the flag that binds a member to its node's address.
pub(crate) fn peer_flag(member: &MemberStatus) -> String {
    format!("--peer-listen={}", socket(member, PEER_PORT))
}

fn control(spec: &StorageClusterSpec, member: &MemberStatus) -> Workload {
    let MemberStatus { id, address, .. } = member;
    let directory = format!("{STATE_DIR}/control-{id}");
    let any = if address.contains(':') { "[::]" } else { "0.0.0.0" };
    let mut pod = Template::on_host(
        Component::Control,
        vec![
            format!("--member-id={id}"),
            format!("--cluster-name={NAME}"),
            format!("--data-dir={directory}"),
            format!("--api-listen={any}:{API_PORT}"),
            format!("--api-advertise={}", socket(member, API_PORT)),
            peer_flag(member),
        ],
    );
    pod.container["envFrom"] = json!([{"configMapRef": {"name": RELEASE}}]);
    // The kubelet creates a host directory for root alone, and does not label it for SELinux.
    pod.container["securityContext"] = confined(0);
    pod.container["securityContext"]["seLinuxOptions"] = json!({"type": "spc_t"});
    pod.host_path("state", &directory, "None");
    pod.finish(spec, Some(Holder::Member(member.clone())))
}

fn daemon(spec: &StorageClusterSpec, storage: &Storage, members: &[MemberStatus]) -> Workload {
    let node = &storage.node;
    let mut pod = Template::on_host(
        Component::Daemon,
        vec![
            "node".to_owned(),
            format!("--node={node}"),
            format!("--data-dir={STATE_DIR}/daemon"),
            "--disk-dir=/dev/disk/by-id".to_owned(),
            format!("--no-pin={}", !spec.daemon.pin),
        ],
    );
    pod.host_path("dev", "/dev", "None");
    pod.host_path("state", STATE_DIR, "None");
    // VFIO and RDMA need /dev, /sys to bind disks, and CAP_IPC_LOCK, which a privileged container has.
    pod.host_path("sys", "/sys", "None");
    pod.host_path("disks", &format!("{RUN_DIR}/disks"), "None");
    let sockets = format!("{RUN_DIR}/vhost");
    pod.host_path("vhost", &sockets, "None");
    // A backup target may name a Service. Members and peers have addresses, so volumes need no DNS.
    pod.spec["dnsPolicy"] = json!("ClusterFirstWithHostNet");
    if let Some(folder) = &spec.daemon.backup_folder {
        // The node may mount the share after the daemon has started.
        pod.host_path("backups", folder, "HostToContainer");
    }
    let items = json!([{"key": ENDPOINTS, "path": ENDPOINTS}]);
    pod.volumes
        .push(json!({"name": "control", "configMap": {"name": RELEASE, "items": items, "optional": true}}));
    pod.mounts.push(json!({"name": "control", "mountPath": CONTROL_DIR, "readOnly": true}));
    if spec.nodes.claim_disks.as_ref().is_some_and(|rule| rule.enabled) {
        // The daemon looks for other processes that have a disk open.
        pod.spec["hostPID"] = json!(true);
    }
    // Environment variables instead of flags, so that the image of a version without these settings still
    // starts.
    pod.container["env"] = json!([
        {"name": "BASALT_CONTROL_FILE", "value": format!("{CONTROL_DIR}/{ENDPOINTS}")},
        {"name": "BASALT_VHOST_DIR", "value": sockets},
        // Unless this is fixed, each arena of glibc keeps the freed buffers of a backup job (mallopt(3)).
        {"name": "MALLOC_MMAP_THRESHOLD_", "value": "131072"},
        {"name": "BASALT_PIN_EXCLUSIVE_ONLY", "value": spec.daemon.exclusive_only.to_string()},
        {"name": "BASALT_CPU_REQUEST_MILLIS", "valueFrom": {"resourceFieldRef": {"resource": "requests.cpu", "divisor": "1m"}}},
    ]);
    for (name, value) in [
        ("BASALT_CHECKSUM_MEMORY", &spec.daemon.checksum_memory),
        ("BASALT_DATA_SCRUB_RATE", &spec.daemon.data_scrub_rate),
        ("BASALT_BACKUP_FOLDER", &spec.daemon.backup_folder),
        ("BASALT_POLLING", &storage.polling),
    ] {
        if let (Some(value), Some(env)) = (value, pod.container["env"].as_array_mut()) {
            env.push(json!({"name": name, "value": value}));
        }
    }
    pod.requests = storage.requests;
    let mut workload = pod.finish(spec, Some(Holder::Daemon(node.clone())));
    workload.manifest["spec"]["template"]["metadata"]["annotations"][REACTORS] =
        json!(storage.reactors.to_string());
    // Added after the revision was taken: the file overrides this flag, so other members restart no daemon.
    if let Some(args) = workload.manifest["spec"]["template"]["spec"]["containers"][0]["args"].as_array_mut()
    {
        args.push(json!(format!("--control={}", endpoints(members))));
    }
    workload
}

fn csi_node(spec: &StorageClusterSpec) -> Workload {
    let kubelet = &spec.kubelet_dir;
    let mut pod = Template::on_host(
        Component::CsiNode,
        vec![
            "node".to_owned(),
            "--node=$(NODE_NAME)".to_owned(),
            "--pod=$(POD_NAME)".to_owned(),
            format!("--endpoint={kubelet}/plugins/basalt.storage/csi.sock"),
            format!("--registration-dir={kubelet}/plugins_registry"),
            format!("--initiator-socket={RUN_DIR}/initiator.sock"),
            format!("--state-dir={RUN_DIR}/csi"),
        ],
    );
    pod.container["env"] = from_fields(&[("NODE_NAME", "spec.nodeName"), ("POD_NAME", "metadata.name")]);
    // Access to the node's open-iscsi. The driver finds it without a flag, so that the image of a version
    // without iSCSI still starts.
    pod.volumes.push(json!({"name": "proc", "hostPath": {"path": "/proc"}}));
    pod.mounts.push(json!({"name": "proc", "mountPath": "/host/proc", "readOnly": true}));
    pod.spec["serviceAccountName"] = json!("basalt-csi-node");
    pod.host_path("dev", "/dev", "None");
    pod.host_path("sys", "/sys", "None");
    pod.host_path("run", RUN_DIR, "None");
    pod.host_path("kubelet", kubelet, "Bidirectional");
    pod.volumes.push(json!({"name": "modules", "hostPath": {"path": "/lib/modules"}}));
    pod.mounts.push(json!({"name": "modules", "mountPath": "/lib/modules", "readOnly": true}));
    pod.sidecars.push(watchdog::container(spec));
    pod.finish(spec, None)
}

fn initiator(spec: &StorageClusterSpec) -> Workload {
    let args = vec![format!("--socket={RUN_DIR}/initiator.sock"), format!("--state-dir={RUN_DIR}/initiator")];
    let mut pod = Template::on_host(Component::Initiator, args);
    pod.host_path("dev", "/dev", "None");
    pod.host_path("run", RUN_DIR, "None");
    pod.finish(spec, None)
}

fn sidecars(spec: &StorageClusterSpec, socket: &Value) -> Vec<Value> {
    let mut provisioner = vec![
        "--default-fstype=ext4",
        "--extra-create-metadata",
        "--strict-topology",
        "--immediate-topology=false",
    ];
    if spec.capacity_tracking {
        // The Deployment owns the CSIStorageCapacity objects, so they outlast its pods. By default one is
        // written in a second.
        provisioner.extend([
            "--enable-capacity",
            "--capacity-ownerref-level=2",
            "--kube-api-capacity-qps=20",
            "--kube-api-capacity-burst=100",
        ]);
    }
    let gate = spec.group_snapshots.then_some("--feature-gates=CSIVolumeGroupSnapshot=true");
    let snapshotter = Vec::from_iter(gate.into_iter().chain(["--extra-create-metadata"]));
    let sidecars: [(&str, &str, &[&str]); 4] = [
        ("provisioner", &spec.sidecars.provisioner, &provisioner),
        ("attacher", &spec.sidecars.attacher, &[]),
        // Volumes grow while in use, so the resizer need not watch all pods.
        ("resizer", &spec.sidecars.resizer, &["--handle-volume-inuse-error=false"]),
        ("snapshotter", &spec.sidecars.snapshotter, &snapshotter),
    ];
    let sidecars =
        sidecars.into_iter().filter(|(_, image, _)| !image.is_empty()).map(|(name, image, own)| {
            let args = [SIDECAR_FLAGS, own].concat();
            json!({
                "name": name,
                "image": image,
                "imagePullPolicy": spec.image.pull_policy,
                "args": args,
                "env": from_fields(&[("NAMESPACE", "metadata.namespace"), ("POD_NAME", "metadata.name")]),
                "resources": spec.pods.sidecars.resources,
                "securityContext": confined(NON_ROOT),
                "volumeMounts": [socket],
            })
        });
    sidecars.collect()
}

fn csi_controller(spec: &StorageClusterSpec) -> Workload {
    let socket = json!({"name": "socket", "mountPath": "/csi"});
    let defaults = &spec.volume_defaults;
    let mut args = vec![
        "controller".to_owned(),
        "--endpoint=/csi/csi.sock".to_owned(),
        format!("--default-thin={}", defaults.thin),
    ];
    args.extend(defaults.replicas.map(|count| format!("--default-replicas={count}")));
    let mut pod = Template {
        component: Component::CsiController,
        args,
        spec: json!({
            "serviceAccountName": "basalt-csi-controller",
            "priorityClassName": "system-cluster-critical",
            "nodeSelector": spec.controller_node_selector,
        }),
        container: json!({"securityContext": confined(NON_ROOT)}),
        requests: Requests::SMALL,
        sidecars: sidecars(spec, &socket),
        volumes: vec![json!({"name": "socket", "emptyDir": {}})],
        mounts: vec![socket.clone()],
    };
    snapshot_metadata::add(&mut pod, spec, &socket);
    pod.finish(spec, None)
}

/// Returns environment variables from fields of the pod.
fn from_fields(fields: &[(&str, &str)]) -> Value {
    fields
        .iter()
        .map(|(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}))
        .collect()
}

pub(crate) fn confined(user: u32) -> Value {
    json!({
        "runAsUser": user,
        "runAsNonRoot": user != 0,
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    })
}

pub(crate) fn pull_secrets(spec: &StorageClusterSpec) -> Value {
    spec.image.pull_secrets.iter().map(|name| json!({"name": name})).collect()
}

/// Builder of a pod template.
struct Template {
    component: Component,
    args: Vec<String>,
    spec: Value,
    container: Value,
    requests: Requests,
    sidecars: Vec<Value>,
    volumes: Vec<Value>,
    mounts: Vec<Value>,
}

impl Template {
    /// Begins a privileged pod in its node's network.
    fn on_host(component: Component, args: Vec<String>) -> Self {
        let spec = json!({"hostNetwork": true, "priorityClassName": "system-node-critical", "serviceAccountName": HOST_ACCOUNT});
        let container = json!({"securityContext": {"privileged": true}});
        Self {
            component,
            args,
            spec,
            container,
            requests: Requests::SMALL,
            sidecars: Vec::new(),
            volumes: Vec::new(),
            mounts: Vec::new(),
        }
    }

    fn host_path(&mut self, name: &str, path: &str, propagation: &str) {
        self.volumes.push(json!({"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}}));
        self.mounts.push(json!({"name": name, "mountPath": path, "mountPropagation": propagation}));
    }

    /// Binds the pod to the holder's node, and gives it the holder's certificate.
    fn bind(&mut self, holder: &Holder) {
        self.require(
            &json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [holder.node()]}]}),
        );
        self.volumes
            .push(json!({"name": "tls", "secret": {"secretName": holder.name(), "defaultMode": 0o400}}));
        self.mounts.push(json!({"name": "tls", "mountPath": TLS_DIR, "readOnly": true}));
        let files = [("ca", "ca.crt"), ("cert", "tls.crt"), ("key", "tls.key")];
        self.args.extend(files.map(|(flag, file)| format!("--tls-{flag}={TLS_DIR}/{file}")));
    }

    fn require(&mut self, term: &Value) {
        self.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": [term]});
    }

    /// Sets the nodes on which the pod runs. A holder gets no selector: a changed label must not stop it.
    fn place(&mut self, settings: &PodSettings, holder: Option<&Holder>) {
        match holder {
            Some(holder) => self.bind(holder),
            None => settings
                .node_selector
                .iter()
                .for_each(|(key, value)| self.spec["nodeSelector"][key] = json!(value)),
        }
        let given = settings.tolerations.as_ref();
        if self.component == Component::CsiController {
            // No volume can be detached from a dead node while this pod is on it, and by default it would
            // stay for five minutes.
            let brief = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]
                .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}));
            self.spec["tolerations"] =
                brief.into_iter().chain(given.into_iter().flatten().map(|one| json!(one))).collect();
            return;
        }
        self.spec["tolerations"] =
            given.map_or_else(|| json!([{"operator": "Exists"}]), |given| json!(given));
        if let Some(given) = given.filter(|_| holder.is_some()) {
            // A holder has no other node to go to.
            let stays = json!({"operator": "Exists", "effect": "NoSchedule"});
            self.spec["tolerations"] = given.iter().map(|one| json!(one)).chain([stays]).collect();
        }
        if holder.is_none() {
            self.require(&scheduling::real_machines());
        }
    }

    /// Returns the pod's spec without the image. It has no liveness probe, and by default no limits: a kill
    /// under load would only add an outage.
    fn into_spec(self, cluster: &StorageClusterSpec) -> Value {
        let Self { component, mut args, mut spec, mut container, requests, sidecars, volumes, mounts } = self;
        args.push(format!("--metrics-listen=[::]:{}", component.metrics_port()));
        container["name"] = json!(component.program());
        container["imagePullPolicy"] = json!(cluster.image.pull_policy);
        container["args"] = json!(args);
        container["volumeMounts"] = json!(mounts);
        container["ports"] = json!([{"name": "metrics", "containerPort": component.metrics_port()}]);
        container["readinessProbe"] = json!({"httpGet": {"path": "/readyz", "port": "metrics"}, "periodSeconds": 2, "timeoutSeconds": 5});
        container["resources"] = requests.under(&component.settings(cluster).resources);
        // The default path would create a file in the node's /dev.
        container["terminationMessagePath"] = json!("/termination-log");
        spec["containers"] = std::iter::once(container).chain(sidecars).collect();
        spec["volumes"] = json!(volumes);
        spec["imagePullSecrets"] = pull_secrets(cluster);
        spec["nodeSelector"]["kubernetes.io/os"] = json!("linux");
        spec["automountServiceAccountToken"] = json!(spec["serviceAccountName"] != HOST_ACCOUNT);
        // Variables of a Service named basalt-... would look like settings.
        spec["enableServiceLinks"] = json!(false);
        spec
    }

    fn finish(mut self, cluster: &StorageClusterSpec, holder: Option<Holder>) -> Workload {
        let component = self.component;
        self.place(component.settings(cluster), holder.as_ref());
        let name = holder.as_ref().map_or_else(|| format!("basalt-{}", component.label()), Holder::name);
        let image = format!("{}/{}:{}", cluster.image.repository, component.program(), cluster.image.tag);
        let mut pod = self.into_spec(cluster);
        let revision = digest(&pod.to_string());
        pod["containers"][0]["image"] = json!(image);
        if let Some(second) = pod["containers"].get_mut(1).filter(|it| it["name"] == watchdog::NAME) {
            second["image"] = json!(image);
        }
        let mut metadata = metadata(&name, component.label());
        metadata["labels"][WORKLOAD] = json!(name);
        let mut spec = json!({
            "selector": {"matchLabels": {WORKLOAD: name}},
            "template": {"metadata": {"labels": metadata["labels"], "annotations": {REVISION: revision, IMAGE: image}}, "spec": pod},
        });
        let annotations = &mut spec["template"]["metadata"]["annotations"];
        let kind = if component == Component::CsiController {
            annotations[guard::SAFE_TO_EVICT] = json!("true");
            "Deployment"
        } else {
            annotations[guard::DAEMON_EVICTION] = json!("false");
            spec["updateStrategy"] = json!({"type": "OnDelete"});
            "DaemonSet"
        };
        let manifest = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec});
        Workload { name, component, holder, image, revision, manifest }
    }
}
