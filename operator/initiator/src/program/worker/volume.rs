//! Requests of a volume, carried by the multipath host.
//!
//! A request ends only with the target's answer, or when the volume is lost. Nothing is cached.

use std::collections::VecDeque;
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use basalt_initiator::{Attach, Key, State};
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_auth::{Credentials, SharedKey};
use basalt_nvmf_host::{HostOptions, HostTransport, Outcome, Route};
use basalt_nvmf_tcp::host::{Multipath, MultipathOptions};
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_reactor::{Handle, Progress};
use rustix::io::Errno;
use slab::Slab;

use super::messages::{Report, Wanted};
use super::request::{Disposition, NSID, Request};
use crate::kernel::{DEPTH, Geometry, TRANSFER_BYTES_MAX};

/// Keep alive timeout, as Linux's default. A silent target is noticed after one and a half of it.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Returns the host's settings for a volume, or says which name is invalid.
pub(crate) fn host_options(attach: &Attach) -> anyhow::Result<HostOptions> {
    let subsystem = Nqn::new(&attach.nqn).context("nqn is invalid")?;
    let host = Nqn::new(&attach.host_nqn).context("hostNqn is invalid")?;
    let defaults = HostOptions::new(subsystem, host, HostId(attach.host_id.into_bytes()));
    let (credentials, tls) = secrets(attach.key);
    Ok(HostOptions { io_queue_entries: DEPTH + 1, keep_alive: KEEP_ALIVE, credentials, tls, ..defaults })
}

fn secrets(key: Option<Key>) -> (Option<Arc<Credentials>>, Option<Arc<TlsKeys>>) {
    match key {
        None => (None, None),
        Some(Key::DhChap(key)) => (Some(Arc::new(SharedKey(&key.0).for_login(None))), None),
        Some(Key::Tls(key)) => (None, Some(Arc::new(SharedKey(&key.0).for_tls_login(None)))),
    }
}

fn routes(rdma: Option<&HostTransport>, paths: &[SocketAddr], rdma_paths: &[SocketAddr]) -> Vec<Route> {
    rdma.iter().flat_map(|rdma| rdma.routes(rdma_paths)).chain(HostTransport::Tcp.routes(paths)).collect()
}

/// Remote volume. Its frontend has [`DEPTH`] buffers, which bounds every queue here.
pub(super) struct Volume {
    host: Multipath,
    rdma: Option<HostTransport>,
    read_only: bool,
    /// True if the target wrote through at the first connection.
    writes_through: Option<bool>,
    in_flight: Slab<Request>,
    finished: VecDeque<(Request, Result<(), Errno>)>,
    outcomes: Vec<Outcome>,
    measurement_wanted: u64,
    report: Report,
    unreported: bool,
}

impl Volume {
    /// Begins to connect. Without `rdma`, addresses for it are ignored.
    pub(super) fn new(handle: &Handle, attach: &Attach, rdma: Option<HostTransport>) -> anyhow::Result<Self> {
        let is_clear_text = !matches!(attach.key, Some(Key::Tls(_)));
        let options = MultipathOptions {
            digests: Digests { header: is_clear_text, data: is_clear_text },
            paths: routes(rdma.as_ref(), &attach.paths, &attach.rdma_paths),
            nsid: NSID,
            uuid: Some(attach.uuid.into_bytes()),
            transfer_bytes: TRANSFER_BYTES_MAX,
            ..MultipathOptions::new(host_options(attach)?, Vec::new())
        };
        Ok(Self {
            host: Multipath::new(handle, options),
            rdma,
            read_only: attach.read_only,
            writes_through: None,
            in_flight: Slab::with_capacity(DEPTH.into()),
            finished: VecDeque::with_capacity(DEPTH.into()),
            outcomes: Vec::with_capacity(DEPTH.into()),
            measurement_wanted: 0,
            report: Report::new(State::Reconnecting, ""),
            unreported: false,
        })
    }

    /// Last known size; zero before the first connection.
    pub(super) fn bytes(&self) -> u64 {
        self.geometry().map_or(0, |geometry| geometry.bytes)
    }

    /// True if FUA cost nothing at the first connection. The answer never changes afterwards, but the
    /// target's setting may, so a write is durable only with FUA.
    pub(super) fn writes_through(&self) -> bool {
        self.writes_through == Some(true)
    }

    /// Takes a request, which comes back from [`Volume::next_finished`].
    pub(super) fn submit(&mut self, mut request: Request) {
        let refused = self.host.is_lost() || (self.read_only && request.operation.changes_data());
        match self.geometry().filter(|geometry| !refused && request.fits(*geometry)) {
            Some(geometry) => {
                let command = request.command(geometry.block_shift);
                self.host.submit(self.in_flight.insert(request) as u64, command);
            }
            None => self.finished.push_back((request, Err(Errno::IO))),
        }
    }

    pub(super) fn next_finished(&mut self) -> Option<(Request, Result<(), Errno>)> {
        self.finished.pop_front()
    }

    /// Returns the state if it has changed since the last call.
    pub(super) fn take_report(&mut self) -> Option<Report> {
        let geometry = self.geometry().filter(|_| !self.host.is_lost());
        mem::take(&mut self.unreported).then(|| Report { geometry, ..self.report.clone() })
    }

    /// Applies the supervisor's desired state.
    pub(super) fn want(&mut self, Wanted { paths, rdma_paths, key, measurement }: Wanted) {
        let (credentials, tls) = secrets(key);
        self.host.set_secrets(credentials, tls);
        self.host.set_routes(&routes(self.rdma.as_ref(), &paths, &rdma_paths));
        if mem::replace(&mut self.measurement_wanted, measurement) < measurement {
            self.host.refresh();
        }
    }

    /// Fails all requests, now and later.
    pub(super) fn give_up(&mut self, cause: &str) {
        self.host.give_up(cause);
        self.poll();
    }

    pub(super) fn poll(&mut self) -> Progress {
        let mut outcomes = mem::take(&mut self.outcomes);
        let progress = self.host.poll(&mut outcomes);
        outcomes.drain(..).for_each(|outcome| self.conclude(outcome));
        self.outcomes = outcomes;
        self.observe();
        progress
    }

    fn geometry(&self) -> Option<Geometry> {
        self.host.namespace().map(|known| Geometry { bytes: known.bytes(), block_shift: known.block_shift })
    }

    fn conclude(&mut self, outcome: Outcome) {
        let mut request = self.in_flight.remove(usize::try_from(outcome.tag).unwrap_or(usize::MAX));
        request.take_back(outcome.payload);
        match outcome.result.map_or(Disposition::Done(Err(Errno::IO)), |cqe| request.complete(cqe.status())) {
            Disposition::Done(result) => self.finished.push_back((request, result)),
            Disposition::Continue => self.submit(request),
        }
    }

    fn observe(&mut self) {
        self.writes_through = self.writes_through.or_else(|| Some(self.host.facts()?.writes_through));
        let state = match self.host.active() {
            Some(_) => State::Connected,
            None if self.host.is_lost() => State::Lost,
            None => State::Reconnecting,
        };
        let (report, message) = (&mut self.report, self.host.problem());
        let measurement = if self.host.is_current() { self.measurement_wanted } else { report.measurement };
        self.unreported |=
            (report.state, &report.message, report.measurement) != (state, &message, measurement);
        (report.state, report.message, report.measurement) = (state, message, measurement);
    }
}
