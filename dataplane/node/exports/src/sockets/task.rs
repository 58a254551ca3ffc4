//! Task of one socket: connects to the volume, listens, and follows its desired state.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, LimitedDevice, Limiter, Rates};
use basalt_clock::Instant;
use basalt_desired::{DesiredSocket, Problem, Reason, SocketReport};
use basalt_device_nvmf::MultipathVolume;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_auth::{Credentials, SharedKey};
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::MultipathOptions;
use basalt_nvmf_transport::{HostId, Nqn, NqnError};
use basalt_reactor::Handle;

use super::mailbox::{Mailbox, SocketSpec, unopened};
use super::tick::next_tick;
use crate::limits::rates;
use crate::transports::{OpenSocket, SocketServer};

/// Keep alive timeout, as Linux's default.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Time without a path until that is reported, and between two such reports. A failover takes less, and each
/// report is a raft command.
const OUTAGE_REPORTED: Duration = Duration::from_secs(10);
/// Pause after a target has refused the host, or the socket could not be made.
const RETRY: Duration = Duration::from_millis(500);

/// Socket with its paths to the volume.
struct Socket {
    handle: Handle,
    server: Arc<dyn SocketServer>,
    spec: Arc<SocketSpec>,
    /// Listener with its device. It is dropped before the volume, so that no guest sees the failures of that
    /// end.
    open: Option<(Box<dyn OpenSocket>, Arc<dyn BlockDevice>)>,
    volume: MultipathVolume,
    /// Limits in front of the socket's buffers. The target applies them again, to all hosts together.
    limiter: Arc<Limiter>,
    /// Reason why there is no listener although the volume is known.
    failure: Option<Problem>,
    outage: Option<Problem>,
    /// Time at which a missing path is reported.
    outage_due: Instant,
    retry_at: Instant,
}

/// Runs a socket until its mailbox has no spec any more.
pub(super) async fn run(
    handle: Handle,
    server: Arc<dyn SocketServer>,
    mailbox: Mailbox,
    limiter: Arc<Limiter>,
) {
    let mut current: Option<Socket> = None;
    loop {
        let spec = mailbox.lock().spec.clone();
        if let Some(ended) =
            current.take_if(|socket| !spec.as_ref().is_some_and(|spec| socket.can_become(&spec.socket)))
        {
            ended.close().await;
        }
        let Some(spec) = spec else { return mailbox.publish(None, None) };
        match current.take().map_or_else(|| Socket::new(&handle, &server, &spec, &limiter), Ok) {
            Ok(mut socket) => {
                socket.update(spec);
                mailbox.publish(Some(socket.report()), socket.transport());
                current = Some(socket);
            }
            Err(error) => {
                let problem = Some(Problem::new(Reason::SocketFailed, error));
                mailbox.publish(Some(SocketReport { problem, ..unopened(spec.socket.volume) }), None);
            }
        }
        handle.sleep_until(next_tick(handle.now())).await;
    }
}

fn credentials(socket: &DesiredSocket) -> Option<Arc<Credentials>> {
    socket.key.map(|key| Arc::new(SharedKey(&key.0).for_login(None)))
}

impl Socket {
    fn new(
        handle: &Handle,
        server: &Arc<dyn SocketServer>,
        spec: &Arc<SocketSpec>,
        limiter: &Arc<Limiter>,
    ) -> Result<Self, NqnError> {
        let DesiredSocket { nqn, nsid, uuid, host, .. } = &spec.socket;
        let host = HostOptions {
            keep_alive: KEEP_ALIVE,
            // A guest repeats its open writes after a restart of the daemon. Those that the network still
            // holds must not land later.
            instance: Some(NonZeroU64::MIN | handle.random_u64()),
            credentials: credentials(&spec.socket),
            ..HostOptions::new(Nqn::new(nqn)?, Nqn::new(&host.nqn)?, HostId(host.id))
        };
        let defaults = MultipathOptions::new(host, Vec::new());
        let digests = Digests { header: true, data: true };
        let options = MultipathOptions {
            paths: spec.routes.clone(),
            digests,
            nsid: *nsid,
            uuid: Some(*uuid),
            ..defaults
        };
        Ok(Self {
            handle: handle.clone(),
            server: Arc::clone(server),
            spec: Arc::clone(spec),
            open: None,
            volume: MultipathVolume::new(handle, options),
            limiter: Arc::clone(limiter),
            failure: None,
            outage: None,
            outage_due: handle.now() + OUTAGE_REPORTED,
            retry_at: handle.now(),
        })
    }

