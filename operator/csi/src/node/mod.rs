//! The node service: devices, file systems and mounts of one node. `docs/internals/csi-node.md` has the
//! rules.
//!
//! Each step checks the kernel's state first and does only what is missing, so every call can be repeated
//! after a crash. A system call on a volume blocks while its target is unavailable. Calls and background work
//! therefore run through `system::on_thread`, where they may block.

mod apiserver;
mod connection;
mod fabrics;
mod failures;
mod file_system;
mod firewall;
mod follow;
mod hidden_keys;
mod interfaces;
mod io_queues;
mod iscsi;
mod kernel_tls;
mod locks;
mod logins;
mod methods;
mod mounts;
mod nfs;
mod paths;
mod publications;
mod publish;
mod quiesce;
mod records;
mod registration;
mod service;
mod share;
mod shutdown;
mod space;
mod stage;
mod system;
mod trim;

use std::num::{NonZeroU16, NonZeroU64};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use basalt_telemetry::Gate;

use self::apiserver::Apiserver;
use self::locks::Locks;
pub use self::quiesce::freezer::Freezer;
use self::records::Records;
pub use self::share::serve_share;
use crate::errors::is_object_name;
use crate::server::{self, ServerError};
use crate::settings::Settings;
use crate::v1::node_server::NodeServer;
use crate::{DRIVER_NAME, identity};

type Result<T, E = tonic::Status> = std::result::Result<T, E>;

/// Failure to start the node service.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node's name is missing or malformed.
    #[error("--node must be the name of this machine's Node object")]
    Name,
    /// The state folder cannot be made.
    #[error("cannot create the folder {}: check --state-dir", .0.display())]
    StateDir(PathBuf, #[source] std::io::Error),
}

/// The node service.
pub struct Node {
    name: String,
    apiserver: Apiserver,
    initiator: basalt_initiator::Client,
    records: Records,
    publications: publications::Publications,
    freezer: Freezer,
    nfs: nfs::Client,
    /// Locks of mounts and file systems. A holder may hang on its device.
    mount_locks: Locks,
    /// Locks of connections, records and annotations, taken after a mount lock. A holder does no I/O on the
    /// device, so a node that was cut off can always disconnect.
    connection_locks: Locks,
    /// Lock that runs the node's trims one at a time, taken before a mount lock.
    trim_turn: tokio::sync::Mutex<()>,
    registration_socket: Option<PathBuf>,
    /// Kubelet's root, if the driver runs in a pod: mounts elsewhere stay in its container.
    shared_folder: Option<PathBuf>,
    pod: Option<String>,
    volumes_max: u16,
    io_queues: io_queues::IoQueues,
    trim_interval_seconds: Option<NonZeroU64>,
    rotation_interval: Option<Duration>,
}

impl Node {
    /// Checks the settings, and loads the kernel's modules.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn new(kube: kube::Client, settings: &Settings) -> Result<Arc<Self>, StartError> {
        let name = settings.node.clone().filter(|name| is_object_name(name)).ok_or(StartError::Name)?;
        let folder = settings.state_dir.as_deref().unwrap_or(Path::new("/run/basalt/csi"));
        let unusable = |error| StartError::StateDir(folder.to_owned(), error);
        let records = Records::open(folder).map_err(unusable)?;
        let freezer = Freezer::open(folder).map_err(unusable)?;
        let initiator =
            settings.initiator_socket.as_deref().unwrap_or(Path::new("/run/basalt/initiator.sock"));
        let socket_in = |folder: &PathBuf| folder.join(format!("{DRIVER_NAME}-reg.sock"));
        let kubelet_root = settings.registration_dir.as_deref().and_then(Path::parent);
        let rotation_seconds = settings.key_rotation_seconds.unwrap_or(7 * 24 * 3600);
        methods::load_modules();
        Ok(Arc::new(Self {
            apiserver: Apiserver::new(kube, &name),
            name,
            initiator: basalt_initiator::Client::new(initiator),
            records,
            publications: publications::Publications::new(folder),
            freezer,
            nfs: nfs::Client::default(),
            mount_locks: Locks::default(),
            connection_locks: Locks::default(),
            trim_turn: tokio::sync::Mutex::default(),
            registration_socket: settings.registration_dir.as_ref().map(socket_in),
            shared_folder: kubelet_root.filter(|_| settings.pod.is_some()).map(Path::to_owned),
            pod: settings.pod.clone(),
            volumes_max: settings.max_volumes.map_or(128, NonZeroU16::get),
            io_queues: io_queues::IoQueues::new(settings.io_queues),
            trim_interval_seconds: NonZeroU64::new(settings.trim_interval_seconds.unwrap_or(24 * 3600)),
            rotation_interval: (rotation_seconds > 0).then(|| Duration::from_secs(rotation_seconds)),
        }))
    }

    /// Serves at `endpoint` and maintains the staged volumes until `stop` resolves. The volumes stay attached
    /// after that.
    ///
    /// # Errors
    /// [`ServerError`].
    pub async fn serve(
        self: Arc<Self>,
        endpoint: &Path,
        ready: Gate,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ServerError> {
        let listener = server::bind(endpoint)?;
        shutdown::cancel(&self);
        let routes = identity::routes().add_service(NodeServer::new(service::Service(self.clone())));
        let registration = async {
            let Some(socket) = &self.registration_socket else {
                ready.open();
                return std::future::pending().await;
            };
            server::serve(server::bind(socket)?, registration::routes(endpoint.to_owned(), ready)).await
        };
        tokio::select! {
            ended = server::serve(listener, routes) => ended?,
            ended = registration => ended?,
            () = follow::volumes(&self) => (),
            () = follow::node_object(&self) => (),
            () = follow::shares(&self, endpoint.with_file_name("shares")) => (),
            () = failures::monitor(&self) => (),
            () = firewall::maintain(&self) => (),
            () = self.freezer.sweep(false) => (),
            () = stop => (),
        }
        // Kubelet forgets a driver whose socket is gone.
        if let Some(socket) = &self.registration_socket {
            system::warn("removing the registration", system::remove_file(socket));
        }
        shutdown::prepare(&self).await;
        Ok(())
    }
}
