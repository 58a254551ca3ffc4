//! Blocking calls over a reactor on a thread of its own: for tools and tests.

use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::reservation::{Acquire, Register, Release};
use basalt_nvme_wire::{ReadWrite, Status, dsm};
use basalt_nvmf_host::{
    BringupError, Command, ControllerFacts, Data, DiscoveredSubsystem, FusedPair, IoCommand, Outcome,
    QueueError, Swap,
};
use basalt_reactor::{Handle, Polling, PostError, ReactorOptions, ReactorThread, Remote, StartError, start};

use super::controller::{Controller, TcpHostOptions, connect, discover as discover_on};
use super::io_queue::AsyncIoQueue;
use super::load::{Counters, Load, LoadReport, Progress, run as run_load, run_paths};
use super::multipath::{AsyncMultipath, Multipath, MultipathOptions};

/// Reason why a blocking call failed.
#[derive(Debug, thiserror::Error)]
pub enum BlockingError {
    /// No reactor could be started.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The reactor does not take work.
    #[error(transparent)]
    Post(#[from] PostError),
    /// The reactor ended.
    #[error("the host's reactor ended")]
    Ended,
    /// The controller cannot be used.
    #[error(transparent)]
    Bringup(#[from] BringupError),
    /// The queue ended.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// The controller answered a command with an error.
    #[error("{command} failed: {status}")]
    Status {
        /// Command that failed.
        command: &'static str,
        /// Status that it ended with.
        status: Status,
    },
    /// The load cannot be run against this controller.
    #[error("the load does not fit the namespace: {0}")]
    Load(&'static str),
    /// Failure of all paths, with the cause of each.
    #[error("no path is usable: {0}")]
    NoPath(String),
    /// Call that this kind of session does not have.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
}

impl BlockingError {
    /// Reason why a multipath host gets no answers.
    pub(super) fn of_paths(paths: &Multipath) -> Self {
        match (paths.refusal(), paths.problem()) {
            (Some(refusal), _) => refusal.clone().into(),
            (None, problem) if problem.is_empty() => QueueError::TimedOut.into(),
            (None, problem) => Self::NoPath(problem),
        }
    }
}

/// Reads the discovery log page of the discovery controller at `options.address`.
///
/// # Errors
/// The reason why it cannot be read.
pub fn discover(options: &TcpHostOptions) -> Result<Vec<DiscoveredSubsystem>, BlockingError> {
    let (thread, options) = (thread(None, Polling::default())?, options.clone());
    let found = call(thread.remote(), move |handle| async move { discover_on(&handle, &options).await })?;
    Ok(found?)
}

/// Connects as often and with as many queues as the load says, runs it, and reports.
///
/// `core` pins the reactor; `progress` is called several times a second until the load is done.
///
/// # Errors
/// The reason why it could not be run.
pub fn load(
    options: &TcpHostOptions,
    load: &Load,
    core: Option<usize>,
    polling: Polling,
    progress: impl FnMut(Progress),
) -> Result<LoadReport, BlockingError> {
    let (mut options, load) = (options.clone(), load.clone());
    (options.host.io_queues, options.host.io_queue_entries) = (load.queues, load.depth + 1);
    let work = |handle, counters| async move { run_load(&handle, &options, &load, &counters).await };
    watch(&thread(core, polling)?, work, progress)
}

/// Runs a load like [`load`], over several paths.
///
/// # Errors
/// The reason why it could not be run, or why no command ended for a minute.
pub fn load_paths(
    options: &MultipathOptions,
    load: &Load,
    core: Option<usize>,
    polling: Polling,
    progress: impl FnMut(Progress),
) -> Result<LoadReport, BlockingError> {
    let (mut options, load) = (MultipathOptions { nsid: load.nsid, ..options.clone() }, load.clone());
    (options.host.io_queues, options.host.io_queue_entries) = (load.queues, load.depth + 1);
    let work = |handle, counters| async move { run_paths(&handle, options, &load, &counters).await };
    watch(&thread(core, polling)?, work, progress)
}

/// Connects to all paths, and waits for one that serves. It fails at once if none takes a connection.
pub(super) async fn reach(
    handle: &Handle,
    options: MultipathOptions,
) -> Result<(Multipath, ControllerFacts), BlockingError> {
    const POLL_INTERVAL: Duration = Duration::from_millis(5);
    /// Longest wait for a better transport, so that a measurement does not begin over TCP.
    const CHOICE: Duration = Duration::from_secs(1);
    let chosen = handle.now() + CHOICE;
    let (mut paths, deadline) = (Multipath::new(handle, options), handle.now() + FAILOVER_TIMEOUT);
    while !paths.is_unreachable() && handle.now() < deadline {
        handle.sleep(POLL_INTERVAL).await;
        paths.poll(&mut Vec::new());
        if let Some(facts) = paths.facts().filter(|_| handle.now() >= chosen || !paths.expects_better()) {
            return Ok((paths, facts));
        }
    }
    Err(BlockingError::of_paths(&paths))
}

/// Runs a load on a reactor, and tells its progress until it ends.
fn watch<F: Future<Output = Result<LoadReport, BlockingError>> + 'static>(
    thread: &ReactorThread,
    work: impl FnOnce(Handle, Counters) -> F + Send + 'static,
    mut progress: impl FnMut(Progress),
) -> Result<LoadReport, BlockingError> {
    const POLL_INTERVAL: Duration = Duration::from_millis(200);
    let counters = Counters::default();
    let (report, answer) = mpsc::sync_channel(1);
    let shared = counters.clone();
    thread.remote().post(move |handle| {
        let running = work(handle.clone(), shared);
        handle.spawn(async move { tell(&report, running.await) });
    })?;
    loop {
        match answer.recv_timeout(POLL_INTERVAL) {
            Ok(outcome) => {
                progress(counters.progress());
                return outcome;
            }
            Err(mpsc::RecvTimeoutError::Timeout) => progress(counters.progress()),
            Err(mpsc::RecvTimeoutError::Disconnected) => return Err(BlockingError::Ended),
        }
    }
}

fn thread(core: Option<usize>, polling: Polling) -> Result<ReactorThread, StartError> {
    let options = ReactorOptions { polling, ..ReactorOptions::default() };
    start("nvme-host", core, options, |_| {})
}

/// Answers a caller, who waits for it unless it is gone.
fn tell<T>(caller: &mpsc::SyncSender<T>, answer: T) {
    if caller.send(answer).is_err() {
        tracing::debug!("a caller did not wait for its answer");
    }
}

/// Runs a future on a reactor and waits for its output.
fn call<T: Send + 'static, F: Future<Output = T> + 'static>(
    remote: &Remote,
    work: impl FnOnce(Handle) -> F + Send + 'static,
) -> Result<T, BlockingError> {
    let (report, answer) = mpsc::sync_channel(1);
    remote.post(move |handle| {
        let future = work(handle.clone());
        handle.spawn(async move { tell(&report, future.await) });
    })?;
    answer.recv().map_err(|_| BlockingError::Ended)
}

/// Parts of a session that live on the reactor.
#[derive(Clone)]
enum Connected {
    Single { controller: Rc<Controller>, queue: AsyncIoQueue },
    Paths(AsyncMultipath),
}

impl Connected {
    async fn run(&self, handle: &Handle, command: Command) -> Result<Outcome, BlockingError> {
        match self {
            Self::Single { queue, .. } => Ok(queue.run(command, Some(IO_TIMEOUT)).await?),
            Self::Paths(paths) => match handle.timeout(FAILOVER_TIMEOUT, paths.run(command)).await {
                Some(outcome) if outcome.result.is_ok() => Ok(outcome),
                _ => Err(paths.with(|paths| {
                    // A command that has failed must not be sent later.
                    let error = BlockingError::of_paths(paths);
                    paths.give_up("an earlier command did not end in time");
                    error
                })),
            },
        }
    }
}

type Work = Box<dyn FnOnce(&Handle, &Connected) + Send>;

/// A host that is connected to a controller with one I/O queue, used by blocking calls.
pub struct Session {
    thread: ReactorThread,
    work: mpsc::Sender<Work>,
    facts: ControllerFacts,
}

impl Session {
    /// Connects.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn connect(options: &TcpHostOptions) -> Result<Self, BlockingError> {
        let mut options = options.clone();
        options.host.io_queues = 1;
        Self::start(|handle| async move {
            let (controller, queues) = connect(&handle, &options).await?;
            let Some(queue) = queues.into_iter().next() else {
                return Err(BringupError::Nonsense { step: "Set Features (Number of Queues)" }.into());
            };
            let (facts, queue) = (controller.facts().clone(), queue.into_async(&handle));
            Ok((Connected::Single { controller: Rc::new(controller), queue }, facts))
        })
    }

    /// Connects to several paths. Each command waits up to a minute for one that serves.
    ///
    /// # Errors
    /// The reason why no path serves.
    pub fn connect_paths(options: &MultipathOptions) -> Result<Self, BlockingError> {
        let options = options.clone();
        Self::start(|handle| async move {
            let (paths, facts) = reach(&handle, options).await?;
            Ok((Connected::Paths(paths.into_async()), facts))
        })
    }

    fn start<F: Future<Output = Result<(Connected, ControllerFacts), BlockingError>> + 'static>(
        open: impl FnOnce(Handle) -> F + Send + 'static,
    ) -> Result<Self, BlockingError> {
        let (work, orders) = mpsc::channel::<Work>();
        let thread = thread(None, Polling::default())?;
        let facts = call(thread.remote(), move |handle| async move {
            let (connected, facts) = open(handle.clone()).await?;
            let on = handle.clone();
            handle.add_poller(move || {
                let mut done = basalt_reactor::Progress::Idle;
                while let Ok(work) = orders.try_recv() {
                    work(&on, &connected);
                    done = basalt_reactor::Progress::Busy;
                }
                done
            });
            Ok::<_, BlockingError>(facts)
        })??;
        Ok(Self { thread, work, facts })
    }

