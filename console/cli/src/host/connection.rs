//! Connection to a volume: its paths, this host's identity, and advice when a target refuses it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, bail};
use basalt_model::{Volume, VolumeState};
use basalt_nvme_wire::Status;
use basalt_nvmf_auth::{AuthError, Credentials, HostFile, psk::PskFile};
use basalt_nvmf_host::{BringupError, HostOptions, HostTransport, Route};
use basalt_nvmf_rdma::RdmaError;
use basalt_nvmf_tcp::host::{
    Load, LoadReport, MultipathOptions, Progress,
    blocking::{self, BlockingError, Session},
};
use basalt_nvmf_transport::{Endpoint, HostId, Nqn, TransportKind};
use basalt_reactor::Polling;

use crate::{claims, cluster, settings::Settings};

/// NQN of this host at a target that asks for no login.
const HOST_NQN: &str = "nqn.2026-01.storage.basalt:host:kubectl-basalt";

/// Volume to use, and the identity of this host.
#[derive(Debug, clap::Args)]
pub(crate) struct TargetArguments {
    /// The volume, or its claim as NAMESPACE/CLAIM
    #[arg(required_unless_present = "address", conflicts_with_all = ["address", "nqn"])]
    volume: Option<String>,
    /// Address of the volume's target, without asking the control plane; repeat it for each path;
    /// rdma://IP:PORT for RDMA
    #[arg(long, requires = "nqn", value_name = "IP:PORT")]
    address: Vec<Endpoint>,
    /// The volume's NQN, with --address
    #[arg(long, requires = "address")]
    nqn: Option<String>,
    /// The NQN of this host, which the volume must allow [default: a login for this run]
    #[arg(long)]
    host_nqn: Option<String>,
    /// File with the NQN and the DH-HMAC-CHAP secrets of this host, for a target that asks for them
    #[arg(long, value_name = "FILE", conflicts_with = "host_nqn")]
    dhchap: Option<PathBuf>,
    /// File with the NQN and the pre-shared key of this host; every connection then uses TLS (TCP only)
    #[arg(long, value_name = "FILE", conflicts_with = "host_nqn")]
    tls_psk: Option<PathBuf>,
    /// Use CRC-32C header and data digests (TCP only)
    #[arg(long)]
    digests: bool,
    /// Use only this transport [default: RDMA where both ends have it, else TCP]
    #[arg(long, ignore_case = true)]
    transport: Option<Transport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Transport {
    Tcp,
    Rdma,
}

/// A volume that can be connected to.
pub(crate) struct Target {
    pub(super) name: String,
    /// Settings with at least one path. A single one is not reconnected.
    pub(super) options: MultipathOptions,
    /// The volume, if this program needs a login for it.
    pub(super) unadmitted: Option<Box<Volume>>,
}

impl Target {
    /// Makes this host use a name and its DH-HMAC-CHAP key.
    pub(super) fn log_in(&mut self, host: &str, key: &str) -> anyhow::Result<()> {
        self.options.host.host = Nqn::new(host)?;
        self.options.host.credentials = Some(Arc::new(Credentials::new(key.parse()?)));
        Ok(())
    }
}

/// Finds the volume, asking the control plane when it was named.
pub(crate) async fn target(arguments: &TargetArguments, settings: &Settings) -> anyhow::Result<Target> {
    let has_identity =
        arguments.host_nqn.is_some() || arguments.dhchap.is_some() || arguments.tls_psk.is_some();
    let (name, paths, nqn, unadmitted) = match (&arguments.volume, &arguments.nqn) {
        (Some(name), ..) => {
            let volume =
                cluster::volume(&settings.client().await?, &claims::resolve(settings, name).await?).await?;
            check_unlocked(name, &volume.state)?;
            let paths = volume.observed.iter().flat_map(|observed| &observed.paths);
            let rdma = volume.observed.iter().flat_map(|observed| &observed.rdma_paths);
            let rdma = rdma.map(|path| Endpoint { transport: TransportKind::Rdma, address: path.address });
            let paths: Vec<_> = paths.map(|path| path.address.into()).chain(rdma).collect();
            if paths.is_empty() {
                bail!("volume {name} is {} and has no path yet", cluster::phase(&volume.state));
            }
            let is_admitted = has_identity || volume.spec.allowed_hosts.allows(&HOST_NQN.parse()?);
            (name.clone(), paths, volume.identity.nqn.clone(), (!is_admitted).then(|| Box::new(volume)))
        }
        (None, Some(nqn)) => (nqn.clone(), arguments.address.clone(), nqn.clone(), None),
        (None, ..) => bail!("name a volume, or give --address and --nqn"),
    };
    let mut host = HostOptions::new(
        Nqn::new(&nqn)?,
        Nqn::new(arguments.host_nqn.as_deref().unwrap_or(HOST_NQN))?,
        HostId(*uuid::Uuid::new_v4().as_bytes()),
    );
    if let Some(path) = &arguments.dhchap {
        let file: HostFile = host_file("--dhchap", path)?;
        (host.host, host.credentials) = (file.host, Some(Arc::new(file.credentials)));
    }
    if let Some(path) = &arguments.tls_psk {
        let file: PskFile = host_file("--tls-psk", path)?;
        if arguments.dhchap.is_some() && file.host != host.host {
            bail!(
                "--dhchap names the host {}, and --tls-psk {}: give the files of one host",
                host.host,
                file.host
            );
        }
        if arguments.transport == Some(Transport::Rdma)
            || paths.iter().all(|path| path.transport != TransportKind::Tcp)
        {
            bail!("RDMA has no TLS: use a TCP address, or leave --tls-psk out");
        }
        (host.host, host.tls) = (file.host, Some(Arc::new(file.keys)));
    }
    let digests = basalt_nvme_wire::pdu::Digests { header: arguments.digests, data: arguments.digests };
    let only = match (arguments.transport, arguments.digests) {
        (Some(Transport::Rdma), true) => bail!("RDMA has no digests: leave --digests out"),
        (only, digests) => only.or((digests || host.tls.is_some()).then_some(Transport::Tcp)),
    };
    let paths =
        routes(&paths, only, basalt_nvmf_rdma::host_transport).with_context(|| format!("volume {name}"))?;
    Ok(Target {
        name,
        unadmitted,
        options: MultipathOptions { paths, digests, ..MultipathOptions::new(host, Vec::new()) },
    })
}

pub(super) fn connect(target: &Target) -> anyhow::Result<Session> {
    let session = match &target.options.paths[..] {
        [route] => Session::connect(&target.options.at(route)),
        _ => Session::connect_paths(&target.options),
    };
    session.map_err(|error| with_advice(error, target))
}

pub(super) fn run(
    target: &Target,
    load: &Load,
    progress: impl FnMut(Progress),
) -> anyhow::Result<LoadReport> {
    let report = match &target.options.paths[..] {
        [route] => blocking::load(&target.options.at(route), load, None, Polling::default(), progress),
        _ => blocking::load_paths(&target.options, load, None, Polling::default(), progress),
    };
    report.map_err(|error| with_advice(error, target))
}

/// Refuses a locked volume, whose target could only say that it is not there.
fn check_unlocked(name: &str, state: &VolumeState) -> anyhow::Result<()> {
    if matches!(state, VolumeState::Unavailable { reason, .. } if *reason == basalt_model::Reason::Locked) {
        bail!(
            "volume {name} is Locked, and cannot be read until its key is back: `kubectl basalt keys list` says why"
        );
    }
    Ok(())
}

/// Reads the file of `--dhchap` or `--tls-psk`.
fn host_file<T>(flag: &str, path: &Path) -> anyhow::Result<T>
where
    T: std::str::FromStr<Err: std::error::Error + Send + Sync + 'static>,
{
    // The message would show a secret that was given in place of its file.
    if ["DHHC-1:", "NVMeTLSkey-1:"].iter().any(|form| path.to_string_lossy().contains(form)) {
        bail!("{flag} takes the name of a file, not a secret");
    }
    let read = || anyhow::Ok(basalt_input::read_text(path, HostFile::BYTES_MAX)?.parse::<T>()?);
    read().with_context(|| format!("cannot use {flag} {}", path.display()))
}

/// Routes to the paths that this machine can use; never none.
fn routes(
    paths: &[Endpoint],
    only: Option<Transport>,
    rdma: impl FnOnce() -> Result<HostTransport, RdmaError>,
) -> anyhow::Result<Vec<Route>> {
    let addresses = |kind, choice| -> Vec<_> {
        let chosen =
            paths.iter().filter(|path| path.transport == kind && only.is_none_or(|only| only == choice));
        chosen.map(|path| path.address).collect()
    };
    let mut routes = HostTransport::Tcp.routes(&addresses(TransportKind::Tcp, Transport::Tcp));
    let fabric = addresses(TransportKind::Rdma, Transport::Rdma);
    match ((!fabric.is_empty()).then(rdma), routes.is_empty()) {
        (Some(Ok(transport)), _) => routes.extend(transport.routes(&fabric)),
        (_, false) => {}
        (Some(Err(error)), true) => return Err(error.into()),
        (None, true) if only == Some(Transport::Tcp) => {
            bail!("the volume has no TCP path: leave --transport and --digests out")
        }
        (None, true) => bail!(
            "the volume has no RDMA path: give its StorageNode an rdma listener, or write --address rdma://IP:PORT"
        ),
    }
    Ok(routes)
}

/// Adds the volume to an error, and advice if the host was refused.
fn with_advice(error: BlockingError, target: &Target) -> anyhow::Error {
    let paths: Vec<_> = target.options.paths.iter().map(ToString::to_string).collect();
    let subject = format!("volume {} at {}", target.name, paths.join(", "));
    match &error {
        BlockingError::Bringup(BringupError::Connect(refusal))
            if refusal.status.bare() == Status::CONNECT_INVALID_HOST =>
        {
            anyhow::anyhow!(
                "{subject} does not allow host {}: name only the volume, which gives this run a login; or name an \
                 allowed host with --host-nqn, or give its file with --dhchap or --tls-psk",
                target.options.host.host
            )
        }
        BlockingError::Bringup(BringupError::Connect(refusal))
            if refusal.status.bare() == Status::AUTHENTICATION_REQUIRED
                && target.options.host.tls.is_none() =>
        {
            anyhow::anyhow!(
                "{subject} requires TLS, or admits this host only from other addresses: give the file of this \
                 host with --tls-psk, or connect from one of those"
            )
        }
        BlockingError::Bringup(BringupError::Authentication(AuthError::Required)) => {
            anyhow::anyhow!("{subject} requires authentication: give the file of this host with --dhchap")
        }
        _ => anyhow::Error::from(error).context(subject),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rdma_is_left_out_without_a_device_unless_it_is_asked_for() {
        let paths = ["10.0.0.1:1", "rdma://10.0.0.1:1"].map(|text| text.parse().unwrap());
        let chosen =
            |paths, only| routes(paths, only, || Err(RdmaError::NoDevice)).map_err(|error| error.to_string());
        assert_eq!(chosen(&paths, None), Ok(vec![paths[0].address.into()]));
        assert_eq!(chosen(&paths, Some(Transport::Rdma)), Err(RdmaError::NoDevice.to_string()));
        assert!(chosen(&paths[..1], Some(Transport::Rdma)).unwrap_err().contains("rdma listener"));
        assert!(chosen(&paths[1..], Some(Transport::Tcp)).unwrap_err().contains("--transport"));
    }

    #[test]
    fn a_locked_volume_is_refused_with_the_next_step() {
        let state = |reason: &str| VolumeState::Unavailable { reason: reason.into(), message: String::new() };
        assert!(check_unlocked("v", &state("Locked")).unwrap_err().to_string().contains("keys list"));
        check_unlocked("v", &state("FailingOver")).unwrap();
    }
}
