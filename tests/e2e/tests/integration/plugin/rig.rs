//! A release without pods: a real apiserver with the chart's objects, and real members and daemons as
//! processes. Node N has the address 127.0.0.1N, so all use their usual ports.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use basalt_client::{Client, ClientConfig};
use basalt_e2e::process::{run, succeeded};
use basalt_e2e::programs::program;
use basalt_identity::{
    CertificateAuthority, CertificateFiles, Credentials, Identity, Role, Security, SubjectName,
};
use basalt_kube::Fixture;
use basalt_model::{Cores, Listener, Mutation, NodeSpec, PoolSpec, Transport};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::kubelet::{Kubelet, Running};

/// Namespace of the release; the plugin cannot guess it.
pub(super) const NAMESPACE: &str = "storage-system";

pub(super) struct Rig {
    processes: BTreeMap<String, Child>,
    pub(super) apiserver: Fixture,
    pub(super) kubelet: Kubelet,
    runtime: Runtime,
    pub(super) dir: tempfile::TempDir,
}

pub(super) fn address(node: u8) -> IpAddr {
    [127, 0, 0, 10 + node].into()
}

impl Rig {
    /// Starts Kubernetes with three nodes, and without Basalt.
    pub(super) fn start() -> Self {
        basalt_identity::install_provider();
        let (dir, runtime) = (tempfile::tempdir().unwrap(), Runtime::new().unwrap());
        let apiserver = Fixture::start(&dir.path().join("kube")).unwrap();
        let kubelet = runtime.block_on(Kubelet::start()).unwrap();
        let rig = Self { processes: BTreeMap::new(), apiserver, kubelet, runtime, dir };
        rig.apply(&[1, 2, 3].map(|number| rig.node(number, "6.12.0")));
        rig
    }