    /// Facts about the controller and its namespaces.
    #[must_use]
    pub fn facts(&self) -> &ControllerFacts {
        &self.facts
    }

    /// Reads blocks.
    ///
    /// # Errors
    /// The reason why there is no data.
    pub fn read(&self, nsid: u32, lba: u64, blocks: u32) -> Result<Vec<u8>, BlockingError> {
        let shift = self.block_shift(nsid);
        let make = move || {
            let data = Data::ToHost(Buffer::zeroed((blocks as usize) << shift));
            IoCommand::Read(ReadWrite::new(lba, blocks)).with(nsid, data)
        };
        self.run("Read", make)
    }

    /// Writes blocks: `data` is as long as whole blocks.
    ///
    /// # Errors
    /// The reason why it was not written.
    pub fn write(&self, nsid: u32, lba: u64, data: &[u8]) -> Result<(), BlockingError> {
        let shift = self.block_shift(nsid);
        let (bytes, blocks) = (data.to_vec(), u32::try_from(data.len() >> shift).unwrap_or(u32::MAX));
        let make = move || {
            let data = Data::ToController(Payload::Buffer(Buffer::copy_of(&bytes)));
            IoCommand::Write(ReadWrite::new(lba, blocks)).with(nsid, data)
        };
        self.run("Write", make).map(drop)
    }

