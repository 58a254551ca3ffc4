use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use basalt_dma::RegionChange;

use super::engine::{Engine, Finished, Kind, Transfer};
use super::epoll::EventFd;
use super::group_sync::GroupSync;
use super::open::{self, Fua};
use super::operation::{DiskProperties, Operation, Step};
use super::sync_batch::SyncBatch;
use super::threads::ThreadEngine;
use crate::driver::{
    DiskCompletion, DiskError, DiskId, DiskInfo, DiskKind, DiskLock, DiskLockHandle, DiskOperation,
    DiskOptions, DiskRequest, Errno, FileClaim, Progress,
};

/// Operations under way on one driver. Beyond it `submit` hands requests back.
pub(super) const IN_FLIGHT_MAX: usize = 1024;
/// Parts of one vectored transfer; a payload of more is moved in several.
const PARTS_MAX: usize = 1024;

/// The disks of one driver and what is under way on them.
#[derive(Debug)]
pub(super) struct Disks {
    engine: Engine,
    /// Thread engine, for operations that io_uring lacks and for the results of syncs.
    threads: ThreadEngine,
    /// Number of transfers whose completions come through `threads`.
    by_threads: usize,
    /// The kernel's io_uring does not discard.
    discards_by_thread: bool,
    slots: Vec<Slot>,
    free_slots: Vec<u32>,
    operations: Vec<Operation>,
    free_operations: Vec<usize>,
    finished: Vec<Finished>,
    /// Completions of requests that were wrong from the start.
    refused: VecDeque<DiskCompletion>,
}

#[derive(Debug, Default)]
struct Slot {
    generation: u32,
    /// Kept until the last operation is done, also after closing.
    open: Option<Open>,
    in_flight: usize,
    closing: bool,
    /// True if the disk's completions are polled for.
    polled: bool,
    unsynced: SyncBatch,
}

/// An open disk.
#[derive(Debug)]
struct Open {
    file: File,
    info: DiskInfo,
    properties: DiskProperties,
    fua: Fua,
    /// Claim through which the disk was opened. It holds as long as the disk is open.
    _claim: Option<Arc<FileClaim>>,
    syncs: Arc<GroupSync>,
}

impl Open {
    /// Determines the cause of a failed operation from what else is known about the disk.
    #[cold]
    fn failure(&self, operation: DiskOperation, error: DiskError) -> DiskError {
        // A removed device fails with an error that depends on the operation: no space, a bad argument, or a
        // medium error.
        if self.info.kind == DiskKind::BlockDevice && open::is_gone(&self.file) {
            return DiskError::Gone;
        }
        let unclear = match error {
            DiskError::Medium | DiskError::System(_) => true,
            // The error may belong to an earlier write, if that went through the page cache.
            DiskError::NoSpace => !self.info.direct,
            _ => false,
        };
        if operation == (DiskOperation::Write { fua: true }) && unclear && self.fua != Fua::Native {
            self.syncs.note_lost();
            return DiskError::WritesLost;
        }
        error
    }
}

impl Disks {
    pub(super) fn new(engine: Engine, wake: &Arc<EventFd>) -> Self {
        Self {
            engine,
            threads: ThreadEngine::new(Arc::clone(wake)),
            by_threads: 0,
            discards_by_thread: false,
            slots: Vec::new(),
            free_slots: Vec::new(),
            operations: Vec::new(),
            free_operations: Vec::new(),
            finished: Vec::new(),
            refused: VecDeque::new(),
        }
    }

