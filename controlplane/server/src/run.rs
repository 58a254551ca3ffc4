//! Startup, serving and shutdown of a member.

use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use basalt_core::{
    ClientRequest, EmptyMember, Fatal, Founding, Limits, Member, Recovered, Reply, Role, Start, Status,
    Timing,
};
use basalt_identity::{Credentials, Identity, IdentityError, Security};
use basalt_model::{ClusterId, FeatureLevel};
use basalt_proto::{
    FILE_DESCRIPTOR_SET, api::control_plane_server::ControlPlaneServer,
    membership::membership_server::MembershipServer, node::node_session_server::NodeSessionServer,
    peer::peer_server::PeerServer,
};
use basalt_raft::{DirectoryDisk, DiskError, PeerRefusal};
use basalt_telemetry::{Exporter, ExporterConfig, ExporterError, Gate, LogsError, Outage, Readiness};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{oneshot, watch},
};
use tonic::transport::Server;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    api::ControlPlaneService,
    config::{Addresses, Config, ConfigError, SecurityConfig},
    driver::{self, About, Answer, Clock, Driver, Input},
    edge::Edge,
    gauges,
    guard::GuardLayer,
    listen::{self, ListenError},
    membership::MembershipService,
    peers::{self, Inbound, PeerService, Peers},
    sessions::NodeSessionService,
};

/// Interval at which certificate files are checked for changes.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(10);
/// Deadline for the handover to another leader when this one is told to stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The file that binds a data directory to the cluster's name.
const CLUSTER_FILE: &str = "cluster-name";

