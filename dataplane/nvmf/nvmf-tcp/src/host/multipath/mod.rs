//! Multipath host: one namespace over several controllers (docs/reference/nvme.md, "The multipath host").
//!
//! All paths are connected, and one is active: commands are in flight there alone. A command ends only with a
//! target's verdict, or when the namespace is lost. Sockets and time come from the reactor, so the code runs
//! in a simulated world too.

mod association;
mod awaited;
mod commands;
mod path;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_auth::Credentials;
use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_host::{BringupError, Command, ControllerFacts, HostOptions, NamespaceFacts, Outcome, Route};
use basalt_nvmf_transport::ControllerId;
use basalt_reactor::{Handle, Progress};

use self::association::{Association, Job, PathError};
pub use self::awaited::AsyncMultipath;
use self::commands::Commands;
use self::path::Path;
use super::controller::{TcpHostOptions, has_controller};

/// First pause between attempts to connect; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause. Attempts have no deadline: a file system survives a stall, but no error.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time without a completion after which a busy path is reconnected, like Linux's `io_timeout`. Keep alives
/// wake the reactor to check it.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Time without a completion after which the host fails over to another node that claims to serve. It doubles
/// until a command succeeds, because a deposed target may claim that too.
const SWITCH_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// Settings of a multipath host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultipathOptions {
    /// Settings of each controller.
    pub host: HostOptions,
    /// Routes. Other transports come before TCP, then the order counts.
    pub paths: Vec<Route>,
    /// Digests that are asked for.
    pub digests: Digests,
    /// Namespace.
    pub nsid: u32,
    /// UUID that it must have; `None` takes that of the first path that serves.
    pub uuid: Option<[u8; 16]>,
    /// Bytes of a command that a controller must take.
    pub transfer_bytes: u32,
}

impl MultipathOptions {
    /// Settings for namespace 1, without digests.
    #[must_use]
    pub fn new(host: HostOptions, paths: Vec<SocketAddr>) -> Self {
        let paths = host.transport.routes(&paths);
        Self { host, paths, digests: Digests::default(), nsid: 1, uuid: None, transfer_bytes: 4096 }
    }

    /// Settings of one path.
    #[must_use]
    pub fn at(&self, route: &Route) -> TcpHostOptions {
        TcpHostOptions::over(route, &self.host, self.digests)
    }
}

/// Namespace over several paths. It makes progress only while it is polled: call [`Multipath::poll`] once per
/// turn, also when idle.
pub struct Multipath {
    handle: Handle,
    options: MultipathOptions,
    paths: Vec<Path>,
    /// Index of the active path.
    active: Option<usize>,
    commands: Commands,
    namespace: Option<NamespaceFacts>,
    /// Controllers that were left with writes in flight, one per route at most. The network may still deliver
    /// those over newer data.
    abandoned: Vec<(Route, ControllerId)>,
    switch_timeout: Duration,
    /// Last moment at which no command was outstanding, or one ended.
    answered: Instant,
    /// Routes that were connected since the last takeover; `None` before the first.
    taken_over: Option<Vec<Route>>,
    /// Cause of the end.
    lost: Option<String>,
}

impl Multipath {
    /// Begins to connect.
    #[must_use]
    pub fn new(handle: &Handle, mut options: MultipathOptions) -> Self {
        let routes = std::mem::take(&mut options.paths);
        let mut host = Self {
            handle: handle.clone(),
            commands: Commands::new(options.host.io_queue_entries.into(), handle.now()),
            options,
            paths: Vec::new(),
            active: None,
            namespace: None,
            abandoned: Vec::new(),
            switch_timeout: SWITCH_TIMEOUT_MIN,
            answered: handle.now(),
            taken_over: None,
            lost: None,
        };
        host.set_routes(&routes);
        host
    }

    /// Takes a command; `tag` comes back with its outcome. The caller bounds their number.
    pub fn submit(&mut self, tag: u64, command: Command) {
        if self.outstanding() == 0 {
            self.answered = self.handle.now();
        }
        self.commands.waiting.push_back((tag, command));
    }

