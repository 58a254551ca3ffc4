//! Volume behind a multipath host, as a block device of one reactor.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use basalt_bdev::provider::check;
use basalt_bdev::{
    BlockCount, BlockDevice, BlockSize, Capabilities, Channel, Completion, DeviceInfo, IoError, OpenError,
    Operation, Rejected, Request,
};
use basalt_nvmf_host::Outcome;
use basalt_nvmf_tcp::host::{Multipath, MultipathOptions};
use basalt_reactor::{Handle, PollerId, Progress};
use slab::Slab;
use uuid::Uuid;

use crate::transfer::{Transfer, result_of};

/// Queue depth of the channel. Further requests are rejected.
const DEPTH: usize = 128;
/// Bytes of the largest read or write: one command for Basalt's targets.
const TRANSFER_BYTES: u32 = 128 << 10;

/// Volume that a multipath host reaches. It polls itself, and closes when dropped.
///
/// Requests wait while no path serves, and fail once the host is lost. Each write is durable when it
/// completes: the consumer would never learn that a target has lost its cache.
pub struct MultipathVolume {
    state: Rc<RefCell<State>>,
    registry: Rc<Registry>,
    index: usize,
    poller: PollerId,
}

/// Volumes of one reactor. A device must be `Send`, so it holds only an index into this table.
#[derive(Default)]
struct Registry(RefCell<Slab<Weak<RefCell<State>>>>);

struct State {
    handle: Handle,
    host: Multipath,
    nsid: u32,
    /// Properties, once the device was made.
    info: Option<Arc<DeviceInfo>>,
    has_channel: bool,
    transfers: Slab<Transfer>,
    /// Transfer and blocks of each command.
    sent: Slab<(usize, Range<u64>)>,
    outcomes: Vec<Outcome>,
    finished: Vec<Completion>,
}

#[derive(Debug)]
struct MultipathDevice {
    info: Arc<DeviceInfo>,
    index: usize,
}

struct MultipathChannel {
    info: Arc<DeviceInfo>,
    state: Rc<RefCell<State>>,
}

impl MultipathVolume {
    /// Begins to connect.
    #[must_use]
    pub fn new(handle: &Handle, options: MultipathOptions) -> Self {
        let state = Rc::new(RefCell::new(State {
            handle: handle.clone(),
            nsid: options.nsid,
            host: Multipath::new(handle, MultipathOptions { transfer_bytes: TRANSFER_BYTES, ..options }),
            info: None,
            has_channel: false,
            transfers: Slab::new(),
            sent: Slab::new(),
            outcomes: Vec::new(),
            finished: Vec::new(),
        }));
        let registry = handle.singleton(Rc::<Registry>::default);
        let index = registry.0.borrow_mut().insert(Rc::downgrade(&state));
        let polled = Rc::clone(&state);
        Self { state, registry, index, poller: handle.add_poller(move || polled.borrow_mut().poll()) }
    }

    /// The device, once a path has served. It grows with the volume, and has one channel at a time, on this
    /// reactor.
    #[must_use]
    pub fn device(&self, name: &str) -> Option<Arc<dyn BlockDevice>> {
        let state = &mut *self.state.borrow_mut();
        let namespace = state.host.namespace()?;
        let block = BlockSize::new(1_u32.checked_shl(namespace.block_shift.into())?)?;
        let info = state.info.get_or_insert_with(|| {
            let uuid = Uuid::from_bytes(namespace.uuid.unwrap_or_default());
            let info = DeviceInfo::new(name, uuid, block, BlockCount(namespace.blocks))
                .with_volatile_write_cache(false)
                .with_max_transfer(block.blocks_in(TRANSFER_BYTES.into()))
                .with_capabilities(Capabilities::UNMAP | Capabilities::WRITE_ZEROES);
            Arc::new(info)
        });
        Some(Arc::new(MultipathDevice { info: Arc::clone(info), index: self.index }))
    }

