//! Raft snapshots, which are encoded and decoded off the member's thread.
//!
//! [`Member::begin_snapshot`] takes a view of the state, with the index, term and membership of that moment.
//! [`SnapshotJob::run`] writes the view to a temporary file, on any thread. [`Member::finish_snapshot`] gives
//! the file its name, and only then cuts the log. A crash before that leaves a temporary file, which the next
//! start removes.
//!
//! A snapshot from the leader arrives in a temporary file too. [`Member::begin_install`] hands that out,
//! [`InstallJob::run`] decodes it on any thread, and [`Member::finish_install`] offers the result to raft.

use crate::api::Fatal;
use crate::member::Member;
use basalt_model::State;
use basalt_raft::{Disk, DiskFile, Log, PendingSnapshot, ReceivedSnapshot, WrittenSnapshot};

/// View of the state, and the file that it is to be written to.
#[derive(Debug)]
pub struct SnapshotJob<F> {
    view: State,
    pending: PendingSnapshot<F>,
}

impl<F: DiskFile> SnapshotJob<F> {
    /// Encodes the view into the file, durably. After an error the member must not be used.
    pub fn run(self) -> Result<WrittenSnapshot, Fatal> {
        let Self { view, pending } = self;
        Ok(pending.write(|file| Ok(view.write_to(file)?))?)
    }
}

/// File of a snapshot that the leader has sent.
#[derive(Debug)]
pub struct InstallJob<F>(ReceivedSnapshot<F>);

/// Snapshot of the leader that is durable and decoded.
#[derive(Debug)]
pub struct LoadedSnapshot {
    written: WrittenSnapshot,
    state: State,
}

impl<F: DiskFile> InstallJob<F> {
    /// Syncs the file and decodes its state. After an error the member must not be used.
    pub fn run(self) -> Result<LoadedSnapshot, Fatal> {
        let index = self.0.index();
        let (written, state) = self.0.load(|stream| State::read_from(stream))?;
        Ok(LoadedSnapshot { written, state: state.map_err(|source| Fatal::Snapshot { index, source })? })
    }
}

impl<D: Disk> Member<D> {
    /// Begins to load the leader's snapshot, if one has arrived whole. Call it after
    /// [`Member::take_outputs`], and pass the job's result to [`Member::finish_install`].
    pub fn begin_install(&mut self) -> Option<InstallJob<D::File>> {
        self.group.begin_install().map(InstallJob)
    }

    /// Takes a loaded snapshot. The next turn installs it, unless raft no longer needs it.
    pub fn finish_install(&mut self, LoadedSnapshot { written, state }: LoadedSnapshot) {
        self.group.finish_install(written);
        self.offered = Some(state);
    }

    /// Begins a snapshot if one is due and none is in progress. Call it after [`Member::take_outputs`], and
    /// pass the job's result to [`Member::finish_snapshot`]. After an error the member must not be used.
    pub fn begin_snapshot(&mut self) -> Result<Option<SnapshotJob<D::File>>, Fatal> {
        if !self.group.wants_snapshot() && self.state.level() <= self.snapshot_level {
            return Ok(None);
        }
        let Some(pending) = self.group.begin_snapshot()? else { return Ok(None) };
        self.snapshot_level = self.state.level();
        Ok(Some(SnapshotJob { view: self.state.clone(), pending }))
    }

    /// Adopts a written snapshot and cuts the log, unless the leader has sent a newer snapshot meanwhile.
    /// After an error the member must not be used.
    pub fn finish_snapshot(&mut self, written: WrittenSnapshot) -> Result<(), Fatal> {
        Ok(self.group.finish_snapshot(written)?)
    }
}

/// Reads the state of the log's newest snapshot, with its index; `None` for a blank log.
pub(crate) fn stored_state<D: Disk>(log: &mut Log<D>) -> Result<Option<(u64, State)>, Fatal> {
    let Some(header) = log.snapshot().cloned() else { return Ok(None) };
    let (index, data) = (header.index, log.read_snapshot(&header)?);
    let state = State::decode(&data).map_err(|source| Fatal::Snapshot { index, source })?;
    Ok(Some((index, state)))
}
