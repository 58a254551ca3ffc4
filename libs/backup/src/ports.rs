//! Traits that a caller implements: the object store, the snapshot to read, and the image to fill.
//!
//! The futures need not be `Send`. A job has several of them in flight, and may drop any of them.

use std::ops::Range;

use basalt_calls::{Failure, Keyring};
use basalt_ids::VolumeId;
use futures::future::LocalBoxFuture;

/// The result of a call, as a future. A failure ends the job, unless it proves to be damage of one object.
pub type Reply<'a, T> = LocalBoxFuture<'a, Result<T, Failure>>;

/// An object store whose reads and listings show every completed write.
///
/// Keys are relative to the target's prefix. An object appears whole or not at all, and is durable once its
/// write is answered. Retries and bandwidth limits belong to the implementation; any request may be repeated.
pub trait Store {
    /// Returns the keys of its backups. The store itself encrypts nothing.
    fn keyring(&self) -> Keyring;

    /// Reads an object or a range of it. Gives `None` if it is absent, and fewer bytes or none if it is too
    /// short.
    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> Reply<'a, Option<Vec<u8>>>;

    /// Writes an object, whether it exists or not.
    fn put<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, ()>;

    /// Writes an object if it is absent. Gives false if it exists, even from an earlier try of this request.
    fn create<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, bool>;

    /// Deletes an object. An absent one is no failure.
    fn delete<'a>(&'a self, key: &'a str) -> Reply<'a, ()>;

    /// Lists the objects and folders directly in `folder`, which has no trailing slash. Gives the last
    /// segment of each name, from all pages, in any order. An absent folder is empty.
    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<String>>;

    /// Runs work that only needs the CPU, on another thread if the store has any.
    fn compute(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    /// Logs damage that a job works around, and so does not return.
    fn warn(&self, _message: &str) {}
}

/// A snapshot that is backed up.
pub trait Source {
    /// Gives one page of the ranges that may differ from the snapshot `base`, discarded ones included, from
    /// the byte `from` on. Without a base, gives the allocated ranges. Gives `None` if the base is not here.
    fn changes(&self, base: Option<VolumeId>, from: u64) -> Reply<'_, Option<basalt_calls::Changes>>;

    /// Reads at most 4 MiB. Both ends are multiples of 64 KiB, or the end of the snapshot.
    fn read(&self, range: Range<u64>) -> Reply<'_, Data>;

    /// Gives the memory of a read back, for a later one.
    fn recycle(&self, _bytes: Vec<u8>) {}
}

/// Part of a snapshot.
#[derive(Debug)]
pub struct Data {
    /// The content, with zeroes in place of lost blocks.
    pub bytes: Vec<u8>,
    /// Offsets in the snapshot of the blocks of 4 KiB that no copy can read, in ascending order.
    pub lost: Vec<u64>,
}

impl From<Vec<u8>> for Data {
    fn from(bytes: Vec<u8>) -> Self {
        Self { bytes, lost: Vec::new() }
    }
}

/// An image that a restore fills. Changes come one at a time. Writes and zeroes ascend, and both ends of
/// their ranges are multiples of 64 KiB, or the end of the image.
pub trait Sink {
    /// Lists the ranges that are known to be unreadable, so that they are fetched although the base had them.
    fn damage(&self) -> Reply<'_, Vec<Range<u64>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Reads at most 4 MiB that this restore has not changed yet, so that equal chunks need no fetch. Only
    /// called where the image's content is unknown. Gives `None` if the image cannot be read back.
    fn read_back(&self, _range: Range<u64>) -> Reply<'_, Option<Data>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns true if an unfinished restore of another backup has written to the image.
    fn is_mixed(&self) -> bool {
        false
    }

    /// Makes blocks of 4 KiB read as media errors. Called last, for each hole of the backup.
    fn poison(&self, hole: Range<u64>) -> Reply<'_, ()>;

    /// Writes at most 4 MiB of verified data.
    fn write(&self, offset: u64, bytes: Vec<u8>) -> Reply<'_, ()>;

    /// Returns the memory of an earlier write, if it has kept any.
    fn spare(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Makes a range of any length read as zeroes. Only called for an image with a base, or a mixed one.
    fn zero(&self, range: Range<u64>) -> Reply<'_, ()>;

    /// Reports that the image is complete below `offset`, after each 256 MiB of data. A sink that flushes and
    /// records the offset can resume from it.
    fn checkpoint(&self, _offset: u64) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}