/// Reason why the process ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Logs(#[from] LogsError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the certificate is for {found}; this process is {expected}")]
    OtherIdentity { found: Box<Identity>, expected: Box<Identity> },
    #[error(
        "{} belongs to a member of cluster {found:?}, this is {expected:?}; give this member its own directory",
        path.display()
    )]
    OtherCluster { path: PathBuf, found: String, expected: String },
    #[error(
        "{} holds a state: run `basalt-control recover` without --from-disks to go on with it. If it is a cluster that was created after \
         the loss, move the directory away",
        .0.display()
    )]
    NotEmpty(PathBuf),
    #[error(
        "nothing was changed: the directory is of incarnation {found}, and --if-incarnation is {expected}"
    )]
    OtherIncarnation { found: u64, expected: u64 },
    #[error("cannot use {}: {source}", path.display())]
    DataDir { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Member(#[from] Fatal),
    #[error("the other members refuse this one: {refusal}; {remedy}")]
    Refused { refusal: PeerRefusal, remedy: &'static str },
    #[error(transparent)]
    Metrics(#[from] ExporterError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("a server ended: {0}")]
    Server(#[from] tonic::transport::Error),
    #[error("cannot set up threads or signals: {0}")]
    System(#[source] io::Error),
    #[error("the member's thread ended unexpectedly (see the panic in the log)")]
    Thread,
}

/// Runs a member until it is told to stop or cannot go on.
pub(crate) fn run(config: &Config) -> Result<(), Failure> {
    let readiness = Readiness::new();
    let gate = readiness.gate("member", "the log is being opened");
    let shared = Arc::new(OnceLock::new());
    let exporter = ExporterConfig {
        listen: config.metrics_listen,
        process: "basalt-control",
        version: env!("CARGO_PKG_VERSION"),
    };
    let collector = gauges::collector(Arc::clone(&shared), log_dir(config));
    let exporter = Exporter::start_with(&exporter, readiness, collector)?;
    gauges::describe();
    tracing::info!(address = %exporter.address(), "serving metrics");

    let security = security(config)?;
    let disk = open_disk(config)?;
    let clock = Clock::new();
    let core = core_config(config);
    let timing = core.timing.clone();
    let mut member = Member::open(core, disk, clock.now(), seed())?;
    member.use_entropy(seed);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("edge")
        .enable_all()
        .build()
        .map_err(Failure::System)?;
    runtime.block_on(serve(config, security, member, clock, &timing, &shared, &gate))
}

/// Begins a new incarnation of the cluster with this member's disk alone.
pub(crate) fn recover(config: &Config, if_incarnation: Option<u64>) -> Result<Recovered, Failure> {
    let disk = open_disk(config)?;
    if let Some(expected) = if_incarnation
        && let Some(found) = crate::inspect::read(config)?.map(|log| log.state.incarnation().0)
        && found != expected
    {
        return Err(Failure::OtherIncarnation { found, expected });
    }
    Ok(basalt_core::recover(&core_config(config), disk, Clock::new().now().wall, seed())?)
}

/// Begins a new incarnation of the cluster on this member's empty disk, with what the nodes know.
pub(crate) fn recover_from_disks(config: &Config) -> Result<Recovered, Failure> {
    let security = security(config)?;
    let member = EmptyMember::open(core_config(config), open_disk(config)?, seed())?;
    let member = member.ok_or_else(|| Failure::NotEmpty(config.data_dir.clone()))?;
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::System)?;
    runtime.block_on(crate::recovery::serve(config, security, member))
}

async fn serve(
    config: &Config,
    security: Security,
    member: Member<DirectoryDisk>,
    clock: Clock,
    timing: &Timing,
    shared: &OnceLock<Driver>,
    gate: &Gate,
) -> Result<(), Failure> {
    // Bind the ports before the member runs, so that a port in use does not cost an election.
    let api_connections = listen::listen(config.api_listen, "clients and daemons", security.clone()).await?;
    let peer_connections = listen::listen(config.peer_listen, "other members", security.clone()).await?;
    if let Security::Tls(credentials) = &security {
        tokio::spawn(Arc::clone(credentials).follow_files(CERTIFICATE_INTERVAL));
    }
    let handle = tokio::runtime::Handle::current();
    let peer_security = security.clone();
    let inbound = Inbound::default();
    let refusals = inbound.clone();
    let heartbeat = timing.tick * timing.heartbeat_ticks;
    let (driver, ended) =
        driver::start(member, clock, timing.tick, config.peers.clone(), move |addresses, inputs| {
            Peers::new(handle, addresses, peer_security, refusals, inputs, heartbeat)
        })
        .map_err(Failure::System)?;
    // Set once, here.
    let driver = shared.get_or_init(|| driver).clone();
    tracing::info!(member = %config.member, api = %config.api_listen, peers = %config.peer_listen, "member runs");

    let edge = Edge::new(driver.clone(), &config.cluster, security.clone());
    let (health, health_service) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| Failure::System(io::Error::other(error)))?;
    let server = || {
        Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(10)))
            .http2_keepalive_timeout(Some(Duration::from_secs(5)))
            .layer(GuardLayer::new(security.clone(), Some(driver.status())))
    };
    let api = server()
        .add_service(ControlPlaneServer::new(ControlPlaneService::new(edge.clone())))
        .add_service(MembershipServer::new(MembershipService::new(edge)))
        .add_service(
            NodeSessionServer::new(NodeSessionService::new(driver.clone()))
                .max_decoding_message_size(peers::MESSAGE_BYTES_MAX)
                .max_encoding_message_size(peers::MESSAGE_BYTES_MAX),
        )
        .add_service(health_service)
        .add_service(reflection)
        .serve_with_incoming(api_connections);
    let peer = server()
        .add_service(
            PeerServer::new(PeerService::new(driver.clone(), inbound))
                .max_decoding_message_size(peers::MESSAGE_BYTES_MAX),
        )
        .serve_with_incoming(peer_connections);
    tokio::select! {
        served = api => served.map_err(Failure::from),
        served = peer => served.map_err(Failure::from),
        end = ended => end_of(end),
        refused = follow_status(driver.status(), gate, &health) => Err(refused),
        asked = asked_to_stop() => {
            asked?;
            tracing::info!("told to stop");
            hand_over(&driver).await;
            if let Err(refused) = driver.send(Input::Stop) {
                tracing::debug!(%refused, "the member's thread was not told to stop");
            }
            Ok(())
        }
    }
}

fn end_of(end: Result<Result<(), Fatal>, oneshot::error::RecvError>) -> Result<(), Failure> {
    end.map_err(|_| Failure::Thread)?.map_err(Failure::from)
}

/// Keeps readiness and gRPC health in step with the member's status. Returns when the other members refuse it
/// permanently, which ends the process.
async fn follow_status(mut status: watch::Receiver<Status>, gate: &Gate, health: &HealthReporter) -> Failure {
    let (mut logged, mut outage) = (None, Outage::default());
    loop {
        let now = status.borrow_and_update().clone();
        let description = describe_status(&now);
        if logged.as_ref() != Some(&description) {
            tracing::info!("{description}");
            logged = Some(description);
        }
        if let Some(refusal) = now.refused
            && let Some(remedy) = remedy(refusal)
        {
            return Failure::Refused { refusal, remedy };
        }
        let serving = match waits_for(&now) {
            Some(reason) => {
                gate.close(reason);
                ServingStatus::NotServing
            }
            None => {
                outage = Outage::default();
                gate.open();
                ServingStatus::Serving
            }
        };
        health.set_service_status("", serving).await;
        let warn_later = async {
            if let Some(reason) = waits_for(&now) {
                let end = outage.grace_end(tokio::time::Instant::now());
                tokio::time::sleep_until(end).await;
                if outage.needs_warning(end) {
                    tracing::warn!("this member serves nobody: {reason}");
                }
            }
            std::future::pending().await
        };
        let changed = tokio::select! { changed = status.changed() => changed, never = warn_later => never };
        if changed.is_err() {
            // The thread has ended; its result arrives on another channel.
            return std::future::pending().await;
        }
    }
}

/// Describes a member's status for the log.
fn describe_status(status: &Status) -> String {
    let role = match status.role {
        Role::Waiting => "waits to be part of a cluster",
        Role::Learner => "is a learner",
        Role::Follower => "follows",
        Role::Candidate => "asks for votes",
        Role::Leader => "leads",
    };
    let leader = match status.leader {
        Some(leader) if leader == status.id => String::new(),
        Some(leader) => format!(", member {leader} leads"),
        None => ", no leader is known".to_owned(),
    };
    let waits = match status.role {
        Role::Waiting => waits_for(status).map(|reason| format!(": {reason}")),
        Role::Learner | Role::Follower | Role::Candidate | Role::Leader => {
            status.refused.map(|refusal| format!("; the other members refuse it: {refusal}"))
        }
    };
    format!("this member {role} in term {}{leader}{}", status.term, waits.unwrap_or_default())
}

/// Reason why a member serves nobody at the moment, with what a person can do about it.
pub(crate) fn waits_for(status: &Status) -> Option<String> {
    if let Some(refusal) = status.refused {
        return Some(format!("the other members refuse this one: {refusal}"));
    }
    match (&status.founding, status.role, status.leader) {
        (Some(founding), ..) => Some(describe_bootstrap(founding)),
        (None, Role::Waiting, _) => Some("this member has not been added to the cluster yet".to_owned()),
        (None, _, None) => Some(describe_no_leader(status)),
        (None, _, Some(_)) => None,
    }
}

fn describe_no_leader(status: &Status) -> String {
    let voters = status.voters.len();
    if status.silent.is_empty() || voters == 0 {
        return "no leader is known; an election may be under way".to_owned();
    }
    let silent = status.silent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    format!(
        "no leader is known: of {voters} voters {} must reach each other, and member {} has no contact with {silent}: start them, or repair the network \
         between them; if the disks of a majority are permanently lost, run `kubectl basalt recover`, or without the chart \
         `basalt-control recover` on the stopped member with the highest log",
        voters / 2 + 1,
        status.id
    )
}

fn describe_bootstrap(founding: &Founding) -> String {
    match founding {
        Founding::Asking { silent } => {
            let silent = silent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            format!(
                "the cluster is created as soon as every member of --peers has answered that it knows none; silent: {silent}"
            )
        }
        Founding::Yielding { to } => {
            format!(
                "member {to} has --bootstrap too and the lower id: it creates the cluster and adds this one"
            )
        }
        Founding::Exists { by, cluster } => {
            format!(
                "--bootstrap has no effect: member {by} knows cluster {cluster}, which has not added this member yet"
            )
        }
    }
}

/// Returns the remedy for a permanent refusal.
fn remedy(refusal: PeerRefusal) -> Option<&'static str> {
    match refusal {
        PeerRefusal::WrongCluster { .. } => Some(
            "start it with the directory of that cluster, or, to join it, with an empty directory, without --bootstrap and \
             under an id that is added to it",
        ),
        PeerRefusal::WrongDisk => Some(
            "the directory that belongs to this id was lost or exchanged: restore it, or add a new member under a new id with \
             an empty directory, in place of this one; --bootstrap does not help, because the cluster exists",
        ),
        PeerRefusal::Removed => Some("its id is never used again: add a new member with an empty directory"),
        PeerRefusal::Unknown => None,
    }
}

