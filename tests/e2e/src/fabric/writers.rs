//! Hosts that use a volume over all paths, and compare every read with a model.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use basalt_clock::{Random, SeededRandom};
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::MultipathOptions;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_wait::{Timeout, pause};

use super::{DEADLINE, Node};

const HOSTS: u8 = 2;
/// Bytes of the volume that one host uses.
const SHARE_BYTES: usize = 16 << 20;
const UNIT_BYTES: usize = 4096;
/// Most units of one command.
const UNITS_MAX: usize = 8;
/// Rest after each command; it leaves the cores to the cluster.
const REST: Duration = Duration::from_millis(4);

/// Running hosts. Each has a part of the volume to itself.
#[derive(Debug)]
pub struct Writers(Vec<Writer>);

#[derive(Debug)]
struct Writer {
    progress: Arc<Progress>,
    thread: JoinHandle<Result<Vec<u8>>>,
}

#[derive(Debug, Default)]
struct Progress {
    writes: AtomicU64,
    wait_us_max: AtomicU64,
    stop: AtomicBool,
}

impl Writers {
    /// Size that the volume needs, as a quantity of Kubernetes.
    pub const SIZE: &str = "32Mi";

    /// Starts hosts on a blank volume, and waits until they write.
    ///
    /// # Errors
    /// As [`Writers::go_on`].
    pub fn start(nqn: &str) -> Result<Self> {
        let mut writers = Self(Vec::new());
        for number in 0..HOSTS {
            let name = Nqn::new(&format!("nqn.2026-01.storage.basalt:writer-{number}"))?;
            let host = HostOptions::new(Nqn::new(nqn)?, name, HostId([number + 1; 16]));
            let options = MultipathOptions::new(host, Node::ALL.map(Node::address).into());
            let progress = Arc::<Progress>::default();
            let shared = Arc::clone(&progress);
            let thread =
                std::thread::spawn(move || work(&Session::connect_paths(&options)?, number, &shared));
            writers.0.push(Writer { progress, thread });
        }
        writers.go_on()?;
        Ok(writers)
    }

    /// Waits until each host has written some more. Returns the longest wait for a command since the last
    /// call.
    ///
    /// # Errors
    /// An I/O error, wrong data, or the deadline.
    pub fn go_on(&mut self) -> Result<Duration> {
        let (mut timeout, mut wait_us_max) = (Timeout::new(DEADLINE), 0);
        for index in 0..self.0.len() {
            let progress = Arc::clone(&self.0[index].progress);
            let goal = progress.writes.load(Ordering::Acquire) + 10;
            while progress.writes.load(Ordering::Acquire) < goal {
                if self.0[index].thread.is_finished() {
                    self.0.remove(index).stop()?;
                    bail!("a host has ended");
                }
                ensure!(!timeout.has_expired(), "I/O does not go on");
                pause("a host's next command", REST);
            }
            wait_us_max = wait_us_max.max(progress.wait_us_max.swap(0, Ordering::Relaxed));
        }
        Ok(Duration::from_micros(wait_us_max))
    }

    /// Stops the hosts, and returns what the volume must hold.
    ///
    /// # Errors
    /// An I/O error, or wrong data.
    pub fn stop(self) -> Result<Vec<u8>> {
        Ok(self.0.into_iter().map(Writer::stop).collect::<Result<Vec<_>>>()?.concat())
    }
}

impl Writer {
    fn stop(self) -> Result<Vec<u8>> {
        self.progress.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("a host panicked"))?
    }
}

/// Runs random commands on one share of the volume until it is stopped. Returns the share's model.
fn work(session: &Session, number: u8, progress: &Progress) -> Result<Vec<u8>> {
    let block = 1 << session.facts().namespaces.first().context("no namespace")?.block_shift;
    let mut random = SeededRandom::new(number.into());
    let mut below = |bound: usize| usize::try_from(random.below(bound as u64));
    let mut model = vec![0; SHARE_BYTES];
    let mut stamps = u64::from(number + 1) << 56..;
    while !progress.stop.load(Ordering::Relaxed) {
        // Half of the commands go to a few blocks, so that reads meet recent writes.
        let units = [64, SHARE_BYTES / UNIT_BYTES - UNITS_MAX][below(2)?];
        let offset = below(units)? * UNIT_BYTES;
        let data = &mut model[offset..][..(1 + below(UNITS_MAX)?) * UNIT_BYTES];
        let lba = ((usize::from(number) * SHARE_BYTES + offset) / block) as u64;
        let blocks = u32::try_from(data.len() / block)?;
        let (started, kind) = (Instant::now(), below(20)?);
        match kind {
            0 => session.flush(1)?,
            1 => {
                session.deallocate(1, lba, blocks)?;
                data.fill(0);
            }
            2..10 => ensure!(session.read(1, lba, blocks)? == data, "{blocks} blocks at {lba} are wrong"),
            _ => {
                let sectors: Vec<_> = stamps
                    .by_ref()
                    .take(data.len() / 512)
                    .map(|stamp| stamp.to_le_bytes().repeat(64))
                    .collect();
                data.copy_from_slice(&sectors.concat());
                session.write(1, lba, data)?;
            }
        }
        progress.wait_us_max.fetch_max(u64::try_from(started.elapsed().as_micros())?, Ordering::Relaxed);
        progress.writes.fetch_add((kind >= 10).into(), Ordering::Release);
        pause("the pace of the load", REST);
    }
    Ok(model)
}