    /// Replaces the blocks' content `expected` by `new`, in one step; both are as long as the same whole
    /// blocks.
    ///
    /// # Errors
    /// The reason why it is not known what the blocks held, or why the new data was not written.
    pub fn compare_and_write(
        &self,
        nsid: u32,
        lba: u64,
        expected: &[u8],
        new: &[u8],
    ) -> Result<Swap, BlockingError> {
        let shift = self.block_shift(nsid);
        let (expected, new) = (expected.to_vec(), new.to_vec());
        let (compare, write) = self.ask(move |_, connected| async move {
            // The repetition of a pair that took effect would report a miscompare.
            let Connected::Single { queue, .. } = connected else {
                return Err(BlockingError::Unsupported("Compare and Write over several paths"));
            };
            let fields = ReadWrite::new(lba, u32::try_from(new.len() >> shift).unwrap_or(u32::MAX));
            let data = |bytes: &[u8]| Data::ToController(Payload::Buffer(Buffer::copy_of(bytes)));
            let pair = FusedPair::new(nsid, fields, data(&expected), data(&new));
            let [compare, write] = queue.run_fused(pair, Some(IO_TIMEOUT)).await?;
            Ok((compare.result?.status(), write.result?.status()))
        })?;
        FusedPair::result(compare, write)
            .map_err(|status| BlockingError::Status { command: "Compare and Write", status })
    }

