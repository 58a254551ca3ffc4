//! The certificate authority of one cluster, stored in a directory.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::{Identity, IdentityError, PemPair, Signer, SubjectName, role};

const CA_CERTIFICATE: &str = "ca.crt";
const CA_KEY: &str = "ca.key";

/// Certificate and key files of one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The CA certificate, PEM.
    pub ca: PathBuf,
    /// The process's certificate, PEM.
    pub certificate: PathBuf,
    /// The process's private key, PEM (PKCS 8), mode 0600.
    pub key: PathBuf,
}

/// Issues the certificates of one cluster.
#[derive(Debug)]
pub struct CertificateAuthority {
    directory: PathBuf,
    cluster: String,
    signer: Signer,
}

impl CertificateAuthority {
    /// Opens the authority in `directory`, or makes one for the cluster of this name. The directory gets mode
    /// 0700, the key 0600. Fails when the directory holds the authority of another cluster.
    pub fn create_or_load(directory: &Path, cluster: &str) -> Result<Self, IdentityError> {
        let cluster = role::checked("cluster", cluster.to_owned())?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .map_err(file("create", directory))?;
        let key_path = directory.join(CA_KEY);
        let certificate_path = directory.join(CA_CERTIFICATE);
        let key = if key_path.exists() && certificate_path.exists() {
            check_cluster(&certificate_path, &cluster)?;
            basalt_input::read_pem(&key_path).map_err(file("read", &key_path))?
        } else {
            let PemPair { certificate, key } = Signer::generate(&cluster)?;
            write_private(&key_path, &key)?;
            write_private(&certificate_path, &certificate)?;
            key
        };
        Ok(Self { directory: directory.to_owned(), signer: Signer::new(&cluster, &key)?, cluster })
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The certificate of the authority, PEM.
    pub fn certificate_path(&self) -> PathBuf {
        self.directory.join(CA_CERTIFICATE)
    }

    /// Issues a certificate and key into the authority's directory as `<role>-<name>.crt` and `.key`, and
    /// replaces older ones: running processes load them again. `names` are the addresses at which the holder
    /// is dialled; empty for a process that only dials.
    pub fn issue(
        &self,
        identity: &Identity,
        names: &[SubjectName],
    ) -> Result<CertificateFiles, IdentityError> {
        if identity.cluster() != self.cluster {
            return Err(IdentityError::OtherCluster {
                path: self.certificate_path(),
                found: self.cluster.clone(),
                expected: identity.cluster().to_owned(),
            });
        }
        let PemPair { certificate, key } = self.signer.issue(identity, names, None)?;
        let stem = format!("{}-{}", identity.role(), identity.name());
        let files = CertificateFiles {
            ca: self.certificate_path(),
            certificate: self.directory.join(format!("{stem}.crt")),
            key: self.directory.join(format!("{stem}.key")),
        };
        write_private(&files.key, &key)?;
        write_private(&files.certificate, &certificate)?;
        Ok(files)
    }
}

fn check_cluster(path: &Path, expected: &str) -> Result<(), IdentityError> {
    let content = || IdentityError::Content { path: path.to_owned(), expected: "an authority's certificate" };
    let pem = basalt_input::read_pem(path).map_err(file("read", path))?;
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| content())?;
    let certificate = webpki::EndEntityCert::try_from(&certificate).map_err(IdentityError::Parse)?;
    let found =
        certificate.valid_uri_names().find_map(|uri| uri.strip_prefix("basalt://")).ok_or_else(content)?;
    if found == expected {
        Ok(())
    } else {
        Err(IdentityError::OtherCluster {
            path: path.to_owned(),
            found: found.to_owned(),
            expected: expected.to_owned(),
        })
    }
}

/// Writes a file of mode 0600. Readers see the old content or the new one, never a part.
fn write_private(path: &Path, text: &str) -> Result<(), IdentityError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    let write = || -> io::Result<()> {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(file("write", path))
}

pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::File { action, path, source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::Role;

    #[test]
    fn issued_certificates_state_the_identity_and_keys_are_private() {
        let directory = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create_or_load(directory.path(), "c1").unwrap();
        let identity = Identity::new("c1", Role::Node, "n1").unwrap();
        let files = authority.issue(&identity, &[SubjectName::Ip([127, 0, 0, 1].into())]).unwrap();
        let certificate = CertificateDer::from_pem_file(&files.certificate).unwrap();
        assert_eq!(Identity::of_certificate(&certificate).unwrap(), identity);
        for path in [&files.key, &directory.path().join(CA_KEY)] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn an_authority_is_of_one_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create_or_load(directory.path(), "c1").unwrap();
        let certificate = fs::read(authority.certificate_path()).unwrap();
        CertificateAuthority::create_or_load(directory.path(), "c1").unwrap();
        assert_eq!(fs::read(authority.certificate_path()).unwrap(), certificate);
        assert!(matches!(
            CertificateAuthority::create_or_load(directory.path(), "c2"),
            Err(IdentityError::OtherCluster { .. })
        ));
        let stranger = Identity::new("c2", Role::Cli, "cli").unwrap();
        assert!(matches!(authority.issue(&stranger, &[]), Err(IdentityError::OtherCluster { .. })));
    }

    #[test]
    fn the_authority_itself_has_no_identity() {
        let directory = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create_or_load(directory.path(), "c1").unwrap();
        let certificate = CertificateDer::from_pem_file(authority.certificate_path()).unwrap();
        assert!(Identity::of_certificate(&certificate).is_err());
    }
}
