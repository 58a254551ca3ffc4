//! iSCSI target of `basaltd serve` (docs/guide/iscsi.md).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use basalt_iscsi::{Access, Chap, Credential, InitiatorRule, Initiators, Iqn};

use super::local_users::LocalUsers;
use super::targets::exports::Export;
use super::targets::iscsi::Iscsi;

/// Bytes that are read of a CHAP file: more than name and secret can have.
const CHAP_FILE_BYTES_MAX: u64 = 4096;

/// Flags of the iSCSI target.
#[derive(Debug, clap::Args)]
#[group(id = "iscsi_flags")]
#[command(next_help_heading = "iSCSI")]
pub(super) struct Options {
    /// Address to listen on for iSCSI initiators; repeat for more. Port 0 takes a free one and prints it
    #[arg(
        long = "iscsi",
        env = "BASALT_ISCSI",
        value_name = "IP:PORT",
        value_delimiter = ',',
        requires = "iqn"
    )]
    pub(super) portals: Vec<SocketAddr>,
    /// Name of the iSCSI target; the first --device is its LUN 0
    #[arg(long, env = "BASALT_IQN", requires = "portals")]
    pub(super) iqn: Option<Iqn>,
    /// Address that iSCSI discovery tells, one for each --iscsi
    #[arg(
        long,
        env = "BASALT_ISCSI_ADVERTISE",
        value_name = "IP:PORT",
        value_delimiter = ',',
        requires = "portals"
    )]
    iscsi_advertise: Vec<SocketAddr>,
    /// An initiator that may log in; repeat for more. On loopback any name will do if none is given
    #[arg(
        long = "allow-initiator",
        value_name = "IQN",
        requires = "portals",
        conflicts_with = "allow_any_host"
    )]
    initiators: Vec<Iqn>,
    /// File with two lines, the CHAP name and secret that initiators must know
    #[arg(long, env = "BASALT_CHAP", value_name = "FILE", requires = "portals")]
    chap: Option<PathBuf>,
    /// File with the target's own CHAP name and secret, for initiators that ask for mutual CHAP
    #[arg(long, env = "BASALT_TARGET_CHAP", value_name = "FILE", requires = "chap")]
    target_chap: Option<PathBuf>,
}

impl Options {
    /// Checks the flags and reads the credentials, before a file is created. Remote initiators must be
    /// allowed explicitly.
    pub(super) fn access(&self, allow_any_host: bool) -> anyhow::Result<Access> {
        let advertised = &self.iscsi_advertise;
        ensure!(
            advertised.is_empty() || advertised.len() == self.portals.len(),
            "give one --iscsi-advertise for each --iscsi, in the same order, or none"
        );
        if let Some(address) = advertised.iter().find(|address| address.ip().is_unspecified()) {
            anyhow::bail!(
                "--iscsi-advertise {address} is not an address that initiators can reach: name one of this machine's"
            );
        }
        let initiators = if self.initiators.is_empty() {
            if let Some(portal) = self.portals.iter().find(|portal| !portal.ip().is_loopback()) {
                ensure!(
                    allow_any_host,
                    "{portal} is not a loopback address: name the initiators that may log in with --allow-initiator IQN, or say \
                     --allow-any-host"
                );
            }
            Initiators::Any
        } else {
            Initiators::Only(
                self.initiators.iter().map(|name| (name.clone(), InitiatorRule::default())).collect(),
            )
        };
        let [initiator, target] = [("--chap", &self.chap), ("--target-chap", &self.target_chap)]
            .map(|(flag, path)| path.as_deref().map(|path| credential(flag, path)).transpose());
        let target = target?;
        let chap = initiator?.map(|initiator| Chap::new(initiator, target)).transpose()?;
        Ok(Access { initiators, chap, ..Access::default() })
    }

    /// True if there is a portal, and initiators need no secret.
    pub(super) fn lacks_chap(&self) -> bool {
        !self.portals.is_empty() && self.chap.is_none()
    }

    /// Serves the disks, if there is a portal. Returns the bound addresses whose ports were left open.
    pub(super) fn listen(
        &self,
        access: Access,
        users: LocalUsers,
        disks: &[Arc<Export>],
        iscsi: &mut Iscsi,
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let Some(name) = &self.iqn else { return Ok(Vec::new()) };
        let bound = iscsi.adopt(name, access, users, disks, &self.portals, &self.iscsi_advertise)?;
        bound.iter().for_each(|address| tracing::info!(%address, iqn = %name, "serving iSCSI"));
        let chosen = bound.into_iter().zip(&self.portals).filter(|(_, asked)| asked.port() == 0);
        Ok(chosen.map(|(bound, _)| bound).collect())
    }
}

fn credential(flag: &str, path: &Path) -> anyhow::Result<Credential> {
    // A value that names no file may be the secret itself, so it is not shown.
    path.metadata()
        .with_context(|| format!("{flag} takes the name of a file with the CHAP name and secret"))?;
    let read = basalt_input::read_text(path, CHAP_FILE_BYTES_MAX).map_err(anyhow::Error::from);
    read.and_then(|text| Ok(Credential::parse(&text)?))
        .with_context(|| format!("cannot use the CHAP file {}", path.display()))
}
