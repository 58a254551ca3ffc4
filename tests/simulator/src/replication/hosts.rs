//! Hosts of a replicated volume.
//!
//! The multipath host is the production one: it follows the target and never gives a request up. The direct
//! host has a connection to each path and ignores ANA, so it goes on using a deposed target. It never repeats
//! a request, so its writes stay half done. Both use the same blocks.

use super::owned::Owned;
use crate::blocks::WriteId;
use crate::data::nvme::{NvmeConnector, command, end_of};
use crate::data::volume::{Ask, Connector, End, HostVolume, Io, Local, VolumeIo};
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_nvme_wire::Status;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_host::NamespaceFacts;
use basalt_nvmf_tcp::host::{AsyncMultipath, Multipath, MultipathOptions};
use basalt_reactor::{Handle, Task};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// Bytes of a region of the dirty-region log: two extents.
pub(super) const REGION_BYTES: u64 = 128 << 10;

/// Most bytes by which a hot spot reaches to either side.
pub(super) const REACH_BYTES: u64 = 12 << 10;

/// Most streams of requests of one connection. A burst gets fewer if earlier ones still run.
const STREAMS_MAX: u32 = 6;

/// Pause of the direct host after a connection has failed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Mix of requests during one episode.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Workload {
    /// Percentage of reads.
    reads: u64,
    /// Percentage of flushes, and that of writes with FUA.
    flushes: u64,
    /// Percentage of discards and of zeroing.
    trims: u64,
    /// Hot spots that a burst uses beside its first one.
    spread: u64,
}

impl Workload {
    /// Mix that changes nothing outside the hot spots.
    pub(super) const WITHOUT_TRIMS: Self = Self { reads: 30, flushes: 5, trims: 0, spread: 4 };

    pub(super) fn random(random: &mut SeededRandom) -> Self {
        let (flushes, trims) = (5 * random.below(3), 6 * random.below(3));
        Self { reads: random.within(20..55), flushes, trims, spread: random.below(4).pow(2) }
    }
}

/// Connection of one host.
#[derive(Default)]
struct Connection {
    io: RefCell<Option<Rc<dyn VolumeIo>>>,
    connecting: Cell<bool>,
    streams: Cell<u32>,
}

/// End of a request with an error that is not one of its path.
#[derive(Debug)]
pub(super) struct HostError {
    pub(super) ask: Ask,
    pub(super) issued: Instant,
    pub(super) status: Status,
    /// True if the request cannot have needed space.
    pub(super) needs_no_space: bool,
}

/// Hosts of one volume.
pub(super) struct Hosts {
    pub(super) volume: Rc<HostVolume>,
    pub(super) workload: Cell<Workload>,
    /// Writes of the direct host that were not acknowledged and may still take effect, each with its node.
    pub(super) abandoned: RefCell<Vec<(usize, WriteId)>>,
    /// Errors that no checker has judged yet.
    pub(super) errors: RefCell<Vec<HostError>>,
    pub(super) owned: RefCell<Owned>,
    /// Nodes whose clocks have stood still, with the time until which their leases may seem to last.
    pub(super) frozen: RefCell<BTreeMap<usize, Instant>>,
    /// Bytes of a block; 0 until a host has connected.
    pub(super) block_bytes: Cell<u64>,
    /// Time since which the committed set has had fewer members than `minInSync`.
    pub(super) below_minimum_since: Cell<Option<Instant>>,
    /// Reactors of the multipath host and of the direct one.
    handles: [Handle; 2],
    multipath: AsyncMultipath,
    following: Rc<Connection>,
    direct: RefCell<BTreeMap<usize, (SocketAddr, Rc<Connection>)>>,
}

impl Hosts {
    pub(super) fn new(volume: Rc<HostVolume>, handles: [Handle; 2], address: SocketAddr) -> Rc<Self> {
        let options = connector(0, address).options(&volume).expect("valid names");
        let multipath = Multipath::new(&handles[0], MultipathOptions::new(options.host, vec![address]));
        Rc::new(Self {
            volume,
            workload: Cell::default(),
            abandoned: RefCell::default(),
            errors: RefCell::default(),
            owned: RefCell::default(),
            frozen: RefCell::default(),
            block_bytes: Cell::new(0),
            below_minimum_since: Cell::new(None),
            handles,
            multipath: multipath.into_async(),
            following: Rc::default(),
            direct: RefCell::default(),
        })
    }

    /// Tells both hosts the paths by their nodes. The direct host keeps former ones while their connections
    /// last.
    pub(super) fn set_paths(&self, paths: &BTreeMap<usize, SocketAddr>) {
        self.multipath.set_paths(&paths.values().copied().collect::<Vec<_>>());
        let mut direct = self.direct.borrow_mut();
        direct.retain(|node, (_, connection)| {
            paths.contains_key(node) || connection.io.borrow().is_some() || connection.streams.get() > 0
        });
        for (node, address) in paths {
            direct.entry(*node).or_insert((*address, Rc::default()));
        }
    }

