//! Bare relay, the physical bound of a mirror: the same messages between as many threads, and one copy into
//! RAM on each node.
//!
//! It has no protocol, digests or locks. Each hop moves a whole batch with one blocking call, which is the
//! cheapest case for the kernel.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use basalt_clock::{Random, SeededRandom};
use basalt_dma::{Segment, SharedMemory, fence_streams};

use crate::exchange::{COMMON_HEADER, HEADER, SQE, tune};
use crate::pool::rig::processor_time;

const BLOCK: usize = 4096;
const CAPSULE: usize = COMMON_HEADER + SQE + BLOCK;

/// RAM of each node.
pub(super) struct Relay(Vec<SharedMemory>);

/// CPU time per write in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    pub(super) nodes: f64,
    /// Time of the nodes and the host.
    pub(super) all: f64,
}

impl Cost {
    pub(super) fn per_write(nodes: Duration, all: Duration, writes: u64) -> Self {
        let share = |time: Duration| time.as_nanos() as f64 / writes as f64;
        Self { nodes: share(nodes), all: share(all) }
    }
}

impl Relay {
    pub(super) fn new(replicas: usize, bytes: usize) -> Result<Self> {
        let filled = |_| {
            let memory = SharedMemory::zeroed(bytes)?;
            (0..bytes).step_by(BLOCK).for_each(|at| memory.write(at, &Segment::new(&[1])));
            Ok(memory)
        };
        (0..replicas).map(filled).collect::<Result<_>>().map(Self)
    }

    /// Writes batches of `depth` blocks for `duration`.
    pub(super) fn run(&self, depth: usize, duration: Duration) -> Result<Cost> {
        thread::scope(|scope| {
            let (mut nodes, mut members) = (Vec::new(), Vec::new());
            for memory in &self.0[1..] {
                let (near, far) = connection()?;
                nodes.push(scope.spawn(move || serve(far, &[], memory, depth)));
                members.push(near);
            }
            let (mut host, far) = connection()?;
            nodes.push(scope.spawn(move || serve(far, &members, &self.0[0], depth)));
            let (capsules, mut responses) = (vec![2; depth * CAPSULE], vec![0; depth * HEADER]);
            let (before, started, mut writes) = (processor_time()?, Instant::now(), 0);
            while writes == 0 || started.elapsed() < duration {
                host.write_all(&capsules)?;
                host.read_exact(&mut responses)?;
                writes += depth as u64;
            }
            drop(host);
            let times = nodes.into_iter().map(|node| node.join().map_err(|_| anyhow!("a node panicked"))?);
            let nodes = times.sum::<Result<Duration>>()?;
            Ok(Cost::per_write(nodes, nodes + processor_time()? - before, writes))
        })
    }
}

/// Runs a node until its sender leaves. Returns its CPU time.
fn serve(
    mut from: TcpStream,
    members: &[TcpStream],
    memory: &SharedMemory,
    depth: usize,
) -> Result<Duration> {
    let (mut capsules, mut responses) = (vec![0; depth * CAPSULE], vec![0; depth * HEADER]);
    let mut random = SeededRandom::new(1);
    loop {
        match from.read_exact(&mut capsules) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return processor_time(),
            received => received?,
        }
        members.iter().try_for_each(|mut member| member.write_all(&capsules))?;
        for capsule in capsules.chunks(CAPSULE) {
            let block = usize::try_from(random.below((memory.len() / BLOCK) as u64))?;
            memory.stream(block * BLOCK, &Segment::new(&capsule[CAPSULE - BLOCK..]), None);
        }
        fence_streams();
        members.iter().try_for_each(|mut member| member.read_exact(&mut responses))?;
        from.write_all(&responses)?;
    }
}

fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (near, far) = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0);
    tune(&near).and(tune(&far)).map(|()| (near, far))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_stores_the_writes() {
        let relay = Relay::new(3, BLOCK).unwrap();
        relay.run(4, Duration::ZERO).unwrap();
        assert!(relay.0.iter().all(|memory| memory.equals(0, &Segment::new(&[2; BLOCK]))));
    }
}
