//! Connecting to a remote replica, and calls to it.

use std::cell::{Cell, OnceCell};
use std::fmt::Display;
use std::future::{poll_fn, ready};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use basalt_bdev::{BlockCount, BlockDevice};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ConnectField, Status};
use basalt_nvmf_host::{BringupError, HostOptions, HostTransport, QueueError, Route};
use basalt_nvmf_tcp::host::{Controller, TcpHostOptions, connect_admin};
use basalt_reactor::{Handle, Signal};
use basalt_replica_wire::{
    Call, CallError, Link, LocalFuture, PairRoute, Renewal, Reply, Session, decode_answer, encode_call,
};

use crate::association::Association;
use crate::device::RemoteDevice;
use crate::handshakes::{Purpose, in_turn};
use crate::names::{NSID, replica_nqn};
use crate::renewals::Batcher;
use crate::secret::LinkSecret;

/// Delay between the connection attempts to successive addresses. A silent address delays a link by no more
/// than this.
const STAGGER: Duration = Duration::from_millis(200);
/// Connect timeout of a faster transport, after which TCP is used. Half of a mirror's shortest deadline.
const FASTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Most channels of a link. Further ones are refused.
const CHANNELS_MAX: u16 = 128;
/// Most calls in flight, not counting those for leases. Further ones fail with `NotReady`. The other half of
/// the admin queue stays free for leases.
const SLOW_CALLS_MAX: usize = 16;

/// Replica on another node.
#[derive(Clone)]
pub struct RemoteReplica {
    /// Volume or snapshot.
    pub volume: VolumeId,
    /// Number within the volume.
    pub replica: ReplicaId,
    /// Secret that the replica asks for.
    pub secret: LinkSecret,
    /// TCP addresses of its node, the preferred first.
    pub addresses: Vec<SocketAddr>,
    /// Routes over a faster transport, which are tried first.
    pub faster: Vec<Route>,
}

impl RemoteReplica {
    /// Settings of a connection over `route` at `epoch`.
    pub(crate) fn options(&self, route: &Route, epoch: Epoch) -> TcpHostOptions {
        let host = self.secret.host(&replica_nqn(self.volume, self.replica), &route.transport);
        let host = HostOptions { epoch: Some(epoch), shares_connections: true, ..host };
        TcpHostOptions::over(route, &host, Digests { header: true, data: true })
    }
}

/// Connects to a replica for one session, at the first address that answers. Dropping the link closes it.
///
/// A node that does not export the replica, or lacks the key, gives [`CallError::NotReady`]. Any other
/// failure gives [`CallError::Unreachable`].
#[must_use]
pub fn dial(
    handle: &Handle,
    replica: RemoteReplica,
    session: Session,
) -> LocalFuture<Result<Rc<dyn Link>, CallError>> {
    let tcp = race(handle, &HostTransport::Tcp.routes(&replica.addresses), &replica, session);
    if replica.faster.is_empty() {
        return tcp;
    }
    let (faster, handle) = (race(handle, &replica.faster, &replica, session), handle.clone());
    Box::pin(async move {
        let cause = match handle.timeout(FASTER_TIMEOUT, faster).await {
            Some(Err(CallError::Unreachable(cause))) => cause,
            None => "no answer".to_owned(),
            Some(answered) => return answered,
        };
        tcp.await
            .inspect(|_| tracing::info!(volume = %replica.volume, cause, "replica link fell back to TCP"))
    })
}

/// Connects over the first route that answers, once the future is polled.
fn race(
    handle: &Handle,
    routes: &[Route],
    replica: &RemoteReplica,
    session: Session,
) -> LocalFuture<Result<Rc<dyn Link>, CallError>> {
    let renewal = Renewal { volume: replica.volume, replica: replica.replica, session };
    let attempt = |(index, route)| {
        let mut options = replica.options(route, session.epoch);
        options.host.io_queues = CHANNELS_MAX;
        Box::pin(RemoteLink::connect(handle.clone(), renewal, options, STAGGER * index))
    };
    let mut attempts: Vec<_> = (0_u32..).zip(routes).map(attempt).collect();
    let mut outcome = Err(CallError::Unreachable("its node has no listener".to_owned()));
    Box::pin(poll_fn(move |context| {
        attempts.retain_mut(|attempt| {
            outcome.is_err() && attempt.as_mut().poll(context).map(|ended| outcome = ended).is_pending()
        });
        if outcome.is_ok() || attempts.is_empty() { Poll::Ready(outcome.clone()) } else { Poll::Pending }
    }))
}

struct RemoteLink {
    /// Replica and session of the link.
    renewal: Renewal,
    batcher: Rc<Batcher>,
    admin: Rc<Admin>,
}

/// Part of a link that its tasks share.
struct Admin {
    handle: Handle,
    controller: Controller,
    association: Arc<Association>,
    device: OnceCell<Arc<RemoteDevice>>,
    /// Largest size that the replica has reported.
    blocks: Cell<BlockCount>,
    slow_calls: Cell<usize>,
    /// Signal that the controller has failed or was closed.
    closed: Signal,
}

