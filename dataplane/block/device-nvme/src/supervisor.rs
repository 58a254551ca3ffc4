//! Lifecycle of a controller: start, monitor, reset, close.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::Handle;
use futures::StreamExt;
use futures::channel::mpsc::{self, UnboundedReceiver};

use crate::admin::{Admin, optional, queue_arena};
use crate::controller::{Controller, ControllerOptions};
use crate::error::NvmeError;
use crate::function::Function;
use crate::identify;
use crate::io_queue::QueueShare;
use crate::queue_pair::abort_timeout;
use crate::shared::{Generation, Inventory, Message, Shared};

/// Interval between polls for a fatal status or a removal.
const WATCH_PERIOD: Duration = Duration::from_millis(250);
/// Time between reads of the health log and the namespaces.
const SURVEY_PERIOD: Duration = Duration::from_secs(30);
/// Most resets in a row that lead to no working queue. After that, the controller is marked as failed.
const FUTILE_RESETS_MAX: u32 = 3;
/// Interval between polls of a device that may still access memory.
const STOP_PERIOD: Duration = Duration::from_millis(20);

/// Reason that is recorded for a requested shutdown.
pub(crate) const SHUT_DOWN: &str = "the controller was shut down";

struct Supervisor {
    handle: Handle,
    admin: Admin,
    shared: Arc<Shared>,
    messages: UnboundedReceiver<Message>,
    queues: u16,
    futile_resets: u32,
    next_survey: Instant,
}

/// Runs a controller until it is closed. `opened` learns the result of the start; after an error the function
/// is closed already.
pub(crate) async fn run(
    handle: Handle,
    function: Box<dyn Function>,
    options: ControllerOptions,
    opened: impl FnOnce(Result<Controller, NvmeError>),
) {
    let mut supervisor = match Supervisor::start(handle, function, options).await {
        Ok(supervisor) => supervisor,
        Err(error) => return opened(Err(error)),
    };
    opened(Ok(Controller::new(Arc::clone(&supervisor.shared))));
    loop {
        let fault = match supervisor.serve().await {
            Ok(reason) => break supervisor.shut_down(reason).await,
            Err(fault) => fault,
        };
        if let Err(error) = supervisor.recover(fault).await {
            tracing::error!(serial = supervisor.shared.identity.serial, %error, "giving up on the NVMe controller");
            break supervisor.end_service(error.to_string());
        }
    }
    supervisor.close().await;
}

impl Supervisor {
    async fn start(
        handle: Handle,
        function: Box<dyn Function>,
        options: ControllerOptions,
    ) -> Result<Self, NvmeError> {
        let mut admin = Admin::new(handle.clone(), function, options.io_timeout).await?;
        let memories = (0..options.reactors.max(1)).map(|_| admin.map(queue_arena()?).map(Arc::new));
        let memories = memories.collect::<Result<Vec<_>, _>>()?;
        if !admin.quirks.start_delay.is_zero() {
            handle.sleep(admin.quirks.start_delay).await;
        }
        admin.reset().await?;
        let (identity, limits) = identify::controller(&mut admin).await?;
        let queues = admin.negotiate_queues(memories.len()).await?;
        let mut shares = Vec::new();
        for index in 0..queues {
            let members: Vec<_> =
                memories.iter().skip(index.into()).step_by(queues.into()).cloned().collect();
            let pair = admin.queue_pair(index + 1, Arc::clone(&members[0]));
            admin.create_queue(pair.layout()).await?;
            shares.extend(QueueShare::divide(pair, &members));
        }
        let (sender, messages) = mpsc::unbounded();
        let shared = Arc::new(Shared {
            identity,
            limits,
            options,
            generation: AtomicU64::new(Generation::FIRST.0),
            supervisor: sender,
            inventory: Mutex::new(Inventory { shares, ..Inventory::default() }),
            closed: Condvar::new(),
        });
        let mut supervisor =
            Self { handle, admin, shared, messages, queues, futile_resets: 0, next_survey: Instant::ORIGIN };
        supervisor.survey().await?;
        Ok(supervisor)
    }

