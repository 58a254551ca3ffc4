//! Memory regions and shared queues of a fake device.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::ptr;

use super::{Device, Personality, SET_UP};
use crate::RdmaError;
use crate::verbs::{Access, Domain, Keys, Sge, Sizes, WorkCompletion};

pub(super) const SIZES: Sizes = Sizes { completions: 96, receives: 32, sends: 16 };

pub(super) struct FakeDomain {
    device: Device,
    pub(super) sizes: Sizes,
    /// Ranges by local key, each with the rights of peers. The remote key is the complement.
    regions: RefCell<BTreeMap<u32, (Range<u64>, Access)>>,
    last_key: Cell<u32>,
    pub(super) numbers: RefCell<BTreeSet<u32>>,
    pub(super) receives: RefCell<VecDeque<(u64, Sge)>>,
    pub(super) completions: RefCell<Vec<WorkCompletion>>,
}

impl FakeDomain {
    pub(super) fn new(device: Device, has_shared_receives: bool) -> Self {
        device.provider.state().counts.domains += 1;
        let unshared =
            Sizes { completions: Sizes::UNSHARED_FACTOR * SIZES.completions, receives: 0, ..SIZES };
        Self {
            device,
            sizes: if has_shared_receives { SIZES } else { unshared },
            regions: RefCell::default(),
            last_key: Cell::new(0),
            numbers: RefCell::default(),
            receives: RefCell::default(),
            completions: RefCell::default(),
        }
    }

    pub(super) fn complete(&self, id: u64, queue_pair: u32, result: Result<u32, RdmaError>) {
        let mut completions = self.completions.borrow_mut();
        assert!(completions.len() < self.sizes.completions as usize, "the completion queue overruns");
        completions.push(WorkCompletion { id, queue_pair, result });
    }

    /// Memory that a peer names; `None` if it may not access it.
    pub(super) fn remote(&self, addr: u64, length: u32, key: u32, writes: bool) -> Option<Sge> {
        let sge = Sge { addr, length, lkey: !key };
        (self.access(sge)? == if writes { Access::Sink } else { Access::Source }).then_some(sge)
    }

    pub(super) fn invalidate(&self, key: u32) -> Option<()> {
        let mut regions = self.regions.borrow_mut();
        let region = regions.get_mut(&!key).filter(|(_, access)| *access != Access::Local)?;
        self.conceal(region);
        region.1 = Access::Local;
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
        assert!(bytes.is_empty() || self.access(sge) != Some(Access::Source), "the region is read-only");
        // SAFETY: registered memory is mapped and writable, and `bytes` is none of it.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.pointer(sge), bytes.len()) }
    }

    /// Takes a region out of the count of exposed bytes.
    fn conceal(&self, (range, access): &(Range<u64>, Access)) {
        if *access != Access::Local {
            self.device.provider.state().counts.exposed_bytes -= range.end - range.start;
        }
    }

    fn access(&self, sge: Sge) -> Option<Access> {
        let (range, access) = self.regions.borrow().get(&sge.lkey)?.clone();
        (range.start <= sge.addr && sge.addr.checked_add(sge.length.into())? <= range.end).then_some(access)
    }

    fn pointer(&self, sge: Sge) -> *mut u8 {
        let address = self.access(sge).and_then(|_| usize::try_from(sge.addr).ok());
        ptr::with_exposed_provenance_mut(address.expect("the device uses registered memory only"))
    }
}

impl Domain for FakeDomain {
    unsafe fn register(&self, start: *mut u8, len: usize, access: Access) -> Result<Keys, RdmaError> {
        // A host registers a buffer for each command that it has in flight, so that fails as seldom as a work
        // request. Only iWARP has sinks on a target, and few seeds draw it.
        let is_rare =
            access == Access::Local || (access == Access::Sink && self.device.is(Personality::Iwarp));
        self.device.attempt(if is_rare { SET_UP } else { 1 })?;
        let counts = &mut self.device.provider.state().counts;
        counts.registrations += 1;
        counts.exposed_bytes += if access == Access::Local { 0 } else { len as u64 };
        counts.exposed_bytes_max = counts.exposed_bytes_max.max(counts.exposed_bytes);
        self.last_key.update(|key| key + 1);
        let (local, start) = (self.last_key.get(), start.expose_provenance() as u64);
        self.regions.borrow_mut().insert(local, (start..start + len as u64, access));
        Ok(Keys { local, remote: !local })
    }

    fn deregister(&self, keys: Keys) {
        self.conceal(&self.regions.borrow_mut().remove(&keys.local).expect("the region is registered"));
    }

    unsafe fn post_receives(&self, receives: &[(u64, Sge)]) -> Result<(), RdmaError> {
        self.device.attempt(1)?;
        let mut queue = self.receives.borrow_mut();
        queue.extend(receives);
        assert!(queue.len() <= self.sizes.receives as usize, "the shared receive queue overruns");
        self.device.handle.wake_at(self.device.handle.now());
        Ok(())
    }

    fn poll(&self, completions: &mut Vec<WorkCompletion>, _arm: bool) -> Result<(), RdmaError> {
        completions.append(&mut self.completions.borrow_mut());
        Ok(())
    }
}

impl Drop for FakeDomain {
    fn drop(&mut self) {
        self.regions.borrow().values().for_each(|region| self.conceal(region));
    }
}
