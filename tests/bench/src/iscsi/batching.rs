//! Load generator that sends all commands that are due with one system call, so that it costs less than
//! libiscsi's programs.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use basalt_clock::{Random, SeededRandom};
use basalt_iscsi::initiator::{Initiator, Reply, Settings, transfer_cdb};

use super::IQN;
use crate::subject::REGION;

const BYTES: u32 = 4096;
const BLOCKS: u32 = BYTES / 512;
/// Task attribute SIMPLE (RFC 7143, 11.3.1).
const SIMPLE: u8 = 1;
/// Status of the unit attention with which a session may begin.
const CHECK_CONDITION: u8 = 2;
/// Time after the end of a run in which its last commands must end.
const GRACE: Duration = Duration::from_secs(10);

/// Measures random reads or writes of 4 KiB.
pub(super) fn iops(portal: SocketAddr, writes: bool, depth: u32, duration: Duration) -> Result<f64> {
    let mut session = Session::log_in(portal, Instant::now() + duration + GRACE)?;
    let (data_in, data_out) = if writes { (0, vec![0x5a; BYTES as usize]) } else { (BYTES, Vec::new()) };
    let (mut random, mut sent, mut done, began) = (SeededRandom::new(1), 0, 0, Instant::now());
    while done < sent || began.elapsed() < duration {
        let is_running = began.elapsed() < duration;
        while is_running && sent - done < depth && session.initiator.has_room() {
            let lba = random.below(REGION / u64::from(BYTES)) * u64::from(BLOCKS);
            session.initiator.command(transfer_cdb(writes, lba, BLOCKS), SIMPLE, data_in, &data_out);
            sent += 1;
        }
        session.exchange()?;
        while let Some(reply) = session.initiator.reply()? {
            match reply {
                Reply::Done { status: 0, data, .. } if data.len() == data_in as usize => done += 1,
                other => bail!("a command failed: {other:?}"),
            }
        }
    }
    Ok(f64::from(done) / began.elapsed().as_secs_f64())
}

struct Session {
    initiator: Initiator,
    stream: TcpStream,
    received: Vec<u8>,
    deadline: Instant,
}

impl Session {
    fn log_in(portal: SocketAddr, deadline: Instant) -> Result<Self> {
        let stream = TcpStream::connect(portal)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let initiator = Initiator::new(Settings {
            name: format!("{IQN}-host"),
            target: Some(IQN.to_owned()),
            cmd_sn: 1,
            keys: "ImmediateData=Yes MaxRecvDataSegmentLength=262144".to_owned(),
            ..Settings::default()
        });
        let mut session = Self { initiator, stream, received: vec![0; 256 << 10], deadline };
        let reply = session.await_reply()?;
        ensure!(reply == Reply::LoggedIn, "the login failed: {reply:?}");
        session.initiator.command(transfer_cdb(false, 0, BLOCKS), SIMPLE, BYTES, &[]);
        let reply = session.await_reply()?;
        ensure!(matches!(reply, Reply::Done { status: 0 | CHECK_CONDITION, .. }), "no disk: {reply:?}");
        Ok(session)
    }

    fn await_reply(&mut self) -> Result<Reply> {
        loop {
            self.exchange()?;
            if let Some(reply) = self.initiator.reply()? {
                return Ok(reply);
            }
        }
    }

    /// Sends and receives once, without waiting.
    fn exchange(&mut self) -> Result<()> {
        ensure!(Instant::now() < self.deadline, "the target does not answer");
        if !self.initiator.output.is_empty() {
            let count = unless_blocked(self.stream.write(&self.initiator.output))?;
            self.initiator.output.drain(..count);
        }
        let count = unless_blocked(self.stream.read(&mut self.received))?;
        self.initiator.input.extend_from_slice(&self.received[..count]);
        Ok(())
    }
}

/// Bytes of a transfer; none if it would block.
fn unless_blocked(result: std::io::Result<usize>) -> Result<usize> {
    match result {
        Ok(0) => bail!("the target has closed the connection"),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        other => Ok(other?),
    }
}