    /// Name of the mechanism in use, for logs.
    pub(super) fn engine_name(&self) -> &'static str {
        self.engine.name()
    }

    pub(super) fn lock(path: &Path, options: &DiskOptions) -> Result<DiskLock, DiskError> {
        let claim = open::lock(path, options)?;
        // The descriptor's own name leads to the file that is open, also when it has another path by now, or
        // none.
        let again = PathBuf::from(format!("/proc/self/fd/{}", claim.file.as_raw_fd()));
        Ok(DiskLock::new(path, &again, options.read_only, DiskLockHandle::File(Arc::new(claim))))
    }

    pub(super) fn open(&mut self, path: &Path, options: &DiskOptions) -> Result<DiskInfo, DiskError> {
        let file = open::open(path, options)?;
        let syncs = GroupSync::new().map_err(|error| open::cause(&error))?;
        self.add(file, options.read_only, None, Arc::new(syncs))
    }

    /// The kernel holds what is being written, and so the open file that holds the claim.
    pub(super) fn open_locked(&mut self, lock: &DiskLock) -> Result<DiskInfo, DiskError> {
        #[allow(irrefutable_let_patterns, reason = "the feature `testing` adds a variant")]
        let DiskLockHandle::File(claim) = lock.claim() else { return Err(DiskError::NotADisk) };
        let file = claim.file.try_clone().map_err(|error| open::cause(&error))?;
        self.add(file, lock.read_only(), Some(Arc::clone(claim)), Arc::clone(&claim.syncs))
    }

    fn add(
        &mut self,
        file: File,
        read_only: bool,
        claim: Option<Arc<FileClaim>>,
        syncs: Arc<GroupSync>,
    ) -> Result<DiskInfo, DiskError> {
        let index = match self.free_slots.last() {
            Some(index) => *index,
            None => u32::try_from(self.slots.len()).map_err(|_| DiskError::TooManyOpen)?,
        };
        let generation = self.slots.get(index as usize).map_or(0, |slot| slot.generation).wrapping_add(1);
        let id = DiskId { index, generation };
        let open::Described { info, zeroes, fua } =
            open::describe(&file, read_only, id, self.engine.polls())?;
        self.engine.register_file(index, file.as_raw_fd());
        let properties = DiskProperties { kind: info.kind, block_bytes: info.block_bytes, zeroes };
        let open = Open { file, info: info.clone(), properties, fua, _claim: claim, syncs };
        let slot = Slot { generation, open: Some(open), polled: info.polled, ..Slot::default() };
        match self.free_slots.pop() {
            Some(index) => self.slots[index as usize] = slot,
            None => self.slots.push(slot),
        }
        Ok(info)
    }

    pub(super) fn close(&mut self, disk: DiskId) {
        if let Some(slot) = self.slots.get_mut(disk.index as usize)
            && slot.generation == disk.generation
            && slot.open.is_some()
        {
            slot.closing = true;
            self.close_if_done(disk.index);
        }
    }

    fn close_if_done(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        if slot.closing && slot.in_flight == 0 {
            slot.closing = false;
            self.engine.unregister_file(index);
            slot.open = None;
            self.free_slots.push(index);
        }
    }

    pub(super) fn memory_changed(&mut self, changes: &[RegionChange]) {
        self.engine.memory_changed(changes);
    }

    pub(super) fn submit(&mut self, request: DiskRequest) -> Result<(), DiskRequest> {
        if self.operations.len() - self.free_operations.len() + self.refused.len() >= IN_FLIGHT_MAX {
            return Err(request);
        }
        if let Err(error) = self.check(&request) {
            let DiskRequest { disk, tag, payload, .. } = request;
            self.refused.push_back(DiskCompletion { disk, tag, result: Err(error), payload });
            return Ok(());
        }
        let key = self.free_operations.pop().unwrap_or_else(|| {
            self.operations.push(Operation::default());
            self.operations.len() - 1
        });
        let slot = &mut self.slots[request.disk.index as usize];
        slot.in_flight += 1;
        let Some(open) = &slot.open else { panic!("a disk was checked that is closed") };
        let operation = &mut self.operations[key];
        operation.begin(request, open.properties, self.discards_by_thread);
        // After a loss no sync succeeds, but a single write can still be made durable.
        if operation.kind == Some(Kind::Write { durable: true })
            && open.fua == Fua::SharedSync
            && !open.syncs.has_lost()
        {
            operation.kind = Some(Kind::Write { durable: false });
            operation.batch = Some(slot.unsynced.enter());
        }
        self.start(key);
        Ok(())
    }

    fn check(&mut self, request: &DiskRequest) -> Result<(), DiskError> {
        let slot = self.slots.get_mut(request.disk.index as usize);
        let slot = slot.filter(|slot| slot.generation == request.disk.generation && !slot.closing);
        let Some(Open { file, info, .. }) = slot.and_then(|slot| slot.open.as_mut()) else {
            return Err(DiskError::Gone);
        };
        let moves = match request.operation {
            DiskOperation::Sync => return Ok(()),
            DiskOperation::Read => true,
            DiskOperation::Write { .. } | DiskOperation::Discard | DiskOperation::WriteZeroes
                if info.read_only =>
            {
                return Err(DiskError::ReadOnly);
            }
            DiskOperation::Write { .. } => true,
            DiskOperation::Discard | DiskOperation::WriteZeroes => false,
        };
        let block = u64::from(info.block_bytes);
        let end = request.offset.0.checked_add(request.length);
        if end.is_some_and(|end| end > info.length) {
            // It may have grown.
            info.length = open::length(file, info.block_bytes).unwrap_or(info.length);
        }
        let inside = end.is_some_and(|end| end <= info.length) && request.length > 0;
        let aligned = request.offset.0.is_multiple_of(block) && request.length.is_multiple_of(block);
        let fits = !moves || request.payload.len() as u64 == request.length;
        if inside && aligned && fits { Ok(()) } else { Err(DiskError::OutOfRange) }
    }

    /// Gives what is left of an operation to the engine, to a thread, or to the group sync of the disk.
    fn start(&mut self, key: usize) {
        let operation = &mut self.operations[key];
        let Some(request) = &operation.request else { panic!("an idle operation was started") };
        let slot = &self.slots[request.disk.index as usize];
        let Some(open) = &slot.open else { panic!("a disk was closed under an operation") };
        let fd = open.file.as_raw_fd();
        let Some(kind) = operation.kind else {
            self.by_threads += 1;
            return open.syncs.ask(fd, key, self.threads.reporter());
        };
        operation.polled = slot.polled && kind.can_be_polled();
        let transfer = Transfer {
            fd,
            disk: request.disk.index,
            polled: operation.polled,
            region: request.payload.region(),
            kind,
            offset: request.offset.0 + operation.done,
            length: request.length - operation.done,
            parts: operation.parts.as_ptr(),
            parts_len: operation.parts.len().min(PARTS_MAX),
        };
        // SAFETY: the payload and the list of parts stay where they are in `operations` until the engine
        // reports the end; the vector may grow meanwhile, which moves neither the list's heap memory nor the
        // buffers; `Disks::drop` waits.
        unsafe {
            if operation.by_thread {
                self.by_threads += 1;
                self.threads.start(key, &transfer);
            } else {
                self.engine.start(key, &transfer);
            }
        }
    }

    pub(super) fn poll(&mut self, completions: &mut Vec<DiskCompletion>) -> Progress {
        let before = completions.len();
        completions.extend(self.refused.drain(..));
        if self.has_operations() {
            let mut finished = std::mem::take(&mut self.finished);
            if self.by_threads > 0 {
                self.threads.reap(&mut finished);
                self.by_threads -= finished.len();
            }
            self.engine.reap(&mut finished);
            if !finished.is_empty() {
                self.finish_all(&mut finished, completions);
            }
            self.finished = finished;
        }
        Progress::busy_if(completions.len() > before)
    }

    pub(super) fn has_operations(&self) -> bool {
        self.operations.len() > self.free_operations.len()
    }

    /// Starts what is queued, and makes the end of an operation end a wait. False if there is no need to
    /// wait.
    pub(super) fn begin_wait(&mut self) -> bool {
        self.engine.flush();
        self.engine.arm()
    }

    /// After the wait.
    pub(super) fn end_wait(&mut self) {
        self.engine.disarm();
    }

    /// Handles the results of a poll, and then starts one sync on each disk whose writes need it.
    fn finish_all(&mut self, finished: &mut Vec<Finished>, completions: &mut Vec<DiskCompletion>) {
        for Finished { key, result } in finished.drain(..) {
            let mut next = Some(key);
            while let Some(key) = next {
                next = self.operations[key].shares_sync_with.take();
                completions.extend(self.finish(key, result));
            }
        }
        for index in 0..self.slots.len() {
            if let Some(key) = self.slots[index].unsynced.take_due() {
                self.start(key);
            }
        }
    }

    /// Handles the result of one transfer. Returns the completion if the operation is finished.
    fn finish(&mut self, key: usize, result: i32) -> Option<DiskCompletion> {
        let operation = &mut self.operations[key];
        let slot = &mut self.slots[operation.request.as_ref()?.disk.index as usize];
        if result == -libc::EOPNOTSUPP && operation.polled {
            // The queue polls, but not for this disk: interrupts do.
            slot.polled = false;
            self.start(key);
            return None;
        }
        let open = slot.open.as_ref()?;
        let step = operation.advance(result, open.properties);
        if let Some(batch) = operation.batch.take_if(|_| !matches!(step, Step::Again)) {
            slot.unsynced.leave(batch);
        }
        let result = match step {
            Step::Again => {
                self.start(key);
                return None;
            }
            Step::Done if operation.lacks_sync() => {
                (operation.kind, operation.polled) = (None, false);
                operation.shares_sync_with = slot.unsynced.push(key);
                return None;
            }
            Step::Done => Ok(()),
            Step::Failed(error) => Err(error),
        };
        self.discards_by_thread |= operation.by_thread;
        operation.parts.clear();
        let DiskRequest { disk, tag, payload, operation: what, .. } = operation.request.take()?;
        self.free_operations.push(key);
        let was_sync = operation.kind.is_none();
        let result = if was_sync && open.syncs.has_lost() { Err(DiskError::WritesLost) } else { result };
        let result = result.map_err(|error| open.failure(what, error));
        slot.in_flight -= 1;
        self.close_if_done(disk.index);
        Some(DiskCompletion { disk, tag, result, payload })
    }
}

