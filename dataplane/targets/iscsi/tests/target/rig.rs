//! A target with one disk, and connections to it.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, LimitedDevice};
use basalt_device_mem::{DelayDevice, Delays, RamDevice};
use basalt_dma::Segment;
use basalt_iscsi::initiator::{Initiator, Reply, Settings, transfer_cdb};
use basalt_iscsi::pdu::Header;
use basalt_iscsi::{Access, Initiators, Iqn, Options, Portals, Target, TargetConfig, Targets};
use basalt_reactor::sim::{NodeId, World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions, Received, Sent, Socket};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Reservations, UnitConfig};

pub(crate) const TARGET: &str = "iqn.2026-01.com.example:disk";
pub(crate) const HOST: &str = "iqn.2026-01.com.example:host";
pub(crate) const PORTAL: &str = "10.0.0.1:3260";
/// Time of a write to a slow disk.
pub(crate) const SLOW: Duration = Duration::from_secs(3);

pub(crate) fn name(text: &str) -> Iqn {
    Iqn::new(text).expect("the name is valid")
}

pub(crate) fn address(text: &str) -> SocketAddr {
    text.parse().expect("the address is valid")
}

pub(crate) fn anybody() -> Access {
    Access { initiators: Initiators::Any, ..Access::default() }
}

pub(crate) fn settings(keys: &str) -> Settings {
    // The numbers wrap around within each test.
    Settings {
        name: HOST.into(),
        target: Some(TARGET.into()),
        cmd_sn: u32::MAX - 1,
        keys: keys.into(),
        ..Settings::default()
    }
}

/// Choices of a test.
#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) is_slow: bool,
    pub(crate) pool_bytes: Option<usize>,
    pub(crate) options: Options,
}

pub(crate) struct Rig {
    world: World,
    nodes: [NodeId; 2],
    pub(crate) portals: Option<Portals>,
    reactors: RefCell<[Reactor; 2]>,
    pub(crate) handle: Handle,
    pub(crate) targets: Arc<Targets>,
    pub(crate) target: Arc<Target>,
    pub(crate) disk: Arc<LogicalUnit>,
}

impl Rig {
    pub(crate) fn new(setup: &Setup) -> Self {
        let world = World::new(1, WorldOptions::default());
        let nodes = [address(PORTAL).ip(), [10, 0, 0, 2].into()].map(|address| world.add_node(address));
        let options = ReactorOptions {
            buffer_bytes: setup.pool_bytes.unwrap_or(64 << 20),
            ..ReactorOptions::default()
        };
        let reactors = nodes.map(|node| Reactor::new(Box::new(world.driver(node)), &options));
        let ram =
            RamDevice::new("ram", uuid::Uuid::nil(), BlockSize::B512, 16 << 20).expect("there is memory");
        let device: Arc<dyn BlockDevice> = match setup.is_slow {
            true => Arc::new(DelayDevice::new(Arc::new(ram), Delays { write: SLOW, ..Delays::default() })),
            false => Arc::new(ram),
        };
        let disk = LogicalUnit::new(UnitConfig {
            identity: Identity { uuid: [1; 16], serial: "1".into(), model: "test".into() },
            device: Arc::new(LimitedDevice::new(device, Arc::default())),
            reservations: Reservations::open([1; 16], None, false).expect("nothing is loaded"),
            port_group: 1,
            access: AccessState::Optimized,
        });
        let (targets, handle) = (Targets::new(), reactors[0].handle().clone());
        let config = TargetConfig { name: name(TARGET), disks: vec![Arc::clone(&disk)], portal_group: 1 };
        let target = targets.add(config, anybody()).expect("the name is free");
        let portals = Portals::start(&handle, &[], Arc::clone(&targets), setup.options);
        portals.listen(address(PORTAL), None).expect("the address is free");
        Self {
            world,
            nodes,
            portals: Some(portals),
            reactors: RefCell::new(reactors),
            handle,
            targets,
            target,
            disk,
        }
    }

    /// Lets time pass; the target runs.
    pub(crate) fn pass(&self, time: Duration) {
        let end = self.world.now() + time;
        loop {
            let turns = self.reactors.borrow_mut().each_mut().map(Reactor::turn);
            if turns.iter().any(|turn| turn.progress == Progress::Busy) {
                continue;
            }
            if self.world.now() == end {
                return;
            }
            let next = turns.iter().filter_map(|turn| turn.next_timer).chain(self.world.next_event());
            self.world.advance_to(next.fold(end, Ord::min).max(self.world.now()));
        }
    }

    /// Holds back what initiators send, or lets it through again.
    pub(crate) fn stall_network(&self, stalls: bool) {
        if stalls { self.world.block(self.nodes[1], self.nodes[0]) } else { self.world.heal_all() }
    }

    /// Lets time pass while the target's process is stopped.
    pub(crate) fn stall_process(&self, time: Duration) {
        self.world.advance_to(self.world.now() + time);
    }

