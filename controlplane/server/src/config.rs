//! Flags, then environment, then a TOML file, in that precedence.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use basalt_identity::CertificateFiles;
use basalt_model::{FeatureLevel, MemberId};
use basalt_settings::FileError;
use basalt_telemetry::{LogFormat, LogsError};
use serde::{Deserialize, Serialize};

/// Settings, each from any of the three sources. Names in the file are those of the flags without the dashes
/// in front.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct Settings {
    /// Id of this member: greater than 0, bound to its data directory, and never reused
    #[arg(long, global = true, env = "BASALT_MEMBER_ID")]
    member_id: Option<u64>,
    /// The name of the cluster, as in the certificates
    #[arg(long, global = true, env = "BASALT_CLUSTER_NAME")]
    cluster_name: Option<String>,
    /// Directory of the log and the snapshots
    #[arg(long, global = true, env = "BASALT_DATA_DIR")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    data_dir: Option<PathBuf>,
    /// Address to listen on for clients and daemons
    #[arg(long, global = true, env = "BASALT_API_LISTEN")]
    api_listen: Option<SocketAddr>,
    /// Address of this member for clients and daemons, if not the one it listens on
    #[arg(long, global = true, env = "BASALT_API_ADVERTISE", value_name = "HOST:PORT")]
    api_advertise: Option<String>,
    /// Address to listen on for other members
    #[arg(long, global = true, env = "BASALT_PEER_LISTEN")]
    peer_listen: Option<SocketAddr>,
    /// Address of this member for other members, if not the one it listens on
    #[arg(long, global = true, env = "BASALT_PEER_ADVERTISE", value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// Address of /metrics, /healthz and /readyz
    #[arg(long, global = true, env = "BASALT_METRICS_LISTEN")]
    metrics_listen: Option<SocketAddr>,
    /// Peer addresses of the initial members: 1=HOST:PORT,2=HOST:PORT,...
    #[arg(long, global = true, env = "BASALT_PEERS", value_name = "ID=HOST:PORT,...")]
    peers: Option<String>,
    /// Client addresses of the same members
    #[arg(long, global = true, env = "BASALT_API_PEERS", value_name = "ID=HOST:PORT,...")]
    api_peers: Option<String>,
    /// CA certificate of the cluster, PEM
    #[arg(long, global = true, env = "BASALT_TLS_CA", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_ca: Option<PathBuf>,
    /// The certificate of this member, PEM
    #[arg(long, global = true, env = "BASALT_TLS_CERT", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_cert: Option<PathBuf>,
    /// The private key of this member, PEM
    #[arg(long, global = true, env = "BASALT_TLS_KEY", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    tls_key: Option<PathBuf>,
    /// Run without TLS and trust the identity that callers claim; only on loopback
    #[arg(long, global = true, env = "BASALT_INSECURE_PLAINTEXT", num_args = 0..=1, require_equals = true,
        default_missing_value = "true")]
    insecure_plaintext: Option<bool>,
    /// Create the cluster if this member's directory is empty. Give it to one member, once
    #[arg(long, global = true, env = "BASALT_BOOTSTRAP", num_args = 0..=1, require_equals = true,
        default_missing_value = "true")]
    bootstrap: Option<bool>,
    /// Feature level of a cluster that --bootstrap creates; 20 allows a downgrade, and a lower one counts as
    /// 20 [default: the highest]
    #[arg(long, global = true, env = "BASALT_INITIAL_FEATURE_LEVEL", value_name = "LEVEL")]
    initial_feature_level: Option<u32>,
    /// text or json
    #[arg(long, global = true, env = "BASALT_LOG_FORMAT")]
    log_format: Option<String>,
    /// Filter of log lines, for example info,basalt_core=debug
    #[arg(long, global = true, env = "BASALT_LOG_FILTER")]
    log_filter: Option<String>,
}

/// Addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// Address for other members.
    pub(crate) peer: String,
    /// Address for clients and daemons; empty if it is not known yet.
    pub(crate) api: String,
}

