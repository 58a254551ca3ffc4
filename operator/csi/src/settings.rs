//! Flags, then environment, then a TOML file, in that precedence.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of all roles, each from any of the three sources. Names in the file are those of the flags.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Settings {
    /// The unix socket to serve on
    #[arg(long, env = "BASALT_ENDPOINT", value_name = "FILE")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub endpoint: Option<PathBuf>,
    /// Kubeconfig to use; by default the cluster that this process runs in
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
    /// Fixed number of replicas for classes without the parameter replicas
    #[arg(long, env = "BASALT_DEFAULT_REPLICAS", value_name = "COUNT", help_heading = "Controller")]
    pub default_replicas: Option<u8>,
    /// Folder with the files endpoints, ca.crt, tls.crt and tls.key; turns the SnapshotMetadata service on
    #[arg(long, env = "BASALT_CONTROL_DIR", value_name = "DIR", help_heading = "Controller")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub control_dir: Option<PathBuf>,
    /// Name of this machine's Node object
    #[arg(long, env = "BASALT_NODE", value_name = "NAME", help_heading = "Node")]
    pub node: Option<String>,
    /// Name of the driver's own pod; without it every SIGTERM counts as a shutdown of the machine
    #[arg(long, env = "BASALT_POD", value_name = "NAME", help_heading = "Node")]
    pub pod: Option<String>,
    /// Kubelet's folder plugins_registry; without it the driver does not register
    #[arg(long, env = "BASALT_REGISTRATION_DIR", value_name = "DIR", help_heading = "Node")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub registration_dir: Option<PathBuf>,
    /// The socket of basalt-initiator; /run/basalt/initiator.sock by default
    #[arg(long, env = "BASALT_INITIATOR_SOCKET", value_name = "FILE", help_heading = "Node")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub initiator_socket: Option<PathBuf>,
    /// State folder, which must survive a restart of the driver but not a reboot; /run/basalt/csi by default
    #[arg(long, env = "BASALT_STATE_DIR", value_name = "DIR", help_heading = "Node")]
    #[serde(default, deserialize_with = "basalt_settings::path")]
    pub state_dir: Option<PathBuf>,
    /// Maximum number of volumes that Kubernetes attaches to this node; 128 by default
    #[arg(long, env = "BASALT_MAX_VOLUMES", value_name = "COUNT", help_heading = "Node")]
    pub max_volumes: Option<NonZeroU16>,
    /// Maximum number of I/O queues of each nvme-tcp path; by default 4 to 16, by the storage nodes' cores
    #[arg(long, env = "BASALT_IO_QUEUES", value_name = "COUNT", help_heading = "Node")]
    pub io_queues: Option<NonZeroU16>,
    /// Time between trims of each thin volume, 0 for none; a day by default
    #[arg(long, env = "BASALT_TRIM_INTERVAL_SECONDS", value_name = "SECONDS", help_heading = "Node")]
    pub trim_interval_seconds: Option<u64>,
    /// Time between rotations of the key of each attachment, 0 for none; a week by default
    #[arg(long, env = "BASALT_KEY_ROTATION_SECONDS", value_name = "SECONDS", help_heading = "Node")]
    pub key_rotation_seconds: Option<u64>,
    /// Name of the Volume to export. The node service at --endpoint stages it below --state-dir
    #[arg(long, env = "BASALT_VOLUME", value_name = "NAME", help_heading = "Share")]
    pub volume: Option<String>,
}