    pub(crate) fn connect(&self, settings: Settings) -> Client<'_> {
        let socket = self.reactors.borrow()[1].handle().connect(address(PORTAL)).expect("there are ports");
        Client { rig: self, socket, initiator: Initiator::new(settings), is_closed: false }
    }

    pub(crate) fn log_in(&self, settings: Settings) -> Client<'_> {
        let has_disk = settings.target.is_some();
        let mut client = self.connect(settings);
        assert_eq!(client.reply(), Some(Reply::LoggedIn));
        if has_disk {
            client.clear_attention();
        }
        client
    }

    /// Status of a login; zero if it succeeds.
    pub(crate) fn login_status(&self, settings: Settings) -> u16 {
        match self.connect(settings).reply() {
            Some(Reply::LoggedIn) => 0,
            Some(Reply::Refused(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that nothing is left of any connection.
    pub(crate) fn assert_clean(&self) {
        self.pass(2 * SLOW);
        let (stats, pool) = (self.targets.stats(), self.handle.buffers().stats());
        assert_eq!((stats.connections, stats.sessions, self.disk.is_in_use()), (0, 0, false));
        assert!(
            pool.held_bytes - pool.idle_bytes <= 256 << 10,
            "only the receive memory is in use: {pool:?}"
        );
    }
}

pub(crate) struct Client<'a> {
    rig: &'a Rig,
    socket: Socket,
    pub(crate) initiator: Initiator,
    pub(crate) is_closed: bool,
}

impl Client<'_> {
    /// Sends what the socket takes.
    pub(crate) fn send(&mut self) {
        while !self.initiator.output.is_empty()
            && let Ok(Sent::Bytes(count)) = self.socket.send(&[Segment::new(&self.initiator.output)])
        {
            self.initiator.output.drain(..count);
        }
    }

    /// Next reply; `None` if the connection closes, or after `timeout`.
    pub(crate) fn reply_within(&mut self, timeout: Duration) -> Option<Reply> {
        let (end, mut bytes) = (self.rig.world.now() + timeout, vec![0; 256 << 10]);
        loop {
            let reply = self.initiator.reply().expect("the target keeps the rules");
            if reply.is_some() || self.is_closed || self.rig.world.now() >= end {
                return reply;
            }
            self.send();
            match self.socket.receive(&mut bytes) {
                Ok(Received::Bytes(count)) => self.initiator.input.extend(&bytes[..count]),
                Ok(Received::Nothing) => self.rig.pass(Duration::from_millis(1)),
                Ok(Received::End) | Err(_) => self.is_closed = true,
            }
        }
    }

    pub(crate) fn reply(&mut self) -> Option<Reply> {
        self.reply_within(3 * SLOW)
    }

    /// Next reply, which is no end of a command.
    pub(crate) fn pdu(&mut self) -> (Header, Vec<u8>) {
        match self.reply() {
            Some(Reply::Other(header, data)) => (header, data),
            other => panic!("{other:?}"),
        }
    }

    /// Next PDU, past the initiator. There are no digests.
    pub(crate) fn raw_pdu(&mut self) -> (Header, Vec<u8>) {
        let mut bytes = vec![0; 16 << 10];
        let mut length = 0;
        for _ in 0..100 {
            self.send();
            self.rig.pass(Duration::from_millis(1));
            if let Ok(Received::Bytes(count)) = self.socket.receive(&mut bytes[length..]) {
                length += count;
            }
        }
        let (header, data) = bytes[..length].split_first_chunk().expect("a PDU has come");
        (Header(*header), data[..Header(*header).data_bytes()].to_vec())
    }

    /// Tag, status and data of the next command that ends.
    pub(crate) fn done(&mut self) -> (u32, u8, Vec<u8>) {
        match self.reply() {
            Some(Reply::Done { tag, status, data }) => (tag, status, data),
            other => panic!("{other:?}"),
        }
    }

    /// Takes a unit attention by TEST UNIT READY. A new session has one.
    pub(crate) fn clear_attention(&mut self) {
        self.initiator.command([0; 16], 1, 0, &[]);
        assert!(matches!(self.done(), (_, 2, sense) if sense[4] == 6));
    }

    pub(crate) fn begin_write(&mut self, lba: u64, data: &[u8]) -> u32 {
        let blocks = u32::try_from(data.len() / 512).expect("the data is short");
        self.initiator.command(transfer_cdb(true, lba, blocks), 1, 0, data)
    }

    pub(crate) fn begin_read(&mut self, lba: u64, blocks: u32) -> u32 {
        self.initiator.command(transfer_cdb(false, lba, blocks), 1, blocks * 512, &[])
    }

    pub(crate) fn write(&mut self, lba: u64, data: &[u8]) {
        let tag = self.begin_write(lba, data);
        assert_eq!(self.done(), (tag, 0, vec![]));
    }

    pub(crate) fn read(&mut self, lba: u64, blocks: u32) -> Vec<u8> {
        self.begin_read(lba, blocks);
        let (_, status, data) = self.done();
        assert_eq!(status, 0, "{data:x?}");
        data
    }

    pub(crate) fn assert_closed(&mut self) {
        assert_eq!((self.reply(), self.is_closed), (None, true));
    }
}

/// Bytes that do not repeat within a transfer.
pub(crate) fn pattern(seed: u32, bytes: usize) -> Vec<u8> {
    (seed << 20..).flat_map(u32::to_le_bytes).take(bytes).collect()
}
