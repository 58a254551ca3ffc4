//! The parts of a nexus that other threads reach, and their messages to its engine.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_reactor::Remote;
use basalt_reservation::HostId;

use crate::attention::Attentions;
use crate::message::NexusId;
use crate::target::Initiator;

/// Guard of a waiter for commands to end. It is dropped when none of them can take effect any more.
pub(crate) type Guard = Arc<dyn Any + Send + Sync>;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Message to the engine of a nexus.
#[derive(Debug)]
pub(crate) enum EngineMessage {
    /// The table of units has changed.
    Refresh,
    /// Abort the commands at one unit.
    Abort(Arc<SharedPath>, Guard),
    /// Abort the writes that the device of one unit has.
    AbortWrites(Arc<SharedPath>, Guard),
    Challenge,
    /// Close the nexus.
    End(Guard),
}

/// Inbox of one engine. Checking an empty one costs one load.
#[derive(Debug)]
pub(crate) struct Inbox {
    remote: Remote,
    is_woken: AtomicBool,
    messages: Mutex<Vec<(NexusId, EngineMessage)>>,
}

impl Inbox {
    pub(crate) fn new(remote: Remote) -> Self {
        Self { remote, is_woken: AtomicBool::new(false), messages: Mutex::default() }
    }

    /// Wakes the engine to check its messages, and everything that it waits for.
    pub(crate) fn wake(&self) {
        // A failure is harmless: a reactor with a full ring is awake, and one that has ended needs no
        // wake-up.
        if !self.is_woken.swap(true, Ordering::AcqRel)
            && let Err(error) = self.remote.post(|_| {})
        {
            tracing::trace!(%error, "a reactor was not woken");
        }
    }

    /// Takes the messages, if the engine was woken.
    #[inline]
    pub(crate) fn take(&self) -> Option<Vec<(NexusId, EngineMessage)>> {
        let is_woken = self.is_woken.load(Ordering::Relaxed) && self.is_woken.swap(false, Ordering::AcqRel);
        is_woken.then(|| std::mem::take(&mut *lock(&self.messages)))
    }
}

/// All nexuses of one initiator name at one target.
#[derive(Debug, Default)]
pub(crate) struct Host {
    /// Ended nexuses that may have commands with a device. The others submit nothing meanwhile, so that no
    /// old write overtakes a new one.
    draining: AtomicUsize,
}

impl Host {
    #[inline]
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire) != 0
    }

    /// Holds back the host's I/O while the guard lives.
    pub(crate) fn hold(self: &Arc<Self>) -> Guard {
        self.draining.fetch_add(1, Ordering::AcqRel);
        Arc::new(Hold(Arc::clone(self)))
    }
}

struct Hold(Arc<Host>);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.draining.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Shared half of an I_T nexus. It lives as long as a command of the nexus can take effect.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) id: NexusId,
    pub(crate) initiator: Initiator,
    pub(crate) registrant: HostId,
    pub(crate) host: Arc<Host>,
    /// Inbox of the engine. Messages can refer to the link, so the reference is weak.
    pub(crate) inbox: std::sync::Weak<Inbox>,
    pub(crate) is_ended: AtomicBool,
    /// Number of challenges so far.
    pub(crate) challenges: AtomicU64,
}

impl Link {
    pub(crate) fn give(&self, message: EngineMessage) {
        if let Some(inbox) = self.inbox.upgrade() {
            lock(&inbox.messages).push((self.id, message));
            inbox.wake();
        }
    }

    /// Holds the nexus's I/O back until its initiator has given a sign of life.
    pub(crate) fn challenge(&self) {
        self.challenges.fetch_add(1, Ordering::AcqRel);
        self.give(EngineMessage::Challenge);
    }

    pub(crate) fn wake(&self) {
        self.inbox.upgrade().inspect(|inbox| inbox.wake());
    }

    /// Has the engine close the nexus. The host's other nexuses wait from now on.
    pub(crate) fn end(&self) {
        if !self.is_ended.swap(true, Ordering::AcqRel) {
            self.give(EngineMessage::End(self.host.hold()));
        }
    }
}

/// Shared half of an I_T_L nexus: one nexus at one unit. It lives as long as one of its commands can take
/// effect.
#[derive(Debug)]
pub(crate) struct SharedPath {
    pub(crate) link: Arc<Link>,
    pub(crate) attentions: Attentions,
}
