//! The installer: the loop around `basalt-install`, which runs only with `--storage-cluster`.
//!
//! The installer has a lease of its own, since the other loops cannot start before it has made a control
//! plane. Begin with [`run`].

pub mod capacity;
mod certificates;
mod claims;
mod connection;
pub mod drains;
mod nodes;
pub(crate) mod objects;
mod pass;
mod shares;
mod uninstall_guard;

use std::path::{Path, PathBuf};
use std::time::Duration;

use basalt_client::{Client as ControlClient, ClientError};
use basalt_crds::{ADDRESS_ANNOTATION, StorageCluster, StorageNode};
use basalt_identity::IdentityError;
use basalt_telemetry::{Gate, Readiness, sentence};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt as _};
use kube_runtime::{WatchStreamExt as _, reflector, watcher};
use thiserror::Error;
use tokio::sync::{Notify, watch};

use crate::backoff::WatchPauses;
use crate::election::{Election, ElectionConfig};
use crate::leadership::Leadership;
use crate::watch_errors::WatchErrors;
use connection::Connection;
use drains::Drains;
use objects::Objects;
use pass::Installer;

/// Pause before the lease is asked for again, or failed work is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Deadline of one pass. The next one goes on where it was cut off.
const PASS_DEADLINE: Duration = Duration::from_secs(60);
/// Largest file of `--storage-cluster`. An apiserver stores no object of this size.
const MANIFEST_BYTES_MAX: u64 = 4 << 20;

/// Connections and settings of the installer.
pub struct Installation {
    /// The apiserver.
    pub kube: Client,
    /// The StorageCluster that came with this operator.
    pub manifest: StorageCluster,
    /// Settings of the operator's election. Its namespace is that of all pods.
    pub election: ElectionConfig,
    /// Readiness checks of the process.
    pub readiness: Readiness,
    /// Output: a client of the control plane, and a new one whenever the members or the operator's
    /// certificate change.
    pub clients: watch::Sender<Option<ControlClient>>,
}

