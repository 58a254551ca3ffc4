//! Whole iSCSI sessions in a simulated world.
//!
//! An input is a byte that chooses the login, then steps: an operation, a length, and that many bytes. Steps
//! begin before the login has ended, so they reach every phase.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockSize;
use basalt_device_mem::{DelayDevice, Delays, RamDevice};
use basalt_dma::Segment;
use basalt_iscsi::initiator::{Initiator, Reply, Settings, transfer_cdb};
use basalt_iscsi::pdu::{Field, HEADER_BYTES, Header, NO_TAG, flag, opcode};
use basalt_iscsi::{Access, Chap, Credential, Initiators, Iqn, Options, Portals, TargetConfig, Targets};
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Progress, Reactor, ReactorOptions, Received, Sent, Socket};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Reservations, UnitConfig};

const TARGET: &str = "iqn.2026-01.com.example:disk";
const PORTAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 3260);
const STEPS_MAX: usize = 64;

/// Operations of steps.
const EXCHANGE: u8 = 0;
const WRITE: u8 = 1;
const READ: u8 = 2;
const MANAGE: u8 = 3;
const TEXT: u8 = 4;
const PDU: u8 = 5;
const FLIP: u8 = 6;
const BYTES: u8 = 7;

/// Bits of the first byte, beside those of negotiated keys.
const DISCOVERY: u8 = 0x10;
const SLOW_DISK: u8 = 0x20;

struct Rig {
    world: World,
    reactors: [Reactor; 2],
}

/// Runs a session. Afterwards the target must have freed everything, and serve the next initiator.
pub(super) fn session(input: &[u8]) {
    let Some((&choice, mut rest)) = input.split_first() else { return };
    let world = World::new(u64::from(choice), WorldOptions::default());
    // A small pool, so that commands wait for memory.
    let options = ReactorOptions { buffer_bytes: 2 << 20, ..ReactorOptions::default() };
    let reactors = [PORTAL.ip(), [10, 0, 0, 2].into()]
        .map(|address| Reactor::new(Box::new(world.driver(world.add_node(address))), &options));
    let mut rig = Rig { world, reactors };
    let (targets, handle) = (targets(choice), rig.reactors[0].handle().clone());
    let portals = Portals::start(&handle, &[], Arc::clone(&targets), Options::default());
    portals.listen(PORTAL, None).expect("the address is free");
    let (socket, mut initiator) = rig.connect(choice);
    for _ in 0..STEPS_MAX {
        let Some((&[operation, length], more)) = rest.split_first_chunk() else { break };
        let (bytes, more) = more.split_at(more.len().min(length.into()));
        rest = more;
        match operation % 8 {
            EXCHANGE => drop(rig.exchange(&socket, &mut initiator, 1 + bytes.len().min(15))),
            operation => step(operation, bytes, &mut initiator),
        }
    }
    rig.exchange(&socket, &mut initiator, 8);
    drop(socket);
    rig.pass(Duration::from_millis(500));
    let pool = handle.buffers().stats();
    assert_eq!((targets.stats().connections, targets.stats().sessions), (0, 0));
    assert!(pool.held_bytes - pool.idle_bytes <= 256 << 10, "only the receive memory is in use: {pool:?}");
    let (socket, mut initiator) = rig.connect(0);
    assert_eq!(rig.exchange(&socket, &mut initiator, 40), [Reply::LoggedIn]);
    // INQUIRY: no reservation that the session has left holds it up.
    let tag = initiator.command([0x12, 0, 0, 0, 36, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], 1, 36, &[]);
    let replies = rig.exchange(&socket, &mut initiator, 10);
    assert!(matches!(replies[..], [Reply::Done { tag: done, status: 0, .. }] if done == tag), "{replies:?}");
}

fn step(operation: u8, bytes: &[u8], initiator: &mut Initiator) {
    let byte = |at: usize| bytes.get(at).copied().unwrap_or(0);
    let (lba, blocks) = (u64::from(byte(0)), u32::from(byte(1)));
    match operation {
        WRITE => drop(initiator.command(
            transfer_cdb(true, lba, blocks),
            byte(2) & 7,
            0,
            &vec![1; blocks as usize * 512],
        )),
        READ => drop(initiator.command(transfer_cdb(false, lba, blocks), byte(2) & 7, blocks * 512, &[])),
        MANAGE => drop(initiator.manage(byte(0) % 10, byte(1).into())),
        TEXT => {
            let tag = if byte(0) & 1 == 0 { NO_TAG } else { 1 };
            let header = initiator.header(opcode::TEXT, byte(0) & 0xc0).with(Field::TRANSFER_TAG, tag);
            initiator.send(header, bytes.get(1..).unwrap_or_default());
        }
        // Any header, but with a CmdSN, a length and digests that let it through.
        PDU => {
            let number = initiator.header(byte(0), 0).get(Field::CMD_SN);
            let header = Header(std::array::from_fn(|at| if at == 4 { 0 } else { byte(at) }));
            initiator.send(header.with(Field::CMD_SN, number), bytes.get(HEADER_BYTES..).unwrap_or_default());
        }
        FLIP if !initiator.output.is_empty() => {
            let at = usize::from(u16::from_le_bytes([byte(0), byte(1)])) % initiator.output.len();
            initiator.output[at] ^= byte(2);
        }
        _ => initiator.output.extend_from_slice(bytes),
    }
}

