//! Linux's NVMe host for TCP and RDMA, driven through `/dev/nvme-fabrics` and sysfs (`fabrics.c` and
//! `sysfs.c` in `drivers/nvme/host`).
//!
//! Each path is one controller. Native multipath joins them into one block device, which lives as long as any
//! of them. Without it each controller has a device of its own, so a volume gets one controller and keeps it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use basalt_model::Proof;
use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_transport::{Endpoint, TransportKind};
use tonic::Status;

use super::paths::{Choice, NodePaths, adopt};
use super::records::Record;
use super::system::{attribute, cannot, if_present, names_in, reach, wait_for, warn};
use super::{Result, kernel_tls};

const FABRICS: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const DISKS: &str = "/sys/block";
const RDMA_DEVICES: &str = "/sys/class/infiniband";
/// Time for RDMA to reconnect to a node that answers over TCP. It exceeds the keep alive timeout, so the
/// target ends the old controller before it enables the new one.
const RDMA_RECONNECT_TIMEOUT: Duration = Duration::from_secs(KEEP_ALIVE_S as u64 + 2);
/// Keep alive timeout of a volume's only path.
const KEEP_ALIVE_S: u8 = 10;
/// Keep alive timeout of one of several paths. Linux does not fail over from a silent target until a keep
/// alive fails, whatever the other paths report.
const MULTIPATH_KEEP_ALIVE_S: u8 = 5;

/// Returns the reason why this kernel cannot attach by nvme-tcp, if there is one.
pub(super) fn why_unusable() -> Option<&'static str> {
    (!Path::new(FABRICS).exists() || !Path::new("/sys/module/nvme_tcp").exists())
        .then_some("the kernel has not loaded the module nvme-tcp: install it and run `modprobe nvme-tcp`")
}

/// Returns true if this kernel has DH-HMAC-CHAP. Linux 6.1 lists the option `dhchap_secret` even without it
/// (`opt_tokens` in drivers/nvme/host/fabrics.c), so only the symbols of `auth.c` tell.
pub(super) fn can_authenticate() -> bool {
    static FOUND: AtomicBool = AtomicBool::new(false);
    let search = || {
        let mut symbols =
            BufReader::new(File::open("/proc/kallsyms").ok()?).lines().map_while(io::Result::ok);
        symbols.find(|line| line.split_whitespace().nth(2) == Some("nvme_auth_negotiate"))
    };
    let is_found = FOUND.load(Ordering::Relaxed) || search().is_some();
    FOUND.store(is_found, Ordering::Relaxed);
    is_found
}

/// Returns true if this machine has an RDMA device.
pub(super) fn has_rdma() -> Result<bool> {
    Ok(!names_in(Path::new(RDMA_DEVICES))?.is_empty())
}

/// Returns true if the kernel's host would try RDMA on a machine that has a device for it.
pub(super) fn tries_rdma() -> bool {
    Path::new("/sys/module/nvme_rdma").exists() && !is_single_path()
}

/// Returns true if this kernel's devices cannot change their path.
pub(super) fn is_single_path() -> bool {
    !has_multipath(Path::new("/sys/module/nvme_core/parameters"))
}

/// Returns true if the parameters of `nvme_core` show native multipath. RHEL 10 always has it, and no switch
/// for it; `iopolicy` exists only in kernels that are built with multipath (drivers/nvme/host/multipath.c).
fn has_multipath(parameters: &Path) -> bool {
    match attribute(parameters, "multipath").as_str() {
        "" => parameters.join("iopolicy").exists(),
        switch => switch == "Y",
    }
}

/// Connects a volume and waits for its device. One working path is enough.
pub(super) fn attach(record: &Record, nodes: &[NodePaths], io_queues: u16) -> Result<()> {
    kernel_tls::set_key(record)?;
    let connected = set_paths(record, nodes, io_queues);
    if controllers(record)?.is_empty() {
        connected?;
    }
    wait_for("the volume's NVMe device", || device(record)).map(drop)
}

