//! Flags, then environment, then a TOML file, in that precedence.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of both roles, each from any of the three sources. Names in the file are those of the flags.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Settings {
    /// The unix socket to serve on
    #[arg(long, env = "BASALT_ENDPOINT", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub endpoint: Option<PathBuf>,
    /// The apiserver and how to log in there; by default the cluster that this process runs in
    #[arg(long, env = "BASALT_KUBECONFIG", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub kubeconfig: Option<PathBuf>,
    /// Address of /metrics, /healthz and /readyz; by default a free port of 127.0.0.1
    #[arg(long, env = "BASALT_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// text or json
    #[arg(long, env = "BASALT_LOG_FORMAT")]
    pub log_format: Option<String>,
    /// Filter of log lines, for example info,basalt_csi=debug
    #[arg(long, env = "BASALT_LOG_FILTER")]
    pub log_filter: Option<String>,
    /// Thin provisioning for classes without the parameter thin; false by default
    #[arg(long, env = "BASALT_DEFAULT_THIN", value_name = "BOOL", help_heading = "Controller")]
    pub default_thin: Option<bool>,
}
