//! An initiator, and a `basaltd serve` over a file.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use basalt_e2e::programs::{Serve, program};
use basalt_e2e::{http, process};
use basalt_initiator::{Attach, Client, Method, State};
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_wait::until;
use rustix::process::Pid;
use tempfile::TempDir;
use uuid::Uuid;

/// Variable that makes the tests use ublk instead of FUSE.
pub(crate) const UBLK_ENV: &str = "BASALT_TEST_UBLK";
const NQN: &str = "nqn.2026-01.storage.basalt:initiator-test";
pub(crate) const DEADLINE: Duration = Duration::from_secs(180);

pub(crate) struct Rig {
    pub(crate) client: Client,
    pub(crate) initiator: Child,
    pub(crate) target: Serve,
    /// Address of the target, and one that it can move to.
    pub(crate) paths: [SocketAddr; 2],
    pub(crate) target_metrics: SocketAddr,
    pub(crate) metrics: SocketAddr,
    uuid: Uuid,
    dir: TempDir,
}

impl Rig {
    /// Serves the sparse file `disk` of `mebibytes`. The file `data` holds 1 MiB of noise.
    pub(crate) fn start(mebibytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = basalt_kube::free_ports(4).unwrap();
        let [address, other, target_metrics, metrics] =
            [0, 1, 2, 3].map(|at| SocketAddr::from(([127, 0, 0, 1], ports[at])));
        File::create(dir.path().join("disk")).unwrap().set_len(mebibytes << 20).unwrap();
        let target = serve(dir.path(), address, target_metrics, "--allow-any-host");
        let host = HostOptions::new(Nqn::new(NQN).unwrap(), Nqn::new(NQN).unwrap(), HostId([1; 16]));
        let session =
            Session::connect(&TcpHostOptions { address, host, digests: Digests::default() }).unwrap();
        let uuid = Uuid::from_bytes(session.facts().namespaces[0].uuid.unwrap());
        let (client, initiator) = (Client::new(dir.path().join("socket")), initiator(dir.path(), metrics));
        let rig =
            Self { client, initiator, target, paths: [address, other], target_metrics, metrics, uuid, dir };
        rig.run(Path::new(""), "head -c 1M /dev/urandom > data");
        rig
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Describes the target's namespace under a name, which is also a host of its own.
    pub(crate) fn volume(&self, name: &str) -> Attach {
        Attach {
            volume: name.to_owned(),
            method: if std::env::var_os(UBLK_ENV).is_some() { Method::Ublk } else { Method::Fuse },
            nqn: NQN.to_owned(),
            uuid: self.uuid,
            host_nqn: format!("nqn.2026-01.storage.basalt:{name}"),
            host_id: Uuid::new_v4(),
            paths: vec![self.paths[0]],
            // The machine has no RDMA device, so TCP serves.
            rdma_paths: vec![self.paths[0]],
            read_only: false,
            key: None,
        }
    }

    pub(crate) fn attach(&self, name: &str) -> PathBuf {
        call(self.client.attach(self.volume(name))).unwrap().device
    }

    pub(crate) fn replace_target(&mut self, address: SocketAddr, flags: &str) {
        self.target.kill();
        self.target = serve(self.dir.path(), address, self.target_metrics, flags);
    }

    /// Kills the initiator, unless it has ended, and starts the next.
    pub(crate) fn restart_initiator(&mut self) {
        self.initiator.kill().unwrap();
        self.initiator.wait().unwrap();
        self.initiator = initiator(self.dir.path(), self.metrics);
    }

    /// Starts a script in the rig's folder and a mount namespace of its own; `$D` is the device.
    pub(crate) fn spawn(&self, device: &Path, script: &str) -> Child {
        let script = format!(
            "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR; dd() {{ command dd status=none \"$@\"; }}\n{script}"
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "bash", "-eo", "pipefail", "-c", &script]);
        command.env("D", device).current_dir(&self.dir).spawn().unwrap()
    }

    #[track_caller]
    pub(crate) fn run(&self, device: &Path, script: &str) {
        assert!(succeeds(&mut self.spawn(device, script)), "{script}");
    }

    /// Starts a write of `data` while the target is away, and returns once the device has it.
    pub(crate) fn stuck_write(&self, device: &Path) -> Child {
        let writer = self.spawn(device, "dd if=data of=$D bs=1M oflag=direct conv=nocreat");
        await_write(device);
        writer
    }

