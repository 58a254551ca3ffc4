//! Worker process: one reactor that carries the requests of one device to its target.
//!
//! Its input is a [`Record`] and then each new [`Wanted`], its output each new [`Report`], all as lines of
//! JSON. It ends with its input. It touches no file and writes no log while it serves, because a file system
//! may be waiting for it.

mod fuse;
mod fuse_wire;
mod messages;
mod request;
#[cfg(test)]
mod tests;
mod ublk;
mod volume;

use std::cell::Cell;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::rc::Rc;
use std::sync::mpsc::{self, Receiver, TryRecvError};

use anyhow::Context;
use basalt_initiator::{Key, Method, State};
use basalt_nvmf_host::HostTransport;
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Progress, Reactor, ReactorOptions, Remote};
use rustix::process::{Signal, set_parent_process_death_signal};

pub(crate) use self::messages::{Report, Wanted};
use self::volume::Volume;
pub(crate) use self::volume::host_options;
use crate::kernel::{self, Server};
use crate::records::Record;

/// Kernel's side of a worker. Its descriptor becomes ready when requests wait.
trait Frontend: AsFd {
    /// Answers the requests that `volume` has finished, and gives it all new ones.
    fn poll(&mut self, volume: &mut Volume) -> io::Result<Progress>;
}

/// Serves a device until the supervisor closes the input. An error is also the last report.
pub(crate) fn run() -> anyhow::Result<()> {
    start().or_else(|error| {
        send_report(&Report::new(State::Lost, &format!("{error:#}")))?;
        Err(error)
    })
}

fn start() -> anyhow::Result<()> {
    // A killed supervisor keeps the pipe open while one of its threads waits for this device. The signal
    // comes with the end of its main thread.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let record: Record =
        serde_json::from_str(&io::stdin().lines().next().context("no record on the input")??)?;
    // Libraries are loaded now or never: they must be locked into memory with the rest.
    let is_tcp_only = record.attach.rdma_paths.is_empty() || matches!(record.attach.key, Some(Key::Tls(_)));
    let rdma = if is_tcp_only { None } else { basalt_nvmf_rdma::host_transport().ok() };
    kernel::memory::lock()?;
    if record.attach.method == Method::Ublk {
        serve(&record, rdma, ublk::Ublk::add(record.mark).context("cannot add a ublk device")?, None)
    } else {
        let (fuse, mount) = fuse::Fuse::mount().context("cannot create a FUSE file system")?;
        serve(&record, rdma, fuse, Some(mount.as_raw_fd()))
    }
}

fn serve(
    record: &Record,
    rdma: Option<HostTransport>,
    mut frontend: impl Frontend + 'static,
    mount: Option<RawFd>,
) -> anyhow::Result<()> {
    let driver = RealDriver::new()?;
    let mut reactor = Reactor::new(Box::new(driver), &ReactorOptions::default());
    let _requests = reactor.handle().watch_descriptor(frontend.as_fd().try_clone_to_owned()?)?;
    let mut volume = Volume::new(&reactor.handle(), &record.attach, rdma)?;
    let desired = read_desired_states(reactor.remote())?;
    let server = Server { pid: std::process::id(), mount };
    // One iteration of the poller; returns `None` after the last.
    let mut turn = move || -> io::Result<Option<Progress>> {
        match desired.try_recv() {
            Ok(wanted) => volume.want(wanted),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => {
                volume.give_up("the volume was detached");
                return frontend.poll(&mut volume).map(|_| None);
            }
        }
        let progress = frontend.poll(&mut volume)?.or(volume.poll());
        if let Some(report) = volume.take_report() {
            send_report(&Report { server, ..report })?;
        }
        Ok(Some(progress))
    };
    let (handle, failure) = (reactor.handle(), Rc::new(Cell::new(None)));
    let failed = Rc::clone(&failure);
    reactor.handle().add_poller(move || match turn() {
        Ok(Some(progress)) => progress,
        ended => {
            failed.set(ended.err());
            handle.stop();
            Progress::Busy
        }
    });
    reactor.run();
    failure.take().map_or(Ok(()), Err).context("the kernel ended the device")
}

/// Reads the input on a thread, which wakes the reactor for each line and for the end.
fn read_desired_states(reactor: Remote) -> io::Result<Receiver<Wanted>> {
    let (sender, desired) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        // If the post fails, the reactor is awake already or has ended.
        let wake = || reactor.post(|_| {}).unwrap_or_default();
        let lines = io::stdin().lines();
        lines
            .map_while(|line| sender.send(serde_json::from_str(&line.ok()?).ok()?).ok())
            .for_each(|()| wake());
        drop(sender);
        wake();
    })?;
    Ok(desired)
}

fn send_report(report: &Report) -> io::Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(report)?)
}
