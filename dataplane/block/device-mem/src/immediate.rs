//! Channels of devices that complete requests synchronously.

use basalt_bdev::provider::DEFAULT_QUEUE_DEPTH;
use basalt_bdev::{BlockSize, Channel, Completion, IoError, Rejected, Request};

/// Most requests of a batch.
const BATCH_MAX: usize = 16;

/// Carries a request out at once.
pub(crate) trait Execute {
    /// Prefetches the memory that a request will touch. True if the request should wait for a batch, so that
    /// cache misses overlap.
    fn prepare(&self, request: &Request) -> bool {
        let _: &Request = request;
        false
    }

    /// Runs `execute_all`, which executes the requests of one batch.
    fn in_batch(&self, execute_all: impl FnOnce()) {
        execute_all();
    }

    fn execute(&self, request: &mut Request) -> Result<(), IoError>;

    /// Executes a request of a batch, and may meanwhile prefetch for the `next` one.
    fn execute_before(&self, request: &mut Request, next: Option<&Request>) -> Result<(), IoError> {
        let _: Option<&Request> = next;
        self.execute(request)
    }
}

/// A channel that only keeps completions until they are asked for.
pub(crate) struct Immediate<E> {
    executor: E,
    /// Prepared requests, oldest first.
    batch: Vec<Request>,
    done: Vec<Completion>,
}

impl<E: Execute> Immediate<E> {
    pub(crate) fn new(executor: E) -> Self {
        Self { executor, batch: Vec::new(), done: Vec::new() }
    }

    #[inline]
    fn end_batch(&mut self) {
        let Self { executor, batch, done } = self;
        if !batch.is_empty() {
            executor.in_batch(|| {
                let mut rest = batch.drain(..);
                while let Some(request) = rest.next() {
                    done.push(execute(executor, request, rest.as_slice().first()));
                }
            });
        }
    }
}

impl<E: Execute> Channel for Immediate<E> {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        if self.done.len() + self.batch.len() >= DEFAULT_QUEUE_DEPTH {
            return Err(Rejected(request));
        }
        if self.executor.prepare(&request) {
            self.batch.push(request);
            if self.batch.len() == BATCH_MAX {
                self.end_batch();
            }
        } else {
            self.end_batch();
            self.done.push(execute(&self.executor, request, None));
        }
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        self.end_batch();
        let count = self.done.len();
        completions.append(&mut self.done);
        count
    }
}

#[inline]
fn execute(executor: &impl Execute, mut request: Request, next: Option<&Request>) -> Completion {
    let result = executor.execute_before(&mut request, next);
    request.complete(result)
}

/// A checked request's place in memory: offset and length in bytes.
pub(crate) fn range(block_size: BlockSize, request: &Request) -> Result<(usize, usize), IoError> {
    let offset = usize::try_from(block_size.offset_of(request.lba)).map_err(|_| IoError::OutOfRange)?;
    let len = usize::try_from(block_size.bytes_of(request.blocks)).map_err(|_| IoError::OutOfRange)?;
    Ok((offset, len))
}