impl RemoteLink {
    async fn connect(
        handle: Handle,
        renewal: Renewal,
        options: TcpHostOptions,
        delay: Duration,
    ) -> Result<Rc<dyn Link>, CallError> {
        handle.sleep(delay).await;
        let connected =
            in_turn(&handle, &options, Purpose::Link(renewal.volume), connect_admin(&handle, &options));
        let controller = connected.await.map_err(|error| refusal_of(&options, &error))?;
        let batcher = Batcher::of(&handle, &options);
        let association = Arc::new(Association::new(options, controller.facts().clone()));
        let admin = Rc::new(Admin {
            handle: handle.clone(),
            controller,
            association,
            device: OnceCell::new(),
            blocks: Cell::default(),
            slow_calls: Cell::new(0),
            closed: Signal::default(),
        });
        let followed = Rc::clone(&admin);
        handle.spawn(async move {
            let Err(error) = followed.follow_size().await;
            followed.close(error);
        });
        Ok(Rc::new(Self { renewal, batcher, admin }))
    }
}

impl Link for RemoteLink {
    fn call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        let Renewal { session, .. } = self.renewal;
        if matches!(call, Call::Pair(_)) {
            let (batcher, asked) = (Rc::clone(&self.batcher), self.admin.handle.now());
            let answer = self.admin.call(encode_call(session, &call), false);
            return Box::pin(async move { answer.await.inspect(|_| batcher.note_grant(asked)) });
        }
        if call != Call::Lease || self.admin.controller.over().is_some() {
            let is_slow = !matches!(call, Call::Lease | Call::Release);
            return self.admin.call(encode_call(session, &call), is_slow);
        }
        let (admin, batcher, renewal) = (Rc::clone(&self.admin), Rc::clone(&self.batcher), self.renewal);
        Box::pin(async move {
            let (carrier, asked) = (Rc::clone(&admin), admin.handle.now());
            let answer = match batcher.renew(renewal, move |bytes| carrier.call(bytes, false)).await {
                true => Ok(Reply::Done),
                false => admin.call(encode_call(session, &Call::Lease), false).await,
            };
            answer.inspect(|_| batcher.note_grant(asked))
        })
    }

    fn device(&self) -> LocalFuture<Result<Arc<dyn BlockDevice>, CallError>> {
        let admin = Rc::clone(&self.admin);
        Box::pin(async move {
            let found = RemoteDevice::identify(&admin.controller, &admin.association).await;
            let found = found.map_err(|error| admin.failure(error))?.ok_or(CallError::NoSession)?;
            let blocks = found.info().blocks();
            let device = Arc::clone(admin.device.get_or_init(|| Arc::new(found)));
            admin.grow(blocks);
            Ok(device as Arc<dyn BlockDevice>)
        })
    }

    fn pair_route(&self) -> Option<PairRoute> {
        let options = &self.admin.association.options;
        Some(PairRoute::Remote { address: options.address, is_encrypted: options.host.tls.is_some() })
    }

    fn lost(&self) -> LocalFuture<()> {
        let admin = Rc::clone(&self.admin);
        Box::pin(async move { admin.closed.until(|| admin.controller.over().is_some()).await })
    }

    fn close(&self) {
        self.admin.close("the link was closed");
    }
}

impl Drop for RemoteLink {
    fn drop(&mut self) {
        self.close();
    }
}

impl Admin {
    fn call(self: &Rc<Self>, bytes: Vec<u8>, is_slow: bool) -> LocalFuture<Result<Reply, CallError>> {
        let (admin, slow) = (Rc::clone(self), usize::from(is_slow));
        if admin.slow_calls.get() + slow > SLOW_CALLS_MAX {
            return Box::pin(ready(Err(CallError::NotReady)));
        }
        admin.slow_calls.update(|calls| calls + slow);
        // Run as a task: the call occupies a queue entry until it completes, even if its caller is gone.
        Box::pin(self.handle.spawn(async move {
            let answer = admin.controller.call(bytes).await;
            admin.slow_calls.update(|calls| calls - slow);
            decode_answer(&answer.map_err(|error| admin.failure(error))?)
                .map_err(|error| admin.failure(error))?
        }))
    }

    /// Reads the size after each asynchronous event, until the controller fails or closes.
    async fn follow_size(&self) -> Result<std::convert::Infallible, BringupError> {
        loop {
            self.controller.next_events().await?;
            self.grow(BlockCount(self.controller.blocks(NSID).await?));
        }
    }

    fn grow(&self, blocks: BlockCount) {
        self.blocks.update(|known| known.max(blocks));
        if let Some(device) = self.device.get() {
            device.info().set_blocks(self.blocks.get());
        }
    }

    fn close(&self, cause: impl Display) {
        self.association.end_io(cause);
        self.controller.close();
        self.closed.notify();
    }

    fn failure(&self, cause: impl Display) -> CallError {
        unreachable_at(self.association.options.address, cause)
    }
}

/// Error of a dial. The name of a host is derived from its key, so a node that has yet to get the key
/// does not know the name.
fn refusal_of(options: &TcpHostOptions, error: &BringupError) -> CallError {
    let is_early = match error {
        BringupError::Connect(refusal) => {
            let is_unknown = refusal.status.bare() == Status::CONNECT_INVALID_HOST;
            refusal.field == Some(ConnectField::SubsystemNqn)
                || (is_unknown && options.host.credentials.is_some())
        }
        BringupError::Queue(QueueError::HandshakeRefused(_)) => true,
        _ => false,
    };
    if is_early { CallError::NotReady } else { unreachable_at(options.address, error) }
}

pub(crate) fn unreachable_at(address: SocketAddr, cause: impl Display) -> CallError {
    CallError::Unreachable(format!("{address}: {cause}"))
}
