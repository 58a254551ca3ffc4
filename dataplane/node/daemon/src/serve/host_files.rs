//! Files with the DH-HMAC-CHAP credentials of hosts (docs/guide/hosts.md, "Authentication").

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use basalt_nvmf_auth::{Credentials, HostFile};
use basalt_nvmf_target::Target;
use basalt_nvmf_transport::Nqn;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::text_file;

/// Each host with its file, and with the credentials that it had at the start.
pub(super) struct HostFiles(BTreeMap<Nqn, (PathBuf, Credentials)>);

impl HostFiles {
    pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Self> {
        let mut hosts = BTreeMap::new();
        for path in paths {
            let HostFile { host, credentials } = read(path)?;
            if let Some((other, _)) = hosts.insert(host.clone(), (path.clone(), credentials)) {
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
        self.0.keys()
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
        for (host, (path, credentials)) in self.0 {
            target.set_credentials(&nqn, &host, credentials)?;
            files.push((host, path));
        }
        let _entered = runtime.enter();
        let mut hangups = signal(SignalKind::hangup()).context("cannot handle SIGHUP")?;
        let reload =
            Arc::new(move || files.iter().for_each(|(host, path)| reload(&target, &nqn, host, path)));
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
fn reload(target: &Target, nqn: &Nqn, host: &Nqn, path: &Path) {
    let applied = read(path).and_then(|file| {
        ensure!(
            file.host == *host,
            "{} names another host: restart the daemon to change hosts",
            path.display()
        );
        Ok(target.set_credentials(nqn, host, file.credentials)?)
    });
    match applied {
        Ok(()) => tracing::info!(%host, "the credentials of a host were read again"),
        Err(error) => {
            tracing::error!(%host, error = format!("{error:#}"), "a host keeps its earlier credentials")
        }
    }
}

fn read(path: &Path) -> anyhow::Result<HostFile> {
    // The message would show a secret that was given in place of its file.
    ensure!(!path.to_string_lossy().contains("DHHC-1:"), "--dhchap takes the name of a file, not a secret");
    let parsed = text_file::read(path, HostFile::BYTES_MAX).and_then(|text| Ok(text.parse()?));
    let file = parsed.with_context(|| format!("cannot use --dhchap {}", path.display()))?;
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
        assert_eq!(HostFiles::read(&[file("a", &good)]).unwrap().hosts().count(), 1);
        let cases = [
            (vec![file("a", &good), file("b", &good)], "both name the host"),
            (vec![file("bare", SECRET)], "bare: line 1 is not KEY = VALUE"),
            (vec![folder.path().join("gone")], "gone: No such file"),
            (vec![SECRET.into()], "not a secret"),
        ];
        for (paths, expected) in cases {
            let said = format!("{:#}", HostFiles::read(&paths).err().unwrap());
            assert!(said.contains(expected) && !said.contains("ERER"), "{said}");
        }
    }
}
