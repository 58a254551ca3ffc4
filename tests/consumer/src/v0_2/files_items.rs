//! Public items of `basalt-files`.

use super::*;

const _: usize = files::ATOMIC_WRITE_BYTES;
const _: u64 = files::BLOCK_BYTES;
const _: u64 = files::FILE_BYTES_MAX;
structure! { files::FileId { 0: u64 } }
const _: files::FileId = files::FileId::ROOT;
implements! { files::FileId: Value, Copy, Ord, Hash }
enumeration! { files::Kind { File, Folder } }
implements! { files::Kind: Value, Copy, Eq }
structure! { files::Metadata { id: files::FileId, kind: files::Kind, size: u64, allocated_bytes: u64,
mode: u16, modified: std::time::SystemTime, is_deleted: bool } }
implements! { files::Metadata: Value, Copy, Eq }
const _: usize = files::NAME_BYTES_MAX;
structure! { files::Space { total_bytes: u64, free_bytes: u64, files: u64, files_free: u64 } }
implements! { files::Space: Value, Copy, Eq }
enumeration! { files::FilesError {
    NotFound,
    Exists,
    NotFolder,
    IsFolder,
    NotEmpty,
    InvalidName,
    NameTooLong,
    IntoItself,
    TooLarge,
    NoSpace,
    ReadOnly,
    Closed,
    NotFormatted,
    AlreadyFormatted,
    Foreign,
    UnsuitableDevice,
    Version { 0: u32 },
    Damaged { 0: &'static str },
    Open { 0: basalt_bdev::OpenError },
    Io { 0: basalt_bdev::IoError },
    Failed { 0: basalt_bdev::IoError }
} }
enumeration! { basalt_bdev::IoError { OutOfRange, Malformed, TooLarge, Unsupported, Medium, CapacityExceeded,
ReadOnly, Miscompare, Aborted, DeviceGone, Shortened, Fenced, TimedOut, NoMemory } }
enumeration! { basalt_bdev::OpenError { DeviceGone, Disk { 0: basalt_reactor::DiskError }, NoChannels,
Epoch { 0: basalt_bdev::EpochError } } }
enumeration! { basalt_bdev::EpochError { Superseded { 0: model::Epoch }, NotRaised } }
enumeration! { basalt_reactor::DiskError { NotFound, Exists, InUse, PermissionDenied, ReadOnly, NotADisk,
TooSmall { block_bytes: u32 }, NoSpace, Shortened { end: u64 }, OutOfRange, Medium, WritesLost, Gone,
Unsupported, TooManyOpen, System { 0: basalt_reactor::Errno } } }
implements! { files::FilesError: Copy, Eq, Error, Send, Sync }
function! { files::File::id, (&files::File) -> files::FileId }
function! { files::File::size, (&files::File) -> u64 }
future! { files::File::read_at, (&files::File, u64, &mut [u8]) -> Result<usize, files::FilesError> }
future! { files::File::write_at, (&files::File, u64, &[u8]) -> Result<(), files::FilesError> }
future! { files::File::append, (&files::File, &[u8]) -> Result<u64, files::FilesError> }
future! { files::File::truncate, (&files::File, u64) -> Result<(), files::FilesError> }
future! { files::File::sync, (&files::File) -> Result<(), files::FilesError> }
implements! { files::File: Clone }
future! { files::Files::format, (&basalt_reactor::Handle,
Arc<dyn basalt_bdev::BlockDevice>) -> Result<(), files::FilesError> }
future! { files::Files::open, (&basalt_reactor::Handle, Arc<dyn basalt_bdev::BlockDevice>,
fn() -> std::time::SystemTime) -> Result<files::Files, files::FilesError> }
function! { files::Files::lookup, (&files::Files, files::FileId,
&[u8]) -> Result<files::Metadata, files::FilesError> }
function! { files::Files::metadata, (&files::Files,
files::FileId) -> Result<files::Metadata, files::FilesError> }
function! { files::Files::parent, (&files::Files, files::FileId) -> Result<files::FileId, files::FilesError> }
function! { files::Files::list, (&files::Files,
files::FileId) -> Result<Vec<(Vec<u8>, files::Metadata)>, files::FilesError> }
function! { files::Files::space, (&files::Files) -> files::Space }
function! { files::Files::file, (&files::Files, files::FileId) -> Result<files::File, files::FilesError> }
future! { files::Files::create, (&files::Files, files::FileId, &[u8], files::Kind,
u16) -> Result<files::Metadata, files::FilesError> }
future! { files::Files::delete, (&files::Files, files::FileId, &[u8]) -> Result<(), files::FilesError> }
future! { files::Files::rename, (&files::Files, files::FileId, &[u8], files::FileId,
&[u8]) -> Result<(), files::FilesError> }
future! { files::Files::set_attributes, (&files::Files, files::FileId, Option<u16>,
Option<std::time::SystemTime>) -> Result<(), files::FilesError> }
future! { files::Files::sync, (&files::Files) -> Result<(), files::FilesError> }
future! { files::Files::close, (&files::Files) -> Result<(), files::FilesError> }
implements! { files::Files: Clone }
function! { files::fuse::Server::new, (&basalt_reactor::Handle, std::os::fd::OwnedFd,
files::Files) -> std::io::Result<std::rc::Rc<files::fuse::Server>> }
future! { files::fuse::Server::run, (&std::rc::Rc<files::fuse::Server>) -> std::io::Result<()> }
function! { files::fuse::Server::open_for_writing, (&files::fuse::Server) -> Vec<std::path::PathBuf> }
function! { files::fuse::Server::stop, (&files::fuse::Server) -> () }