/// The cause that an error number stands for.
pub(super) fn error_of(errno: i32) -> DiskError {
    match errno {
        libc::ENOENT => DiskError::NotFound,
        libc::EEXIST => DiskError::Exists,
        libc::EBUSY | libc::EWOULDBLOCK => DiskError::InUse,
        libc::EACCES | libc::EPERM => DiskError::PermissionDenied,
        libc::EROFS => DiskError::ReadOnly,
        libc::ENOSPC | libc::EDQUOT | libc::EFBIG => DiskError::NoSpace,
        libc::EINVAL => DiskError::OutOfRange,
        libc::EIO | libc::ENODATA | libc::EREMOTEIO | libc::EILSEQ | libc::EUCLEAN => DiskError::Medium,
        libc::ENODEV | libc::ENXIO | libc::ESTALE | libc::EBADF => DiskError::Gone,
        libc::EOPNOTSUPP | libc::ENOSYS => DiskError::Unsupported,
        libc::EMFILE | libc::ENFILE => DiskError::TooManyOpen,
        errno => DiskError::System(Errno(errno)),
    }
}

impl Drop for Disks {
    /// Waits for what is under way: the kernel writes into the buffers until then.
    fn drop(&mut self) {
        for slot in &mut self.slots {
            // The kernel is done with these.
            let first = std::mem::take(&mut slot.unsynced).into_list();
            self.free_operations
                .extend(std::iter::successors(first, |key| self.operations[*key].shares_sync_with));
        }
        while self.has_operations() {
            let mut finished = std::mem::take(&mut self.finished);
            let waited = if self.by_threads > 0 {
                let waited = self.threads.wait(&mut finished);
                self.by_threads -= finished.len();
                waited
            } else {
                self.engine.wait(&mut finished)
            };
            if !waited {
                // The kernel does not answer. Leaking the buffers is safe, freeing them is not.
                std::mem::forget(std::mem::take(&mut self.operations));
                return;
            }
            for Finished { key, .. } in finished.drain(..) {
                self.free_operations
                    .extend(std::iter::successors(Some(key), |key| self.operations[*key].shares_sync_with));
            }
            self.finished = finished;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use basalt_dma::Buffer;

    use super::*;
    use crate::driver::ByteOffset;

    #[test]
    fn writes_with_fua_share_a_sync_that_follows_them_and_decides_their_result() {
        let (wake, file) = (Arc::new(EventFd::new().unwrap()), tempfile::tempfile().unwrap());
        file.set_len(1 << 20).unwrap();
        let (mut disks, (syncs, answer)) = (Disks::new(Engine::threads(&wake), &wake), GroupSync::scripted());
        let disk = disks.add(file.try_clone().unwrap(), false, None, Arc::new(syncs)).unwrap().id;
        disks.slots[0].open.as_mut().unwrap().fua = Fua::SharedSync;
        let lost = Err(DiskError::WritesLost);
        // The last writes come after a loss, and need no sync.
        for (byte, errno, syncs, expected) in
            [(1, 0, 1, Ok(())), (2, libc::ENOSPC, 1, lost), (3, 0, 0, Ok(()))]
        {
            for tag in 0..8 {
                let (operation, payload) =
                    (DiskOperation::Write { fua: true }, Buffer::copy_of(&[byte; 512]).into());
                let offset = ByteOffset(tag * 512);
                disks.submit(DiskRequest { disk, tag, operation, offset, length: 512, payload }).unwrap();
            }
            let (mut finished, mut done, mut written) = (Vec::new(), Vec::new(), [0; 4096]);
            (0..8).for_each(|_| assert!(disks.engine.wait(&mut finished)));
            assert_eq!(answer(0), 0, "a sync was requested too early");
            disks.finish_all(&mut finished, &mut done);
            file.read_exact_at(&mut written, 0).unwrap();
            assert_eq!((written, done.is_empty(), answer(-errno)), ([byte; 4096], syncs > 0, syncs));
            disks.poll(&mut done);
            assert_eq!(done.iter().map(|write| write.result).collect::<Vec<_>>(), [expected; 8]);
        }
    }
}
