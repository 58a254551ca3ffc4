//! Mount lock: keeps a second machine away from a disk that both can reach.
//!
//! The lock is two blocks on the disk (docs/internals/files.md, "The mount lock"). Only a mount that takes
//! the lock writes the *claim*. Only its holder writes the *heartbeat*, which tells others that it lives or
//! has left. So a late heartbeat can never undo a claim.
//!
//! The holder reads the claim each second, and may use the disk for [`VALIDITY`] after each read that found
//! its own. A rival that replaces the claim of a silent holder waits longer than that before it uses the
//! disk. Where no holder can be left, Fischer's algorithm settles a race: both write their claims, wait for
//! [`RACE_WINDOW`], and the one whose claim has stayed wins. A mount whose claim took longer than that window
//! cannot rule out a holder, and waits as for a silent one.
//!
//! No wait covers the writes that another machine has queued while it is cut off from the disk. So only the
//! user can give up the claim of another machine.

mod gate;
mod record;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_reactor::{Handle, Task};

use self::gate::{GatedDevice, Permit};
pub use self::record::Holder;
use self::record::{Heartbeat, MountOwner, Token};
use crate::disk::Disk;
use crate::error::FilesError;

/// Addresses of the two blocks. They lie before the first frame of area 1, and in a gap of a pool's checksum
/// log.
const CLAIM_ADDRESS: u64 = 256 << 10;
const HEARTBEAT_ADDRESS: u64 = CLAIM_ADDRESS + crate::BLOCK_BYTES;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a heartbeat after which a holder counts as silent.
const SILENCE: Duration = Duration::from_secs(5);
/// Time for which a read of its own claim lets the holder start requests. Later ones wait for the next read.
const VALIDITY: Duration = Duration::from_secs(5);
/// Wait after a claim that may have replaced a holder's: its validity, and as long again for its requests.
const FENCE_WAIT: Duration = VALIDITY.saturating_mul(2);
/// Longest time from the read of a free lock to the end of the claim's write that needs no [`FENCE_WAIT`].
const RACE_WINDOW: Duration = Duration::from_millis(200);

/// Reason why a [`MountLock`] was not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// Another mount lives, on the named machine.
    #[error("it is mounted on {0:?}; unmount it there first")]
    Held(String),
    /// The named machine has not released the lock, and is silent.
    #[error("it was not unmounted on {0:?}, which may still write to it")]
    Abandoned(String),
    /// The device failed, or the lock has an unknown version.
    #[error("cannot take its mount lock")]
    Device(#[from] FilesError),
}

/// Treatment of a lock that another machine has left without releasing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    /// Fail with [`LockError::Abandoned`].
    Refuse,
    /// Take the lock: the user knows that the machine is off, or cannot reach the disk again.
    Allow,
}

/// The mount lock of a disk that holds files, or the lead disk of a pool with files. Dropping it without
/// [`MountLock::release`] is like a crash.
pub struct MountLock {
    disk: Rc<Disk>,
    token: Token,
    permit: Arc<Permit>,
    renewal: Option<Task<()>>,
}

impl MountLock {
    /// Takes the lock. That takes 15 s after a crash, unless `holder` had the disk itself in this boot. The
    /// caller must have this machine's exclusive claim of the device.
    ///
    /// # Errors
    /// The reason why not. The disk's holder is undisturbed.
    pub async fn acquire(
        handle: &Handle,
        device: Arc<dyn BlockDevice>,
        holder: Holder,
        takeover: Takeover,
    ) -> Result<Self, LockError> {
        let (disk, mut token) = (Rc::new(Disk::open(handle, device)?), Token::default());
        handle.fill_secret(&mut token);
        let began = handle.precise_now();
        let (former, heartbeat) = (read_claim(&disk).await?, read_heartbeat(&disk).await?);
        let unreleased = former.filter(|claim| heartbeat != Some(Heartbeat::last(claim.token)));
        let is_free = unreleased.is_none();
        let rival = unreleased.filter(|claim| !holder.succeeds(&claim.holder));
        if let Some(rival) = &rival {
            await_silence(&disk, rival, heartbeat).await?;
            if takeover == Takeover::Refuse && !holder.shares_machine(&rival.holder) {
                return Err(LockError::Abandoned(rival.holder.host.clone()));
            }
        }
        let claim = disk.padded(&MountOwner { token, holder }.encode());
        disk.write(CLAIM_ADDRESS, claim, true).await.map_err(FilesError::Io)?;
        let is_slow = handle.precise_now().since(began) > RACE_WINDOW;
        let wait = match (rival.is_some() || is_slow, is_free) {
            (true, _) => FENCE_WAIT,
            // Twice the window leaves room for the drift of clocks.
            (false, true) => 2 * RACE_WINDOW,
            // Every other mount has seen a holder, and so has the long wait.
            (false, false) => Duration::ZERO,
        };
        let usable_at = handle.precise_now() + wait;
        let permit = Arc::<Permit>::default();
        let renewal = Some(handle.spawn(renew(Rc::clone(&disk), token, Arc::clone(&permit))));
        let lock = Self { disk, token, permit, renewal };
        handle.sleep_until(usable_at).await;
        match read_claim(&lock.disk).await? {
            Some(claim) if claim.token == token => Ok(lock),
            other => Err(LockError::Held(other.map(|claim| claim.holder.host).unwrap_or_default())),
        }
    }