async fn asked_to_stop() -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::System)?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Failure::System),
    }
}

/// Transfers leadership before a graceful stop, so that clients hardly notice.
async fn hand_over(driver: &Driver) {
    let mut status = driver.status();
    if status.borrow().role != Role::Leader {
        return;
    }
    let handed_over = async {
        match driver.ask(ClientRequest::TransferLeader { to: None }, About::Nothing).await {
            Ok(Answer { reply: Reply::Transferring { to }, .. }) => {
                tracing::info!(%to, "handing over");
                // An error means that the thread is gone, and with it the leadership.
                drop(status.wait_for(|status| status.role != Role::Leader).await);
            }
            Ok(Answer { reply: Reply::Failed(error), .. }) => tracing::info!("cannot hand over: {error}"),
            Ok(_) => tracing::info!("cannot hand over: the member's reply does not match the request"),
            Err(refused) => tracing::info!("cannot hand over: {refused}"),
        }
    };
    if tokio::time::timeout(HANDOVER_TIMEOUT, handed_over).await.is_err() {
        tracing::info!("no other member took over in time");
    }
}

fn security(config: &Config) -> Result<Security, Failure> {
    let expected = Identity::new(&config.cluster, basalt_identity::Role::Member, config.member.to_string())?;
    match &config.security {
        SecurityConfig::Plaintext => {
            tracing::warn!("without TLS: anyone on this machine can be anyone in this cluster");
            Ok(Security::Plaintext(expected))
        }
        SecurityConfig::Tls(files) => {
            let credentials = Credentials::load(files)?;
            if *credentials.identity() != expected {
                let found = Box::new(credentials.identity().clone());
                return Err(Failure::OtherIdentity { found, expected: Box::new(expected) });
            }
            Ok(Security::Tls(credentials))
        }
    }
}

