//! Target in a folder of a shared file system.
//!
//! An object is written to a staging file and flushed. It then gets its name by `rename`, or by `link` if it
//! must not replace another, and its folders are flushed. The folder's identity is checked before and after
//! each step that finds or changes a name, so an empty mount point never passes for an empty target.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use basalt_calls::{Failure, FailureKind};
use futures::FutureExt as _;
use rustix::fs::{Advice, fadvise};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::{Bandwidth, Existing, READ_BYTES_MAX};

/// File with the folder's identity.
const ID_FILE: &str = ".basalt-folder";
const STAGING: &str = ".staging";
/// Time without a write after which a staging file counts as abandoned, by the file server's clock. A writer
/// gives up earlier, and one that loses its file only fails.
const STAGING_IDLE_MAX: Duration = STEP_MAX.saturating_mul(5);
/// The same by this node's clock, which may differ. It serves a full store, where no file can be created.
const STAGING_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Bytes that one step reads or writes.
const STEP_BYTES: usize = 1 << 20;
/// Time after which a step fails. Its thread stays blocked for as long as the file server is away.
const STEP_MAX: Duration = Duration::from_secs(120);
/// Threads that may be inside file systems. Further steps wait.
static THREADS: Semaphore = Semaphore::const_new(16);

/// The objects below one folder.
pub(crate) struct Folder {
    root: PathBuf,
    expected_id: Option<String>,
    bandwidth: Arc<Bandwidth>,
}

impl Folder {
    pub(crate) fn new(root: PathBuf, expected_id: Option<String>, bandwidth: Arc<Bandwidth>) -> Self {
        Self { root, expected_id, bandwidth }
    }

    /// Returns the identity. A copy of a bucket has none.
    pub(crate) async fn id(self: &Arc<Self>) -> Result<Option<String>, Failure> {
        self.checked(Self::read_id).await.map_err(self.failure("read", ID_FILE))
    }

    /// Gives a new target its folder and identity, removes abandoned staging files, and returns the identity.
    pub(crate) async fn prepare(self: &Arc<Self>) -> Result<Option<String>, Failure> {
        if self.expected_id.is_none() {
            let root = self.root.clone();
            blocking(move || create_durably(&root)).await.map_err(self.failure("create", ""))?;
            self.write(ID_FILE, format!("{}\n", Uuid::new_v4()).into_bytes(), Existing::Keep).await?;
        }
        self.checked(Self::sweep).await.map_err(self.failure("clean", STAGING))?;
        self.id().await
    }

