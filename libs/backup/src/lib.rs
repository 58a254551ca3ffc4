//! Backups of snapshots in an object store: the format, and the logic that writes, reads and deletes them.
//!
//! The crate does no I/O and reads no clock. Each operation is a future over a [`Store`] and a [`Source`] or
//! [`Sink`]. It hashes, compresses and encrypts on the thread that polls it, and may be dropped at any point.
//! A `nonce` is a fresh random number for each call.
//!
//! `docs/internals/backup-format.md` has the format and its rules. Begin reading at `history.rs`.

mod catalogue;
mod cipher;
mod collect;
mod document;
mod failure;
mod history;
mod holes;
#[cfg(feature = "testing")]
pub mod memory;
mod pack;
mod page;
mod plan;
mod ports;
mod probe;
mod reader;
mod reserve;
mod restore;
mod scan;
mod suspects;
#[cfg(test)]
mod tests;
mod tree;
mod unreadable;
mod upload;
mod verification;

pub use catalogue::{describe, histories, list, survey};
pub use collect::{DEAD_BYTES_IGNORED, delete, delete_among};
pub use holes::BLOCK_BYTES;
pub use page::CHUNK_BYTES;
pub use ports::{Data, Reply, Sink, Source, Store};
pub use probe::probe;
pub use reserve::keep_reserve;
pub use restore::{restore, verify};
pub use upload::{backup, backup_in_packs, reads_at_most};
pub use verification::verify_history;

/// Receiver of a job's progress: the bytes of the volume that it has passed, and the volume's size.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

type Result<T> = std::result::Result<T, basalt_calls::Failure>;