    /// Returns a function that calls [`Multipath::take_over`] while the volume is open.
    #[must_use]
    pub fn takeover(&self) -> Box<dyn Fn()> {
        let state = Rc::downgrade(&self.state);
        Box::new(move || state.upgrade().into_iter().for_each(|state| state.borrow_mut().host.take_over()))
    }

    /// Runs `work` on the multipath host. It must not submit or poll.
    pub fn with<T>(&self, work: impl FnOnce(&mut Multipath) -> T) -> T {
        work(&mut self.state.borrow_mut().host)
    }
}

impl Drop for MultipathVolume {
    fn drop(&mut self) {
        self.registry.0.borrow_mut().remove(self.index);
        let mut state = self.state.borrow_mut();
        state.handle.remove_poller(self.poller);
        state.info.iter().for_each(|info| info.set_removed());
        state.host.give_up("the volume was closed");
        state.poll();
    }
}

impl State {
    fn begin(&mut self, mut request: Request, block: BlockSize) {
        // A deallocation has no FUA bit. Where it promises no content, a power failure may take it back.
        if request.operation != Operation::Unmap
            || self.host.namespace().is_some_and(|namespace| namespace.deallocates_to_zeroes)
        {
            request.operation = request.operation.forced();
        }
        let (transfer, mut rest) = Transfer::new(request, block, self.handle.buffers());
        let index = self.transfers.insert(transfer);
        let transfer = &mut self.transfers[index];
        while !rest.is_empty() {
            let blocks = rest.start..transfer.cut(&rest, TRANSFER_BYTES);
            rest.start = blocks.end;
            let mut command = transfer.command(&blocks, self.handle.buffers());
            command.sqe.nsid = self.nsid.into();
            self.host.submit(self.sent.insert((index, blocks)) as u64, command);
        }
    }

    fn poll(&mut self) -> Progress {
        let progress = self.host.poll(&mut self.outcomes);
        for outcome in self.outcomes.drain(..) {
            let (index, blocks) = self.sent.remove(usize::try_from(outcome.tag).unwrap_or(usize::MAX));
            let result = outcome.result.map_or(Err(IoError::DeviceGone), |cqe| result_of(cqe.status()));
            self.transfers[index].take_back(&blocks, outcome.payload);
            if self.transfers[index].finish_blocks(&blocks, result) {
                self.finished.push(self.transfers.remove(index).complete());
            }
        }
        if let (Some(info), Some(namespace)) = (&self.info, self.host.namespace())
            && namespace.blocks > info.blocks().0
        {
            info.set_blocks(BlockCount(namespace.blocks));
        }
        progress
    }
}

impl BlockDevice for MultipathDevice {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let registry = handle.singleton(Rc::<Registry>::default);
        let found = registry.0.borrow().get(self.index).and_then(Weak::upgrade);
        let found = found.ok_or(OpenError::DeviceGone)?;
        let mut state = found.borrow_mut();
        if !state.info.as_ref().is_some_and(|info| Arc::ptr_eq(info, &self.info)) {
            return Err(OpenError::DeviceGone);
        }
        if state.has_channel || !state.transfers.is_empty() {
            return Err(OpenError::NoChannels);
        }
        state.has_channel = true;
        state.finished.clear();
        Ok(Box::new(MultipathChannel { info: Arc::clone(&self.info), state: Rc::clone(&found) }))
    }
}

impl Channel for MultipathChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        let mut state = self.state.borrow_mut();
        if state.transfers.len() + state.finished.len() >= DEPTH {
            return Err(Rejected(request));
        }
        match check(&self.info, &request) {
            Ok(()) => state.begin(request, self.info.block_size()),
            refused => state.finished.push(request.complete(refused)),
        }
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let finished = &mut self.state.borrow_mut().finished;
        let count = finished.len();
        completions.append(finished);
        count
    }
}

impl Drop for MultipathChannel {
    fn drop(&mut self) {
        self.state.borrow_mut().has_channel = false;
    }
}
