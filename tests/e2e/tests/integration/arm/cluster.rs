//! Mixed cluster: one replica on a daemon of this machine, and one on a daemon in an Arm guest.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use basalt_e2e::control_plane::ControlPlane;
use basalt_e2e::guest::{Monitor, Pages};
use basalt_e2e::programs::program;
use rstest::rstest;
use serde_json::{Value, json};

use super::{forward, guest, image, passes, status};

const PATIENCE: Duration = Duration::from_secs(300);
const DISK_BYTES: u64 = 256 << 20;

#[rstest]
#[ignore = "boots a guest and needs programs for both architectures; cargo xtask arm runs it"]
fn each_architecture_serves_what_the_other_wrote(#[values(Pages::Small, Pages::Large)] pages: Pages) {
    let (image, dir, monitor) = (image(pages), tempfile::tempdir().unwrap(), Monitor::new().unwrap());
    let plane = ControlPlane::up(dir.path()).unwrap();
    let (cluster, ports, disk) =
        (&plane.cluster, basalt_kube::free_ports(2).unwrap(), dir.path().join("disk.img"));
    File::create(&disk).unwrap().set_len(DISK_BYTES).unwrap();
    cluster.apply_spec("StorageNode", "native", &node(ports[0], &disk)).unwrap();
    cluster.apply_spec("StorageNode", "arm", &node(ports[1], "/mnt/disk.img".as_ref())).unwrap();
    let volume = json!({"size": "16Mi", "replicas": 2, "thin": true, "allowedHosts": ["*"]});
    let mut native = Some(Daemon::start(&plane));
    let guest = guest(&image, pages)
        .program("basaltd")
        .unwrap()
        .monitor(&monitor)
        .env("CLUSTER", ControlPlane::NAME)
        .env("CONTROL", &plane.port.to_string())
        .env("DISK_BYTES", &DISK_BYTES.to_string())
        .env("NATIVE_PORT", &ports[0].to_string())
        .env("ADDRESS", "127.0.0.1")
        .env("PORT", &ports[1].to_string())
        .hook("forward", |_| forward(&monitor, ports[1]))
        .hook("volume", |_| status(cluster.apply_spec("Volume", "volume", &volume)))
        .hook("native", |words| {
            native = (words == ["start"]).then(|| Daemon::start(&plane));
            0
        })
        .hook("await", |words| {
            let holds = |object: &Value| {
                let mut claims = words[2..].iter().map(|claim| claim.split_once('=').unwrap());
                claims.all(|(field, text)| object["status"][field] == text)
            };
            status(cluster.wait(words[0], words[1], PATIENCE, &words[2..].join(" "), holds))
        });
    passes(guest, include_str!("cluster.sh"));
}

/// Spec of a StorageNode. Both nodes listen on loopback; the guest's script joins the two.
fn node(port: u16, disk: &Path) -> Value {
    json!({
        "address": "127.0.0.1",
        "listeners": [{"name": "tcp", "bind": format!("127.0.0.1:{port}")}],
        "pools": [{"name": "pool", "disks": [disk]}],
    })
}

/// Daemon on this machine; gets SIGKILL when dropped.
struct Daemon(Child);

impl Daemon {
    fn start(plane: &ControlPlane) -> Self {
        let state = plane.cluster.state();
        let log = File::options().create(true).append(true).open(state.join("logs/native.log")).unwrap();
        let mut command = Command::new(program("basaltd").unwrap());
        command
            .args(["node", "--node=native", "--cores=0", "--no-pin", "--metrics-listen=127.0.0.1:0"])
            .args(["--insecure-plaintext", "--cluster-name", ControlPlane::NAME])
            .arg(format!("--control=127.0.0.1:{}", plane.port))
            .arg("--data-dir")
            .arg(state.join("native"));
        Self(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        status(self.0.kill().and_then(|()| self.0.wait()));
    }
}