/// Connects the missing paths, then removes the others. Make before break: the device would go with its last
/// path.
pub(super) fn set_paths(record: &Record, nodes: &[NodePaths], io_queues: u16) -> Result<()> {
    if is_single_path() {
        return set_only_path(record, nodes, io_queues);
    }
    let count = nodes.iter().flat_map(|node| node.over(TransportKind::Tcp)).count();
    let keep_alive_s = if count > 1 { MULTIPATH_KEEP_ALIVE_S } else { KEEP_ALIVE_S };
    // Sysfs cannot change a timeout. A standby carries no I/O, so it is reconnected while another path
    // serves.
    if is_live(record)? {
        for controller in controllers(record)?.iter().filter(|one| one.is_slow_standby(keep_alive_s)) {
            controller.set("delete_controller", "1")?;
        }
    }
    let (mut nodes, known) = (nodes.to_vec(), controllers(record)?);
    let present: Vec<_> = known.iter().filter_map(Controller::address).collect();
    for serving in known.iter().filter(|one| !one.is_standby()).filter_map(Controller::address) {
        adopt(&mut nodes, serving, &present);
    }
    let dial = |path: Endpoint| {
        if controllers(record)?.iter().any(|controller| controller.address() == Some(path)) {
            return Ok(());
        }
        connect(record, path, io_queues, keep_alive_s).map_err(|error| unreachable_at(record, path, &error))
    };
    let (mut paths, mut outcome) = (Vec::new(), Ok(()));
    for node in &nodes {
        let chosen = transport(record, node, dial);
        // A node that is down keeps the RDMA controllers that it has.
        paths.extend(node.over(*chosen.as_ref().unwrap_or(&TransportKind::Rdma)));
        let dialled: Vec<_> = chosen.iter().flat_map(|chosen| node.over(*chosen)).map(dial).collect();
        outcome = outcome.and(chosen).and(dialled.into_iter().collect());
    }
    let is_wanted = |controller: &Controller| controller.address().is_some_and(|path| paths.contains(&path));
    let (wanted, stale): (Vec<_>, Vec<_>) = controllers(record)?.into_iter().partition(is_wanted);
    if !stale.is_empty()
        && !wanted.iter().any(|controller| controller.is_live() && controller.has_namespace())
    {
        return outcome.and(Err(Status::unavailable("the old paths stay until a new one works")));
    }
    stale.iter().try_for_each(|controller| controller.set("delete_controller", "1")).and(outcome)
}

