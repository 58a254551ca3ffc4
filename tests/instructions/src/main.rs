//! Fixed work for `cargo xtask arm instructions`: 4 KiB commands from our NVMe/TCP host to our target with a
//! RAM device.
//!
//! Both run on one reactor over loopback, which never sleeps, so every run takes the same turns. Each case
//! lies between two calls of [`section_mark`], and prints a line with its number of commands and its name.
#![allow(clippy::print_stdout, reason = "the program's result")]

use std::error::Error;
use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_device_mem::RamDevice;
use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ReadWrite, Status};
use basalt_nvmf_host::{Data, HostOptions, IoCommand, Outcome};
use basalt_nvmf_target::{
    AllowedHosts, ListenerAddress, NamespaceIdentity, Nsid, SubsystemConfig, Target, TargetOptions,
};
use basalt_nvmf_tcp::host::{IoQueue, TcpHostOptions, connect};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Reactor, ReactorOptions};
use uuid::Uuid;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const BLOCK_BYTES: usize = 4096;
const DEPTH: u64 = 32;
/// Batches of [`DEPTH`] commands that are counted, and those before them that fill pools and tables.
const BATCHES: u64 = 16;
const WARM_UP_BATCHES: u64 = 4;

fn main() -> Result<()> {
    let mut reactor = Reactor::new(Box::new(RealDriver::with_threads()?), &ReactorOptions::default());
    let subsystem = Nqn::new("nqn.2026-01.storage.basalt:instructions")?;
    let served = TcpTarget::start(&reactor.handle(), target(&subsystem)?, TcpTargetOptions::default());
    let address = served.listen(ListenerAddress::new(([127, 0, 0, 1], 0).into()))?;
    let host = HostOptions::new(subsystem, Nqn::new("nqn.2026-01.storage.basalt:host")?, HostId([1; 16]));
    for (digests, suffix) in
        [(Digests::default(), ""), (Digests { header: true, data: true }, " with digests")]
    {
        let (handle, options) = (reactor.handle(), TcpHostOptions { address, host: host.clone(), digests });
        let (controller, mut queues) = finish(&mut reactor, async move { connect(&handle, &options).await })?;
        let buffers = (0..DEPTH).map(|_| Buffer::zeroed(BLOCK_BYTES)).collect();
        let mut load = Load { queue: queues.remove(0), buffers, outcomes: Vec::new() };
        for (writes, name) in [(true, "write"), (false, "read")] {
            (0..WARM_UP_BATCHES).try_for_each(|_| load.batch(&mut reactor, writes))?;
            section_mark();
            (0..BATCHES).try_for_each(|_| load.batch(&mut reactor, writes))?;
            section_mark();
            println!("{} {name}{suffix}", BATCHES * DEPTH);
        }
        finish(&mut reactor, async move { controller.shut_down().await })?;
    }
    Ok(())
}

/// Function whose name QEMU's log shows.
#[inline(never)]
fn section_mark() {
    std::hint::black_box(());
}

fn target(subsystem: &Nqn) -> Result<Arc<Target>> {
    let target = Target::new(TargetOptions::default());
    let config = SubsystemConfig::new(subsystem.clone(), "BSLT0001", "Basalt volume");
    target.add_subsystem(config, AllowedHosts::Any)?;
    let device = RamDevice::new("ram", Uuid::nil(), BlockSize::B4096, DEPTH * BLOCK_BYTES as u64)?;
    let identity = NamespaceIdentity { uuid: [1; 16], nguid: [1; 16] };
    target.add_namespace(subsystem, Nsid(1), identity, Arc::new(device), AnaState::Optimized)?;
    Ok(target)
}

fn finish<T: 'static>(reactor: &mut Reactor, future: impl Future<Output = T> + 'static) -> T {
    let mut task = reactor.handle().spawn(future);
    loop {
        reactor.turn();
        if let Some(output) = task.take_output() {
            return output;
        }
    }
}

/// Queue with the buffers of its commands.
struct Load {
    queue: IoQueue,
    buffers: Vec<Buffer>,
    outcomes: Vec<Outcome>,
}

impl Load {
    /// Submits a command for each buffer, and waits for all.
    fn batch(&mut self, reactor: &mut Reactor, writes: bool) -> Result<()> {
        for (block, buffer) in (0..).zip(self.buffers.drain(..)) {
            let fields = ReadWrite::new(block, 1);
            let command = match writes {
                true => IoCommand::Write(fields).with(1, Data::ToController(Payload::Buffer(buffer))),
                false => IoCommand::Read(fields).with(1, Data::ToHost(buffer)),
            };
            self.queue.submit(block, command).map_err(|_| "the queue refuses a command")?;
        }
        self.queue.poll(&mut self.outcomes);
        while self.queue.outstanding() > 0 {
            reactor.turn();
            self.queue.poll(&mut self.outcomes);
        }
        for outcome in self.outcomes.drain(..) {
            match (outcome.result?.status(), outcome.payload) {
                (Status::SUCCESS, Payload::Buffer(buffer)) => self.buffers.push(buffer),
                (status, _) => {
                    return Err(format!("a command ends with {status}, or without its buffer").into());
                }
            }
        }
        Ok(())
    }
}
