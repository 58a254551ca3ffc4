//! Tasks between the control plane's session and the agent: the agent gets each desired state, and readiness
//! shows the outcome.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use basalt_agent::{Agent, DesiredNode, DesiredVolume, KeyedReport, NodeReport, Reason, Refused};
use basalt_desired::{Content, DataKey};
use basalt_reactor::Handle;
use basalt_telemetry::Readiness;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::session::SessionState;
use crate::metrics::node::Meters;

/// Delays until a desired state that could not be stored is retried: from 200 ms to 5 s, of which half is
/// jitter, so that nodes do not try in step.
const SAVE_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_millis(2500))
    .with_jitter()
    .without_max_times();
/// Interval of the counts of pools and mirrors. They walk over all entries, so on a large node it is a
/// multiple of their own length, up to a limit.
const USAGE_INTERVAL: Duration = Duration::from_secs(2);
const USAGE_PAUSE_FACTOR: u32 = 4000;
const USAGE_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Pause after the claims were listed, in lengths of that walk over all entries, and its limit.
const CLAIMS_PAUSE_FACTOR: u32 = 200;
const CLAIMS_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Receiver of the newest desired state.
pub(super) type States = watch::Receiver<Option<DesiredNode>>;

/// Gives the agent each desired state that comes. One that could not be stored is retried until it is stored
/// or replaced. Runs on the reactor; ends when the daemon stops, and what is exported stays exported until
/// the reactor ends.
pub(crate) async fn desired(handle: &Handle, agent: &Agent, mut desired: States) {
    let (mut delays, mut delay) = (None, None);
    loop {
        match next(handle, &mut desired, delay).await {
            Next::End => return,
            Next::Another => (delays, delay) = (None, None),
            Next::Again => {}
        }
        let Some(newest) = desired.borrow_and_update().clone() else { continue };
        let revision = newest.revision;
        delay = match agent.apply(newest).await {
            Ok(()) => {
                if delays.take().is_some() {
                    tracing::info!(%revision, "stored the desired state");
                }
                None
            }
            Err(error @ Refused::NotKept(_)) => {
                if delays.is_none() {
                    tracing::error!(%revision, %error, "cannot apply a desired state; retrying");
                }
                let begin = || SAVE_BACKOFF.with_jitter_seed(handle.random_u64()).build();
                delays.get_or_insert_with(begin).next()
            }
            Err(error) => {
                tracing::error!(%revision, %error, "a desired state was refused");
                None
            }
        };
    }
}

/// Gives the agent the data keys that come, without waiting for a desired state that is being stored.
pub(super) async fn keys(agent: Agent, mut keys: watch::Receiver<Vec<DataKey>>) {
    while keys.changed().await.is_ok() {
        agent.unlock(&keys.borrow_and_update());
    }
}

