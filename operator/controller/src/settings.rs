//! Flags, then environment, then a TOML file, in that precedence.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use basalt_identity::{CertificateFiles, Credentials, Identity, IdentityError, Role, Security};
use basalt_settings::FileError;
use basalt_telemetry::{LogFormat, LogsError};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::keys::VaultConfig;

/// Settings, each from any of the three sources. Names in the file are those of the flags without the dashes
/// in front.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Settings {
    /// The apiserver and how to log in there; without it, the cluster that this process runs in, or
    /// ~/.kube/config
    #[arg(long, env = "BASALT_KUBECONFIG", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    kubeconfig: Option<PathBuf>,
    /// Members of the control plane
    #[arg(long, env = "BASALT_CONTROL", value_name = "HOST:PORT,...", value_delimiter = ',')]
    control: Option<Vec<String>>,
    /// A StorageCluster to apply and install in --lease-namespace, in place of --control and certificates;
    /// the Helm chart sets it
    #[arg(long, env = "BASALT_STORAGE_CLUSTER", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    storage_cluster: Option<PathBuf>,
    /// Address of /metrics, /healthz and /readyz
    #[arg(long, env = "BASALT_METRICS_LISTEN", value_name = "IP:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// Name of this process among several; by default a new one each time
    #[arg(long, env = "BASALT_IDENTITY")]
    identity: Option<String>,
    /// Namespace of the lease by which one process leads
    #[arg(long, env = "BASALT_LEASE_NAMESPACE")]
    lease_namespace: Option<String>,
    /// Name of that lease
    #[arg(long, env = "BASALT_LEASE_NAME")]
    lease_name: Option<String>,
    /// Seconds after its last renewal at which a leader counts as gone, from 4 to 60
    #[arg(long, env = "BASALT_LEASE_SECONDS")]
    lease_seconds: Option<u64>,
    /// Delete a dead node's pods that use only Basalt volumes, once the node is cut off from them
    #[arg(long, env = "BASALT_DELETE_PODS_OF_DEAD_NODES", num_args = 0..=1, default_missing_value = "true")]
    delete_pods_of_dead_nodes: Option<bool>,
    /// Delete a pod whose mount has failed, once its volumes are sound, so that its controller replaces it
    #[arg(long, env = "BASALT_RESTART_PODS_OF_FAILED_MOUNTS", num_args = 0..=1, default_missing_value = "true")]
    restart_pods_of_failed_mounts: Option<bool>,
    /// Namespace of the Secrets that hold the wrapping keys of encrypted volumes [default: basalt-keys]
    #[arg(long, env = "BASALT_KEY_NAMESPACE")]
    key_namespace: Option<String>,
    /// URL of Vault or OpenBao, whose transit engine then holds new wrapping keys
    #[arg(long, env = "BASALT_VAULT_ADDRESS", value_name = "URL")]
    vault_address: Option<String>,
    /// Path of the transit engine [default: transit]
    #[arg(long, env = "BASALT_VAULT_MOUNT", value_name = "PATH")]
    vault_mount: Option<String>,
    /// File with a token for Vault; read again for each request
    #[arg(long, env = "BASALT_VAULT_TOKEN_FILE", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    vault_token_file: Option<PathBuf>,
    /// The certificate of Vault's authority, PEM [default: those of the system]
    #[arg(long, env = "BASALT_VAULT_CA", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    vault_ca: Option<PathBuf>,
    /// The certificate of the cluster's authority, PEM
    #[arg(long, env = "BASALT_TLS_CA", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_ca: Option<PathBuf>,
    /// The certificate of this process, PEM
    #[arg(long, env = "BASALT_TLS_CERT", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_cert: Option<PathBuf>,
    /// The private key of this process, PEM
    #[arg(long, env = "BASALT_TLS_KEY", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_key: Option<PathBuf>,
    /// Speak to the control plane without TLS; only on loopback
    #[arg(long, env = "BASALT_INSECURE_PLAINTEXT", num_args = 0..=1, default_missing_value = "true")]
    insecure_plaintext: Option<bool>,
    /// The name of the cluster; needed with --insecure-plaintext, otherwise the certificate says it
    #[arg(long, env = "BASALT_CLUSTER_NAME")]
    cluster_name: Option<String>,
    /// text or json
    #[arg(long, env = "BASALT_LOG_FORMAT")]
    log_format: Option<String>,
    /// Filter of log lines, for example info,basalt_controller=debug
    #[arg(long, env = "BASALT_LOG_FILTER")]
    log_filter: Option<String>,
}