/// Failure of the installer.
#[derive(Debug, Error)]
pub enum InstallError {
    /// File that cannot be read or written.
    #[error("cannot use {}", .0.display())]
    File(PathBuf, #[source] std::io::Error),
    /// File that holds no StorageCluster.
    #[error("--storage-cluster: {} holds no StorageCluster: {}", .0.display(), basalt_input::first_line(.1))]
    Manifest(PathBuf, Box<serde_saphyr::Error>),
    /// Request that the apiserver refused.
    #[error("the apiserver says: {message}")]
    Refused {
        /// HTTP status.
        code: u16,
        /// The apiserver's words.
        message: String,
    },
    /// Request without an answer.
    #[error("the apiserver does not answer")]
    Apiserver(#[source] Box<kube::Error>),
    /// Authority that cannot sign.
    #[error(
        "the Secret {} is damaged: delete it, and all certificates are issued again",
        certificates::AUTHORITY
    )]
    Authority(#[source] IdentityError),
    /// Certificate that cannot be made or loaded.
    #[error(transparent)]
    Certificate(#[from] IdentityError),
    /// Failed call to the control plane.
    #[error(transparent)]
    ControlPlane(#[from] ClientError),
    /// Setting that cannot be understood.
    #[error(transparent)]
    Spec(#[from] basalt_plan::InvalidSpec),
    /// Name that the control plane would not take.
    #[error(transparent)]
    Name(#[from] basalt_model::InvalidName),
    /// Member without an id.
    #[error("status.members of the StorageCluster has the id 0")]
    MemberId,
    /// Retention that cannot be understood.
    #[error("spec.trashRetention")]
    Retention(#[from] basalt_model::InvalidTime),
}

impl From<kube::Error> for InstallError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::Refused { code: status.code, message: status.message },
            other => Self::Apiserver(Box::new(other)),
        }
    }
}

/// Reads the YAML of a StorageCluster.
///
/// # Errors
/// When the file cannot be read or understood.
pub fn read_manifest(path: &Path) -> Result<StorageCluster, InstallError> {
    let text = basalt_input::read_text(path, MANIFEST_BYTES_MAX)
        .map_err(|error| InstallError::File(path.to_owned(), error))?;
    serde_saphyr::from_str(&text).map_err(|error| InstallError::Manifest(path.to_owned(), Box::new(error)))
}

/// Runs until `shutdown` resolves.
///
/// # Errors
/// When there is no temporary directory for the operator's own certificate.
pub async fn run(installation: Installation, shutdown: impl Future<Output = ()>) -> Result<(), InstallError> {
    let Installation { kube, manifest, election: mut lease, readiness, clients } = installation;
    lease.name.push_str("-install");
    let for_claims = clients.subscribe();
    let gate = readiness.gate("installation", "the apiserver was not asked yet");
    let objects = Objects::new(kube.clone(), &lease.namespace);
    let (mut drains, latest) =
        (Drains::new(kube.clone(), &lease.namespace, &lease.identity), clients.subscribe());
    let mut installer = Installer::new(objects.clone(), manifest, Connection::new(clients)?, &lease.identity);
    let leadership = Leadership::new();
    let mut election = Election::new(kube, lease.clone(), leadership.clone());
    let work = async {
        loop {
            match tokio::time::timeout(lease.duration, election.try_acquire()).await {
                Ok(Ok(true)) => tokio::select! {
                    biased;
                    lost = election.keep(note_lapse) => tracing::warn!(?lost, "the installer's lease is lost"),
                    () = lead(&mut installer, (&mut drains, &latest), (&objects, &leadership), &gate) => (),
                    () = uninstall_guard::run(&objects, &leadership) => (),
                    () = leadership.during(|| capacity::run(&objects)) => (),
                    () = claims::run(&objects, &leadership, for_claims.clone()) => (),
                },
                // A standby is ready, or its Deployment would never end the process before it.
                Ok(Ok(false)) => gate.open(),
                Ok(Err(error)) => report_failure(&gate, sentence(&InstallError::from(error))),
                Err(_) => report_failure(&gate, "the apiserver does not answer".to_owned()),
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    tokio::select! {
        () = shutdown => (),
        () = Box::pin(work) => (),
    }
    if !matches!(tokio::time::timeout(2 * RETRY, election.release()).await, Ok(Ok(()))) {
        tracing::warn!("the installer's lease was not released; it expires by itself");
    }
    Ok(())
}

fn note_lapse(is_lapsed: bool) {
    if is_lapsed {
        tracing::warn!("the installer rests until its lease is renewed");
    }
}

/// Makes pass after pass. A change of the spec, or a StorageNode that waits for its address, cuts the pause
/// between two short. The caches outlast a lapse of the lease, and the passes rest during it.
async fn lead(
    installer: &mut Installer,
    (drains, clients): (&mut Drains, &watch::Receiver<Option<ControlClient>>),
    (objects, leadership): (&Objects, &Leadership),
    gate: &Gate,
) {
    let changed = Notify::new();
    let mut generation = None;
    let follow_spec = follow(objects.global::<StorageCluster>()).touched_objects().for_each(|cluster| {
        let seen = cluster.ok().and_then(|cluster| cluster.metadata.generation);
        if std::mem::replace(&mut generation, seen) != seen {
            changed.notify_one();
        }
        std::future::ready(())
    });
    let follow_addresses = follow(objects.global::<StorageNode>()).applied_objects().for_each(|node| {
        if node.is_ok_and(|node| {
            node.spec.address.is_empty() && !node.annotations().contains_key(ADDRESS_ANNOTATION)
        }) {
            changed.notify_one();
        }
        std::future::ready(())
    });
    let (nodes, writer) = reflector::store();
    let slim = follow(objects.global::<Node>()).modify(|node| {
        node.metadata.managed_fields = None;
        node.status.iter_mut().for_each(|status| status.images = None);
    });
    let follow_nodes = slim.reflect(writer).for_each(|_| std::future::ready(()));
    let events = installer.events.clone();
    let shares = Box::pin(shares::run(objects, leadership, &events, &nodes));
    let passes = leadership.during(async || {
        while nodes.wait_until_ready().await.is_ok() {
            let mut pause = RETRY;
            match tokio::time::timeout(PASS_DEADLINE, installer.pass(&nodes)).await {
                Ok(Ok(wanted)) => {
                    gate.open();
                    pause = wanted;
                }
                Ok(Err(error)) => report_failure(gate, sentence(&error)),
                Err(_) => report_failure(gate, "a pass did not end in time".to_owned()),
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => (),
                () = changed.notified() => (),
            }
        }
    });
    let drains = Box::pin(leadership.during(async || drains.run(&nodes, clients).await));
    tokio::join!(follow_spec, follow_addresses, follow_nodes, passes, drains, shares);
}

/// Returns a watch that logs its errors and goes on after them.
fn follow<K>(api: Api<K>) -> impl futures::Stream<Item = watcher::Result<watcher::Event<K>>>
where
    K: kube::Resource<DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + serde::de::DeserializeOwned
        + Send
        + 'static,
{
    follow_labelled(api, "")
}

/// Returns such a watch of the objects that a label selector finds.
fn follow_labelled<K>(
    api: Api<K>,
    labels: &str,
) -> impl futures::Stream<Item = watcher::Result<watcher::Event<K>>>
where
    K: kube::Resource<DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + serde::de::DeserializeOwned
        + Send
        + 'static,
{
    let mut errors = WatchErrors::default();
    watcher(api, watcher::Config::default().labels(labels)).backoff(WatchPauses::new()).inspect(
        move |event| {
            if let Err(error) = event {
                errors.log(&K::kind(&()), error);
            }
        },
    )
}

fn report_failure(gate: &Gate, why: String) {
    tracing::warn!(why, "the installer will try again");
    gate.close(why);
}
