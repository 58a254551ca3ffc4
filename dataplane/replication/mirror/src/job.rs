//! Job: one host request, or one step of a coordinator task, on its way to the replicas.
//!
//! A write takes the range lock, waits for its dirty mark, checks the leases, goes to all replicas, and
//! checks the leases again.

mod pages;
mod poison;
mod repair;
mod room;
mod scrub;
mod vote;

use std::cell::Cell;
use std::future::poll_fn;
use std::mem;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker};

use basalt_bdev::{Completion, IoError, Operation, Request};
use basalt_clock::{Instant, planted};
use basalt_dma::{Buffer, Lent, Payload};
use basalt_replica_wire::Call;

use crate::queue::{Outcome, Queue};
use crate::range_lock::{Access, RangeGuard};
use crate::shared::{Phase, ReplicaMask, ReplicaSet, Shared, indexes};
use crate::span::{PAGE_BYTES, Span};

/// Failure reason for a replica that answered Capacity Exceeded.
const POOL_FULL: &str = "the replica's pool is full";

/// Owner of one slot in a queue. Its methods fail with [`IoError::Fenced`] once the mirror has ended.
pub(crate) struct Job {
    queue: Rc<Queue>,
    slot: usize,
    /// Arrival of the host's request; `None` for a task of the coordinator.
    arrival: Option<Instant>,
    /// Replicas that had a session when the request failed for lack of a witness.
    retry_unless_live: Cell<Option<ReplicaMask>>,
}

impl Job {
    pub(crate) fn for_host(queue: Rc<Queue>) -> Self {
        Self {
            slot: queue.take_slot(),
            arrival: Some(queue.handle.now()),
            queue,
            retry_unless_live: Cell::new(None),
        }
    }

    pub(crate) fn for_task(queue: &Rc<Queue>) -> Self {
        queue.poll_until_idle(|_| ());
        Self {
            slot: queue.take_slot(),
            arrival: None,
            queue: Rc::clone(queue),
            retry_unless_live: Cell::new(None),
        }
    }

    pub(crate) fn slot(&self) -> usize {
        self.slot
    }

    /// True if the job has failed for lack of a witness.
    pub(crate) fn awaits_witness(&self) -> bool {
        self.retry_unless_live.get().is_some()
    }

    /// Runs a host's request, which the channel has validated.
    pub(crate) async fn serve(self, mut request: Request) -> Completion {
        let Queue { shared, handle, .. } = &*self.queue;
        let probe = shared.guard.probe(handle.now());
        let mut result = loop {
            let result = self.execute(&mut request).await;
            // The wait holds no lock, so that it delays neither other requests nor the witness's return.
            match self.retry_unless_live.take() {
                Some(live) if result == Err(IoError::Fenced) && self.await_change(live).await.is_ok() => {}
                _ => break result,
            }
        };
        if result != Err(IoError::Fenced) && !planted!("mirror-lease-checked-only-at-submit") {
            // A replica may have been dropped since the write began. One that joins later has the write.
            let has_written = result.is_ok() && is_write(request.operation);
            let completion = self.wait_for(|replica_set| {
                // Read the clock afresh: the process may have been paused since this reactor turn began.
                let may_complete = shared.has_authority(replica_set, handle.precise_now())
                    && !(has_written && replica_set.is_below_minimum());
                if may_complete { Some(Ok(())) } else { self.is_overdue().then_some(Err(IoError::Fenced)) }
            });
            result = completion.await.and(result);
        }
        if let Some(probe) = probe {
            shared.guard.record(probe, handle.precise_now());
        }
        request.complete(result)
    }