/// Directory of the member's log and snapshots.
pub(crate) fn log_dir(config: &Config) -> PathBuf {
    config.data_dir.join("log")
}

/// Opens the data directory, and checks that it belongs to this cluster.
fn open_disk(config: &Config) -> Result<DirectoryDisk, Failure> {
    let disk = DirectoryDisk::open(&log_dir(config))?;
    let path = config.data_dir.join(CLUSTER_FILE);
    let failure = |source| Failure::DataDir { path: path.clone(), source };
    match fs::read_to_string(&path) {
        Ok(found) if found.trim() == config.cluster => {}
        Ok(found) => {
            let found = found.trim().to_owned();
            return Err(Failure::OtherCluster { path, found, expected: config.cluster.clone() });
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::write(&path, format!("{}\n", config.cluster)).map_err(failure)?;
        }
        Err(error) => return Err(failure(error)),
    }
    Ok(disk)
}

pub(crate) fn core_config(config: &Config) -> basalt_core::Config {
    let member = |id, addresses: &Addresses| basalt_model::Member {
        id,
        disk: None,
        peer_address: addresses.peer.clone(),
        api_address: addresses.api.clone(),
        supports: FeatureLevel::SUPPORTED,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        replaces: None,
    };
    let start = if config.bootstrap {
        Start::Bootstrap {
            cluster: ClusterId::from_random(random()),
            others: config.peers.iter().map(|(id, addresses)| member(*id, addresses)).collect(),
        }
    } else {
        Start::Join { cluster: None }
    };
    basalt_core::Config {
        member: member(config.member, &config.advertise),
        start,
        initial_level: config.initial_level,
        peers: config.peers.keys().copied().collect(),
        timing: Timing::default(),
        limits: Limits::default(),
    }
}

/// Random number from the operating system.
pub(crate) fn random() -> u128 {
    // A version 4 UUID has six fixed bits; two of them give more than enough for each purpose here.
    uuid::Uuid::new_v4().as_u128() ^ uuid::Uuid::new_v4().as_u128().rotate_left(64)
}

/// Returns 64 random bits from the operating system. The fixed bits of the two UUID halves do not overlap.
pub(crate) fn seed() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0 ^ uuid::Uuid::new_v4().as_u64_pair().1
}
