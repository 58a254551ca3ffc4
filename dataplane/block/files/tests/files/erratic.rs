//! Device that reorders requests, and has one flaw.

use std::sync::Arc;

use basalt_bdev::{
    BlockDevice, Channel, Completion, DeviceInfo, IoError, OpenError, Operation, Rejected, Request,
};
use basalt_reactor::Handle;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    None,
    /// Some requests fail. A failed write may leave garbage.
    Errors,
    /// Many writes find no space. They may still arrive, as on one replica of several.
    Full,
    IgnoresFlush,
    IgnoresFua,
}

#[derive(Debug)]
pub(crate) struct Erratic(pub(crate) Arc<dyn BlockDevice>, pub(crate) Flaw);

struct ErraticChannel {
    inner: Box<dyn Channel>,
    flaw: Flaw,
    handle: Handle,
    /// Requests, with the number of polls for which each is still held back.
    held: Vec<(u64, Request)>,
}

/// Bit in the tag of a request that is to fail.
const FAILS: u64 = 1 << 63;

impl BlockDevice for Erratic {
    fn info(&self) -> &DeviceInfo {
        self.0.info()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let inner = self.0.open(handle)?;
        Ok(Box::new(ErraticChannel { inner, flaw: self.1, handle: handle.clone(), held: Vec::new() }))
    }
}

impl Channel for ErraticChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        self.held.push(([1, 1, 1, 2, 2, 3, 5, 60][self.handle.random_u64() as usize % 8], request));
        self.handle.wake_at(self.handle.now());
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        self.inner.poll(completions);
        self.handle.wake_at(self.handle.now());
        self.held.iter_mut().for_each(|(polls, _)| *polls -= 1);
        for (_, mut request) in self.held.extract_if(.., |(polls, _)| *polls == 0) {
            let fails = match (self.flaw, request.operation) {
                (Flaw::Errors, _) => self.handle.random_u64().is_multiple_of(60),
                (Flaw::Full, Operation::Write { .. }) => self.handle.random_u64().is_multiple_of(5),
                _ => false,
            };
            if fails {
                request.tag |= FAILS;
                if self.handle.random_u64().is_multiple_of(2) {
                    request.payload.buffers_mut().iter_mut().for_each(|buffer| buffer.fill(0xbd));
                }
            }
            if let Operation::Write { fua } = &mut request.operation {
                *fua &= !fails && self.flaw != Flaw::IgnoresFua;
            }
            if request.operation == Operation::Flush && (fails || self.flaw == Flaw::IgnoresFlush) {
                completions.push(request.complete(Ok(())));
            } else {
                self.inner.submit(request).unwrap();
            }
        }
        let error = if self.flaw == Flaw::Full { IoError::CapacityExceeded } else { IoError::Medium };
        for completion in completions[before..].iter_mut().filter(|completion| completion.tag >= FAILS) {
            (completion.tag, completion.result) = (completion.tag - FAILS, Err(error));
        }
        completions.len() - before
    }
}
