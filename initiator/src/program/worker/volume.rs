//! Request queue of a volume, which outlives its connections.
//!
//! A request ends only with the target's answer, or when the volume is lost. Nothing is cached. Sockets and time come from the reactor, so the
//! code runs in a simulated world too.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_initiator::{Attach, State};
use basalt_nvmf_host::{BringupError, Outcome};
use basalt_reactor::{Handle, Progress, Task};
use rustix::io::Errno;
use slab::Slab;

use super::dial::{Association, Dial, NoPath, host_options};
use super::messages::{Report, Wanted};
use super::request::{NSID, Request, Verdict};
use crate::kernel::DEPTH;

/// First pause between attempts to connect; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause. Attempts have no deadline: a file system survives a stall, but no error.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time without a completion after which a busy queue is connected anew, as Linux's `io_timeout`. Keep alives wake the reactor to look.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Remote volume. Its frontend has [`DEPTH`] buffers, which bounds every queue here.
pub(super) struct Volume {
    handle: Handle,
    dial: Dial,
    read_only: bool,
    link: Link,
    pause: Duration,
    waiting: VecDeque<Request>,
    in_flight: Slab<Request>,
    finished: VecDeque<(Request, Result<(), Errno>)>,
    outcomes: Vec<Outcome>,
    /// Last moment at which the queue was empty or completed a command.
    moved: Instant,
    measurement_wanted: u64,
    measuring: Option<(u64, Task<Result<u64, BringupError>>)>,
    report: Report,
    unreported: bool,
}

enum Link {
    Dialing(Task<Result<Association, NoPath>>),
    Up(Box<Association>),
    Lost,
}

impl Volume {
    /// Begins to connect.
    pub(super) fn new(handle: &Handle, attach: &Attach) -> anyhow::Result<Self> {
        let dial = Dial {
            host: host_options(attach)?,
            uuid: attach.uuid,
            paths: attach.paths.clone(),
            geometry: None,
            abandoned: Vec::new(),
        };
        Ok(Self {
            handle: handle.clone(),
            link: Link::Dialing(handle.spawn(dial.clone().attempt(handle.clone(), Duration::ZERO))),
            dial,
            read_only: attach.read_only,
            pause: PAUSE_MIN,
            waiting: VecDeque::with_capacity(DEPTH.into()),
            in_flight: Slab::with_capacity(DEPTH.into()),
            finished: VecDeque::with_capacity(DEPTH.into()),
            outcomes: Vec::with_capacity(DEPTH.into()),
            moved: handle.now(),
            measurement_wanted: 0,
            measuring: None,
            report: Report::new(State::Reconnecting, ""),
            unreported: false,
        })
    }

    /// Last known size; zero before the first connection.
    pub(super) fn bytes(&self) -> u64 {
        self.dial.geometry.map_or(0, |geometry| geometry.bytes)
    }

    /// Takes a request, which comes back from [`Volume::next_finished`].
    pub(super) fn submit(&mut self, request: Request) {
        let refused = matches!(self.link, Link::Lost)
            || (self.read_only && request.operation.changes_data())
            || !self.dial.geometry.is_some_and(|geometry| request.fits(geometry));
        if refused {
            self.finished.push_back((request, Err(Errno::IO)));
        } else {
            self.waiting.push_back(request);
        }
    }

    pub(super) fn next_finished(&mut self) -> Option<(Request, Result<(), Errno>)> {
        self.finished.pop_front()
    }

    /// Returns the state if it has changed since the last call.
    pub(super) fn take_report(&mut self) -> Option<Report> {
        let geometry = self.dial.geometry.filter(|_| !matches!(self.link, Link::Lost));
        mem::take(&mut self.unreported).then(|| Report { geometry, ..self.report.clone() })
    }

    /// Follows the supervisor. A connection stays as long as its address is listed.
    pub(super) fn want(&mut self, Wanted { paths, measurement }: Wanted) {
        self.measurement_wanted = measurement;
        let outdated = match &self.link {
            Link::Up(association) => !paths.contains(&association.address),
            Link::Dialing(_) => {
                paths.iter().any(|path| !self.dial.paths.contains(path))
                    || paths.len() != self.dial.paths.len()
            }
            Link::Lost => false,
        };
        self.dial.paths = paths;
        if outdated {
            self.pause = PAUSE_MIN;
            self.reconnect("the paths have changed");
        }
    }

    /// Fails all requests, now and later. A host that is let in again must not send writes from before it was cut off.
    pub(super) fn give_up(&mut self, cause: &str) {
        self.disconnect();
        self.finished.extend(self.waiting.drain(..).map(|request| (request, Err(Errno::IO))));
        self.announce(State::Lost, cause);
    }

    pub(super) fn poll(&mut self) -> Progress {
        match &mut self.link {
            Link::Lost => return Progress::Idle,
            Link::Dialing(attempt) => match attempt.take_output() {
                None => return Progress::Idle,
                Some(Ok(association)) => self.connected(association),
                Some(Err(failed)) if failed.is_final => self.give_up(&failed.causes.join("; ")),
                Some(Err(failed)) => self.reconnect(&failed.causes.join("; ")),
            },
            Link::Up(association) => {
                let address = association.address;
                match self.measure().map_err(Into::into).and_then(|()| self.exchange()) {
                    Ok(progress) => return progress,
                    Err(cause) => {
                        // The failed path goes last: it may take connections and serve no I/O.
                        self.dial.paths.sort_by_key(|path| *path == address);
                        self.reconnect(&format!("{address}: {cause}"));
                    }
                }
            }
        }
        Progress::Busy
    }