    /// Makes the connections that are missing. An idle host must reconnect too: a planned move waits until
    /// the successor has all hosts of the target.
    pub(super) fn connect(self: &Rc<Self>) {
        if self.following.io.borrow().is_none()
            && self.block_bytes.get() > 0
            && let Some(namespace) = self.multipath.with(|multipath| multipath.namespace().cloned())
        {
            let multipath = self.multipath.clone();
            self.following.io.replace(Some(Rc::new(MultipathIo { multipath, namespace })));
        }
        for (address, connection) in self.direct.borrow().values().cloned() {
            connection.io.borrow_mut().take_if(|io| io.is_lost());
            if connection.io.borrow().is_some() || connection.connecting.replace(true) {
                continue;
            }
            let hosts = Rc::clone(self);
            drop(self.handles[1].spawn(async move {
                match connector(1, address).connect(&hosts.handles[1], &hosts.volume).await {
                    Some(io) => {
                        // A standby may learn of growth later than the target.
                        hosts.volume.met(&*io, 0);
                        hosts.block_bytes.set(io.block_bytes());
                        connection.io.replace(Some(io));
                    }
                    None => hosts.handles[1].sleep(RECONNECT_DELAY).await,
                }
                connection.connecting.set(false);
            }));
        }
    }

    /// Starts streams of `requests` each: of the direct host to `node`, or of the multipath host.
    pub(super) fn burst(self: &Rc<Self>, node: Option<usize>, streams: u32, requests: u64, spot: u64) {
        let pause_micros = 1 << self.volume.below(13);
        for _ in 0..streams {
            self.stream(node, pause_micros, move |hosts, io, made| {
                (made < requests).then(|| hosts.choose(io, spot))
            });
        }
    }

    /// Reads or writes all hot spots: by the direct host at `node`, or by the multipath host.
    pub(super) fn sweep(self: &Rc<Self>, node: Option<usize>, ask: Ask) {
        self.stream(node, 1, move |hosts, io, spot| {
            let blocks = hot_spot(spot, io.block_bytes(), io.blocks());
            (spot <= io.blocks() * io.block_bytes() / REGION_BYTES)
                .then(|| hosts.volume.request(io, ask, blocks.start, blocks.end - blocks.start))
        });
    }

    /// Has the multipath host make one request for the last block. A discard takes the last extent.
    pub(super) fn ask(self: &Rc<Self>, ask: Ask) {
        self.ask_at(None, ask);
    }

    /// Like [`Self::ask`], but by the direct host if there is a `node`.
    pub(super) fn ask_at(self: &Rc<Self>, node: Option<usize>, ask: Ask) {
        self.stream(node, 1, move |hosts, io, made| {
            let count = if ask == Ask::Discard { REGION_BYTES / 2 / io.block_bytes() } else { 1 };
            (made == 0).then(|| hosts.volume.request(io, ask, io.blocks() - count, count))
        });
    }

    /// Has the multipath host make one request for these bytes. The caller judges an error.
    pub(super) fn request(&self, ask: Ask, offset: u64, bytes: u64) -> Task<End> {
        let io = self.following.io.borrow().clone().expect("the host is connected");
        let (volume, handle) = (Rc::clone(&self.volume), self.handles[0].clone());
        let request = volume.request(&*io, ask, offset / io.block_bytes(), bytes / io.block_bytes());
        volume.made.update(|made| made + 1);
        self.handles[0].spawn(async move { volume.attempt(&handle, &*io, request).await.0 })
    }

    /// Says what the multipath host waits for, if it does.
    pub(super) fn multipath_waits(&self) -> Option<String> {
        let waits = self.following.streams.get() > 0 || self.following.io.borrow().is_none();
        waits.then(|| {
            format!("the multipath host waits: {}", self.multipath.with(|multipath| multipath.problem()))
        })
    }

    /// Says what a host waits for, if one does.
    pub(super) fn waits(&self) -> Option<String> {
        let direct = self.direct.borrow();
        let busy = direct.iter().find(|(_, (_, connection))| connection.streams.get() > 0);
        busy.map(|(node, _)| format!("the direct host waits for node {node}"))
            .or_else(|| self.multipath_waits())
    }

