//! [`Disk`] in memory, for a copy of a log that is inspected. The feature `testing` adds faults and crashes.

#[cfg(feature = "testing")]
pub(super) mod faults;

use super::{Disk, DiskError, DiskFile};
#[cfg(feature = "testing")]
use faults::{DiskFault, check};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

#[derive(Debug, Clone, Default)]
struct Inode {
    /// Content as reads see it.
    content: Vec<u8>,
    /// Content that is certain to survive a crash.
    durable: Vec<u8>,
    /// Unsynced changes, oldest first. A crash may keep any prefix of them.
    steps: Vec<Step>,
}

#[derive(Debug, Clone)]
enum Step {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate { length: usize },
}

impl Step {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Step::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
            Step::Truncate { length } => content.resize(*length, 0),
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Shared {
    inodes: BTreeMap<u64, Inode>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    next: u64,
    #[cfg(feature = "testing")]
    fault: Option<DiskFault>,
    /// Crash counter. File handles from before a crash are invalid.
    generation: u64,
}

/// A disk in memory. Clones share the content, as two handles to one device would.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    shared: Rc<RefCell<Shared>>,
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    fn check(&self, operation: &'static str, name: &str, writes: bool) -> Result<(), DiskError> {
        check(&self.shared.borrow(), operation, name, writes)
    }
}

/// Passes every operation: only tests inject faults.
#[cfg(not(feature = "testing"))]
fn check(_: &Shared, _operation: &'static str, _name: &str, _writes: bool) -> Result<(), DiskError> {
    Ok(())
}

fn missing(operation: &'static str, name: &str) -> DiskError {
    DiskError::new(operation, name, io::Error::from(io::ErrorKind::NotFound))
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.check("list", "", false)?;
        Ok(self.shared.borrow().names.keys().cloned().collect())
    }

    fn create(&mut self, name: &str) -> Result<MemoryFile, DiskError> {
        self.check("create", name, true)?;
        let shared = &mut *self.shared.borrow_mut();
        if shared.names.contains_key(name) {
            return Err(DiskError::new("create", name, io::Error::from(io::ErrorKind::AlreadyExists)));
        }
        let inode = shared.next;
        shared.next += 1;
        shared.inodes.insert(inode, Inode::default());
        shared.names.insert(name.to_owned(), inode);
        Ok(MemoryFile {
            name: name.to_owned(),
            inode,
            generation: shared.generation,
            shared: Rc::clone(&self.shared),
        })
    }

    fn open(&mut self, name: &str) -> Result<MemoryFile, DiskError> {
        self.check("open", name, false)?;
        let shared = self.shared.borrow();
        let inode = *shared.names.get(name).ok_or_else(|| missing("open", name))?;
        Ok(MemoryFile {
            name: name.to_owned(),
            inode,
            generation: shared.generation,
            shared: Rc::clone(&self.shared),
        })
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.check("rename", from, true)?;
        let shared = &mut *self.shared.borrow_mut();
        let inode = shared.names.remove(from).ok_or_else(|| missing("rename", from))?;
        shared.names.insert(to.to_owned(), inode);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        self.check("remove", name, true)?;
        self.shared.borrow_mut().names.remove(name).map(|_| ()).ok_or_else(|| missing("remove", name))
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.check("sync", "", true)?;
        let shared = &mut *self.shared.borrow_mut();
        shared.durable_names = shared.names.clone();
        Ok(())
    }
}

/// A file of a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    name: String,
    inode: u64,
    generation: u64,
    shared: Rc<RefCell<Shared>>,
}

impl MemoryFile {
    fn with<T>(
        &self,
        operation: &'static str,
        writes: bool,
        act: impl FnOnce(&mut Inode) -> Result<T, io::Error>,
    ) -> Result<T, DiskError> {
        let shared = &mut *self.shared.borrow_mut();
        check(shared, operation, &self.name, writes)?;
        if self.generation != shared.generation {
            return Err(missing(operation, &self.name));
        }
        let inode = shared.inodes.get_mut(&self.inode).ok_or_else(|| missing(operation, &self.name))?;
        act(inode).map_err(|source| DiskError::new(operation, &self.name, source))
    }
}

/// An offset as an index into memory.
fn index(offset: u64) -> Result<usize, io::Error> {
    usize::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
}

impl DiskFile for MemoryFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.with("stat", false, |inode| Ok(inode.content.len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.with("read", false, |inode| {
            let start = index(offset)?;
            let end = start.checked_add(buffer.len()).ok_or(io::ErrorKind::FileTooLarge)?;
            let bytes = inode.content.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?;
            buffer.copy_from_slice(bytes);
            Ok(())
        })
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.with("write", true, |inode| {
            let step = Step::Write { offset: index(offset)?, bytes: bytes.to_vec() };
            step.apply(&mut inode.content);
            inode.steps.push(step);
            Ok(())
        })
    }

    fn truncate(&mut self, length: u64) -> Result<(), DiskError> {
        self.with("truncate", true, |inode| {
            let step = Step::Truncate { length: index(length)? };
            step.apply(&mut inode.content);
            inode.steps.push(step);
            Ok(())
        })
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.with("sync", true, |inode| {
            for step in inode.steps.drain(..) {
                step.apply(&mut inode.durable);
            }
            Ok(())
        })
    }
}
