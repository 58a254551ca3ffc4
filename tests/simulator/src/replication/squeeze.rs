//! The last free extents of a pool. Volumes come in whole MiB, so a filler leaves enough for the overwrites
//! of a thick volume even without its reservation. A hidden volume takes that rest for a while.

use crate::control::pool_name;
use basalt_agent::Agent;
use basalt_lvol::id::{Epoch, Generation, VolumeId};
use basalt_lvol::layout::{SERIAL_BYTES, VolumeIdentity};
use basalt_lvol::{NewVolume, Pool};
use basalt_reactor::Handle;
use std::time::Duration;

/// Time in which the filler is created.
const DELAY: Duration = Duration::from_millis(300);
/// Time for which the pool stays full, and the pause between attempts to end that.
const HOLD: Duration = Duration::from_millis(1_500);
/// Most attempts to delete the volume. After them it stays until the pool is opened again.
const ATTEMPTS_MAX: u32 = 60;
/// Most bytes that a filler leaves. With more, it has not been created.
const REST_MAX: u64 = 2 << 20;

const ID: VolumeId = VolumeId(uuid::Uuid::from_u128(0x5c_ee2e));

/// Takes all space of a node's pool that is not reserved, and gives it back.
pub(super) async fn squeeze(handle: Handle, agent: Agent) {
    let pool = || agent.pool(pool_name().as_str());
    handle.sleep(DELAY).await;
    match pool() {
        Some(pool) if take_rest(&pool).await => (),
        _ => return,
    }
    for _ in 0..ATTEMPTS_MAX {
        handle.sleep(HOLD).await;
        let Some(pool) = pool().filter(|pool| pool.volume(ID).is_some()) else { return };
        if pool.delete_volume(ID, Generation(0)).await.is_ok() {
            return;
        }
    }
}

/// Returns true if the volume may exist.
async fn take_rest(pool: &Pool) -> bool {
    let rest = pool.free().saturating_sub(pool.reserved());
    if !(pool.extent_bytes()..REST_MAX).contains(&rest) {
        return false;
    }
    let (nqn, serial) = ("squeeze".to_owned(), [b' '; SERIAL_BYTES]);
    let new = NewVolume {
        id: ID,
        generation: Generation(0),
        epoch: Epoch::default(),
        name: nqn.clone(),
        identity: VolumeIdentity { nqn, nsid: 1, uuid: ID.to_bytes(), nguid: ID.to_bytes(), serial },
        size: rest - rest % pool.extent_bytes(),
        thin: false,
        hidden: true,
        checksums: false,
        key: None,
    };
    pool.create_volume(new).await.is_ok() || pool.volume(ID).is_some()
}