    /// True if `desired` names the same host and protocol.
    fn can_become(&self, desired: &DesiredSocket) -> bool {
        let own = &self.spec.socket.host;
        (&own.nqn, own.id) == (&desired.host.nqn, desired.host.id)
            && self.spec.socket.protocol == desired.protocol
    }

    fn update(&mut self, spec: Arc<SocketSpec>) {
        if spec.routes != self.spec.routes {
            self.volume.with(|host| host.set_routes(&spec.routes));
        }
        if spec.socket.key != self.spec.socket.key {
            self.volume.with(|host| host.set_secrets(credentials(&spec.socket), None));
        }
        self.spec = spec;
        self.watch_paths();
        if let Some((_, device)) = &self.open {
            device.info().set_read_only(self.spec.socket.read_only);
        }
        // A host that was cut off must fail its throttled requests before it is let in again. So its limits
        // are lifted, one tick before it starts over.
        let (now, is_lost) = (self.handle.now(), self.volume.with(|host| host.is_lost()));
        let limits = if is_lost { Rates::default() } else { rates(self.spec.socket.limits) };
        if self.limiter.set(now, limits) || now < self.retry_at {
            return;
        }
        if is_lost {
            // The socket may be desired before the target lets its host in.
            self.volume.with(|host| host.start_over());
        } else if self.open.is_none()
            && let Some(device) = self.volume.device(&self.spec.socket.name)
        {
            self.listen(Arc::new(LimitedDevice::new(device, Arc::clone(&self.limiter))));
        } else {
            return;
        }
        self.retry_at = self.handle.now() + RETRY;
    }

    fn listen(&mut self, device: Arc<dyn BlockDevice>) {
        device.info().set_read_only(self.spec.socket.read_only);
        match self.server.listen(&self.handle, &self.spec.socket, Arc::clone(&device), self.volume.takeover())
        {
            Ok(listener) => (self.open, self.failure) = (Some((listener, device)), None),
            Err(problem) => self.failure = Some(problem),
        }
    }

    fn watch_paths(&mut self) {
        let (now, cause) = (self.handle.now(), self.volume.with(|host| host.problem()));
        if self.transport().is_some() {
            (self.outage, self.outage_due) = (None, now + OUTAGE_REPORTED);
        } else if now >= self.outage_due && !cause.is_empty() {
            let message = format!("no path to the volume is usable: {cause}");
            self.outage = Some(Problem::new(Reason::VolumeUnreachable, message));
            self.outage_due = now + OUTAGE_REPORTED;
        }
    }

    fn transport(&self) -> Option<&'static str> {
        self.volume.with(|host| host.active_route().map(|route| route.transport.name()))
    }

    fn report(&self) -> SocketReport {
        let own = self.open.as_ref().map_or_else(
            || SocketReport { problem: self.failure.clone(), ..unopened(self.spec.socket.volume) },
            |(listener, _)| listener.report(),
        );
        SocketReport { problem: self.outage.clone().or(own.problem), ..own }
    }

    /// Fails the requests that wait, and then disconnects. A guest would repeat an unanswered write when it
    /// is let in again, over the data of others.
    async fn close(self) {
        drop(self.volume);
        self.limiter.set(self.handle.now(), Rates::default());
        if let Some((listener, _)) = self.open {
            self.handle.sleep_until(next_tick(self.handle.now())).await;
            listener.close().await;
        }
    }
}