    pub(crate) async fn get(
        self: &Arc<Self>,
        key: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Vec<u8>>, Failure> {
        self.read(self.root.join(key), range.unwrap_or(0..u64::MAX)).await.map_err(self.failure("read", key))
    }

    /// Returns false if an existing object was kept.
    pub(crate) async fn write(
        self: &Arc<Self>,
        key: &str,
        bytes: Vec<u8>,
        existing: Existing,
    ) -> Result<bool, Failure> {
        let (staged, path) = (self.root.join(STAGING).join(Uuid::new_v4().to_string()), self.root.join(key));
        let written = async {
            self.stage(staged.clone(), bytes).await?;
            let staged = staged.clone();
            self.checked(move |folder| folder.publish(&staged, &path, existing)).await
        }
        .await;
        let removed = blocking(move || if_present(fs::remove_file(staged))).await;
        written.and_then(|written| removed.map(|_| written)).map_err(self.failure("write", key))
    }

    pub(crate) async fn delete(self: &Arc<Self>, key: &str) -> Result<(), Failure> {
        let path = self.root.join(key);
        let deleted =
            self.checked(move |_| if_present(fs::remove_file(&path).and_then(|()| flush_parent(&path))));
        deleted.await.map(drop).map_err(self.failure("delete", key))
    }

    pub(crate) async fn list(self: &Arc<Self>, key: &str) -> Result<Vec<String>, Failure> {
        let path = self.root.join(key);
        self.checked(move |_| names(&path)).await.map_err(self.failure("list", key))
    }

    async fn read(self: &Arc<Self>, path: PathBuf, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let opened = self.checked(move |_| {
            let Some(mut file) = if_present(File::open(path))? else { return Ok(None) };
            file.seek(SeekFrom::Start(range.start))?;
            Ok(Some((file.metadata()?.len().min(range.end).saturating_sub(range.start), file)))
        });
        let Some((length, mut file)) = opened.await? else { return Ok(None) };
        let length = usize::try_from(length).ok().filter(|length| *length <= READ_BYTES_MAX);
        let length = length.ok_or(ErrorKind::FileTooLarge)?;
        let mut bytes = Vec::with_capacity(length);
        for start in (0..length).step_by(STEP_BYTES) {
            let step = STEP_BYTES.min(length - start);
            self.bandwidth.take(step).await;
            (file, bytes) =
                blocking(move || match (&file).take(step as u64).read_to_end(&mut bytes)? == step {
                    true => Ok((file, bytes)),
                    false => Err(ErrorKind::UnexpectedEof.into()),
                })
                .await?;
        }
        Ok(Some(bytes))
    }

    async fn stage(self: &Arc<Self>, staged: PathBuf, bytes: Vec<u8>) -> io::Result<()> {
        let created = self.checked(move |folder| {
            fs::create_dir_all(folder.root.join(STAGING))?;
            File::create_new(staged)
        });
        // The steps have a buffer of their own, so that a blocked thread holds little memory.
        let (mut file, mut buffer) = (created.await?, Vec::new());
        for part in bytes.chunks(STEP_BYTES) {
            self.bandwidth.take(part.len()).await;
            part.clone_into(&mut buffer);
            let is_limited = self.bandwidth.is_limited();
            (file, buffer) = blocking(move || {
                file.write_all(&buffer)?;
                // The page cache would otherwise send the whole object in one burst.
                if is_limited {
                    file.sync_data()?;
                }
                Ok((file, buffer))
            })
            .await?;
        }
        blocking(move || {
            file.sync_all()?;
            // Nobody reads the object soon, so its pages in the cache may go (posix_fadvise(2)).
            fadvise(&file, 0, None, Advice::DontNeed).ok();
            Ok(())
        })
        .await
    }

    fn publish(&self, staged: &Path, path: &Path, existing: Existing) -> io::Result<bool> {
        fs::create_dir_all(path.parent().unwrap_or(&self.root))?;
        let written = match existing {
            Existing::Replace => fs::rename(staged, path).map(|()| true)?,
            Existing::Keep => match fs::hard_link(staged, path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
                linked => linked.map(|()| true)?,
            },
        };
        // Names that exist already are flushed too: their writer may have died before it did that.
        path.ancestors().take_while(|name| *name != self.root).try_for_each(flush_parent)?;
        Ok(written)
    }

    fn sweep(&self) -> io::Result<()> {
        let staging = self.root.join(STAGING);
        let modified = |path: &Path| if_present(fs::metadata(path).and_then(|metadata| metadata.modified()));
        // Each probe creates a file here, which sets the folder's time (inode(7), "Last modification").
        let Some(server_time) = modified(&staging)? else { return Ok(()) };
        for path in names(&staging)?.into_iter().map(|name| staging.join(name)) {
            let Some(written) = modified(&path)? else { continue };
            if server_time.duration_since(written).is_ok_and(|idle| idle > STAGING_IDLE_MAX)
                || written.elapsed().is_ok_and(|age| age > STAGING_AGE_MAX)
            {
                if_present(fs::remove_file(path))?;
            }
        }
        Ok(())
    }

    /// Runs a step between two checks of the identity.
    async fn checked<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let folder = Arc::clone(self);
        blocking(move || {
            folder.check_id()?;
            let result = step(&folder);
            folder.check_id().and(result)
        })
        .await
    }

    fn check_id(&self) -> io::Result<()> {
        let problem = match &self.expected_id {
            None if !self.root.try_exists()? => {
                "the target's folder does not exist: mount it, or correct the URL"
            }
            Some(_) if self.read_id()? != self.expected_id => {
                "this is not the folder that the target was created with: mount the same shared file system on \
                 every node, or create the target again if its folder was replaced"
            }
            _ => return Ok(()),
        };
        Err(io::Error::other(problem))
    }

    fn read_id(&self) -> io::Result<Option<String>> {
        let id = basalt_input::read_text(&self.root.join(ID_FILE), basalt_input::LINE_BYTES_MAX);
        Ok(if_present(id)?.map(|id| id.trim().to_owned()))
    }

    fn failure(&self, verb: &str, key: &str) -> impl FnOnce(io::Error) -> Failure {
        move |error| {
            let kind = match error.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FailureKind::NoSpace,
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => FailureKind::Denied,
                ErrorKind::Unsupported => FailureKind::Unsupported,
                _ => FailureKind::Unavailable,
            };
            Failure::new(kind, format!("cannot {verb} {}: {error}", self.root.join(key).display()))
        }
    }
}

/// Runs a step on a thread that may block.
async fn blocking<T: Send + 'static>(step: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (task, result) = async move { step() }.remote_handle();
    run_blocking(Box::new(move || task.now_or_never().unwrap_or_default())).await?;
    result.await
}

/// The part of [`blocking`] that is compiled only once.
async fn run_blocking(step: Box<dyn FnOnce() + Send>) -> io::Result<()> {
    let run = async {
        let permit = THREADS.acquire().await;
        tokio::task::spawn_blocking(move || {
            step();
            drop(permit);
        })
        .await
    };
    Ok(tokio::time::timeout(STEP_MAX, run).await??)
}

/// Lists a folder without its hidden files, such as those that NFS keeps of open deleted ones.
fn names(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in if_present(fs::read_dir(folder))?.into_iter().flatten() {
        names.extend(entry?.file_name().into_string().ok().filter(|name| !name.starts_with('.')));
    }
    Ok(names)
}

fn create_durably(folder: &Path) -> io::Result<()> {
    let missing: Vec<_> = folder.ancestors().take_while(|folder| !folder.exists()).collect();
    fs::create_dir_all(folder)?;
    missing.into_iter().try_for_each(flush_parent)
}

fn flush_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
