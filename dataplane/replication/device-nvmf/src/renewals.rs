//! Batching of the lease renewals that one reactor sends to one node (docs/internals/replication-protocol.md,
//! "Leases").
//!
//! A batch travels on the link of its first renewal. If it is late, either that link has stalled or the node
//! is slow. So the other renewals are sent again as one batch, on the next link, and the first call stays
//! open. A slow node thus gets a few more calls, and never one for each volume. A batch can only grant
//! leases: after any other answer, each of its links asks by itself.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_clock::{Instant, mark, planted};
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_reactor::Handle;
use basalt_replica_wire::{CallError, LocalFuture, Renewal, Reply};
use futures::channel::oneshot;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

/// Time after which a batch is sent again. The former leases then still have more than half a second. It
/// doubles with each repetition.
const REPEAT_AFTER: Duration = Duration::from_millis(200);
/// Time after which a grant is late. A grant needs no disk, so it shows a slow node or network.
const LATE_AFTER: Duration = Duration::from_millis(100);
/// Time for which a node counts as slow after a late grant. It is no longer than a mirror's deadline, so a
/// slow node that dies is dropped as soon as any other.
const SLOW_FOR: Duration = Duration::from_secs(3);

/// Batchers by address. Links over RDMA have their own, so that no session of a link with TLS travels
/// unencrypted.
type Batchers = RefCell<BTreeMap<(SocketAddr, bool), Weak<Batcher>>>;

/// True if the node at `address` still grants leases to this reactor, but late.
#[must_use]
pub fn is_slow(handle: &Handle, address: SocketAddr) -> bool {
    let table: Rc<Batchers> = handle.singleton(Rc::default);
    let batchers = table.borrow();
    let mut found = batchers.range((address, false)..=(address, true)).filter_map(|(_, it)| it.upgrade());
    found.any(|batcher| handle.now() < batcher.slow_until.get())
}

/// Collector of the renewals to one node.
pub(crate) struct Batcher {
    handle: Handle,
    /// Batch that has not been sent yet.
    open: RefCell<Weak<RefCell<Batch>>>,
    slow_until: Cell<Instant>,
    /// The reactor keeps this table only while it is held.
    _table: Rc<Batchers>,
}

type Batch = Vec<Waiter>;
type Answer = Result<Reply, CallError>;

/// Renewal in a batch. Dropping it tells its link that it has no lease.
struct Waiter {
    renewal: Renewal,
    /// Makes a call on the renewal's link.
    call: Box<dyn Fn(Vec<u8>) -> LocalFuture<Answer>>,
    granted: oneshot::Sender<()>,
}

impl Batcher {
    /// Returns the batcher that a link with these settings shares with others.
    pub(crate) fn of(handle: &Handle, options: &TcpHostOptions) -> Rc<Self> {
        let table: Rc<Batchers> = handle.singleton(Rc::default);
        let (mut batchers, key) = (table.borrow_mut(), (options.address, options.host.tls.is_some()));
        batchers.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let batcher = Rc::new(Self {
                handle: handle.clone(),
                open: RefCell::default(),
                slow_until: Cell::new(Instant::ORIGIN),
                _table: Rc::clone(&table),
            });
            batchers.retain(|_, other| other.strong_count() > 0);
            batchers.insert(key, Rc::downgrade(&batcher));
            batcher
        })
    }

    /// Adds a renewal to the batch of this turn, and returns true if it was granted. `call` makes a call on
    /// the renewal's link.
    pub(crate) async fn renew(
        &self,
        renewal: Renewal,
        call: impl Fn(Vec<u8>) -> LocalFuture<Answer> + 'static,
    ) -> bool {
        let (granted, outcome) = oneshot::channel();
        let waiter = Waiter { renewal, call: Box::new(call), granted };
        let open = self.open.borrow().upgrade().filter(|batch| batch.borrow().len() < Renewal::PER_CALL_MAX);
        open.unwrap_or_else(|| self.begin()).borrow_mut().push(waiter);
        outcome.await.is_ok()
    }

    /// Notes that the node has just granted a lease that was asked for at `asked`.
    pub(crate) fn note_grant(&self, asked: Instant) {
        if self.handle.now().since(asked) >= LATE_AFTER {
            self.slow_until.set(self.handle.now() + SLOW_FOR);
        }
    }

    fn begin(&self) -> Rc<RefCell<Batch>> {
        let batch = Rc::<RefCell<Batch>>::default();
        self.open.replace(Rc::downgrade(&batch));
        let (handle, collected) = (self.handle.clone(), Rc::clone(&batch));
        drop(self.handle.spawn(async move {
            let batch = collected.take();
            drop(collected);
            if batch.len() > 1 {
                send(&handle, batch).await;
            }
        }));
        batch
    }
}

/// Sends a batch until one call is answered, and waits for the calls that others still depend on. The call
/// on a waiter's link covers that waiter and all later ones.
async fn send(handle: &Handle, mut batch: Batch) {
    let (mut calls, mut timeout) = (FuturesUnordered::new(), REPEAT_AFTER);
    for first in 0..batch.len() {
        // A session that has ended may have released its lease.
        let wanted = batch[first..].iter().filter(|waiter| !waiter.granted.is_canceled());
        let renewals: Vec<_> = wanted.map(|waiter| waiter.renewal).collect();
        calls.push((batch[first].call)(Renewal::encode(&renewals)).map(move |answer| (first, answer)));
        match handle.timeout(timeout, calls.next()).await.flatten() {
            Some((first, answer)) => {
                settle(&mut batch, first, &answer);
                break;
            }
            None if planted!("link-unanswered-renewal-counts") => {
                return settle(&mut batch, 0, &Ok(Reply::Done));
            }
            None => timeout = timeout.saturating_mul(2),
        }
    }
    while !batch.is_empty()
        && let Some((first, answer)) = calls.next().await
    {
        settle(&mut batch, first, &answer);
    }
}

/// Passes the answer to a call on to the waiters from `first` on.
fn settle(batch: &mut Batch, first: usize, answer: &Answer) {
    let covered = batch.split_off(first.min(batch.len()));
    if *answer == Ok(Reply::Done) {
        mark!("link-renewals-shared");
        // A waiter whose session has ended is gone.
        covered.into_iter().for_each(|waiter| waiter.granted.send(()).unwrap_or_default());
    }
}