    /// Serves until a fault, or until there is a reason for a shutdown.
    async fn serve(&mut self) -> Result<&'static str, NvmeError> {
        let current = self.shared.generation();
        loop {
            match self.handle.timeout(WATCH_PERIOD, self.messages.next()).await.flatten() {
                Some(Message::Shutdown) => return Ok(SHUT_DOWN),
                Some(Message::Map(arena, promise)) => match self.admin.map(arena) {
                    Ok(mapping) => assert!(promise.set(mapping).is_ok(), "an arena is mapped once"),
                    Err(error) => {
                        tracing::warn!(serial = self.shared.identity.serial, %error, "some NVMe transfers will be copied")
                    }
                },
                Some(Message::CreateQueue(generation, queue, promise)) if generation == current => {
                    self.admin.create_queue(queue).await?;
                    promise.get_or_init(|| ());
                    self.futile_resets = 0;
                }
                Some(Message::Abort { generation, queue_id, command_id }) if generation == current => {
                    tracing::warn!(
                        serial = self.shared.identity.serial,
                        queue_id,
                        command_id,
                        "aborting an NVMe command that timed out"
                    );
                    self.admin.abort(queue_id, command_id).await?;
                }
                Some(Message::Reset(generation)) if generation == current => {
                    let waited = abort_timeout(self.shared.options.io_timeout);
                    return Err(NvmeError::TimedOut { action: "abort a command", waited });
                }
                Some(Message::CreateQueue(..) | Message::Abort { .. } | Message::Reset(_)) | None => {}
            }
            self.admin.check()?;
            if self.admin.function.release_requested() {
                return Ok("the kernel took the device back for a removal or an unbind");
            }
            if self.handle.now() >= self.next_survey {
                optional(self.survey().await)?;
                self.futile_resets = 0;
            }
        }
    }

    /// Reads the health log and the namespaces, and updates the open devices.
    async fn survey(&mut self) -> Result<(), NvmeError> {
        self.next_survey = self.handle.now() + SURVEY_PERIOD;
        let health = optional(self.admin.health().await)?;
        self.shared.inventory().health = health;
        let known = self.shared.inventory().formats.clone();
        let formats = identify::namespaces(&mut self.admin, &self.shared.limits, &known).await?;
        let mut inventory = self.shared.inventory();
        for namespace in inventory.open_namespaces() {
            namespace.update(&formats, health);
        }
        inventory.formats = formats;
        Ok(())
    }

    /// Resets the controller after a fault.
    async fn recover(&mut self, mut fault: NvmeError) -> Result<(), NvmeError> {
        let is_final = |fault: &NvmeError| {
            matches!(fault, NvmeError::Gone | NvmeError::Changed | NvmeError::System { .. })
        };
        self.shared.generation.fetch_or(1, Ordering::SeqCst);
        // A reset need not keep the write cache, but a shutdown writes it back. No write is acknowledged from
        // here on.
        let limits = &self.shared.limits;
        let cache_safe =
            !limits.volatile_cache || self.admin.shut_down(limits.shutdown_timeout).await.is_ok();
        while !is_final(&fault) && self.futile_resets < FUTILE_RESETS_MAX {
            tracing::warn!(serial = self.shared.identity.serial, %fault, cache_safe, "resetting the NVMe controller");
            self.futile_resets += 1;
            self.shared.inventory().resets += 1;
            match self.restart().await {
                Ok(()) => {
                    if !cache_safe {
                        self.shared
                            .inventory()
                            .open_namespaces()
                            .for_each(|namespace| namespace.note_cache_lost());
                    }
                    self.shared.generation.fetch_add(1, Ordering::SeqCst);
                    return Ok(());
                }
                Err(error) => fault = error,
            }
        }
        Err(fault)
    }

    async fn restart(&mut self) -> Result<(), NvmeError> {
        self.admin.reset().await?;
        let (identity, limits) = identify::controller(&mut self.admin).await?;
        let queues = self.admin.negotiate_queues(self.queues.into()).await?;
        if identity.serial != self.shared.identity.serial
            || limits != self.shared.limits
            || queues != self.queues
        {
            return Err(NvmeError::Changed);
        }
        self.survey().await
    }

    async fn shut_down(&mut self, reason: &str) {
        self.end_service(reason.to_owned());
        let serial = &self.shared.identity.serial;
        if let Err(error) = self.admin.delete_queues().await {
            tracing::debug!(serial, %error, "shutting down with I/O queues");
        }
        match self.admin.shut_down(self.shared.limits.shutdown_timeout).await {
            Ok(()) => tracing::info!(serial, reason, "NVMe controller shut down"),
            Err(error) => {
                tracing::warn!(serial, reason, %error, "NVMe controller closed without a shutdown");
                self.shared.inventory().shutdown_error = Some(error);
            }
        }
    }

    /// Fails new requests. Those that the controller has wait for [`Self::close`].
    fn end_service(&self, reason: String) {
        self.shared.generation.fetch_or(1, Ordering::SeqCst);
        let mut inventory = self.shared.inventory();
        inventory.ended = Some(reason);
        inventory.open_namespaces().for_each(|namespace| namespace.info.set_removed());
    }

    /// Closes the function. The wait has no bound: a request must not end while the device can still run it.
    async fn close(mut self) {
        while !self.admin.function.stop_dma() {
            self.handle.sleep(STOP_PERIOD).await;
        }
        if let Err(error) = self.admin.doorbells.detach() {
            tracing::warn!(%error, "the device stays open until its channels close");
        }
        drop(self.admin);
        let mut inventory = self.shared.inventory();
        inventory.shares.clear();
        self.shared.generation.store(Generation::GONE.0, Ordering::SeqCst);
        self.shared.closed.notify_all();
    }
}
