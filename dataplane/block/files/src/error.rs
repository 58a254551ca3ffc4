use basalt_bdev::{IoError, OpenError};

/// Reason why a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FilesError {
    /// The name or id is unknown.
    #[error("no such file or folder")]
    NotFound,
    /// The name is taken.
    #[error("the name exists already")]
    Exists,
    /// The call needs a folder.
    #[error("not a folder")]
    NotFolder,
    /// The call needs a file.
    #[error("is a folder")]
    IsFolder,
    /// The folder has entries.
    #[error("the folder is not empty; delete its entries first")]
    NotEmpty,
    /// The name is no component of a path.
    #[error("a name must not be empty, `.` or `..`, or contain `/` or a zero byte")]
    InvalidName,
    /// The name exceeds [`crate::NAME_BYTES_MAX`].
    #[error("a name has at most 255 bytes")]
    NameTooLong,
    /// The rename would make a cycle.
    #[error("a folder cannot be moved into itself")]
    IntoItself,
    /// The file would exceed [`crate::FILE_BYTES_MAX`].
    #[error("a file has at most 1 EiB")]
    TooLarge,
    /// The space for data or for metadata is used up, or the pool below is full. After a sync, the
    /// changes remain, and become durable once the pool has room.
    #[error("no space left; delete files, or grow the device or its pool")]
    NoSpace,
    /// The device takes no writes.
    #[error("the device is read-only")]
    ReadOnly,
    /// The call came after [`crate::Files::close`].
    #[error("the file system is closed")]
    Closed,
    /// The device is blank.
    #[error("the device is blank; format it first")]
    NotFormatted,
    /// Formatting would destroy files.
    #[error("the device holds Basalt files already; use it as it is")]
    AlreadyFormatted,
    /// The device is neither blank nor formatted.
    #[error(
        "the device holds other data; use a blank one, or zero its first and last MiB to give that data up"
    )]
    Foreign,
    /// The device's geometry does not fit the format.
    #[error("the device must have at least 1 MiB, and take reads and writes of 4 KiB")]
    UnsuitableDevice,
    /// The format's version is unknown.
    #[error("the files are stored in format version {0}; use a newer Basalt")]
    Version(u32),
    /// Stored metadata is invalid. The device is left as it is.
    #[error("the file system is damaged: {0}; restore the device from a snapshot or backup")]
    Damaged(&'static str),
    /// The device gave no channel.
    #[error("cannot open the device: {0}")]
    Open(#[from] OpenError),
    /// A request failed. Stored data is unchanged, and later calls may succeed.
    #[error("the device failed a request: {0}")]
    Io(#[from] IoError),
    /// A commit failed. Only reads work from then on.
    #[error("cannot write the journal: {0}; remove the cause, then open the file system again")]
    Failed(#[source] IoError),
}

pub(crate) type Result<T, E = FilesError> = std::result::Result<T, E>;