    /// Runs requests one after the other, until `next` has none or one fails.
    fn stream(
        self: &Rc<Self>,
        node: Option<usize>,
        pause_micros: u64,
        next: impl Fn(&Self, &dyn VolumeIo, u64) -> Option<Io> + 'static,
    ) {
        let connection = match node {
            Some(node) => self.direct.borrow().get(&node).map(|(_, connection)| Rc::clone(connection)),
            None => Some(Rc::clone(&self.following)),
        };
        let Some(connection) = connection.filter(|connection| connection.streams.get() < STREAMS_MAX) else {
            return;
        };
        let Some(io) = connection.io.borrow().clone() else { return };
        connection.streams.update(|streams| streams + 1);
        let (hosts, handle) = (Rc::clone(self), self.handles[usize::from(node.is_some())].clone());
        drop(handle.clone().spawn(async move {
            hosts.volume.look_again(&*io, 0).await;
            for request in (0..).map_while(|made| next(&hosts, &*io, made)) {
                hosts.volume.made.update(|made| made + 1);
                let (ask, issued) = (request.ask, handle.now());
                let ticket = hosts.owned.borrow_mut().begin(&request);
                let (end, write) = match ask == Ask::Read && hosts.may_be_stale(node, issued) {
                    true => (io.run(request).await, None),
                    false => hosts.volume.attempt(&handle, &*io, request).await,
                };
                let needs_no_space = hosts.owned.borrow_mut().end(ticket, matches!(end, End::Done(_)));
                if matches!((ask, &end), (Ask::Write { .. } | Ask::WriteZeroes, End::Done(_)))
                    && hosts.below_minimum_since.get().is_some_and(|since| since < issued)
                {
                    hosts.volume.broken("no write is acknowledged below minInSync", format!("{ask:?}"));
                }
                if end == End::Lost {
                    connection.io.borrow_mut().take_if(|present| Rc::ptr_eq(present, &io));
                }
                if !matches!(end, End::Done(_) | End::Differs) {
                    hosts.failed(node, &end, write, (ask, issued), needs_no_space);
                    break;
                }
                handle.sleep(Duration::from_micros(hosts.volume.below(pause_micros))).await;
            }
            connection.streams.update(|streams| streams - 1);
        }));
    }

    /// Returns true if a request may reach a node whose clock has stood still, before that node has noticed.
    fn may_be_stale(&self, node: Option<usize>, now: Instant) -> bool {
        self.frozen
            .borrow()
            .iter()
            .any(|(frozen, until)| now < *until && node.is_none_or(|node| node == *frozen))
    }

    fn failed(
        &self,
        node: Option<usize>,
        end: &End,
        write: Option<WriteId>,
        (ask, issued): (Ask, Instant),
        needs_no_space: bool,
    ) {
        match (end, node) {
            (End::Failed(status), _) if status.code_type() != Status::INTERNAL_PATH_ERROR.code_type() => {
                write.into_iter().for_each(|write| self.volume.fail(write));
                self.errors.borrow_mut().push(HostError {
                    ask,
                    issued,
                    status: status.bare(),
                    needs_no_space,
                });
            }
            (_, Some(node)) => self.abandoned.borrow_mut().extend(write.map(|write| (node, write))),
            (_, None) => {
                self.volume.broken("hosts see no I/O error", format!("{end:?} at the multipath host"))
            }
        }
    }

    fn choose(&self, io: &dyn VolumeIo, spot: u64) -> Io {
        let (Workload { reads, flushes, trims, spread }, volume) = (self.workload.get(), &self.volume);
        let region = REGION_BYTES / io.block_bytes();
        let spot = (spot + volume.below(spread + 1)) % (io.blocks() / region + 1);
        let blocks = hot_spot(spot, io.block_bytes(), io.blocks());
        let first = blocks.start + volume.below(blocks.end - blocks.start);
        let count = 1 + volume.below((blocks.end - first).min((4096 / io.block_bytes()).max(2)));
        let ask = match volume.below(100) {
            drawn if drawn < reads => Ask::Read,
            drawn if drawn < reads + flushes => Ask::Flush,
            drawn if drawn < reads + flushes + trims => {
                let ask = if drawn % 2 == 0 { Ask::Discard } else { Ask::WriteZeroes };
                if volume.below(6) == 0 {
                    // A whole extent goes back to its pool.
                    let extent = region / 2;
                    return volume.request(io, ask, first / extent * extent, extent);
                }
                ask
            }
            99 => Ask::Compare,
            _ => Ask::Write { fua: volume.below(100) < flushes },
        };
        volume.request(io, ask, first, count)
    }
}

/// Blocks around the start of a region. Hosts write no others, so that requests meet.
pub(super) fn hot_spot(region: u64, block_bytes: u64, blocks: u64) -> Range<u64> {
    let (middle, reach) = (region * REGION_BYTES / block_bytes, (6144 / block_bytes).max(3));
    middle.saturating_sub(reach)..(middle + reach).min(blocks)
}

pub(super) fn connector(host: u8, address: SocketAddr) -> NvmeConnector {
    let digests = Digests { header: false, data: false };
    NvmeConnector { address, host: format!("nqn.2026-01.sim:host:{host}"), host_id: [host + 1; 16], digests }
}

struct MultipathIo {
    multipath: AsyncMultipath,
    namespace: NamespaceFacts,
}

impl VolumeIo for MultipathIo {
    fn block_bytes(&self) -> u64 {
        1 << self.namespace.block_shift
    }

    fn blocks(&self) -> u64 {
        self.multipath.with(|multipath| multipath.namespace().unwrap_or(&self.namespace).blocks)
    }

    fn look_again(&self) -> Option<Local<bool>> {
        None
    }

    fn volatile_cache(&self) -> bool {
        true
    }

    fn identity(&self) -> String {
        format!("{:?}", self.namespace.uuid)
    }

    fn run(&self, io: Io) -> Local<End> {
        let (multipath, command) = (self.multipath.clone(), command(&self.namespace, &io));
        Box::pin(async move { end_of(io.ask, &multipath.run(command.expect("a small request")).await) })
    }

    fn close(&self) -> Local<()> {
        self.multipath.set_paths(&[]);
        Box::pin(async {})
    }
}