/// Security of the connections to others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SecurityConfig {
    Tls(CertificateFiles),
    Plaintext,
}

/// Complete configuration of a member.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub(crate) member: MemberId,
    pub(crate) cluster: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) api_listen: SocketAddr,
    pub(crate) peer_listen: SocketAddr,
    pub(crate) metrics_listen: SocketAddr,
    /// Addresses of this member.
    pub(crate) advertise: Addresses,
    /// Addresses of the other members.
    pub(crate) peers: BTreeMap<MemberId, Addresses>,
    pub(crate) security: SecurityConfig,
    pub(crate) bootstrap: bool,
    pub(crate) initial_level: FeatureLevel,
    pub(crate) log_format: LogFormat,
    pub(crate) log_filter: String,
}

/// Mistake in the settings.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("--{flag} is missing (or the variable {variable}, or {flag} in the configuration file)")]
    Missing { flag: &'static str, variable: String },
    #[error("--member-id must be greater than 0")]
    MemberId,
    #[error("--initial-feature-level must be at most {}", FeatureLevel::SUPPORTED)]
    InitialLevel,
    #[error("--{flag}: {entry:?} is not ID=HOST:PORT with an ID greater than 0")]
    Peer { flag: &'static str, entry: String },
    #[error("give --tls-ca, --tls-cert and --tls-key, or --insecure-plaintext without them")]
    Security,
    #[error(transparent)]
    LogFormat(#[from] LogsError),
    #[error(transparent)]
    File(#[from] FileError),
}

impl Settings {
    /// Completes the settings from a file.
    pub(crate) fn or_file(self, path: &Path) -> Result<Self, ConfigError> {
        Ok(basalt_settings::or_file(&self, path)?)
    }

    /// Validates the settings, and fills in defaults.
    pub(crate) fn resolve(self) -> Result<Config, ConfigError> {
        let member = MemberId::new(required("member-id", self.member_id)?).ok_or(ConfigError::MemberId)?;
        let api_listen = required("api-listen", self.api_listen)?;
        let peer_listen = required("peer-listen", self.peer_listen)?;
        let api_peers = peers("api-peers", self.api_peers.as_deref().unwrap_or_default())?;
        let mut others = BTreeMap::new();
        for (id, peer) in peers("peers", self.peers.as_deref().unwrap_or_default())? {
            if id != member {
                let api = api_peers.get(&id).cloned().unwrap_or_default();
                others.insert(id, Addresses { peer, api });
            }
        }
        let initial_level = self.initial_feature_level.map_or(FeatureLevel::SUPPORTED, FeatureLevel);
        if initial_level > FeatureLevel::SUPPORTED {
            return Err(ConfigError::InitialLevel);
        }
        Ok(Config {
            member,
            cluster: required("cluster-name", self.cluster_name)?,
            data_dir: required("data-dir", self.data_dir)?,
            api_listen,
            peer_listen,
            metrics_listen: required("metrics-listen", self.metrics_listen)?,
            advertise: Addresses {
                peer: self.peer_advertise.unwrap_or_else(|| peer_listen.to_string()),
                api: self.api_advertise.unwrap_or_else(|| api_listen.to_string()),
            },
            peers: others,
            security: match (self.tls_ca, self.tls_cert, self.tls_key, self.insecure_plaintext) {
                (Some(ca), Some(certificate), Some(key), None | Some(false)) => {
                    SecurityConfig::Tls(CertificateFiles { ca, certificate, key })
                }
                (None, None, None, Some(true)) => SecurityConfig::Plaintext,
                _ => return Err(ConfigError::Security),
            },
            bootstrap: self.bootstrap.unwrap_or(false),
            // The members of an older cluster may still have the setting with which it was created.
            initial_level: initial_level.max(FeatureLevel::FLOOR),
            log_format: self.log_format.as_deref().map(str::parse).transpose()?.unwrap_or_default(),
            log_filter: self.log_filter.unwrap_or_else(|| "info".to_owned()),
        })
    }
}

fn required<T>(flag: &'static str, value: Option<T>) -> Result<T, ConfigError> {
    let variable = || format!("BASALT_{}", flag.replace('-', "_").to_ascii_uppercase());
    value.ok_or_else(|| ConfigError::Missing { flag, variable: variable() })
}

fn peers(flag: &'static str, text: &str) -> Result<BTreeMap<MemberId, String>, ConfigError> {
    let parse = |entry: &str| {
        let (id, address) = entry.split_once('=')?;
        let (host, port) = address.rsplit_once(':')?;
        port.parse::<u16>().ok()?;
        let id = id.trim().parse().ok().and_then(MemberId::new)?;
        (!host.is_empty()).then(|| (id, address.to_owned()))
    };
    let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    entries
        .map(|entry| parse(entry).ok_or_else(|| ConfigError::Peer { flag, entry: entry.to_owned() }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn settings() -> Settings {
        Settings {
            member_id: Some(1),
            cluster_name: Some("c1".into()),
            data_dir: Some("/d".into()),
            api_listen: Some("127.0.0.1:1".parse().unwrap()),
            peer_listen: Some("127.0.0.1:2".parse().unwrap()),
            metrics_listen: Some("127.0.0.1:3".parse().unwrap()),
            peers: Some("1=a:1, 2=b:2".into()),
            api_peers: Some("2=c:3".into()),
            insecure_plaintext: Some(true),
            ..Settings::default()
        }
    }

    #[test]
    fn the_others_are_known_without_oneself() {
        let config = settings().resolve().unwrap();
        let two = MemberId::new(2).unwrap();
        let addresses = Addresses { peer: "b:2".into(), api: "c:3".into() };
        assert_eq!(config.peers, BTreeMap::from([(two, addresses)]));
        assert_eq!(config.advertise.api, "127.0.0.1:1");
    }

    #[test]
    fn what_is_missing_or_wrong_is_named() {
        let error = |change: fn(&mut Settings)| {
            let mut settings = settings();
            change(&mut settings);
            settings.resolve().unwrap_err().to_string()
        };
        assert!(error(|s| s.data_dir = None).contains("BASALT_DATA_DIR"));
        assert!(error(|s| s.member_id = Some(0)).contains("greater than 0"));
        assert!(error(|s| s.peers = Some("2=b".into())).contains("2=b"));
        assert!(error(|s| s.peers = Some("0=b:1".into())).contains("0=b:1"));
        assert!(error(|s| s.insecure_plaintext = None).contains("--tls-ca"));
        assert!(error(|s| s.tls_ca = Some("/ca".into())).contains("without them"));
    }

    #[test]
    fn a_new_cluster_has_the_level_that_is_asked_for_and_at_least_the_floor() {
        let level = |initial_feature_level| {
            Settings { initial_feature_level, ..settings() }.resolve().map(|config| config.initial_level)
        };
        assert_eq!(level(None).unwrap(), FeatureLevel::SUPPORTED);
        assert_eq!(level(Some(20)).unwrap(), FeatureLevel::RELEASE_0_3);
        assert_eq!(level(Some(9)).unwrap(), FeatureLevel::FLOOR);
        assert!(level(Some(99)).unwrap_err().to_string().contains("--initial-feature-level must be at most"));
    }

    #[test]
    fn flags_come_before_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control.toml");
        fs::write(&path, "cluster-name = \"file\"\nlog-filter = \"debug\"\n").unwrap();
        let config = settings().or_file(&path).unwrap().resolve().unwrap();
        assert_eq!((config.cluster.as_str(), config.log_filter.as_str()), ("c1", "debug"));
        fs::write(&path, "no-such = 1\n").unwrap();
        assert!(settings().or_file(&path).unwrap_err().to_string().contains("no-such"));
    }
}