/// Complete configuration of the operator.
#[derive(Debug, Clone)]
pub struct Config {
    /// The kubeconfig, if one was given.
    pub kubeconfig: Option<PathBuf>,
    /// Way to the control plane.
    pub control: Control,
    /// Address of metrics and probes.
    pub metrics_listen: SocketAddr,
    /// Name of this process among several.
    pub identity: String,
    /// Namespace of the lease.
    pub lease_namespace: String,
    /// Name of the lease.
    pub lease_name: String,
    /// Duration of the lease.
    pub lease_duration: Duration,
    /// True if the pods of dead nodes are deleted.
    pub delete_pods_of_dead_nodes: bool,
    /// True if the pods of failed mounts are restarted.
    pub restart_pods_of_failed_mounts: bool,
    /// Namespace of the Secrets with wrapping keys.
    pub key_namespace: String,
    /// Transit engine for wrapping keys.
    pub vault: Option<VaultConfig>,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Filter of log lines.
    pub log_filter: String,
}

/// Way to the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// Members that somebody else runs.
    Given {
        /// Their addresses.
        members: Vec<String>,
        /// Security of the connections.
        security: SecurityConfig,
    },
    /// Members that the operator installs, as the StorageCluster in this file says.
    Installed(PathBuf),
}

/// Security of the connections to the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecurityConfig {
    /// Mutual TLS.
    Tls(CertificateFiles),
    /// Without, in the cluster of this name.
    Plaintext {
        /// The cluster's name.
        cluster: String,
    },
}

/// Mistake in the settings.
#[derive(Debug, Error)]
pub enum SettingsError {
    /// Something that has no default.
    #[error("--{flag} is missing (or the variable {variable}, or {flag} in the configuration file)")]
    Missing {
        /// The flag.
        flag: &'static str,
        /// The variable.
        variable: &'static str,
    },
    /// Neither TLS nor plaintext, or both.
    #[error(
        "give --tls-ca, --tls-cert and --tls-key, or --insecure-plaintext and --cluster-name without them"
    )]
    Security,
    /// Two ways to the control plane.
    #[error(
        "--storage-cluster makes its own control plane: leave out --control, --tls-* and --insecure-plaintext"
    )]
    TwoControlPlanes,
    /// Settings of Vault without its address or token.
    #[error("for Vault, give both --vault-address and --vault-token-file")]
    Vault,
    /// A lease duration out of range.
    #[error("--lease-seconds must be from 4 to 60, not {0}")]
    Lease(u64),
    /// An unknown log format.
    #[error(transparent)]
    LogFormat(#[from] LogsError),
    /// The file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Settings {
    /// Completes the settings from a file.
    ///
    /// # Errors
    /// When the file cannot be read or understood.
    pub fn or_file(self, path: &Path) -> Result<Self, SettingsError> {
        Ok(basalt_settings::or_file(&self, path)?)
    }

    /// The kubeconfig, if one was given.
    #[must_use]
    pub fn kubeconfig(&self) -> Option<&Path> {
        self.kubeconfig.as_deref()
    }

    /// The settings with their defaults, checked.
    ///
    /// # Errors
    /// [`SettingsError`] names the flag.
    pub fn check(self) -> Result<Config, SettingsError> {
        let lease_seconds = self.lease_seconds.unwrap_or(8);
        if !(4..=60).contains(&lease_seconds) {
            return Err(SettingsError::Lease(lease_seconds));
        }
        let plaintext = self.insecure_plaintext.unwrap_or(false);
        let members = self.control.filter(|control| !control.is_empty());
        let given = |security| match members.clone() {
            Some(members) => Ok(Control::Given { members, security }),
            None => Err(SettingsError::Missing { flag: "control", variable: "BASALT_CONTROL" }),
        };
        let control = match (self.storage_cluster, self.tls_ca, self.tls_cert, self.tls_key) {
            (Some(path), None, None, None) if !plaintext && members.is_none() => Control::Installed(path),
            (Some(_), ..) => return Err(SettingsError::TwoControlPlanes),
            (None, Some(ca), Some(certificate), Some(key)) if !plaintext => {
                given(SecurityConfig::Tls(CertificateFiles { ca, certificate, key }))?
            }
            (None, None, None, None) if plaintext => given(SecurityConfig::Plaintext {
                cluster: self.cluster_name.ok_or(SettingsError::Security)?,
            })?,
            _ => return Err(SettingsError::Security),
        };
        let vault = match (self.vault_address, self.vault_token_file) {
            (Some(address), Some(token_file)) => {
                let mount = self.vault_mount.as_deref().unwrap_or("transit").trim_matches('/').to_owned();
                Some(VaultConfig { address, mount, token_file, ca: self.vault_ca })
            }
            (None, None) if self.vault_mount.is_none() && self.vault_ca.is_none() => None,
            _ => return Err(SettingsError::Vault),
        };
        Ok(Config {
            kubeconfig: self.kubeconfig,
            control,
            metrics_listen: self.metrics_listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 9_464))),
            identity: self.identity.unwrap_or_else(|| format!("basalt-operator-{}", uuid::Uuid::new_v4())),
            lease_namespace: self.lease_namespace.unwrap_or_else(|| "kube-system".to_owned()),
            lease_name: self.lease_name.unwrap_or_else(|| "basalt-operator".to_owned()),
            lease_duration: Duration::from_secs(lease_seconds),
            delete_pods_of_dead_nodes: self.delete_pods_of_dead_nodes.unwrap_or(false),
            restart_pods_of_failed_mounts: self.restart_pods_of_failed_mounts.unwrap_or(false),
            key_namespace: self.key_namespace.unwrap_or_else(|| "basalt-keys".to_owned()),
            vault,
            log_format: self.log_format.as_deref().unwrap_or("text").parse()?,
            log_filter: self.log_filter.unwrap_or_else(|| "info".to_owned()),
        })
    }
}