/// Tells the log the claims of the newest desired state.
pub(super) async fn claims(mut states: watch::Receiver<Option<DesiredNode>>) {
    loop {
        let (began, volumes) =
            (Instant::now(), states.borrow_and_update().as_ref().map(|it| it.volumes.clone()));
        if let Some(volumes) = volumes {
            basalt_telemetry::name_claims(claims_of(&volumes));
        }
        sleep((began.elapsed() * CLAIMS_PAUSE_FACTOR).min(CLAIMS_PAUSE_MAX)).await;
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns claims by the ids and names of volumes. A snapshot has the claim of its volume. Only a served
/// volume is known by its name, because that of a released one may belong to another by now.
fn claims_of(volumes: &[Arc<DesiredVolume>]) -> Vec<(String, &str)> {
    let own: BTreeMap<_, _> = volumes.iter().filter_map(|it| Some((it.id, it.claim.as_deref()?))).collect();
    let mut claims = Vec::new();
    for volume in volumes {
        let owner = if let Content::SnapshotOf(source) = volume.content { source } else { volume.id };
        if let Some(&claim) = own.get(&owner) {
            claims.push((volume.id.to_string(), claim));
            claims.extend(volume.serve.then(|| (volume.name.clone(), claim)));
        }
    }
    claims
}

/// Publishes the counters of pools and mirrors every few seconds. Runs on the reactor for as long as that
/// does.
pub(super) async fn counts(handle: Handle, agent: Agent, meters: Meters) {
    loop {
        let began = handle.precise_now();
        meters.pools.send_replace(agent.pool_counts());
        meters.mirrors.send_replace(agent.mirror_counts());
        meters.limits.send_replace(agent.limit_counts());
        meters.socket_transports.send_replace(agent.socket_transports());
        let pause = handle.precise_now().since(began) * USAGE_PAUSE_FACTOR;
        handle.sleep(pause.clamp(USAGE_INTERVAL, USAGE_INTERVAL_MAX)).await;
    }
}

/// Waits for the shutdown request, prepares the agent, and confirms.
pub(crate) async fn end(agent: Agent, to_end: oneshot::Receiver<oneshot::Sender<()>>) {
    if let Ok(prepared) = to_end.await {
        agent.prepare_for_shutdown().await;
        // The receiver may have timed out.
        prepared.send(()).ok();
    }
}

/// Waits for the request that follows the handover, has the agent store its last checksums, and confirms.
pub(crate) async fn finish(agent: Agent, to_finish: oneshot::Receiver<oneshot::Sender<()>>) {
    if let Ok(finished) = to_finish.await {
        agent.finish_shutdown().await;
        // The receiver may have timed out.
        finished.send(()).ok();
    }
}

/// Ends once the desired state no longer names this node as the target of a replicated volume.
pub(crate) async fn handover(mut states: watch::Receiver<Option<DesiredNode>>) {
    let is_done = |state: &Option<DesiredNode>| {
        !state.iter().flat_map(|state| &state.volumes).any(|volume| volume.is_target())
    };
    // An error means that no desired state can come any more.
    states.wait_for(is_done).await.ok();
}

/// Next thing to do.
enum Next {
    /// Another desired state came.
    Another,
    /// Another try of the last one.
    Again,
    /// None can come any more.
    End,
}

async fn next(
    handle: &Handle,
    desired: &mut watch::Receiver<Option<DesiredNode>>,
    delay: Option<Duration>,
) -> Next {
    let again = async {
        let Some(delay) = delay else { return pending().await };
        handle.sleep(delay).await;
    };
    tokio::select! {
        changed = desired.changed() => if changed.is_ok() { Next::Another } else { Next::End },
        () = again => Next::Again,
    }
}

/// Ready while the daemon has a session with the control plane, from the time when it has brought up its
/// pools and volumes.
pub(crate) async fn readiness(
    readiness: Readiness,
    mut states: watch::Receiver<SessionState>,
    mut reports: watch::Receiver<Option<KeyedReport>>,
) {
    let control = readiness.gate("control-plane", "no session yet");
    let settled = readiness.gate("desired-state", "not tried yet");
    let mut startup = Startup::default();
    loop {
        let is_connected = match &*states.borrow_and_update() {
            SessionState::Connected { .. } => {
                control.open();
                true
            }
            SessionState::Disconnected(reason) => {
                control.close(reason.clone());
                false
            }
        };
        match startup.obstacle(is_connected, reports.borrow_and_update().as_ref().map(KeyedReport::node)) {
            None => settled.open(),
            Some(reason) => settled.close(reason),
        }
        let ended = tokio::select! {
            changed = states.changed() => changed.is_err(),
            changed = reports.changed() => changed.is_err(),
        };
        if ended {
            return;
        }
    }
}

/// Latch for the end of the daemon's start. Later jobs are ordinary work, and leave the daemon ready.
#[derive(Default)]
struct Startup {
    is_over: bool,
}

impl Startup {
    /// Reason why the desired state is not in effect, as far as that is not a matter of a pool or a volume.
    fn obstacle(&mut self, is_connected: bool, report: Option<&NodeReport>) -> Option<String> {
        let problems = report.map_or(&[][..], |report| &report.problems);
        if let Some(problem) = problems.iter().find(|problem| problem.reason == Reason::StateNotKept) {
            return Some(problem.message.clone());
        }
        let is_settled = report.is_some_and(|report| report.settled);
        self.is_over |= is_connected && is_settled;
        (!self.is_over && !is_settled).then(|| "pools and volumes are still being brought up".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::io;
    use std::net::SocketAddr;
    use std::rc::Rc;

    use basalt_agent::{
        AgentConfig, DiskOpener, Listeners, LocalFuture, Ports, Reporter, StateStore, StoreError,
    };
    use basalt_bdev::BlockDevice;
    use basalt_reactor::sim::{World, WorldOptions};
    use basalt_reactor::{DiskError, Reactor, ReactorOptions, SocketError};

    use super::*;
    use crate::node::store::tests::desired as state;

    /// A data directory that is full for a while, and the states persisted in it.
    #[derive(Default)]
    struct Directory {
        full: Cell<bool>,
        tries: Cell<u32>,
        kept: RefCell<Option<DesiredNode>>,
        reports: RefCell<Vec<NodeReport>>,
    }

    struct Port(Rc<Directory>);

    impl StateStore for Port {
        fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>> {
            Box::pin(async { Ok(None) })
        }

        fn save(&self, desired: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>> {
            self.0.tries.set(self.0.tries.get() + 1);
            if self.0.full.get() {
                return Box::pin(async { Err(StoreError::Io(io::ErrorKind::StorageFull.into())) });
            }
            *self.0.kept.borrow_mut() = Some(DesiredNode::clone(desired));
            Box::pin(async { Ok(()) })
        }
    }

    impl Reporter for Port {
        fn report(&self, report: &KeyedReport) {
            self.0.reports.borrow_mut().push(report.whole());
        }
    }

    impl DiskOpener for Port {
        fn open(&self, _: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>> {
            Box::pin(async { Err(DiskError::NotFound) })
        }
    }

    impl Listeners for Port {
        fn listen(&self, bind: SocketAddr, _: SocketAddr) -> Result<SocketAddr, SocketError> {
            Ok(bind)
        }

        fn unlisten(&self, _: SocketAddr) {}
    }

    /// Runs on a reactor of a simulated world, with a daemon that follows what is sent.
    fn run<F: Future<Output = ()> + 'static>(
        test: impl FnOnce(Handle, Rc<Directory>, watch::Sender<Option<DesiredNode>>) -> F + 'static,
    ) {
        let world = World::new(1, WorldOptions::default());
        let node = world.add_node([10, 0, 0, 1].into());
        let options = ReactorOptions { buffer_bytes: 8 << 20, ..ReactorOptions::default() };
        let mut reactor = Reactor::new(Box::new(world.driver(node)), &options);
        let handle = reactor.handle();
        let task = handle.clone().spawn(async move {
            let directory = Rc::<Directory>::default();
            let port = || Rc::new(Port(Rc::clone(&directory)));
            let ports = Ports {
                disks: port(),
                layers: Vec::new(),
                exporters: Vec::new(),
                listeners: port(),
                store: port(),
                reporter: port(),
                transports: None,
            };
            let agent = Agent::start(&handle, AgentConfig::default(), ports).await.unwrap();
            let (send, receive) = watch::channel(None);
            let follower = handle.clone();
            drop(handle.spawn(async move { desired(&follower, &agent, receive).await }));
            test(handle, directory, send).await;
        });
        for _ in 0..1_000_000 {
            let turn = reactor.turn();
            if task.is_done() {
                return;
            }
            if let Some(next) = turn.next_timer.into_iter().chain(world.next_event()).min()
                && turn.progress == basalt_reactor::Progress::Idle
            {
                world.advance_to(next.max(world.now()));
            }
        }
        panic!("no progress");
    }

    #[test]
    fn only_the_jobs_of_the_start_keep_a_daemon_from_being_ready() {
        let mut startup = Startup::default();
        let mut waits = |is_connected, settled| {
            startup.obstacle(is_connected, Some(&NodeReport { settled, ..NodeReport::default() })).is_some()
        };
        assert!(waits(false, false) && !waits(false, true));
        assert!(waits(true, false), "the stored state is not the end of the start");
        assert!(!waits(true, true));
        assert!(!waits(true, false), "a change is ordinary work");
    }

    #[test]
    fn a_state_that_could_not_be_kept_is_tried_until_it_is() {
        run(async |handle, directory, states| {
            directory.full.set(true);
            states.send_replace(Some(state(1)));
            handle.sleep(Duration::from_secs(60)).await;
            let tries = directory.tries.get();
            assert!((10..40).contains(&tries), "{tries} tries in a minute");
            let mut startup = Startup { is_over: true };
            let reason = startup.obstacle(true, directory.reports.borrow().last()).unwrap();
            assert!(reason.contains("data directory"), "{reason}");
            directory.full.set(false);
            handle.sleep(Duration::from_secs(5)).await;
            assert_eq!(*directory.kept.borrow(), Some(state(1)), "nothing else had to change");
            assert_eq!(startup.obstacle(true, directory.reports.borrow().last()), None);
        });
    }

    #[test]
    fn a_newer_state_takes_the_place_of_one_that_could_not_be_kept() {
        run(async |handle, directory, states| {
            directory.full.set(true);
            states.send_replace(Some(state(1)));
            handle.sleep(Duration::from_secs(60)).await;
            directory.full.set(false);
            states.send_replace(Some(state(2)));
            handle.sleep(Duration::from_millis(1)).await;
            assert_eq!(*directory.kept.borrow(), Some(state(2)), "it is tried at once");
            handle.sleep(Duration::from_secs(60)).await;
            assert_eq!(*directory.kept.borrow(), Some(state(2)));
        });
    }
}