    /// Connects, sends, receives, and appends outcomes. An outcome lacks a completion only once the namespace
    /// is lost.
    pub fn poll(&mut self, outcomes: &mut Vec<Outcome>) -> Progress {
        let (mut progress, confirmed) = (Progress::Idle, self.commands.confirmed);
        for index in 0..self.paths.len() {
            progress = progress.or(self.poll_path(index).unwrap_or_else(|error| {
                self.fail(index, error);
                Progress::Busy
            }));
        }
        if self.commands.confirmed > confirmed && self.active.is_some() {
            // This target has drained the abandoned controllers, or has fenced the one that has them.
            self.abandoned.clear();
            self.switch_timeout = SWITCH_TIMEOUT_MIN;
        }
        progress = progress.or(self.choose());
        if self.is_lost() {
            self.commands.fail_waiting();
        }
        if !self.commands.finished.is_empty() {
            self.answered = self.handle.now();
            outcomes.append(&mut self.commands.finished);
            progress = Progress::Busy;
        }
        progress
    }

    /// Replaces the paths by addresses of the host's own transport.
    pub fn set_paths(&mut self, addresses: &[SocketAddr]) {
        self.set_routes(&self.options.host.transport.routes(addresses));
    }

    /// Replaces the paths. A connection stays as long as its route is listed.
    pub fn set_routes(&mut self, routes: &[Route]) {
        if let Some(index) = self.active.filter(|index| !routes.contains(&self.paths[*index].route)) {
            self.disconnect(index);
        }
        let active = self.active.map(|index| self.paths[index].route.clone());
        let mut before = std::mem::take(&mut self.paths);
        for route in routes {
            if let Some(index) = before.iter().position(|path| path.route == *route) {
                self.paths.push(before.swap_remove(index));
            } else if self.paths.iter().all(|path| path.route != *route) {
                self.paths.push(Path::new(route.clone()));
            }
        }
        self.active = self.paths.iter().position(|path| Some(&path.route) == active.as_ref());
        self.handle.wake_at(self.handle.now());
    }

    /// Replaces the secrets for later connections. Those that exist stay until their target ends them.
    pub fn set_secrets(&mut self, credentials: Option<Arc<Credentials>>, tls: Option<Arc<TlsKeys>>) {
        (self.options.host.credentials, self.options.host.tls) = (credentials, tls);
    }

    /// Fails all commands, now and later. A host that is let in again must not send writes from before it was
    /// cut off.
    pub fn give_up(&mut self, cause: &str) {
        (0..self.paths.len()).for_each(|index| self.disconnect(index));
        self.lost.get_or_insert_with(|| cause.to_owned());
    }

    /// Connects anew, and has each target end and drain the controllers of this host's siblings first. No
    /// write that they have sent until now lands after a later command of this host.
    pub fn take_over(&mut self) {
        self.taken_over = Some(Vec::new());
        (0..self.paths.len()).for_each(|index| self.disconnect(index));
        self.handle.wake_at(self.handle.now());
    }

    /// Connects again after the namespace was lost. The commands from before have failed, and are never sent.
    pub fn start_over(&mut self) {
        if self.lost.take().is_some() {
            self.commands.fail_waiting();
        }
    }

    /// Reads the size again. [`Multipath::is_current`] tells when that is done.
    pub fn refresh(&mut self) {
        self.paths.iter_mut().flat_map(|path| &mut path.association).for_each(|up| up.outdated = true);
    }