fn credential() -> Credential {
    Credential::new("host", b"secret of hosts").expect("the credential is valid")
}

fn targets(choice: u8) -> Arc<Targets> {
    let ram = Arc::new(
        RamDevice::new("ram", uuid::Uuid::nil(), BlockSize::B512, 256 << 10).expect("there is memory"),
    );
    let delays = Delays { write: Duration::from_millis(3), ..Delays::default() };
    let disk = LogicalUnit::new(UnitConfig {
        identity: Identity { uuid: [1; 16], serial: "1".into(), model: "fuzzed".into() },
        device: if choice & SLOW_DISK == 0 { ram } else { Arc::new(DelayDevice::new(ram, delays)) },
        reservations: Reservations::open([1; 16], None, false).expect("nothing is loaded"),
        port_group: 1,
        access: AccessState::Optimized,
    });
    let (targets, name) = (Targets::new(), Iqn::new(TARGET).expect("the name is valid"));
    let access =
        Access { initiators: Initiators::Any, chap: Chap::new(credential(), None).ok(), ..Access::default() };
    targets.add(TargetConfig { name, disks: vec![disk], portal_group: 1 }, access).expect("the name is free");
    targets
}

impl Rig {
    fn connect(&self, choice: u8) -> (Socket, Initiator) {
        let keys = [
            "InitialR2T=No",
            "ImmediateData=No",
            "HeaderDigest=CRC32C DataDigest=CRC32C",
            "MaxBurstLength=512",
        ];
        let keys: Vec<_> =
            (0..).zip(keys).filter(|(bit, _)| choice >> bit & 1 == 1).map(|(_, key)| key).collect();
        let settings = Settings {
            name: "iqn.2026-01.com.example:host".into(),
            target: (choice & DISCOVERY == 0).then(|| TARGET.into()),
            keys: keys.join(" "),
            chap: Some(("5", credential())),
            ..Settings::default()
        };
        (self.reactors[1].handle().connect(PORTAL).expect("there are ports"), Initiator::new(settings))
    }

    /// Moves bytes both ways for some round trips, and answers the replies. A damaged request can make a
    /// right reply look wrong.
    fn exchange(&mut self, socket: &Socket, initiator: &mut Initiator, rounds: usize) -> Vec<Reply> {
        let (mut replies, mut bytes) = (Vec::new(), vec![0; 16 << 10]);
        for _ in 0..rounds {
            while !initiator.output.is_empty()
                && let Ok(Sent::Bytes(count)) = socket.send(&[Segment::new(&initiator.output)])
            {
                initiator.output.drain(..count);
            }
            self.pass(Duration::from_millis(1));
            while let Ok(Received::Bytes(count)) = socket.receive(&mut bytes) {
                initiator.input.extend_from_slice(&bytes[..count]);
            }
            replies.extend(std::iter::from_fn(|| initiator.reply().ok()?));
        }
        replies
    }

    fn pass(&mut self, time: Duration) {
        let end = self.world.now() + time;
        loop {
            let turns = self.reactors.each_mut().map(Reactor::turn);
            if turns.iter().all(|turn| turn.progress == Progress::Idle) {
                if self.world.now() == end {
                    return;
                }
                let next = turns.iter().filter_map(|turn| turn.next_timer).chain(self.world.next_event());
                self.world.advance_to(next.fold(end, Ord::min).max(self.world.now()));
            }
        }
    }
}

/// Valid sessions: name and bytes.
pub(crate) fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let script = |choice: u8, steps: &[(u8, &[u8])]| {
        let step = |(operation, bytes): &(u8, &[u8])| {
            [&[*operation, u8::try_from(bytes.len()).unwrap_or(0)], *bytes].concat()
        };
        [choice].into_iter().chain(steps.iter().flat_map(step)).collect()
    };
    let wait = (EXCHANGE, &[0; 7][..]);
    let ping = [&Header::new(opcode::NOP_OUT, flag::FINAL, 90).0[..], b"ping"].concat();
    let data = [&Header::new(opcode::DATA_OUT | opcode::IMMEDIATE, 0, 91).0[..], b"data"].concat();
    let logout = Header::new(opcode::LOGOUT, flag::FINAL, 92).0;
    let (write, ordered, read) =
        ((WRITE, &[0, 200, 1][..]), (WRITE, &[3, 40, 2][..]), (READ, &[0, 200, 1][..]));
    let work = [
        wait,
        read,
        write,
        ordered,
        (FLIP, &[9, 0, 0]),
        (EXCHANGE, &[]),
        (MANAGE, &[1, 7]),
        write,
        read,
        (PDU, &ping),
    ];
    let work = [&work[..], &[(MANAGE, &[5]), wait, (PDU, &data), write, (PDU, &logout)]].concat();
    let login = [
        (FLIP, &[60, 0, 0][..]),
        (EXCHANGE, &[]),
        (FLIP, &[50, 0, 0]),
        (EXCHANGE, &[]),
        (FLIP, &[70, 0, 0]),
        (BYTES, &[]),
        wait,
    ];
    vec![
        ("plain", script(0, &work)),
        ("unsolicited-with-digests", script(SLOW_DISK | 5, &work)),
        ("solicited", script(SLOW_DISK | 10, &work)),
        ("login", script(1, &login)),
        (
            "discovery",
            script(DISCOVERY, &[wait, (TEXT, b"\x40SendTar"), (TEXT, b"\x81gets=All\0"), (PDU, &logout)]),
        ),
    ]
}