    /// Flushes all replicas. A replica's flush covers the completed writes of all queues.
    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        let generation = self.shared().caches.begin_flush();
        self.flush_of(ReplicaMask::MAX).await?;
        self.shared().caches.note_flushed(generation);
        Ok(())
    }

    /// Flushes all replicas, unless every completed write is already durable on them.
    pub(crate) async fn flush_if_dirty(&self) -> Result<(), IoError> {
        if self.shared().caches.is_dirty() { self.flush().await } else { Ok(()) }
    }

    /// Flushes only the required replicas, so that a rebuilding one is not waited for.
    pub(crate) async fn flush_required(&self) -> Result<(), IoError> {
        self.flush_of(self.queue.replica_set().required).await
    }

    async fn flush_of(&self, mask: ReplicaMask) -> Result<(), IoError> {
        let mask = match self.queue.reader(ReplicaMask::MAX) {
            Some(index) if planted!("mirror-flush-on-one-member") => 1 << index,
            _ => mask & !self.queue.replica_set().read_only,
        };
        let outcome = self.send(mask, Operation::Flush, Span::default(), None).await;
        if self.fail_replicas(outcome.refused, POOL_FULL) {
            self.wait(|_| true).await
        } else {
            Err(IoError::CapacityExceeded)
        }
    }

    /// Takes the range lock exclusively.
    pub(crate) fn lock(&self, span: Span) -> impl Future<Output = Result<RangeGuard<'_>, IoError>> {
        self.lock_as(span, Access::Exclusive)
    }

    async fn lock_as(&self, span: Span, access: Access) -> Result<RangeGuard<'_>, IoError> {
        let mut claim = self.shared().locks.claim(span, access, &self.shared().wake_jobs);
        if !claim.advance() {
            self.wait_for(|_| claim.advance().then_some(Ok(()))).await?;
        }
        Ok(claim)
    }

    /// Grace period: waits until all jobs that hold a lock now have released it.
    pub(crate) async fn drain(&self) -> Result<(), IoError> {
        for span in self.shared().locks.busy() {
            self.lock(span).await?;
        }
        Ok(())
    }

    async fn execute(&self, request: &mut Request) -> Result<(), IoError> {
        let (operation, block_size) = (request.operation, self.shared().block_size);
        let start = block_size.offset_of(request.lba);
        let span = Span { start, end: start.saturating_add(block_size.bytes_of(request.blocks)) };
        if is_write(operation) && !self.queue.replica_set().is_writable() {
            Box::pin(self.await_writable()).await?;
        }
        match operation {
            Operation::Flush => self.flush_if_dirty().await,
            Operation::Read => {
                let claim = self.admit(span, operation, Access::Shared).await?;
                let Some(unreadable) = self.read_one(span, &mut request.payload).await? else {
                    return Ok(());
                };
                // A repair writes. It reads the replicas anew, so a write may come in between.
                drop(claim);
                let _claim = self.admit(span, operation, Access::Exclusive).await?;
                Box::pin(self.read_and_repair(span, unreadable, &mut request.payload)).await
            }
            Operation::Unmap | Operation::WriteZeroes { .. } => {
                // Request all dirty marks at once, so that a long unmap waits for only one member record.
                self.request_marks(span);
                for chunk in span.clear_chunks(self.shared().settings.clear_bytes) {
                    let _claim = self.admit(chunk, operation, Access::Exclusive).await?;
                    self.modify(operation, chunk, None).await?;
                }
                Ok(())
            }
            Operation::Write { .. } | Operation::Compare | Operation::CompareAndWrite { .. } => {
                let data = self.share(&mut request.payload);
                let result = self.compare_or_write(operation, span, &data).await;
                if request.payload.is_empty() {
                    request.payload = data.try_into_buffer().map_or_else(Payload::Lent, Payload::Buffer);
                }
                result
            }
        }
    }

    async fn compare_or_write(&self, operation: Operation, span: Span, data: &Lent) -> Result<(), IoError> {
        let claim = self.admit(span, operation, Access::Exclusive).await?;
        let _claim = (!planted!("mirror-writes-in-two-orders")).then_some(claim);
        if !matches!(operation, Operation::Write { .. }) {
            let mut found = Payload::None;
            self.read(span, &mut found).await?;
            if bytes(&self.share(&mut found)) != &bytes(data)[..span.len()] {
                return Err(IoError::Miscompare);
            }
        }
        if operation.modifies() {
            let write = Operation::Write { fua: operation.forces() && !planted!("mirror-fua-ignored") };
            self.modify(write, span, Some(&data.slice(data.len() - span.len(), span.len()))).await?;
        }
        Ok(())
    }

    /// Waits until the set has enough replicas, and none that is read-only. An overdue request fails with a
    /// path error, so that its host retries.
    async fn await_writable(&self) -> Result<(), IoError> {
        self.wait_for(|replica_set| match replica_set.is_writable() {
            true => Some(Ok(())),
            false => self.is_overdue().then_some(Err(IoError::Fenced)),
        })
        .await
    }

    /// Waits until other replicas than the `live` ones have a session. An overdue request fails with a path
    /// error, so that its host retries.
    async fn await_change(&self, live: ReplicaMask) -> Result<(), IoError> {
        self.wait_for(|replica_set| match self.is_overdue() {
            true => Some(Err(IoError::Fenced)),
            false => (replica_set.live != live).then_some(Ok(())),
        })
        .await
    }

    /// True if a host's request has waited for longer than it takes to drop a failed replica.
    fn is_overdue(&self) -> bool {
        self.arrival.is_some_and(|arrival| {
            self.queue.handle.now() - arrival > self.shared().settings.deadline + Call::LEASE
        })
    }

    /// Waits until a request may go to the replicas, and returns its lock.
    async fn admit(
        &self,
        span: Span,
        operation: Operation,
        access: Access,
    ) -> Result<RangeGuard<'_>, IoError> {
        let shared = self.shared();
        let is_held_back = || {
            let is_frozen = operation.modifies() && shared.frozen.load(SeqCst);
            if is_frozen && !shared.write_waits.swap(true, SeqCst) {
                shared.wake_tasks.notify();
            }
            is_frozen || span.end > shared.geometry().size
        };
        // Checked under the lock: a snapshot sets the flag, then drains.
        let mut claim = self.lock_as(span, access).await?;
        while is_held_back() {
            drop(claim);
            self.wait(|_| !is_held_back()).await?;
            claim = self.lock_as(span, access).await?;
        }
        if operation.modifies() {
            self.hint(span, operation);
            self.mark(span).await?;
        }
        self.wait(|replica_set| self.queue.shared.has_authority(replica_set, self.queue.handle.now()))
            .await?;
        if self.queue.replica_set().phase == Phase::Serving { Ok(claim) } else { Err(IoError::Fenced) }
    }

    /// Announces a write that will wait for its dirty mark, so that the replicas use that time.
    fn hint(&self, span: Span, operation: Operation) {
        let shared = self.shared();
        if matches!(operation, Operation::Write { .. })
            && shared.integrity.is_enabled()
            && !shared.geometry().regions(span).all(|region| shared.dirty_stored.contains(region))
        {
            shared.integrity.hint(span.start);
            shared.wake_tasks.notify();
        }
    }

    /// Waits until the regions of a locked span are marked dirty on all required replicas, and notes its
    /// chunks as written.
    async fn mark(&self, span: Span) -> Result<(), IoError> {
        self.shared().written_chunks.insert(self.shared().geometry(), span);
        self.wait(|_| self.request_marks(span) || planted!("mirror-write-before-dirty-mark")).await
    }

    /// Requests the dirty marks that a span lacks. True if all of them are already stored.
    fn request_marks(&self, span: Span) -> bool {
        let shared = self.shared();
        let mut has_all = true;
        for region in shared.geometry().regions(span) {
            // The cleaner does this in the opposite order: it removes the mark, then checks
            // `recently_written`. So at least one side sees the other.
            shared.recently_written.insert(region);
            if !shared.dirty_stored.contains(region) {
                has_all = false;
                if shared.dirty_requested.insert(region) {
                    shared.wake_tasks.notify();
                }
            }
        }
        has_all
    }

    /// Writes or clears a span on all replicas. The span is locked and marked dirty.
    async fn modify(&self, operation: Operation, span: Span, data: Option<&Lent>) -> Result<(), IoError> {
        if !(span.start | span.end).is_multiple_of(PAGE_BYTES) && self.queue.needs_witness(span) {
            Box::pin(self.vote_on_edges(span)).await?;
        }
        let operation = if self.shared().write_through.load(SeqCst) { operation.forced() } else { operation };
        // An unmap has no FUA bit, so hosts that write through do not rely on it being durable.
        if !operation.forces() && operation != Operation::Unmap && !self.shared().may_cache.load(SeqCst) {
            Box::pin(self.await_cache()).await?;
        }
        let mask = if planted!("mirror-rebuild-misses-new-writes") {
            self.queue.replica_set().required
        } else {
            self.queue.writers(span)
        };
        let mut outcome = self.send(mask, operation, span, data).await;
        if outcome.refused == 0 {
            return Ok(());
        }
        let no_room = Box::pin(self.await_room(&mut outcome, operation, span, data)).await;
        let Outcome { refused, is_bad_block, .. } = outcome;
        if is_bad_block {
            self.shared().integrity.change_witnesses(|witnesses| witnesses.note_failed_write(span));
        }
        let error = match is_bad_block {
            true => match Box::pin(self.await_other_in_sync(refused)).await {
                // Another replica has joined the set, so the same error drops the bad one on this retry.
                Ok(()) => return Box::pin(self.modify(operation, span, data)).await,
                Err(error) => error,
            },
            false => no_room,
        };
        Box::pin(self.roll_back(span, refused, error)).await
    }

    /// Waits until the `written_through` flag is cleared in all member records, which must precede the first
    /// cached write.
    async fn await_cache(&self) -> Result<(), IoError> {
        let shared = self.shared();
        shared.wants_cache.store(!planted!("mirror-cached-write-not-recorded"), SeqCst);
        shared.wake_tasks.notify();
        let is_recorded = || shared.may_cache.load(SeqCst) || planted!("mirror-cached-write-not-recorded");
        self.wait(|replica_set| {
            is_recorded() && self.queue.shared.has_authority(replica_set, self.queue.handle.now())
        })
        .await
    }

    /// Waits for an in-sync replica outside `refused`, as long as a join may still commit. An overdue request
    /// fails with a path error, so that its host retries.
    async fn await_other_in_sync(&self, refused: ReplicaMask) -> Result<(), IoError> {
        self.wait_for(|replica_set| {
            if replica_set.readable() & !refused != 0 {
                return Some(Ok(()));
            }
            let may_join = replica_set.required & replica_set.live & !refused != 0;
            if may_join {
                self.is_overdue().then_some(Err(IoError::Fenced))
            } else {
                Some(Err(IoError::Medium))
            }
        })
        .await
    }

    /// Reads a locked span into `payload`, or into new memory if that is empty.
    async fn read(&self, span: Span, payload: &mut Payload) -> Result<(), IoError> {
        let Some(unreadable) = self.read_one(span, payload).await? else { return Ok(()) };
        Box::pin(self.read_and_repair(span, unreadable, payload)).await
    }

    /// Reads from one replica, for which a shared lock suffices. If the span needs a repair instead, it
    /// returns the replicas that could not read it.
    async fn read_one(&self, span: Span, payload: &mut Payload) -> Result<Option<ReplicaMask>, IoError> {
        let mut unreadable = 0;
        if (!self.needs_resync(span) || planted!("mirror-read-before-resync"))
            && !self.queue.needs_witness(span)
            && let Some(index) = self.queue.reader(self.queue.trusted(span))
        {
            let outcome = self.read_from(index, span, mem::take(payload)).await;
            (*payload, unreadable) = (outcome.payload, outcome.refused);
            if outcome.done != 0 {
                return Ok(None);
            }
        }
        Ok(Some(unreadable))
    }

    fn needs_resync(&self, span: Span) -> bool {
        self.shared().geometry().regions(span).any(|region| self.shared().needs_resync.contains(region))
    }

    /// Reads from one replica, always into a buffer: a view of a device's memory could change once the lock
    /// is released.
    async fn read_from(&self, index: usize, span: Span, payload: Payload) -> Outcome {
        let mut payload = if payload.is_empty() { self.buffer(span.len()).into() } else { payload };
        self.queue.send(self.slot, 1 << index, Operation::Read, span, || mem::take(&mut payload));
        poll_fn(|context| self.queue.outcome(self.slot, self.waker(context))).await
    }

    /// Sends one request to several replicas, which share its memory.
    async fn send(
        &self,
        mask: ReplicaMask,
        operation: Operation,
        span: Span,
        data: Option<&Lent>,
    ) -> Outcome {
        self.queue
            .send(self.slot, mask, operation, span, || data.cloned().map_or(Payload::None, Payload::Lent));
        let outcome = poll_fn(|context| self.queue.outcome(self.slot, self.waker(context))).await;
        // The caller still has its lock, so the cleaner finds the caches dirty after it has drained.
        let is_durable = operation.forces() && outcome.refused == 0;
        if !is_durable && !planted!("mirror-cached-write-taken-for-durable") {
            self.shared().caches.note_dirty();
        }
        outcome
    }

    /// Ends the sessions in `mask`, except that of the last in-sync replica. False if that one was among
    /// them.
    fn fail_replicas(&self, mask: ReplicaMask, reason: &str) -> bool {
        let peers = indexes(mask).filter_map(|index| self.queue.peer(index));
        peers.filter(|peer| !self.shared().fail_unless_last(peer, reason)).count() == 0
    }

    /// Waits for a condition on the shared state. An overdue host request gives up if the mirror has no
    /// authority: another path may be serving by now.
    fn wait(
        &self,
        mut condition: impl FnMut(ReplicaSet) -> bool,
    ) -> impl Future<Output = Result<(), IoError>> {
        self.wait_for(move |replica_set| {
            if condition(replica_set) {
                return Some(Ok(()));
            }
            let now = self.queue.handle.now();
            (self.is_overdue() && !self.queue.shared.has_authority(replica_set, now))
                .then_some(Err(IoError::Fenced))
        })
    }

    fn wait_for(
        &self,
        mut result: impl FnMut(ReplicaSet) -> Option<Result<(), IoError>>,
    ) -> impl Future<Output = Result<(), IoError>> {
        let mut check = move || match self.queue.replica_set() {
            ReplicaSet { phase: Phase::Ended, .. } => Some(Err(IoError::Fenced)),
            replica_set => result(replica_set),
        };
        poll_fn(move |context| {
            let result = check().or_else(|| {
                self.queue.park(self.slot, self.waker(context));
                check()
            });
            result.map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Returns a payload as one view whose bytes cannot change. A single buffer is taken, not copied.
    fn share(&self, payload: &mut Payload) -> Lent {
        match payload {
            Payload::Buffer(buffer) => mem::take(buffer).into_lent(),
            Payload::Lent(view) if view.still().is_some() => view.clone(),
            _ => {
                let mut buffer = self.buffer(payload.len());
                payload.copy_to(0, &mut buffer);
                buffer.into_lent()
            }
        }
    }

    /// Takes a buffer from the reactor's pool, or else from the heap: the pool's buffers may all belong to
    /// requests that wait for this job's lock.
    fn buffer(&self, len: usize) -> Buffer {
        self.queue.handle.buffers().take_or_allocate(len)
    }

    fn waker<'a>(&self, context: &Context<'a>) -> Option<&'a Waker> {
        self.arrival.is_none().then(|| context.waker())
    }

    fn shared(&self) -> &Shared {
        &self.queue.shared
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.queue.free_slot(self.slot);
    }
}

/// True for a request that changes data or makes it durable.
fn is_write(operation: Operation) -> bool {
    operation.modifies() || operation == Operation::Flush
}

/// Bytes of a view that [`Job::share`] made.
fn bytes(data: &Lent) -> &[u8] {
    data.still().expect("the view is of a buffer")
}