    /// Returns a device whose requests wait while the lock is in doubt, and fail with [`IoError::Fenced`]
    /// once it is lost. The files and their pool must use only such devices, on the lock's reactor.
    #[must_use]
    pub fn guard(&self, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
        Arc::new(GatedDevice { device, permit: Arc::clone(&self.permit) })
    }

    /// Lets other machines mount. All requests of the guarded devices must have ended.
    ///
    /// # Errors
    /// The device's error, or [`IoError::Fenced`] if the lock was lost.
    pub async fn release(mut self) -> Result<(), IoError> {
        let was_lost = self.permit.revoke();
        if let Some(renewal) = self.renewal.take() {
            // Its last heartbeat must not arrive after the release.
            renewal.await;
        }
        if was_lost {
            return Err(IoError::Fenced);
        }
        self.disk
            .write(HEARTBEAT_ADDRESS, self.disk.padded(&Heartbeat::last(self.token).encode()), true)
            .await
    }
}

impl Drop for MountLock {
    fn drop(&mut self) {
        self.permit.revoke();
    }
}

/// Watches the lock, and fails as soon as it changes.
async fn await_silence(
    disk: &Disk,
    rival: &MountOwner,
    heartbeat: Option<Heartbeat>,
) -> Result<(), LockError> {
    let (device, host) = (disk.info().name(), &rival.holder.host);
    tracing::info!(device, host, "the disk was not unmounted; watching for a heartbeat of its mount");
    let end = disk.handle.now() + SILENCE;
    while disk.handle.now() < end {
        disk.handle.sleep(HEARTBEAT_INTERVAL / 4).await;
        let claim = read_claim(disk).await?;
        if claim.as_ref() != Some(rival) || read_heartbeat(disk).await? != heartbeat {
            return Err(LockError::Held(claim.map_or_else(|| host.clone(), |claim| claim.holder.host)));
        }
    }
    Ok(())
}

/// Renews the permit and writes heartbeats, until the permit is revoked.
async fn renew(disk: Rc<Disk>, token: Token, permit: Arc<Permit>) {
    let (handle, device) = (&disk.handle, disk.info().name());
    for count in 1.. {
        let began = handle.precise_now();
        match read_claim(&disk).await {
            _ if permit.is_revoked() => return,
            Ok(Some(claim)) if claim.token == token => permit.extend(began + VALIDITY),
            Err(_) if permit.is_valid(handle.now()) => {}
            Err(error) => return lose(&permit, device, &error.to_string()),
            Ok(Some(claim)) => {
                return lose(&permit, device, &format!("{:?} has taken it", claim.holder.host));
            }
            Ok(None) => return lose(&permit, device, "it was overwritten"),
        }
        // A full pool may refuse the heartbeat. The claim still keeps other machines out.
        let heartbeat = disk.padded(&Heartbeat { token, count }.encode());
        if let Err(error) = disk.write(HEARTBEAT_ADDRESS, heartbeat, false).await {
            tracing::debug!(device, %error, "cannot write a heartbeat");
        }
        while handle.now() < began + HEARTBEAT_INTERVAL && !permit.is_revoked() {
            handle.sleep(HEARTBEAT_INTERVAL / 10).await;
        }
    }
}

fn lose(permit: &Permit, device: &str, cause: &str) {
    permit.revoke();
    tracing::error!(device, cause, "the mount lock is lost, so the disk is not used any more");
}

async fn read_claim(disk: &Disk) -> Result<Option<MountOwner>, FilesError> {
    MountOwner::decode(&read(disk, CLAIM_ADDRESS).await?)
}

async fn read_heartbeat(disk: &Disk) -> Result<Option<Heartbeat>, FilesError> {
    Heartbeat::decode(&read(disk, HEARTBEAT_ADDRESS).await?)
}

/// Reads a record. A bad block holds none, so that the next write repairs it.
async fn read(disk: &Disk, address: u64) -> Result<[u8; 512], FilesError> {
    let mut sector = [0; 512];
    match disk.read(address, &mut sector).await {
        Ok(()) | Err(IoError::Medium) => Ok(sector),
        Err(error) => Err(error.into()),
    }
}
