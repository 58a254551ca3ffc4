//! Files with the DH-HMAC-CHAP credentials and the TLS keys of hosts (docs/guide/hosts.md).

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use basalt_nvmf_auth::psk::{PskFile, TlsKeys};
use basalt_nvmf_auth::{Credentials, HostFile};
use basalt_nvmf_target::{Target, TargetError};
use basalt_nvmf_transport::Nqn;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// Each host with its files, and with the secrets that they had at the start.
pub(super) struct HostFiles(BTreeMap<(Nqn, Kind), (PathBuf, Secrets)>);

/// Kind of a file. A host may have one of each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    DhChap,
    Tls,
}

enum Secrets {
    DhChap(Credentials),
    Tls(TlsKeys),
}

impl Secrets {
    fn set(self, target: &Target, nqn: &Nqn, host: &Nqn) -> Result<(), TargetError> {
        match self {
            Self::DhChap(credentials) => target.set_credentials(nqn, host, credentials),
            Self::Tls(keys) => target.set_tls_keys(nqn, host, keys),
        }
    }
}

impl HostFiles {
    pub(super) fn read(dhchap: &[PathBuf], tls: &[PathBuf]) -> anyhow::Result<Self> {
        let mut hosts = BTreeMap::new();
        let paths = dhchap.iter().map(|path| (Kind::DhChap, path));
        for (kind, path) in paths.chain(tls.iter().map(|path| (Kind::Tls, path))) {
            let (host, secrets) = read(kind, path)?;
            if let Some((other, _)) = hosts.insert((host.clone(), kind), (path.clone(), secrets)) {
                bail!(
                    "{} and {} both name the host {host}: give one file for it",
                    other.display(),
                    path.display()
                );
            }
        }
        Ok(Self(hosts))
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &Nqn> {
        self.0.keys().map(|(host, _)| host)
    }

    /// Makes the hosts authenticate at a subsystem, and reads their files again at each SIGHUP. Call it
    /// before the target listens.
    pub(super) fn apply(
        self,
        runtime: &Runtime,
        target: &Arc<Target>,
        nqn: Option<&Nqn>,
    ) -> anyhow::Result<()> {
        let Some(nqn) = nqn.filter(|_| !self.0.is_empty()).cloned() else { return Ok(()) };
        let (target, mut files) = (Arc::clone(target), Vec::new());
        for ((host, kind), (path, secrets)) in self.0 {
            secrets.set(&target, &nqn, &host)?;
            files.push((host, kind, path));
        }
        let _entered = runtime.enter();
        let mut hangups = signal(SignalKind::hangup()).context("cannot handle SIGHUP")?;
        let reload = Arc::new(move || {
            files.iter().for_each(|(host, kind, path)| reload(&target, &nqn, host, *kind, path))
        });
        runtime.spawn(async move {
            while hangups.recv().await.is_some() {
                let reload = Arc::clone(&reload);
                // A file system may hang, and this thread also stops the daemon.
                if let Err(error) = tokio::task::spawn_blocking(move || reload()).await {
                    tracing::error!(%error, "the files of hosts were not read again");
                }
            }
        });
        Ok(())
    }
}

/// Applies one host's file. A bad one changes nothing, and does not hold up the others.
fn reload(target: &Target, nqn: &Nqn, host: &Nqn, kind: Kind, path: &Path) {
    let applied = read(kind, path).and_then(|(named, secrets)| {
        ensure!(named == *host, "{} names another host: restart the daemon to change hosts", path.display());
        Ok(secrets.set(target, nqn, host)?)
    });
    match applied {
        Ok(()) => tracing::info!(%host, "the credentials of a host were read again"),
        Err(error) => {
            tracing::error!(%host, error = format!("{error:#}"), "a host keeps its earlier credentials")
        }
    }
}

fn read(kind: Kind, path: &Path) -> anyhow::Result<(Nqn, Secrets)> {
    let flag = if kind == Kind::Tls { "--tls-psk" } else { "--dhchap" };
    // The message would show a secret that was given in place of its file.
    let is_secret = ["DHHC-1:", "NVMeTLSkey-1:"].iter().any(|form| path.to_string_lossy().contains(form));
    ensure!(!is_secret, "{flag} takes the name of a file, not a secret");
    let text = basalt_input::read_text(path, HostFile::BYTES_MAX).map_err(anyhow::Error::from);
    let parsed = text.and_then(|text| {
        Ok(match kind {
            Kind::DhChap => {
                text.parse().map(|file: HostFile| (file.host, Secrets::DhChap(file.credentials)))?
            }
            Kind::Tls => text.parse().map(|file: PskFile| (file.host, Secrets::Tls(file.keys)))?,
        })
    });
    let file = parsed.with_context(|| format!("cannot use {flag} {}", path.display()))?;
    if path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0) {
        tracing::warn!(file = %path.display(), "every user can read the secrets of a host: set the mode to 0600");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:";

    #[test]
    fn a_wrong_file_is_named_and_its_secret_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(folder.path().join(name), text).unwrap();
            folder.path().join(name)
        };
        let good = format!("host = nqn.2026-01.io.example:a\nsecret = {SECRET}\n");
        assert_eq!(HostFiles::read(&[file("a", &good)], &[]).unwrap().hosts().count(), 1);
        let cases = [
            (vec![file("a", &good), file("b", &good)], "both name the host"),
            (vec![file("bare", SECRET)], "bare: line 1 is not KEY = VALUE"),
            (vec![folder.path().join("gone")], "gone: No such file"),
            (vec![SECRET.into()], "not a secret"),
        ];
        for (paths, expected) in cases {
            let said = format!("{:#}", HostFiles::read(&paths, &[]).err().unwrap());
            assert!(said.contains(expected) && !said.contains("ERER"), "{said}");
        }
    }
}
