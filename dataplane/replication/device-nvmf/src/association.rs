//! State of a link that all reactors share.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_nvmf_host::ControllerFacts;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_transport::QueueId;
use basalt_reactor::Remote;

/// Controller state of a link that its I/O queues need.
pub(crate) struct Association {
    pub(crate) options: TcpHostOptions,
    pub(crate) facts: ControllerFacts,
    io_ended: AtomicBool,
    queues: Mutex<Queues>,
}

#[derive(Default)]
struct Queues {
    reactors: BTreeMap<QueueId, Remote>,
    /// Queue identifier that was allocated last. Allocation is round-robin, since the target frees an
    /// identifier a little later than the host.
    last: u16,
}

impl Association {
    pub(crate) fn new(options: TcpHostOptions, facts: ControllerFacts) -> Self {
        Self { options, facts, io_ended: AtomicBool::new(false), queues: Mutex::default() }
    }

    /// Takes a queue identifier for a channel on `reactor`; `None` if all are in use.
    pub(crate) fn add_queue(&self, reactor: Remote) -> Option<QueueId> {
        let mut queues = self.queues();
        let mut ids = (queues.last + 1..=self.facts.io_queues).chain(1..=queues.last).map(QueueId);
        let id = ids.find(|id| !queues.reactors.contains_key(id))?;
        queues.last = id.0;
        queues.reactors.insert(id, reactor);
        Some(id)
    }

    pub(crate) fn remove_queue(&self, id: QueueId) {
        self.queues().reactors.remove(&id);
    }

    pub(crate) fn has_io_ended(&self) -> bool {
        self.io_ended.load(Ordering::Acquire)
    }

    /// Ends I/O on all channels permanently: a write with an unknown outcome must not be followed by another.
    /// Calls still work, so that the lease can be released.
    pub(crate) fn end_io(&self, cause: impl Display) {
        if self.io_ended.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::debug!(link = ?self, %cause, "I/O to a remote replica has stopped");
        // Wake each reactor. One that cannot take the message is already awake, or has stopped.
        self.queues().reactors.values().for_each(|reactor| reactor.post(|_| {}).unwrap_or_default());
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the host's secrets.
impl fmt::Debug for Association {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.facts.subsystem, self.options.address)
    }
}
