//! An authority that is kept: it is never made by accident and never replaced, since every process of its
//! cluster trusts only it.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use basalt_identity::{Identity, PemPair, Role, Signer, SubjectName};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};

use crate::folder::{self, CA, CERTIFICATE, DAY, Held, KEY};

const CA_KEY: &str = "ca.key";
/// Time for which a certificate is valid before it was issued: the clocks of machines differ.
const BACKDATING: Duration = DAY;

/// Certificate that a process should have.
pub(crate) struct Order {
    pub(crate) identity: Identity,
    pub(crate) addresses: Vec<ServerName<'static>>,
    /// Lifetime of a new one.
    pub(crate) days: u16,
    /// Least rest of the lifetime with which an old one stays.
    pub(crate) renew_days: u16,
}

/// Authority of one cluster.
pub(crate) struct Authority {
    cluster: String,
    certificate: String,
    signer: Signer,
}

impl Authority {
    /// Makes the authority of a cluster unless the folder has it, and returns true if it was missing.
    pub(crate) fn init(dir: &Path, cluster: &str, dry_run: bool) -> Result<bool> {
        Identity::new(cluster, Role::Cli, "cli")?;
        let _lock = if dry_run { None } else { Some(folder::locked(dir)?) };
        if dir.join(CA).exists() || dir.join(CA_KEY).exists() {
            let found = Self::load(dir)?.cluster;
            ensure!(
                found == cluster,
                "{} holds the authority of cluster {found}: use another folder",
                dir.display()
            );
            return Ok(false);
        }
        if !dry_run {
            let PemPair { certificate, key } = Signer::generate(cluster)?;
            folder::write(dir, &[(CA_KEY, &key, 0o600), (CA, &certificate, 0o644)])?;
        }
        Ok(true)
    }

    /// Opens the authority in a folder.
    pub(crate) fn load(dir: &Path) -> Result<Self> {
        let read = |name| {
            basalt_input::read_pem(&dir.join(name)).with_context(|| {
                format!(
                    "cannot read {}: restore the folder from its backup; for a new cluster, run \
                     `basalt-certificates init` on an empty one",
                    dir.join(name).display()
                )
            })
        };
        let (certificate, key) = (read(CA)?, read(CA_KEY)?);
        let cluster = || {
            let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
            let parsed = webpki::EndEntityCert::try_from(&der).ok()?;
            parsed.valid_uri_names().find_map(|uri| uri.strip_prefix("basalt://")).map(str::to_owned)
        };
        let damaged = |name| format!("{} is not that of an authority: restore it", dir.join(name).display());
        let cluster = cluster().with_context(|| damaged(CA))?;
        let signer = Signer::new(&cluster, &key).ok().with_context(|| damaged(CA_KEY))?;
        Ok(Self { cluster, certificate, signer })
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns why the files in `out` do not fill the order; `None` if they do.
    pub(crate) fn due(&self, order: &Order, out: &Path, now: SystemTime) -> Option<String> {
        if !out.join(CERTIFICATE).exists() {
            return Some("there was none".to_owned());
        }
        let held = match Held::read(out) {
            Ok(held) => held,
            Err(error) => return Some(error.to_string()),
        };
        let lacking = order.addresses.iter().find(|address| !held.covers(address));
        match lacking {
            _ if held.identity != order.identity => Some(format!("the old one was of {}", held.identity)),
            _ if held.authority != self.certificate => {
                Some("the old one was of another authority".to_owned())
            }
            Some(address) => Some(format!("the old one lacked {}", address.to_str())),
            None => held.problem(now, order.renew_days),
        }
    }

    /// Writes a certificate with a new key. Processes ignore a pair that does not match, so they never use
    /// half of it.
    pub(crate) fn issue(&self, order: &Order, out: &Path, now: SystemTime) -> Result<()> {
        let name = |address: &ServerName<'_>| match address {
            ServerName::IpAddress(address) => SubjectName::Ip((*address).into()),
            other => SubjectName::Dns(other.to_str().into_owned()),
        };
        let names: Vec<_> = order.addresses.iter().map(name).collect();
        let validity = now - BACKDATING..now + DAY * order.days.into();
        let PemPair { certificate, key } = self.signer.issue(&order.identity, &names, Some(validity))?;
        let problem = Held::of(self.certificate.clone(), &certificate, &key)?.problem(now, 0);
        ensure!(problem.is_none(), "{CA_KEY} does not belong to {CA}: restore both from one backup");
        let _lock = folder::locked(out)?;
        ensure!(
            !out.join(CA_KEY).exists()
                || basalt_input::read_pem(&out.join(CA)).is_ok_and(|it| it == self.certificate),
            "{} holds another authority: name another folder with --out",
            out.display()
        );
        folder::write(
            out,
            &[(CA, &self.certificate, 0o644), (KEY, &key, 0o600), (CERTIFICATE, &certificate, 0o644)],
        )
    }
}
