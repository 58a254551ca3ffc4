//! State that a daemon persists across restarts: its identity, and the newest desired state that it accepted.
//!
//! Each file is replaced as a whole: written to a temporary file, synced, renamed, directory synced. Only the
//! owner may read them, because the state has the keys of replicas and attachments. A `lock` file keeps a
//! second daemon out of the same directory. docs/internals/desired-state.md has the formats.

mod delta;
mod former;
#[cfg(test)]
pub(crate) mod tests;

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use basalt_desired::DesiredNode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::delta::Base;
use crate::disks::claims;
use crate::reactors::cores::WantedCores;

const DESIRED_MAGIC: &[u8; 8] = b"BSLTDES6";
const OWNER_ONLY: u32 = 0o600;
const DESIRED_HEADER_BYTES: usize = 16;
/// A longer file is not one of ours: a node has at most some thousands of volumes of some hundred bytes each.
const DESIRED_BYTES_MAX: u64 = 64 << 20;

/// Reason why the data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The operating system refused.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// Operation that failed.
        action: &'static str,
        /// File or folder.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// Another daemon runs with this directory.
    #[error(
        "{} is in use by another basaltd; stop it, or give this one a --data-dir of its own",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// A file's content is not what was written.
    #[error(
        "{} is damaged ({what}); the data on the pools is not affected. To let the control plane send the \
         desired state again, move the file away and restart",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Kind of damage.
        what: &'static str,
    },
}

/// Identity of this daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    instance_id: Uuid,
    cluster_id: Option<String>,
    /// The cores that the control plane wants reactors on.
    #[serde(default)]
    cores: Option<WantedCores>,
    /// False for a directory of a release whose defaults did not depend on the machine.
    #[serde(default)]
    sized: bool,
}

/// Identity of this daemon, and the lock on its data directory.
#[derive(Debug)]
pub(crate) struct IdentityFile {
    directory: PathBuf,
    identity: Identity,
    _lock: File,
}

impl IdentityFile {
    /// Opens the directory, or makes it with a new instance id.
    ///
    /// # Errors
    /// [`StoreError`]; nothing was changed if a file is damaged or the directory is in use.
    pub(crate) fn open(directory: &Path) -> Result<Self, StoreError> {
        fs::create_dir_all(directory).map_err(failed("create", directory))?;
        let lock_path = directory.join("lock");
        let lock = File::create(&lock_path).map_err(failed("open", &lock_path))?;
        match claims::lock(&lock) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StoreError::InUse { path: directory.to_owned() }),
            Err(TryLockError::Error(source)) => return Err(failed("lock", &lock_path)(source)),
        }
        let path = directory.join("identity");
        let identity = match read(&path)? {
            Some(bytes) => serde_json::from_slice(&bytes)
                .map_err(|_| StoreError::Damaged { path, what: "it is not a valid identity file" })?,
            None => {
                let identity =
                    Identity { instance_id: Uuid::new_v4(), cluster_id: None, cores: None, sized: true };
                write_identity(directory, &identity)?;
                identity
            }
        };
        Ok(Self { directory: directory.to_owned(), identity, _lock: lock })
    }

    /// The identity of this daemon's data directory; a node name is bound to the first one that registers.
    pub(crate) fn instance_id(&self) -> Uuid {
        self.identity.instance_id
    }

    /// The cluster that welcomed this daemon first.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.identity.cluster_id.as_deref()
    }

    /// The cores that the control plane wants reactors on, as it last said.
    pub(crate) fn cores(&self) -> Option<&WantedCores> {
        self.identity.cores.as_ref()
    }

    /// True if the memory for checksums follows the machine by default.
    pub(crate) fn is_sized(&self) -> bool {
        self.identity.sized
    }

    /// Remembers the cores for the next start.
    ///
    /// # Errors
    /// [`StoreError`]; the previous ones are remembered then.
    pub(crate) fn set_cores(&mut self, cores: WantedCores) -> Result<(), StoreError> {
        let identity = Identity { cores: Some(cores), ..self.identity.clone() };
        write_identity(&self.directory, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Binds the daemon to its cluster permanently.
    ///
    /// # Errors
    /// [`StoreError`]; the daemon is not bound then.
    pub(crate) fn bind_cluster(&mut self, cluster_id: &str) -> Result<(), StoreError> {
        assert!(self.identity.cluster_id.is_none(), "a daemon is bound to one cluster only");
        let identity = Identity { cluster_id: Some(cluster_id.to_owned()), ..self.identity.clone() };
        write_identity(&self.directory, &identity)?;
        self.identity = identity;
        Ok(())
    }
}

/// File of the newest desired state.
#[derive(Debug, Clone)]
pub(crate) struct DesiredFile {
    directory: PathBuf,
    /// Content of the file, if this process has written it as a base for deltas.
    base: Arc<Mutex<Option<Base>>>,
}

impl DesiredFile {
    /// The file in a data directory that [`IdentityFile`] holds.
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), base: Arc::default() }
    }

    /// Returns the state that was saved last.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) fn load(&self) -> Result<Option<DesiredNode>, StoreError> {
        let path = self.directory.join("desired");
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let state = match bytes.starts_with(delta::BASE_MAGIC) {
            true => delta::decode(&bytes, read(&self.directory.join(delta::FILE))?.as_deref()),
            false => decode(&bytes),
        };
        state.map(Some).map_err(|what| StoreError::Damaged { path, what })
    }

    /// Returns the state that was saved last, unless it is another node's. A daemon that followed such a
    /// state would serve that node's volumes, and the control plane would not know.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) fn load_for(&self, node: &str) -> Result<Option<DesiredNode>, StoreError> {
        let mut stored = self.load()?;
        if let Some(other) = stored.take_if(|stored| !stored.node.is_empty() && stored.node != node) {
            tracing::warn!(
                "the data directory was last used by node {}, whose volumes this daemon does not serve as node \
                 {node}: correct --node, or see docs/operate/nodes.md if the machine was renamed",
                other.node
            );
        }
        Ok(stored)
    }

    /// Makes a desired state durable; the previous one stays in force on an error.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) fn save(&self, desired: &DesiredNode) -> Result<(), StoreError> {
        let write = |name, bytes: io::Result<Vec<u8>>| {
            replace(&self.directory, name, &bytes.map_err(failed("encode", &self.directory.join(name)))?)
        };
        let mut base = self.base.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = base.as_mut().and_then(|base| base.encode_delta(desired)) {
            return write(delta::FILE, bytes);
        }
        // After a failed write, either state may be in the file.
        *base = None;
        let next = Base::of(desired);
        write("desired", next.as_ref().map_or_else(|| encode(desired), Base::encode))?;
        *base = next;
        // A delta that stays names another base, and is ignored.
        if let Err(error) = fs::remove_file(self.directory.join(delta::FILE))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove the outdated file desired-delta");
        }
        Ok(())
    }
}

