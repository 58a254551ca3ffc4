//! Faults and crashes of a [`MemoryDisk`]: unsynced data is lost, kept or torn, depending on a seed.

use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;

use basalt_clock::{Random, SeededRandom};

use super::{DiskError, Inode, MemoryDisk, Shared, Step};

/// Unit that a device writes at once.
const SECTOR: usize = 512;

/// Effect of a crash on data that was not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashStyle {
    /// All of it is lost.
    LoseAll,
    /// All of it happens to be on the disk.
    KeepAll,
    /// A random part survives. Each directory entry may revert; each file keeps a prefix of its unsynced
    /// writes, or a random set of their sectors.
    Tear {
        /// Decides which part.
        seed: u64,
    },
}

/// Injected fault, which lasts until it is cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// Writing and creating fail for lack of space.
    Full,
    /// Writing, creating and removing fail.
    ReadOnly,
    /// Syncing fails.
    SyncFails,
    /// Every operation fails.
    Dead,
}

impl MemoryDisk {
    /// Returns an independent copy, like a backup of the directory.
    pub fn duplicate(&self) -> Self {
        Self { shared: Rc::new(self.shared.as_ref().clone()) }
    }

    /// Simulates a power loss: open files become invalid, and unsynced changes are treated as `style` says.
    pub fn crash(&self, style: CrashStyle) {
        let shared = &mut *self.shared.borrow_mut();
        shared.generation += 1;
        match style {
            CrashStyle::KeepAll => {}
            CrashStyle::LoseAll => {
                shared.names = shared.durable_names.clone();
                for inode in shared.inodes.values_mut() {
                    inode.content = inode.durable.clone();
                }
            }
            CrashStyle::Tear { seed } => tear(shared, &mut SeededRandom::new(seed)),
        }
        shared.durable_names = shared.names.clone();
        let used: BTreeSet<u64> = shared.names.values().copied().collect();
        shared.inodes.retain(|id, _| used.contains(id));
        for inode in shared.inodes.values_mut() {
            inode.durable = inode.content.clone();
            inode.steps.clear();
        }
    }

    /// Sets or lifts a fault.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.shared.borrow_mut().fault = fault;
    }

    /// The content of a file, for tests that inspect or damage it.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let shared = self.shared.borrow();
        shared.names.get(name).and_then(|id| shared.inodes.get(id)).map(|inode| inode.content.clone())
    }

    /// Replaces the content of a file, durably, for tests that damage it.
    pub fn set_content(&self, name: &str, content: Vec<u8>) {
        let shared = &mut *self.shared.borrow_mut();
        if let Some(inode) = shared.names.get(name).and_then(|id| shared.inodes.get_mut(id)) {
            inode.durable = content.clone();
            inode.content = content;
            inode.steps.clear();
        }
    }
}

/// Names revert one by one, files keep a prefix of their unsynced steps, of which the last may be cut short.
fn tear(shared: &mut Shared, random: &mut SeededRandom) {
    let all: BTreeSet<String> = shared.names.keys().chain(shared.durable_names.keys()).cloned().collect();
    for name in all {
        if random.below(2) == 0 {
            match shared.durable_names.get(&name) {
                Some(id) => shared.names.insert(name, *id),
                None => shared.names.remove(&name),
            };
        }
    }
    for inode in shared.inodes.values_mut() {
        inode.content =
            if random.chance(1, 2) { torn_prefix(inode, random) } else { torn_sectors(inode, random) };
    }
}

/// Returns the content with a prefix of the unsynced steps applied, the last perhaps in part.
fn torn_prefix(inode: &Inode, random: &mut SeededRandom) -> Vec<u8> {
    let mut content = inode.durable.clone();
    let kept = random.below(inode.steps.len() as u64 + 1);
    for (number, step) in (0_u64..).zip(&inode.steps) {
        if number < kept {
            step.apply(&mut content);
        } else if number == kept
            && let Step::Write { offset, bytes } = step
        {
            let cut = usize::try_from(random.below(bytes.len() as u64 + 1)).unwrap_or(0);
            Step::Write { offset: *offset, bytes: bytes[..cut].to_vec() }.apply(&mut content);
        }
    }
    content
}

/// Returns the content with a random set of the unsynced sectors applied, at the full new length.
fn torn_sectors(inode: &Inode, random: &mut SeededRandom) -> Vec<u8> {
    let mut content = inode.durable.clone();
    for step in &inode.steps {
        let Step::Write { offset, bytes } = step else {
            step.apply(&mut content);
            continue;
        };
        content.resize(content.len().max(offset + bytes.len()), 0);
        let (mut at, end) = (*offset, offset + bytes.len());
        while at < end {
            let next = end.min((at / SECTOR + 1) * SECTOR);
            if random.chance(1, 2) {
                content[at..next].copy_from_slice(&bytes[at - offset..next - offset]);
            }
            at = next;
        }
    }
    content
}

pub(super) fn check(
    shared: &Shared,
    operation: &'static str,
    name: &str,
    writes: bool,
) -> Result<(), DiskError> {
    let kind = match shared.fault {
        Some(DiskFault::Full) if writes && matches!(operation, "write" | "create") => {
            io::ErrorKind::StorageFull
        }
        Some(DiskFault::ReadOnly) if writes => io::ErrorKind::ReadOnlyFilesystem,
        Some(DiskFault::SyncFails) if operation == "sync" => io::ErrorKind::Other,
        Some(DiskFault::Dead) => io::ErrorKind::Other,
        _ => return Ok(()),
    };
    Err(DiskError::new(operation, name, io::Error::from(kind)))
}