    #[track_caller]
    pub(crate) fn await_state(&self, state: State) {
        wait_until(&format!("all are {state:?}"), || {
            call(self.client.list()).unwrap().iter().all(|one| one.state == state)
        });
    }

    pub(crate) fn workers(&self) -> Vec<Pid> {
        let pids = fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| Pid::from_raw(entry.ok()?.file_name().to_str()?.parse().ok()?));
        pids.filter(|pid| status(*pid, "PPid") == Some(self.initiator.id().into())).collect()
    }

    /// Detaches everything, lets `release` close the devices, and checks that no device, worker or record is
    /// left.
    pub(crate) fn finish(&self, release: impl FnOnce()) {
        let records = || fs::read_dir(self.file("state")).unwrap();
        let marks: Vec<_> =
            records().map(|entry| entry.unwrap().path().file_stem().unwrap().display().to_string()).collect();
        let all = call(self.client.list()).unwrap();
        all.iter().for_each(|one| call(self.client.detach(&one.volume)).unwrap());
        release();
        for one in all {
            let file =
                Path::new("/sys/block").join(one.device.file_name().unwrap()).join("loop/backing_file");
            wait_until("the loop device is free", || {
                !fs::read_to_string(&file).is_ok_and(|name| marks.iter().any(|mark| name.contains(mark)))
            });
        }
        if std::env::var_os(UBLK_ENV).is_some() {
            assert_eq!(fs::read_dir("/sys/class/ublk-char").unwrap().count(), 0);
        }
        assert_eq!(
            (records().count(), self.workers(), call(self.client.list()).unwrap()),
            (0, vec![], vec![])
        );
    }
}

impl Drop for Rig {
    /// Leaves no device behind after a failure either.
    fn drop(&mut self) {
        for one in call(self.client.list()).unwrap_or_default() {
            eprintln!("left: {one:?}; detached: {:?}", call(self.client.detach(&one.volume)));
        }
        if let Err(error) = self.initiator.kill().and_then(|()| self.initiator.wait()) {
            eprintln!("basalt-initiator cannot be ended: {error}");
        }
    }
}

pub(crate) fn call<T>(call: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(call)
}

pub(crate) fn succeeds(child: &mut Child) -> bool {
    process::wait(child, "a process of the test", DEADLINE).unwrap().success()
}

/// Waits until `holds` returns true. A panic in it ends the test.
#[track_caller]
pub(crate) fn wait_until(goal: &str, mut holds: impl FnMut() -> bool) {
    until(goal, DEADLINE, || holds().then_some(()).ok_or("not yet")).unwrap();
}

pub(crate) fn await_write(device: &Path) {
    wait_until("the write is in flight", || basalt_e2e::mounts::has_write_in_flight(device).unwrap());
}

/// True if a process has this letter of ps(1).
pub(crate) fn is_in_state(pid: Pid, state: char) -> bool {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))
        .unwrap()
        .contains(&format!(") {state} "))
}

/// Returns a number of a process's status file.
pub(crate) fn status(pid: Pid, field: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1)?.parse().ok())
}

/// Returns the sum of a metric's samples that have a label of this value.
pub(crate) fn metric(address: SocketAddr, name: &str, label: &str) -> f64 {
    let text = http::get(address, "/metrics").unwrap().1;
    let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(&format!("\"{label}\"")));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

fn serve(dir: &Path, address: SocketAddr, metrics: SocketAddr, flags: &str) -> Serve {
    let mut arguments = vec![
        "--no-pin".to_owned(),
        format!("--listen={address}"),
        format!("--metrics-listen={metrics}"),
        format!("--nqn={NQN}"),
        format!("--device=file,block=4096,path={}", dir.join("disk").display()),
    ];
    arguments.extend(flags.split(' ').map(str::to_owned));
    Serve::start(&arguments, &dir.join("basaltd.log")).unwrap()
}

/// Starts an initiator that dies with the test, so that no stalled device outlives it.
fn initiator(dir: &Path, metrics: SocketAddr) -> Child {
    let mut command = Command::new("setpriv");
    command.arg("--pdeathsig=KILL").arg(program("basalt-initiator").unwrap()).current_dir(dir);
    command.args([
        "--socket=socket",
        "--state-dir=state",
        "--log-filter=error",
        &format!("--metrics-listen={metrics}"),
    ]);
    let mut child = command.spawn().unwrap();
    wait_until("the initiator is ready", || {
        assert_eq!(child.try_wait().unwrap(), None);
        http::get(metrics, "/readyz").is_ok_and(|(status, _)| status == 200)
    });
    child
}