    /// Makes completed writes durable.
    ///
    /// # Errors
    /// The reason why they may not be.
    pub fn flush(&self, nsid: u32) -> Result<(), BlockingError> {
        self.run("Flush", move || IoCommand::Flush.with(nsid, Data::None)).map(drop)
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// The reason why it failed.
    pub fn write_zeroes(&self, nsid: u32, lba: u64, blocks: u32) -> Result<(), BlockingError> {
        let make = move || IoCommand::WriteZeroes(ReadWrite::new(lba, blocks)).with(nsid, Data::None);
        self.run("Write Zeroes", make).map(drop)
    }

    /// Deallocates blocks.
    ///
    /// # Errors
    /// The reason why it failed.
    pub fn deallocate(&self, nsid: u32, lba: u64, blocks: u32) -> Result<(), BlockingError> {
        let make = move || Command::deallocate(nsid, &[dsm::Range::new(lba, blocks)]);
        self.run("Dataset Management", make).map(drop)
    }

    /// Registers this host with a namespace, or ends or changes its registration.
    ///
    /// # Errors
    /// The reason why it failed.
    pub fn register(&self, nsid: u32, register: Register) -> Result<(), BlockingError> {
        self.run("Reservation Register", move || Command::register(nsid, &register)).map(drop)
    }

    /// Takes a namespace's reservation, or preempts.
    ///
    /// # Errors
    /// The reason why it failed.
    pub fn acquire(&self, nsid: u32, acquire: Acquire) -> Result<(), BlockingError> {
        self.run("Reservation Acquire", move || Command::acquire(nsid, &acquire)).map(drop)
    }

    /// Gives a namespace's reservation up, or clears it.
    ///
    /// # Errors
    /// The reason why it failed.
    pub fn release(&self, nsid: u32, release: Release) -> Result<(), BlockingError> {
        self.run("Reservation Release", move || Command::release(nsid, &release)).map(drop)
    }

    /// The report of a namespace's reservation, with up to `registrants` registrants: see
    /// [`ParsedReport`](basalt_nvme_wire::reservation::ParsedReport).
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn report(&self, nsid: u32, registrants: u16) -> Result<Vec<u8>, BlockingError> {
        let bytes = 64 * (1 + u32::from(registrants));
        self.run("Reservation Report", move || Command::report(nsid, bytes))
    }

    /// Tells the controller that the host goes, and disconnects.
    ///
    /// # Errors
    /// The reason why the controller was not told.
    pub fn disconnect(self) -> Result<(), BlockingError> {
        self.ask(|_, connected| async move {
            match connected {
                Connected::Single { controller, .. } => controller.shut_down().await?,
                Connected::Paths(paths) => paths.with(|paths| paths.give_up("the host has disconnected")),
            }
            Ok(())
        })
    }

    fn block_shift(&self, nsid: u32) -> u8 {
        let namespace = self.facts.namespaces.iter().find(|namespace| namespace.nsid == nsid);
        // The controller refuses a namespace that there is not.
        namespace.map_or(9, |namespace| namespace.block_shift)
    }

    /// Runs a future on the session's reactor and waits for its output.
    fn ask<T: Send + 'static, F: Future<Output = Result<T, BlockingError>> + 'static>(
        &self,
        work: impl FnOnce(Handle, Connected) -> F + Send + 'static,
    ) -> Result<T, BlockingError> {
        let (report, answer) = mpsc::sync_channel(1);
        let order: Work = Box::new(move |handle, connected| {
            let running = work(handle.clone(), connected.clone());
            handle.spawn(async move { tell(&report, running.await) });
        });
        self.work.send(order).map_err(|_| BlockingError::Ended)?;
        self.thread.remote().post(|_| {})?;
        answer.recv().map_err(|_| BlockingError::Ended)?
    }

    fn run(
        &self,
        name: &'static str,
        make: impl FnOnce() -> Command + Send + 'static,
    ) -> Result<Vec<u8>, BlockingError> {
        let (status, data) = self.ask(|handle, connected| async move {
            let command = make();
            let gives = matches!(command.data, Data::ToHost(_));
            let outcome = connected.run(&handle, command).await?;
            Ok((outcome.result?.status(), if gives { outcome.payload.to_vec() } else { Vec::new() }))
        })?;
        if status.is_success() { Ok(data) } else { Err(BlockingError::Status { command: name, status }) }
    }
}

/// Time that a blocking call waits for its command.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a blocking call over several paths waits for one that serves.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("facts", &self.facts).finish_non_exhaustive()
    }
}
