//! `basaltd files`: files without a kernel file system, on a disk or on a volume of a pool.

mod holder;
mod mount_point;
mod storage;

use std::convert::Infallible;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use basalt_files::fuse::Server;
use basalt_files::{Files, FilesError, Takeover};
use basalt_lvol::PoolDisk;
use basalt_reactor::{Handle, Lane};
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use tokio::sync::oneshot;

use self::storage::Storage;
use crate::disks::spec;
use crate::pool::on_disks;
use crate::signals::StopSignals;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Prepare a blank disk for files. With --volume, create that volume, and its pool if the disks are blank
    Format {
        /// A device, a file, pci:ADDRESS or serial:NUMBER; with --volume, all disks of the pool
        #[arg(required = true, value_name = "DISK")]
        disks: Vec<PathBuf>,
        /// Name of the new volume
        #[arg(long, value_name = "NAME", requires = "size", value_parser = NonEmptyStringValueParser::new())]
        volume: Option<String>,
        /// Size of the new volume, such as 100GiB
        #[arg(long, requires = "volume", value_parser = volume_size)]
        size: Option<u64>,
    },
    /// Serve the files at a folder by FUSE, until umount or SIGTERM; prints `ready` when they can be used
    #[command(override_usage = "basaltd files mount [OPTIONS] <DISK>... <FOLDER>")]
    Mount {
        /// The disks, as for `format`, and then the mount point
        // One list: clap allows no flag between a list and a further argument.
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Use this volume of the pool on the disks, instead of a whole disk
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
        /// Admit other users, as far as the modes of the files allow
        #[arg(long)]
        allow_other: bool,
        /// Take the disk from another machine that has not unmounted it. That machine must be off, or must
        /// never reach the disk again
        #[arg(long)]
        take_over: bool,
    },
}

/// Runs a command. The disks are locked meanwhile.
pub(crate) fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Format { disks, volume, size } => with_disks(&disks, async move |handle, disks| {
            let storage = Storage::create(&handle, disks, volume.as_deref().zip(size)).await?;
            format(&handle, &storage).await.and(storage.close().await)
        }),
        Command::Mount { mut paths, volume, allow_other, take_over } => {
            let takeover = if take_over { Takeover::Allow } else { Takeover::Refuse };
            let folder = paths.pop().filter(|_| !paths.is_empty());
            let folder = folder.context("name a disk and a mount point: basaltd files mount DISK FOLDER")?;
            with_disks(&paths, async move |handle, disks| {
                let storage = Storage::open(&handle, disks, volume.as_deref(), takeover).await?;
                mount(&handle, &storage, &folder, allow_other).await.and(storage.close().await)
            })
        }
    }
}

fn volume_size(text: &str) -> anyhow::Result<u64> {
    let bytes = spec::size(text)?;
    ensure!(bytes > 0 && bytes.is_multiple_of(1 << 20), "give a positive multiple of 1MiB");
    Ok(bytes)
}

fn with_disks(
    paths: &[PathBuf],
    work: impl AsyncFnOnce(Handle, Vec<PoolDisk>) -> anyhow::Result<()> + 'static,
) -> anyhow::Result<()> {
    on_disks(paths, false, |handle, disks| async move { Ok::<_, Infallible>(work(handle, disks).await) })?
}

async fn format(handle: &Handle, storage: &Storage) -> anyhow::Result<()> {
    let PoolDisk { name, device } = storage.disk.clone();
    match Files::format(handle, device).await {
        Err(FilesError::Foreign) => bail!("{name} holds {}", storage.content(handle).await?),
        formatted => formatted.with_context(|| format!("cannot format {name}"))?,
    }
    Ok(writeln!(std::io::stdout(), "{name} is formatted")?)
}

async fn mount(handle: &Handle, storage: &Storage, folder: &Path, allow_other: bool) -> anyhow::Result<()> {
    let PoolDisk { name, device } = storage.disk.clone();
    // A path such as `.` would lead to the folder below the mount. A dead mount may fail the first call.
    let folder = &folder.canonicalize().or_else(|_| std::path::absolute(folder))?;
    let opened = Files::open(handle, device, SystemTime::now).await;
    let files = opened.with_context(|| format!("cannot open the files on {name}"))?;
    let served = serve(handle, &files, folder, allow_other).await;
    let closed = files.close().await.with_context(|| format!("cannot write the last changes to {name}"));
    closed.and(served).and(mount_point::unmount_if_dead(folder))
}

/// Serves until the unmount, or until a signal, which leaves the mount dead.
async fn serve(handle: &Handle, files: &Files, folder: &Path, allow_other: bool) -> anyhow::Result<()> {
    let signal = stop_signal()?;
    let device = mount_point::mount(folder, allow_other)
        .with_context(|| format!("cannot mount at {}", folder.display()))?;
    let server = Server::new(handle, device, files.clone())?;
    writeln!(std::io::stdout(), "ready")?;
    let mut running = pin!(async { server.run().await.context("the connection to the kernel failed") });
    let stopping = async {
        let signal = signal.await?;
        tracing::info!(signal, "basaltd is stopping");
        write_back(handle, &server, folder).await
    };
    tokio::select! {
        result = &mut running => result,
        written = stopping => {
            server.stop();
            running.await.and(written)
        }
    }
}

/// Fetches the writes that are still in the kernel's cache.
async fn write_back(handle: &Handle, server: &Server, folder: &Path) -> anyhow::Result<()> {
    let paths: Vec<_> = server.open_for_writing().iter().map(|path| folder.join(path)).collect();
    let work = handle.offload(Lane::Known, move || mount_point::write_back(&paths));
    let result = work.context("the helper thread is busy")?.await;
    result.context("files that were still open may lack their last writes")
}

/// Waits for SIGTERM or SIGINT on another thread, since this one is the reactor.
fn stop_signal() -> std::io::Result<oneshot::Receiver<&'static str>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = runtime.block_on(async { StopSignals::install() })?;
    let (sender, receiver) = oneshot::channel();
    let wait = move || sender.send(runtime.block_on(signals.wait()));
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait)?;
    Ok(receiver)
}
