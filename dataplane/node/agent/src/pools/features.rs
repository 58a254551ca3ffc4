//! Switches of a pool to new features of the disk format. Earlier releases cannot use the pool afterwards, so
//! the control plane asks for each only at a feature level that rules a rollback out.

use basalt_desired::{DesiredNode, Problem, Reason};
use basalt_lvol::{PoolClient, PoolHealth, VolumeError};

/// Returns whether the checksum log, and the allocation by chunk, are due. A read-only pool waits until it is
/// writable.
fn due(pool: &PoolClient, desired: &DesiredNode) -> [bool; 2] {
    [desired.log_checksums && !pool.logs_checksums(), desired.allocate_by_chunk && !pool.allocates_by_chunk()]
        .map(|is_missing| is_missing && matches!(pool.health(), PoolHealth::Online))
}

/// True if a switch is due.
pub(super) fn is_to_switch(pool: &PoolClient, desired: &DesiredNode) -> bool {
    due(pool, desired).contains(&true)
}

/// Makes the switches that are due. After an error the pool serves as before.
pub(super) async fn switch(name: &str, pool: &PoolClient, desired: &DesiredNode) -> Result<(), Problem> {
    let problem = |feature: &str, error: VolumeError| {
        let message = format!("the pool does not {feature} yet: {error}; the daemon keeps retrying");
        Problem::new(Reason::IoError, message)
    };
    let [log, chunks] = due(pool, desired);
    if log {
        pool.log_checksums().await.map_err(|error| problem("log checksums", error))?;
        tracing::info!(pool = name, "the pool logs the checksums of lone replicas from now on");
    }
    if chunks {
        pool.allocate_by_chunk().await.map_err(|error| problem("allocate by chunk", error))?;
        tracing::info!(pool = name, "the pool allocates by chunk from now on");
    }
    Ok(())
}