    /// Sends waiting requests and takes completions. An error ends the association.
    fn exchange(&mut self) -> anyhow::Result<Progress> {
        let Link::Up(association) = &mut self.link else { return Ok(Progress::Idle) };
        let now = self.handle.now();
        if self.in_flight.is_empty() {
            self.moved = now;
        }
        while let Some(mut request) = self.waiting.pop_front() {
            let command = request.command(association.geometry.block_shift);
            let taken = association.queue.submit(self.in_flight.insert(request) as u64, command);
            assert!(
                taken.is_ok(),
                "the queue has a place for every buffer, and was open after its last poll"
            );
        }
        let progress = association.queue.poll(&mut self.outcomes);
        let (over, mut failure) = (association.queue.over(), None);
        let mut outcomes = mem::take(&mut self.outcomes);
        for outcome in outcomes.drain(..) {
            self.moved = now;
            failure = failure.or(self.conclude(outcome).err());
        }
        self.outcomes = outcomes;
        anyhow::ensure!(now - self.moved < STALL_MAX, "no command completed for {STALL_MAX:?}");
        failure.or(over.map(Into::into)).map_or(Ok(progress), Err)
    }

    /// Finishes a request or queues it again. The error says why its path failed.
    fn conclude(&mut self, outcome: Outcome) -> anyhow::Result<()> {
        let mut request = self.in_flight.remove(usize::try_from(outcome.tag)?);
        request.take_back(outcome.payload);
        let status = match outcome.result {
            Ok(completion) => completion.status(),
            Err(error) => {
                if request.operation.changes_data() {
                    self.abandon_controller();
                }
                self.waiting.push_back(request);
                return Err(error.into());
            }
        };
        match request.complete(status) {
            Verdict::Done(result) => self.finished.push_back((request, result)),
            Verdict::Continue => self.waiting.push_back(request),
            Verdict::Reconnect => {
                self.waiting.push_back(request);
                anyhow::bail!("the target answered {status}");
            }
        }
        self.pause = PAUSE_MIN;
        Ok(())
    }

    /// Asks for the size when the supervisor wants it, and takes the answer.
    fn measure(&mut self) -> Result<(), BringupError> {
        let Link::Up(association) = &mut self.link else { return Ok(()) };
        if let Some((number, task)) = &mut self.measuring {
            let Some(blocks) = task.take_output() else { return Ok(()) };
            let geometry = &mut association.geometry;
            geometry.bytes = geometry.bytes.max(blocks? << geometry.block_shift);
            self.dial.geometry = Some(*geometry);
            self.report.measurement = *number;
            self.unreported = true;
            self.measuring = None;
        }
        if self.report.measurement < self.measurement_wanted {
            self.measuring =
                Some((self.measurement_wanted, self.handle.spawn(association.controller.blocks(NSID))));
        }
        Ok(())
    }

    fn connected(&mut self, association: Association) {
        // A former target is fenced by the cluster before another one serves.
        let Dial { abandoned, paths, geometry, .. } = &mut self.dial;
        abandoned.retain(|(address, _)| *address != association.address && paths.contains(address));
        *geometry = Some(association.geometry);
        let over = association.queue.over();
        self.link = Link::Up(Box::new(association));
        match over {
            Some(error) => self.reconnect(&error.to_string()),
            None => self.announce(State::Connected, ""),
        }
    }

    fn reconnect(&mut self, cause: &str) {
        self.disconnect();
        // Jitter: the volumes of a node do not all knock at once.
        let pause = self.pause / 2 + self.pause * u32::from(self.handle.random_u64().to_le_bytes()[0]) / 512;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        self.link = Link::Dialing(self.handle.spawn(self.dial.clone().attempt(self.handle.clone(), pause)));
        self.announce(State::Reconnecting, cause);
    }

    /// Closes all connections. Requests in flight wait again.
    fn disconnect(&mut self) {
        if let Some((_, task)) = self.measuring.take() {
            task.abort();
        }
        if self.in_flight.iter().any(|(_, request)| request.operation.changes_data()) {
            self.abandon_controller();
        }
        match mem::replace(&mut self.link, Link::Lost) {
            Link::Lost => {}
            Link::Dialing(attempt) => attempt.abort(),
            Link::Up(association) => {
                let Association { controller, mut queue, .. } = *association;
                // Without its controller the queue hands every command back, with an error that tells nothing new.
                drop(controller);
                queue.poll(&mut self.outcomes);
                while let Some(outcome) = self.outcomes.pop() {
                    self.conclude(outcome).unwrap_or_default();
                }
            }
        }
        assert!(self.in_flight.is_empty(), "a closed queue keeps no command");
    }

    fn abandon_controller(&mut self) {
        let Link::Up(association) = &self.link else { return };
        let controller = (association.address, association.controller.facts().id);
        if !self.dial.abandoned.contains(&controller) {
            self.dial.abandoned.push(controller);
        }
    }

    fn announce(&mut self, state: State, cause: &str) {
        self.unreported |= self.report.state != state || self.report.message != cause;
        self.report.state = state;
        cause.clone_into(&mut self.report.message);
    }
}
