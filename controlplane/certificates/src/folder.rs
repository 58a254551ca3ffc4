//! The three files of one process: reading and checking them, and replacing them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use basalt_identity::{Credentials, Identity};
use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use serde_json::{Value, json};
use webpki::{EndEntityCert, KeyUsage};

pub(crate) const CA: &str = "ca.crt";
pub(crate) const CERTIFICATE: &str = "tls.crt";
pub(crate) const KEY: &str = "tls.key";
pub(crate) const DAY: Duration = Duration::from_hours(24);

/// Files that a process can load.
pub(crate) struct Held {
    pub(crate) identity: Identity,
    /// Content of [`CA`].
    pub(crate) authority: String,
    pub(crate) not_after: Timestamp,
    certificate: CertificateDer<'static>,
}

impl Held {
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let read = |name| {
            basalt_input::read_pem(&dir.join(name)).map_err(|error| anyhow!("cannot read {name}: {error}"))
        };
        Self::of(read(CA)?, &read(CERTIFICATE)?, &read(KEY)?)
    }

    /// Loads the texts as a process does, which includes the check that the key is the certificate's.
    pub(crate) fn of(authority: String, certificate: &str, key: &str) -> Result<Self> {
        let credentials = Credentials::from_pem(authority.clone().into(), certificate.into(), key.into())?;
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        // webpki tells the end of the validity only in this error, which it raises before it looks at the
        // issuer (rustls-webpki 0.103, `check_issuer_independent_properties`).
        let never = UnixTime::since_unix_epoch(Duration::MAX);
        let Err(webpki::Error::CertExpired { not_after, .. }) = verify(&certificate, "", never) else {
            bail!("{CERTIFICATE} has no time of validity");
        };
        let not_after = Timestamp::from_second(not_after.as_secs().cast_signed()).unwrap_or(Timestamp::MAX);
        Ok(Self { identity: credentials.identity().clone(), authority, not_after, certificate })
    }

    /// Returns true if a client that dials this address accepts the certificate.
    pub(crate) fn covers(&self, address: &ServerName<'_>) -> bool {
        EndEntityCert::try_from(&self.certificate)
            .is_ok_and(|it| it.verify_is_valid_for_subject_name(address).is_ok())
    }

    /// Returns why peers refuse the certificate, or will within `min_days`.
    pub(crate) fn problem(&self, now: SystemTime, min_days: u16) -> Option<String> {
        let left = self.days_left(now);
        match verify(&self.certificate, &self.authority, UnixTime::since_unix_epoch(since_epoch(now))) {
            Ok(()) => (left < min_days.into()).then(|| format!("only {left} days were left")),
            Err(webpki::Error::CertExpired { .. }) => Some("it has expired".to_owned()),
            Err(webpki::Error::CertNotValidYet { .. }) => {
                Some("it is not valid yet: check the clock".to_owned())
            }
            Err(error) => Some(format!("{CA} does not vouch for it ({error})")),
        }
    }

    fn days_left(&self, now: SystemTime) -> i64 {
        let seconds = self.not_after.as_second() - since_epoch(now).as_secs().cast_signed();
        seconds.div_euclid(DAY.as_secs().cast_signed())
    }
}

/// Returns the facts about a folder for programs.
pub(crate) fn document(dir: &Path, held: Option<&Held>, now: SystemTime) -> Value {
    json!({
        "directory": dir.to_string_lossy(),
        "identity": held.map(|held| held.identity.to_string()),
        "notAfter": held.map(|held| held.not_after.to_string()),
        "daysLeft": held.map(|held| held.days_left(now)),
    })
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

fn verify(certificate: &CertificateDer<'_>, authority: &str, time: UnixTime) -> Result<(), webpki::Error> {
    let roots: Vec<_> = CertificateDer::pem_slice_iter(authority.as_bytes()).flatten().collect();
    let anchors = roots.iter().map(webpki::anchor_from_trusted_cert).collect::<Result<Vec<_>, _>>()?;
    let (algorithms, usage) = (webpki::ALL_VERIFICATION_ALGS, KeyUsage::client_auth());
    EndEntityCert::try_from(certificate)?
        .verify_for_usage(algorithms, &anchors, &[], time, usage, None, None)
        .map(drop)
}

/// Makes a folder for its owner alone if it is missing, and keeps other runs out while the result lives.
pub(crate) fn locked(dir: &Path) -> Result<File> {
    let opened = DirBuilder::new().recursive(true).mode(0o700).create(dir).and_then(|()| File::open(dir));
    opened
        .and_then(|lock| lock.lock().map(|()| lock))
        .with_context(|| format!("cannot use {}", dir.display()))
}

/// Replaces files, given as name, content and mode. All are durable before the first is renamed, so a full
/// disk leaves the old ones. In a folder of root that one other group may read, as the package makes one for
/// a member's user, that group may read the key too.
pub(crate) fn write(dir: &Path, files: &[(&str, &str, u32)]) -> Result<()> {
    let temporary = |name: &str| dir.join(format!(".{name}.new"));
    let write = || -> io::Result<()> {
        let folder = fs::metadata(dir)?;
        let has_readers = folder.uid() == 0 && folder.gid() != 0 && folder.mode() & 0o077 == 0o050;
        for (name, text, mode) in files {
            match fs::remove_file(temporary(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(temporary(name))?;
            file.write_all(text.as_bytes())?;
            let is_shared = has_readers && *name == KEY;
            if is_shared {
                fchown(&file, None, Some(folder.gid()))?;
            }
            file.set_permissions(Permissions::from_mode(if is_shared { mode | 0o040 } else { *mode }))?;
            file.sync_all()?;
        }
        files.iter().try_for_each(|(name, ..)| fs::rename(temporary(name), dir.join(name)))?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write to {}", dir.display()))
}
