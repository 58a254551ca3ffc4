//! Batching of the lease renewals that one reactor sends to one node (docs/internals/replication-protocol.md,
//! "Leases"). A batch can only grant leases: after any other outcome, each link asks by itself.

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

/// Longest wait for the answer to a batch. The former leases then still have more than half a second.
const TIMEOUT: Duration = Duration::from_millis(200);
/// Time without batches after one that the node did not answer, or that failed.
const PAUSE: Duration = Duration::from_secs(5);

/// Batchers by address. Links over RDMA have their own, so that no session of a link with TLS travels
/// unencrypted.
type Batchers = RefCell<BTreeMap<(SocketAddr, bool), Weak<Batcher>>>;

/// Collector of the renewals to one node.
pub(crate) struct Batcher {
    handle: Handle,
    /// Batch that has not been sent yet.
    open: RefCell<Weak<RefCell<Batch>>>,
    paused_until: Cell<Instant>,
    /// The reactor keeps this table only while it is held.
    _table: Rc<Batchers>,
}

/// Renewals with their waiters. Dropping a waiter tells it that it has no lease.
type Batch = Vec<(Renewal, oneshot::Sender<()>)>;

impl Batcher {
    /// Returns the batcher that a link with these settings shares with others.
    pub(crate) fn of(handle: &Handle, options: &TcpHostOptions) -> Rc<Self> {
        let table: Rc<Batchers> = handle.singleton(Rc::default);
        let (mut batchers, key) = (table.borrow_mut(), (options.address, options.host.tls.is_some()));
        batchers.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let paused_until = Cell::new(Instant::ORIGIN);
            let batcher = Rc::new(Self {
                handle: handle.clone(),
                open: RefCell::default(),
                paused_until,
                _table: Rc::clone(&table),
            });
            batchers.retain(|_, other| other.strong_count() > 0);
            batchers.insert(key, Rc::downgrade(&batcher));
            batcher
        })
    }

    /// Adds a renewal to the batch of this turn, and returns true if it was granted. A batch is sent by the
    /// `call` of its first renewal.
    pub(crate) async fn renew(
        self: &Rc<Self>,
        renewal: Renewal,
        call: impl FnOnce(Vec<u8>) -> LocalFuture<Result<Reply, CallError>> + 'static,
    ) -> bool {
        if self.handle.now() < self.paused_until.get() {
            return false;
        }
        let (waiter, granted) = oneshot::channel();
        let open = self.open.borrow().upgrade().filter(|batch| batch.borrow().len() < Renewal::PER_CALL_MAX);
        open.unwrap_or_else(|| self.begin(call)).borrow_mut().push((renewal, waiter));
        granted.await.is_ok()
    }

    fn begin(
        self: &Rc<Self>,
        call: impl FnOnce(Vec<u8>) -> LocalFuture<Result<Reply, CallError>> + 'static,
    ) -> Rc<RefCell<Batch>> {
        let batch = Rc::<RefCell<Batch>>::default();
        self.open.replace(Rc::downgrade(&batch));
        let (this, collected) = (Rc::clone(self), Rc::clone(&batch));
        drop(self.handle.spawn(async move {
            let (renewals, waiters): (Vec<_>, Vec<_>) = collected.take().into_iter().unzip();
            drop(collected);
            if renewals.len() > 1 && this.is_granted(call(Renewal::encode(&renewals))).await {
                mark!("link-renewals-shared");
                // A waiter whose session has ended is gone.
                waiters.into_iter().for_each(|waiter| waiter.send(()).unwrap_or_default());
            }
        }));
        batch
    }

    async fn is_granted(&self, call: LocalFuture<Result<Reply, CallError>>) -> bool {
        match self.handle.timeout(TIMEOUT, call).await {
            Some(Ok(Reply::Done)) => true,
            None if planted!("link-unanswered-renewal-counts") => true,
            Some(Err(CallError::NoSession)) => false,
            _ => {
                self.paused_until.set(self.handle.now() + PAUSE);
                false
            }
        }
    }
}
