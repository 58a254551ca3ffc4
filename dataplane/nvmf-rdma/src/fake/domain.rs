//! Memory regions and shared queues of a fake device.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::ptr;

use super::{Device, SET_UP};
use crate::RdmaError;
use crate::verbs::{Domain, Keys, Sge, Sizes, WorkCompletion};

pub(super) const SIZES: Sizes = Sizes { completions: 96, receives: 32, sends: 16 };

pub(super) struct FakeDomain {
    device: Device,
    /// Ranges by local key, each with whether peers may access it. The remote key is the complement.
    regions: RefCell<BTreeMap<u32, (Range<u64>, bool)>>,
    last_key: Cell<u32>,
    pub(super) numbers: RefCell<BTreeSet<u32>>,
    pub(super) receives: RefCell<VecDeque<(u64, Sge)>>,
    pub(super) completions: RefCell<Vec<WorkCompletion>>,
}

impl FakeDomain {
    pub(super) fn new(device: Device) -> Self {
        device.provider.state().counts.domains += 1;
        Self {
            device,
            regions: RefCell::default(),
            last_key: Cell::new(0),
            numbers: RefCell::default(),
            receives: RefCell::default(),
            completions: RefCell::default(),
        }
    }

    pub(super) fn complete(&self, id: u64, queue_pair: u32, result: Result<u32, RdmaError>) {
        let mut completions = self.completions.borrow_mut();
        assert!(completions.len() < SIZES.completions as usize, "the completion queue overruns");
        completions.push(WorkCompletion { id, queue_pair, result });
    }

    /// Memory that a peer names; `None` if it may not access it.
    pub(super) fn remote(&self, addr: u64, length: u32, key: u32) -> Option<Sge> {
        Some(Sge { addr, length, lkey: !key }).filter(|sge| self.access(*sge) == Some(true))
    }

    pub(super) fn invalidate(&self, key: u32) -> Option<()> {
        self.regions.borrow_mut().get_mut(&!key).filter(|(_, remote)| *remote)?.1 = false;
        self.device.provider.state().counts.invalidations += 1;
        Some(())
    }

    pub(super) fn read(&self, memory: &[Sge]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for sge in memory.iter().filter(|sge| sge.length > 0) {
            // SAFETY: registered memory is mapped, and nothing else runs on this thread.
            bytes.extend_from_slice(unsafe {
                std::slice::from_raw_parts(self.pointer(*sge), sge.length as usize)
            });
        }
        bytes
    }

    pub(super) fn write(&self, sge: Sge, bytes: &[u8]) {
        assert!(bytes.len() <= sge.length as usize);
        // SAFETY: registered memory is mapped and writable, and `bytes` is none of it.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.pointer(sge), bytes.len()) }
    }

    fn access(&self, sge: Sge) -> Option<bool> {
        let (range, remote) = self.regions.borrow().get(&sge.lkey)?.clone();
        (range.start <= sge.addr && sge.addr.checked_add(sge.length.into())? <= range.end).then_some(remote)
    }

    fn pointer(&self, sge: Sge) -> *mut u8 {
        let address = self.access(sge).and_then(|_| usize::try_from(sge.addr).ok());
        ptr::with_exposed_provenance_mut(address.expect("the device uses registered memory only"))
    }
}

impl Domain for FakeDomain {
    unsafe fn register(&self, start: *mut u8, len: usize, remote: bool) -> Result<Keys, RdmaError> {
        self.device.attempt(SET_UP)?;
        self.device.provider.state().counts.registrations += 1;
        self.last_key.update(|key| key + 1);
        let (local, start) = (self.last_key.get(), start.expose_provenance() as u64);
        self.regions.borrow_mut().insert(local, (start..start + len as u64, remote));
        Ok(Keys { local, remote: !local })
    }

    fn deregister(&self, keys: Keys) {
        assert!(self.regions.borrow_mut().remove(&keys.local).is_some(), "the region is not registered");
    }

    unsafe fn post_receives(&self, receives: &[(u64, Sge)]) -> Result<(), RdmaError> {
        self.device.attempt(1)?;
        let mut queue = self.receives.borrow_mut();
        queue.extend(receives);
        assert!(queue.len() <= SIZES.receives as usize, "the shared receive queue overruns");
        self.device.handle.wake_at(self.device.handle.now());
        Ok(())
    }

    fn poll(&self, completions: &mut Vec<WorkCompletion>, _arm: bool) -> Result<(), RdmaError> {
        completions.append(&mut self.completions.borrow_mut());
        Ok(())
    }
}