    /// True if a path serves, and no change of it is being read.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.active.and_then(|index| self.serving(index)).is_some_and(Association::is_current)
    }

    /// Address that commands go to now.
    #[must_use]
    pub fn active(&self) -> Option<SocketAddr> {
        self.active_route().map(|route| route.address)
    }

    /// Route that commands take now.
    #[must_use]
    pub fn active_route(&self) -> Option<&Route> {
        self.active.filter(|index| self.serving(*index).is_some()).map(|index| &self.paths[index].route)
    }

    /// The namespace with its last known size, once a path has served.
    #[must_use]
    pub fn namespace(&self) -> Option<&NamespaceFacts> {
        self.namespace.as_ref()
    }

    /// Commands without outcome.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.commands.waiting.len() + self.commands.in_flight() + self.commands.finished.len()
    }

    /// True once the host was cut off, the volume deleted, or [`Multipath::give_up`] called.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// Cause for each path. Empty while one serves, and at the start until all were tried.
    #[must_use]
    pub fn problem(&self) -> String {
        if self.is_lost() || self.any_serves() {
            return self.lost.clone().unwrap_or_default();
        }
        if self.paths.is_empty() {
            return "the volume has no address".to_owned();
        }
        let causes: Vec<_> = self.paths.iter().filter_map(Path::problem).collect();
        if self.namespace.is_none() && causes.len() < self.paths.len() {
            String::new()
        } else {
            causes.join("; ")
        }
    }

    /// Facts of the active controller.
    #[must_use]
    pub fn facts(&self) -> Option<ControllerFacts> {
        let up = self.serving(self.active?)?;
        Some(ControllerFacts { namespaces: vec![up.namespace.clone()], ..up.controller.facts().clone() })
    }

    /// True if no path has taken the last connection.
    pub(super) fn is_unreachable(&self) -> bool {
        self.is_lost() || self.paths.iter().all(|path| path.failure.is_some())
    }

    /// True while a path makes its first attempt that would be preferred to TCP.
    pub(super) fn expects_better(&self) -> bool {
        self.paths.iter().any(Path::is_promising)
    }

    /// A target's answer that the host is not allowed or the volume deleted, or else a failed login.
    pub(super) fn refusal(&self) -> Option<&BringupError> {
        let failed_login = || self.paths.iter().find_map(|path| path.failure.as_ref()?.failed_login());
        self.paths.iter().find_map(Path::refusal).or_else(failed_login)
    }

    /// Time for which outstanding commands have had no outcome.
    pub(super) fn waited(&self) -> Duration {
        self.handle.now() - self.answered
    }

    fn any_serves(&self) -> bool {
        (0..self.paths.len()).any(|index| self.serving(index).is_some())
    }

    fn serving(&self, index: usize) -> Option<&Association> {
        self.paths[index].association.as_ref().filter(|up| up.serves(self.namespace.as_ref()))
    }

    /// Rank of a path that serves; the lowest is the best.
    fn rank(&self, index: usize) -> Option<impl Ord + use<>> {
        Some((self.serving(index)?.ana, self.paths[index].preference(self.handle.now())))
    }

    /// True if a better path serves. This one gets no more commands then, or a busy host would never change.
    fn is_outranked(&self, index: usize) -> bool {
        let mut others = (0..self.paths.len()).filter(|other| *other != index);
        others.any(|other| self.rank(other).is_some_and(|rank| Some(rank) < self.rank(index)))
    }

    /// Makes the best path active while nothing is in flight. Of equal ones the active one stays.
    fn choose(&mut self) -> Progress {
        let before = self.active;
        if self.commands.in_flight() == 0 {
            let rank = |index| Some((self.rank(index)?, Some(index) != before, index));
            self.active = (0..self.paths.len()).filter_map(rank).min().map(|(.., index)| index);
        }
        if let Some(up) = self.active.and_then(|index| self.serving(index)) {
            self.namespace = Some(up.namespace.clone());
        }
        Progress::busy_if(self.active != before)
    }

    fn poll_path(&mut self, index: usize) -> Result<Progress, PathError> {
        let (now, is_active) = (self.handle.now(), self.active == Some(index));
        let sends = is_active && (self.commands.waiting.is_empty() || !self.is_outranked(index));
        let Some(up) = &mut self.paths[index].association else { return self.dial(index) };
        let progress = up.follow(&self.handle)?;
        if sends && up.serves(self.namespace.as_ref()) {
            self.commands.send(up, now);
        }
        let progress = progress.or(self.commands.collect(up, now)?);
        if !is_active {
            return Ok(progress.or(self.contest(index)?));
        }
        if self.commands.in_flight() > 0 && now - self.commands.moved >= STALL_MAX {
            return Err(PathError::Stalled);
        }
        Ok(progress)
    }

    /// Leaves a silent active path if another node has taken over at `index`. A target that hangs or is cut
    /// off cannot say so itself.
    fn contest(&mut self, index: usize) -> Result<Progress, PathError> {
        let active = self.active.filter(|_| self.commands.in_flight() > 0);
        let active =
            active.and_then(|at| Some((at, self.paths[at].association.as_ref()?.controller.facts().id)));
        let Path { route, association: Some(up), .. } = &mut self.paths[index] else {
            return Ok(Progress::Idle);
        };
        let answer = up.probe.take()?;
        let claims = up.serves(self.namespace.as_ref()) && up.read_at >= Some(self.commands.confirmed);
        let Some((active, id)) = active.filter(|_| claims) else { return Ok(Progress::Idle) };
        let due = self.commands.moved + self.switch_timeout;
        if self.handle.now() < due {
            self.handle.wake_at(due);
        } else if answer == Some((id, true)) {
            up.read_at = None;
        } else if answer == Some((id, false)) {
            self.switch_timeout = (self.switch_timeout * 2).min(STALL_MAX);
            self.fail(active, PathError::Superseded);
            // The silent path must not win the race to connect again.
            self.paths[active].pause = PAUSE_MAX;
            return Ok(Progress::Busy);
        } else if !up.probe.is_running() {
            let (handle, tcp) = (self.handle.clone(), self.options.at(route));
            up.probe =
                Job::start(&self.handle, async move { Ok((id, has_controller(&handle, &tcp, id).await?)) });
        }
        Ok(Progress::Idle)
    }

    /// Starts an attempt to connect, or takes its result.
    fn dial(&mut self, index: usize) -> Result<Progress, PathError> {
        let path = &mut self.paths[index];
        if let Some(up) = path.attempt.take()? {
            (path.association, path.failure, path.admitted) = (Some(up), None, Some(self.handle.now()));
            self.abandoned.retain(|(route, _)| *route != path.route);
            // Only once, or two living siblings would end each other's controllers for ever.
            if let Some(done) = self.taken_over.as_mut().filter(|done| !done.contains(&path.route)) {
                done.push(path.route.clone());
            }
            return Ok(Progress::Busy);
        }
        if !path.attempt.is_running() && self.lost.is_none() {
            // Jitter, so that the volumes of a node do not all reconnect at once.
            let pause =
                path.pause / 2 + path.pause * u32::from(self.handle.random_u64().to_le_bytes()[0]) / 512;
            let (handle, mut options) = (self.handle.clone(), self.options.clone());
            options.host.takes_over =
                self.taken_over.as_ref().is_some_and(|done| !done.contains(&path.route));
            let tcp = options.at(&path.route);
            let abandoned: Vec<_> = self.abandoned.iter().map(|(_, id)| *id).collect();
            path.attempt = Job::start(&self.handle, async move {
                handle.sleep(pause).await;
                Association::open(&handle, &tcp, &options, &abandoned).await
            });
        }
        Ok(Progress::Idle)
    }

    fn fail(&mut self, index: usize, error: PathError) {
        if self.active == Some(index) && self.outstanding() > 0 {
            self.paths[index].hold_down(self.handle.now());
        }
        self.disconnect(index);
        let path = &mut self.paths[index];
        path.pause = (path.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        let cause = error.refusal().map(|_| format!("{}: {error}", path.route));
        path.failure = Some(error);
        // A node may only lag behind the others, if it never let the host in or if another one serves.
        if let Some(cause) = cause
            && (path.admitted.is_some() || self.paths.iter().all(|path| path.refusal().is_some()))
            && !self.any_serves()
        {
            self.give_up(&cause);
        }
    }

    /// Closes a path's connections. Its commands wait again.
    fn disconnect(&mut self, index: usize) {
        let (path, now) = (&mut self.paths[index], self.handle.now());
        path.attempt = Job::NONE;
        let Some(mut up) = path.association.take() else { return };
        if path.admitted.is_some_and(|since| now - since >= PAUSE_MAX) {
            path.pause = Duration::ZERO;
        }
        up.controller.close();
        if self.active.take_if(|active| *active == index).is_none() {
            return;
        }
        let closed = self.commands.collect(&mut up, now).is_err();
        assert!(closed && self.commands.in_flight() == 0, "a closed queue keeps no command");
        if std::mem::take(&mut self.commands.in_doubt) {
            self.abandoned.push((path.route.clone(), up.controller.facts().id));
            // Any path may lead to the same target, where only a new controller waits for the old writes.
            (0..self.paths.len()).for_each(|other| self.disconnect(other));
        }
    }
}

impl fmt::Debug for Multipath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Multipath")
            .field("active", &self.active())
            .field("problem", &self.problem())
            .finish_non_exhaustive()
    }
}
