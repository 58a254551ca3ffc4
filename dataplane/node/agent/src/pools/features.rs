//! Switch of a pool to the checksum log. Release 0.3.0 cannot write the pool afterwards, so the control plane
//! asks for it only at a feature level that rules a rollback out.

use basalt_desired::{DesiredNode, Problem, Reason};
use basalt_lvol::{PoolClient, PoolHealth};

/// True if the switch is due. A read-only pool waits until it is writable.
pub(super) fn is_to_switch(pool: &PoolClient, desired: &DesiredNode) -> bool {
    desired.log_checksums && !pool.logs_checksums() && matches!(pool.health(), PoolHealth::Online)
}

/// Makes the switch if it is due. After an error the pool serves as before.
pub(super) async fn switch(name: &str, pool: &PoolClient, desired: &DesiredNode) -> Result<(), Problem> {
    if is_to_switch(pool, desired) {
        pool.log_checksums().await.map_err(|error| {
            let message = format!("the pool does not log checksums yet: {error}; the daemon keeps retrying");
            Problem::new(Reason::IoError, message)
        })?;
        tracing::info!(pool = name, "the pool logs the checksums of lone replicas from now on");
    }
    Ok(())
}