    pub(super) fn node(&self, number: u8, kernel: &str) -> Value {
        let labels = json!({"basalt.storage/storage": "true", "attach.basalt.storage/nvme-tcp": "true"});
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("node-{number}"), "labels": labels}, "status": {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self.kubelet.port}},
            "conditions": [{"type": "Ready", "status": "True"}],
            "nodeInfo": {"kernelVersion": kernel, "architecture": "amd64"},
        }})
    }

    /// Starts three members and two daemons, and writes the objects that the chart and the operator would.
    pub(super) fn install(&mut self) {
        let list = |port| [1, 2, 3].map(|id| format!("{id}={}:{port}", address(id))).join(",");
        let mut objects =
            vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})];
        for id in [1, 2, 3] {
            let at = address(id);
            let flags = format!(
                "--member-id={id} --cluster-name=basalt --bootstrap={} --api-listen={at}:7440 --peer-listen={at}:7441 \
                 --metrics-listen={at}:9465 --api-peers={} --peers={}",
                id == 1,
                list(7440),
                list(7441)
            );
            self.spawn(
                &format!("basalt-control-{id}"),
                "basalt-control",
                &flags,
                &self.issue(Role::Member, &id.to_string(), id),
            );
            objects.push(self.pod(&format!("basalt-control-{id}"), "control", id, 9465));
        }
        let control = [1, 2, 3].map(|id| format!("{}:7440", address(id))).join(",");
        for number in [1, 2] {
            let name = format!("node-{number}");
            self.change(&Mutation::PutNode {
                name: name.parse().unwrap(),
                uid: None,
                spec: self.node_spec(number),
            });
            let flags = format!(
                "node --no-pin --node={name} --control={control} --metrics-listen={}:9466",
                address(number)
            );
            self.spawn(&format!("basaltd-{name}"), "basaltd", &flags, &self.issue(Role::Node, &name, number));
            objects.push(self.pod(&format!("basaltd-{name}"), "daemon", number, 9466));
        }
        let CertificateFiles { ca, certificate, key } = self.issue(Role::Cli, "cli", 0);
        let [ca, certificate, key] = [ca, certificate, key].map(|path| fs::read_to_string(path).unwrap());
        objects.push(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "basalt-cli", "namespace": NAMESPACE},
            "stringData": {"ca.crt": ca, "tls.crt": certificate, "tls.key": key}}));
        objects.push(self.pod("basalt-operator", "operator", 1, 9464));
        let definitions = concat!("--filename=", env!("CARGO_MANIFEST_DIR"), "/../../crds/yaml");
        self.kubectl(&["apply", "--server-side", definitions], "");
        for until in basalt_kube::DEFINITION_WAITS {
            self.kubectl(&["wait", until, definitions], "");
        }
        objects.push(storage_cluster());
        self.apply(&objects);
    }

    pub(super) fn node_spec(&self, number: u8) -> NodeSpec {
        let disk = self.path(&format!("disk-{number}"));
        File::create(&disk).unwrap().set_len(1 << 30).unwrap();
        let pool: PoolSpec = serde_json::from_value(json!({"disks": [disk], "labels": {}})).unwrap();
        let socket = (address(number), 4420).into();
        NodeSpec {
            address: address(number),
            listeners: vec![Listener { transport: Transport::Tcp, bind: socket, advertise: socket }],
            pools: [("fast".parse().unwrap(), pool)].into(),
            cores: Cores::Count(1),
            unschedulable: false,
            unsafe_no_iommu: false,
        }
    }

    /// Returns a ready pod, and tells the kubelet of it. Its name is that of its workload with `-x`.
    pub(super) fn pod(&self, workload: &str, component: &str, node: u8, metrics: u16) -> Value {
        let (name, at) = (format!("{workload}-x"), address(node));
        self.kubelet
            .pods
            .lock()
            .unwrap()
            .insert(name.clone(), Running { address: at, log: Some(format!("{workload} runs\n")) });
        let labels = json!({"app.kubernetes.io/name": "basalt", "app.kubernetes.io/component": component, "basalt.storage/workload": workload});
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
            "spec": {"nodeName": format!("node-{node}"), "containers": [
                {"name": "basalt", "image": "basalt", "ports": [{"name": "metrics", "containerPort": metrics}]},
            ]},
            "status": {
                "phase": "Running", "podIP": at, "podIPs": [{"ip": at}], "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "basalt", "ready": true, "state": {"running": {}}}],
            },
        })
    }

    pub(super) fn issue(&self, role: Role, name: &str, node: u8) -> CertificateFiles {
        let authority = CertificateAuthority::create_or_load(&self.path("pki"), "basalt").unwrap();
        let names = [address(node), [127, 0, 0, 1].into()].map(SubjectName::Ip);
        authority.issue(&Identity::new("basalt", role, name).unwrap(), &names).unwrap()
    }

    fn spawn(&mut self, name: &str, executable: &str, flags: &str, files: &CertificateFiles) {
        let log = File::create(self.path(&format!("{name}.log"))).unwrap();
        let mut command = Command::new(program(executable).unwrap());
        command.args(flags.split(' ')).args(tls_flags(files)).arg("--data-dir").arg(self.path(name));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        self.processes.insert(name.to_owned(), child);
    }

    pub(super) fn kill(&mut self, name: &str) {
        let mut child = self.processes.remove(name).unwrap();
        child.kill().and_then(|()| child.wait()).unwrap();
    }

    /// Commits a change as the operator does.
    pub(super) fn change(&self, mutation: &Mutation) {
        let security = Security::Tls(Credentials::load(&self.issue(Role::Operator, "operator", 0)).unwrap());
        let mut config =
            ClientConfig::new([1, 2, 3].map(|id| format!("{}:7440", address(id))).into(), security);
        config.deadline = basalt_e2e::process::LIMIT;
        self.runtime.block_on(async { Client::new(config)?.change_once(mutation).await }).unwrap();
    }

    /// Applies objects, and then the status of those that have one.
    pub(super) fn apply(&self, objects: &[Value]) {
        let with_status: Vec<_> =
            objects.iter().filter(|object| object.get("status").is_some()).cloned().collect();
        for (objects, flag) in [(objects, "--subresource="), (&with_status, "--subresource=status")] {
            if !objects.is_empty() {
                let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
                self.kubectl(
                    &[
                        "apply",
                        "--server-side",
                        "--force-conflicts",
                        "--validate=false",
                        flag,
                        "--filename=-",
                    ],
                    &list,
                );
            }
        }
    }

    pub(super) fn kubectl(&self, args: &[&str], input: &str) -> String {
        let mut command = self.apiserver.kubectl();
        command.args(args);
        succeeded("kubectl", &run(command, input).unwrap()).unwrap()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs the plugin with nothing but a kubeconfig.
    pub(super) fn plugin_with(&self, kubeconfig: &Path, line: &str) -> Output {
        let mut command = Command::new(program("kubectl-basalt").unwrap());
        command
            .env_clear()
            .env("HOME", self.dir.path())
            .env("KUBECONFIG", kubeconfig)
            .current_dir(self.dir.path());
        command.args(line.split(' '));
        run(command, "").unwrap()
    }

    pub(super) fn plugin(&self, line: &str) -> Output {
        self.plugin_with(&self.apiserver.kubeconfig(), line)
    }

    /// Returns the output of a command that must succeed.
    #[track_caller]
    pub(super) fn says(&self, line: &str) -> String {
        succeeded(line, &self.plugin(line)).unwrap()
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.says(&format!("{line} -o json"))).unwrap()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for name in self.processes.keys().cloned().collect::<Vec<_>>() {
            self.kill(&name);
        }
    }
}

pub(super) fn tls_flags(files: &CertificateFiles) -> [String; 3] {
    [("ca", &files.ca), ("cert", &files.certificate), ("key", &files.key)]
        .map(|(flag, path)| format!("--tls-{flag}={}", path.display()))
}

fn storage_cluster() -> Value {
    let members = [1, 2, 3].map(|id| json!({"id": id, "node": format!("node-{id}"), "address": address(id)}));
    json!({
        "apiVersion": "basalt.storage/v1alpha1", "kind": "StorageCluster", "metadata": {"name": "basalt"},
        "spec": {
            "image": {"repository": "basalt.local", "tag": "1", "pullPolicy": "Never"},
            "sidecars": {"provisioner": "a", "attacher": "b", "resizer": "c", "snapshotter": ""},
            "memberCount": 3, "volumeDefaults": {"thin": true}, "daemon": {"pin": false}, "kubeletDir": "/var/lib/kubelet",
        },
        "status": {"namespace": NAMESPACE, "members": members},
    })
}