fn write_identity(directory: &Path, identity: &Identity) -> Result<(), StoreError> {
    let bytes = serde_json::to_vec(identity)
        .map_err(|source| failed("encode", &directory.join("identity"))(source.into()))?;
    replace(directory, "identity", &bytes)
}

fn encode(desired: &DesiredNode) -> io::Result<Vec<u8>> {
    frame(DESIRED_MAGIC, desired)
}

fn frame(magic: &[u8; 8], content: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = serde_json::to_vec(content)?;
    let length = u32::try_from(body.len()).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
    let mut bytes = Vec::with_capacity(DESIRED_HEADER_BYTES + body.len());
    bytes.extend_from_slice(magic);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&checksum(&bytes, &body).to_le_bytes());
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Result<DesiredNode, &'static str> {
    unframe(former::magic_of(bytes).unwrap_or(DESIRED_MAGIC), bytes)
}

fn unframe<T: DeserializeOwned>(magic: &[u8], bytes: &[u8]) -> Result<T, &'static str> {
    let Some((header, body)) = bytes.split_at_checked(DESIRED_HEADER_BYTES) else {
        return Err("it is shorter than its header");
    };
    let (fields, stored) = header.split_at(DESIRED_HEADER_BYTES - 4);
    if !fields.starts_with(magic) {
        return Err("it has no magic number");
    }
    if checksum(fields, body).to_le_bytes() != stored {
        return Err("its checksum does not match");
    }
    serde_json::from_slice(body).map_err(|_| "it is not a desired state")
}

fn checksum(fields: &[u8], body: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(fields);
    digest.update(body);
    // The algorithm has 32 bits.
    u32::try_from(digest.finalize()).unwrap_or(u32::MAX)
}

/// A file's bytes, or nothing if there is no such file.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > DESIRED_BYTES_MAX => {
            Err(StoreError::Damaged { path: path.to_owned(), what: "far too long" })
        }
        Ok(_) => Ok(Some(fs::read(path).map_err(failed("read", path))?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}

fn replace(directory: &Path, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
    let path = directory.join(name);
    let temporary = directory.join(format!("{name}.new"));
    let created = File::options().write(true).create(true).truncate(true).mode(OWNER_ONLY).open(&temporary);
    let mut file = created.map_err(failed("create", &temporary))?;
    // A file that a crash has left behind keeps its mode when it is opened.
    file.set_permissions(Permissions::from_mode(OWNER_ONLY)).map_err(failed("protect", &temporary))?;
    file.write_all(bytes).map_err(failed("write", &temporary))?;
    file.sync_all().map_err(failed("sync", &temporary))?;
    fs::rename(&temporary, &path).map_err(failed("replace", &path))?;
    let parent = File::open(directory).map_err(failed("open", directory))?;
    parent.sync_all().map_err(failed("sync", directory))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError + use<> {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }
}