/// Without multipath: connects to the first working address of the target, unless a controller exists. This
/// uses TCP, because RDMA could not fall back.
///
/// A controller that is down, at an address that the volume no longer has, is removed. Its requests then
/// fail, and the next pod gets a new device.
fn set_only_path(record: &Record, nodes: &[NodePaths], io_queues: u16) -> Result<()> {
    if let Some(controller) = controllers(record)?.first() {
        let mut paths = nodes.iter().flat_map(|node| node.over(TransportKind::Tcp));
        if controller.is_live() || controller.address().is_none_or(|own| paths.any(|path| path == own)) {
            return Ok(());
        }
        tracing::warn!(
            volume = record.volume,
            "the target has moved, and without native multipath its device cannot follow"
        );
        return detach(record);
    }
    let mut outcome = Ok(());
    for path in nodes.iter().take(1).flat_map(|node| node.over(TransportKind::Tcp)) {
        outcome = connect(record, path, io_queues, KEEP_ALIVE_S)
            .map_err(|error| unreachable_at(record, path, &error));
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Chooses the transport for a node, trying RDMA with `dial`. Fails while the node is down, because an RDMA
/// failure would then prove nothing.
fn transport(
    record: &Record,
    node: &NodePaths,
    dial: impl Fn(Endpoint) -> Result<()>,
) -> Result<TransportKind> {
    let has_rdma = record.key_for(Proof::Tls).is_none() && tries_rdma() && has_rdma()?;
    let (deadline, mut is_up) = (Instant::now() + RDMA_RECONNECT_TIMEOUT, false);
    loop {
        let known: Vec<_> =
            controllers(record)?.iter().filter_map(|one| Some((one.address()?, one.is_live()))).collect();
        match node.choice(&known, has_rdma) {
            Choice::Keep(transport) => return Ok(transport),
            _ if !is_up => {
                let reach = |path: Endpoint| {
                    reach(path.address).map_err(|error| unreachable_at(record, path, &error))
                };
                node.over(TransportKind::Tcp).map(reach).reduce(Result::or).transpose()?;
                is_up = true;
            }
            Choice::TryRdma => {
                let works = node
                    .over(TransportKind::Rdma)
                    .any(|path| warn("connecting by RDMA", dial(path)).is_some());
                return Ok(if works { TransportKind::Rdma } else { TransportKind::Tcp });
            }
            Choice::AwaitRdma if Instant::now() >= deadline => return Ok(TransportKind::Tcp),
            Choice::AwaitRdma => std::thread::sleep(Duration::from_millis(200)),
        }
    }
}

fn unreachable_at(record: &Record, path: Endpoint, error: &io::Error) -> Status {
    Status::unavailable(format!(
        "cannot connect to {path} ({error}): check `kubectl get bv {}`, the network and the node's kernel log",
        record.volume
    ))
}

/// Removes all paths. Requests that wait for one fail, and are never sent.
pub(super) fn detach(record: &Record) -> Result<()> {
    warn("deleting a controller", set(record, "delete_controller", "1"));
    wait_for("the end of the volume's NVMe controllers", || Ok(controllers(record)?.is_empty().then_some(())))
}

/// Returns the device. Disks named `nvmeXcYnZ` are the paths of a multipath device, and have no file in
/// `/dev`.
pub(super) fn device(record: &Record) -> Result<Option<PathBuf>> {
    if controllers(record)?.is_empty() {
        return Ok(None);
    }
    let uuid = record.uuid.to_string();
    let is_ours =
        |name: &String| name.starts_with("nvme") && attribute(&Path::new(DISKS).join(name), "uuid") == uuid;
    let disks = names_in(Path::new(DISKS))?.into_iter().filter(is_ours);
    Ok(disks.map(|name| Path::new("/dev").join(name)).find(|device| device.exists()))
}

/// Returns true if a path is connected that is no standby.
pub(super) fn is_live(record: &Record) -> Result<bool> {
    Ok(controllers(record)?.iter().any(|controller| controller.is_live() && !controller.is_standby()))
}

/// Returns true if the key may be replaced now. Linux removes a controller whose TLS key vanishes within a
/// handshake (`nvme_tcp_tls_done` in tcp.c, `nvmf_should_reconnect` in fabrics.c).
pub(super) fn takes_key(record: &Record) -> Result<bool> {
    Ok(record.key_for(Proof::Tls).is_none() || controllers(record)?.iter().all(Controller::is_live))
}

/// Gives the record's key to the kernel. With DH-HMAC-CHAP, each controller that had another authenticates
/// again while I/O goes on (`nvme_ctrl_dhchap_secret_store` in sysfs.c).
pub(super) fn set_key(record: &Record) -> Result<()> {
    let Some(key) = record.key_for(Proof::DhChap) else { return kernel_tls::set_key(record) };
    let secret = SharedKey(&key.0).login_text();
    let mut outdated =
        controllers(record)?.into_iter().filter(|one| attribute(&one.0, "dhchap_secret") != *secret);
    outdated.try_for_each(|controller| controller.set("dhchap_secret", &secret))
}

/// Writes an attribute of each of the volume's controllers.
pub(super) fn set(record: &Record, name: &str, value: &str) -> Result<()> {
    controllers(record)?.iter().try_for_each(|controller| controller.set(name, value))
}

fn connect(record: &Record, path: Endpoint, io_queues: u16, keep_alive_s: u8) -> io::Result<()> {
    let Record { nqn, host_nqn, host_id, .. } = record;
    if nqn.contains(',') || host_nqn.contains(',') {
        return Err(io::Error::other("Linux does not accept an NQN with a comma"));
    }
    // The kernel connects under one lock for all volumes (`nvmf_dev_write`), so a silent address would hold
    // up the others.
    let transport = match path.transport {
        TransportKind::Tcp => reach(path.address).map(|()| "tcp")?,
        TransportKind::Rdma => "rdma",
    };
    let mut options = format!(
        "transport={transport},traddr={},trsvcid={},nqn={nqn},hostnqn={host_nqn},hostid={host_id},\
         nr_io_queues={io_queues},keep_alive_tmo={keep_alive_s},reconnect_delay=1,ctrl_loss_tmo=-1",
        path.address.ip(),
        path.address.port()
    );
    if let Some(key) = record.key_for(Proof::DhChap) {
        options.extend([",dhchap_secret=", &SharedKey(&key.0).login_text()]);
    }
    if record.key_for(Proof::Tls).is_some() {
        options.push_str(",tls");
    } else if path.transport == TransportKind::Tcp {
        // With a data digest, Linux keeps pages of its cache stable while they are written
        // (`BLK_FEAT_STABLE_WRITES` in core.c).
        options.push_str(",hdr_digest,data_digest");
    }
    create_controller(&options)
}

/// Creates a controller, and returns once it is connected.
pub(super) fn create_controller(options: &str) -> io::Result<()> {
    File::options().read(true).write(true).open(FABRICS)?.write_all(options.as_bytes())
}

/// A controller's folder in sysfs.
struct Controller(PathBuf);

impl Controller {
    fn address(&self) -> Option<Endpoint> {
        let transport =
            if attribute(&self.0, "transport") == "rdma" { TransportKind::Rdma } else { TransportKind::Tcp };
        Some(Endpoint { transport, address: parse_address(&attribute(&self.0, "address"))? })
    }

    fn is_live(&self) -> bool {
        attribute(&self.0, "state") == "live"
    }

    /// Returns true if this path is ANA-inaccessible. Each namespace has a folder with its state on this path
    /// (`ana_state_show` in `multipath.c`).
    fn is_standby(&self) -> bool {
        let is_inaccessible = |name: &String| attribute(&self.0.join(name), "ana_state") == "inaccessible";
        names_in(&self.0).is_ok_and(|names| names.iter().any(is_inaccessible))
    }

    fn is_slow_standby(&self, keep_alive_s: u8) -> bool {
        let is_slow = attribute(&self.0, "kato").parse().is_ok_and(|seconds: u8| seconds > keep_alive_s);
        is_slow && self.is_live() && self.is_standby()
    }

    fn has_namespace(&self) -> bool {
        names_in(&self.0).is_ok_and(|names| names.iter().any(|name| name.starts_with("nvme")))
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        let path = self.0.join(name);
        let written =
            File::options().write(true).open(&path).and_then(|mut file| file.write_all(value.as_bytes()));
        if_present(written).map(drop).map_err(cannot("write", &path))
    }
}

fn controllers(record: &Record) -> Result<Vec<Controller>> {
    let all = names_in(Path::new(CONTROLLERS))?.into_iter().map(|name| Path::new(CONTROLLERS).join(name));
    let is_ours = |folder: &PathBuf| {
        attribute(folder, "subsysnqn") == record.nqn && attribute(folder, "hostnqn") == record.host_nqn
    };
    Ok(all.filter(is_ours).map(Controller).collect())
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    let field = |key| text.split(',').find_map(|pair| pair.strip_prefix(key));
    Some(SocketAddr::new(field("traddr=")?.parse().ok()?, field("trsvcid=")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn multipath_without_a_switch_is_found() {
        let folder = tempfile::tempdir().unwrap();
        assert!(!has_multipath(folder.path()));
        for (name, value, expected) in
            [("iopolicy", "numa\n", true), ("multipath", "N\n", false), ("multipath", "Y\n", true)]
        {
            fs::write(folder.path().join(name), value).unwrap();
            assert_eq!(has_multipath(folder.path()), expected, "{name}={value}");
        }
    }

    #[test]
    fn an_inaccessible_path_is_a_standby() {
        let folder = tempfile::tempdir().unwrap();
        let namespace = folder.path().join("nvme0c1n1");
        fs::create_dir(&namespace).unwrap();
        fs::write(folder.path().join("state"), "live\n").unwrap();
        fs::write(folder.path().join("kato"), "10\n").unwrap();
        let controller = Controller(folder.path().to_owned());
        for (state, is_standby) in [("optimized\n", false), ("inaccessible\n", true)] {
            fs::write(namespace.join("ana_state"), state).unwrap();
            assert_eq!((controller.is_standby(), controller.is_slow_standby(5)), (is_standby, is_standby));
            assert!(!controller.is_slow_standby(10));
        }
    }

    #[test]
    fn only_the_address_of_the_target_is_read() {
        assert_eq!(
            parse_address("traddr=10.0.0.1,trsvcid=4420,src_addr=10.0.0.2"),
            "10.0.0.1:4420".parse().ok()
        );
        assert_eq!(parse_address("host_traddr=fd00::2,traddr=fd00::1,trsvcid=1"), "[fd00::1]:1".parse().ok());
        assert_eq!(parse_address("0000:00:04.0"), None);
    }
}
