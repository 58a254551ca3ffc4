//! Raft snapshots, which are encoded and written off the member's thread.
//!
//! [`Member::begin_snapshot`] takes a view of the state, with the index, term and membership of that moment.
//! [`SnapshotJob::run`] writes the view to a temporary file, on any thread. [`Member::finish_snapshot`] gives
//! the file its name, and only then cuts the log. A crash before that leaves a temporary file, which the next
//! start removes.

use crate::api::Fatal;
use crate::member::Member;
use basalt_model::State;
use basalt_raft::{Disk, DiskFile, Log, PendingSnapshot, WrittenSnapshot};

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

impl<D: Disk> Member<D> {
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