impl SecurityConfig {
    /// Loads the certificates, and keeps them fresh for as long as the runtime runs.
    ///
    /// # Errors
    /// When they cannot be loaded.
    pub fn load(&self) -> Result<Security, IdentityError> {
        match self {
            Self::Tls(files) => {
                let credentials = Credentials::load(files)?;
                tokio::spawn(credentials.clone().follow_files(Duration::from_secs(10)));
                Ok(Security::Tls(credentials))
            }
            Self::Plaintext { cluster } => {
                Ok(Security::Plaintext(Identity::new(cluster.clone(), Role::Operator, "operator")?))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn plaintext() -> Settings {
        Settings {
            control: Some(vec!["127.0.0.1:7000".to_owned()]),
            insecure_plaintext: Some(true),
            cluster_name: Some("dev".to_owned()),
            ..Settings::default()
        }
    }

    #[test]
    fn the_command_line_goes_before_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("operator.toml");
        fs::write(&path, "lease-name = \"file\"\nlease-namespace = \"file\"\ncontrol = [\"127.0.0.1:1\"]\n")
            .unwrap();
        let settings = Settings { lease_name: Some("flag".to_owned()), ..plaintext() };
        let config = settings.or_file(&path).unwrap().check().unwrap();
        assert!(!config.delete_pods_of_dead_nodes, "off by default");
        assert!(!config.restart_pods_of_failed_mounts, "off by default");
        assert_eq!(config.lease_name, "flag");
        assert_eq!(config.lease_namespace, "file");
        assert!(matches!(config.control, Control::Given { members, .. } if members == ["127.0.0.1:7000"]));
        fs::write(&path, "leese-name = \"x\"\n").unwrap();
        assert!(matches!(plaintext().or_file(&path), Err(SettingsError::File(_))));
    }

    #[test]
    fn a_storage_cluster_takes_the_place_of_members_and_certificates() {
        let with = |settings| Settings { storage_cluster: Some("bsc.yaml".into()), ..settings }.check();
        assert_eq!(with(Settings::default()).unwrap().control, Control::Installed("bsc.yaml".into()));
        assert!(matches!(with(plaintext()), Err(SettingsError::TwoControlPlanes)));
    }

    #[test]
    fn half_a_security_is_none() {
        let files = |settings: Settings| Settings { tls_ca: Some("ca".into()), ..settings };
        assert!(matches!(files(plaintext()).check(), Err(SettingsError::Security)));
        let nothing = Settings { insecure_plaintext: None, ..plaintext() };
        assert!(matches!(nothing.check(), Err(SettingsError::Security)));
        let no_control = Settings { control: None, ..plaintext() };
        assert!(matches!(no_control.check(), Err(SettingsError::Missing { flag: "control", .. })));
        let hasty = Settings { lease_seconds: Some(1), ..plaintext() };
        assert!(matches!(hasty.check(), Err(SettingsError::Lease(1))));
    }
}
