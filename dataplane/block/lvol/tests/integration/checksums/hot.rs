//! Hot regions stay open between writes, as long as other replicas can vouch for their data.

use std::sync::Arc;
use std::time::Duration;

use basalt_reactor::Handle;

use super::{Rig, STEP, checked};
use crate::members::set_members;
use crate::support::late::LateDevice;
use crate::support::{MIB, ram, run, snapshot, thin, volume, volume_id};

impl Rig {
    /// Makes a pool whose volume 1 is a busy replica with a hot region.
    async fn hot(handle: &Handle, has_log: bool) -> Self {
        let disk = Arc::new(LateDevice::new(ram(12 * MIB), STEP, STEP));
        let rig = Self::without_log(handle, vec![disk], checked(thin(1, MIB))).await;
        if has_log {
            rig.pool.log_checksums().await.unwrap();
        }
        rig.pool.set_hot_bytes_max(64 * MIB);
        rig.store_record(&[1, 2], &[0]).await;
        assert_eq!(rig.open_after(30).await, 0, "no write has returned");
        assert_eq!(rig.steps(rig.write(1, 0, 9)).await, 2);
        assert_eq!(rig.open_after(60).await, 1);
        rig
    }

    async fn store_record(&self, members: &[u32], dirty: &[usize]) {
        set_members(&self.pool, volume_id(1), members, dirty).await.unwrap();
    }

    async fn open_after(&self, seconds: u64) -> u64 {
        self.handle.sleep(Duration::from_secs(seconds)).await;
        self.pool.checksum_stats().open_regions
    }
}

#[test]
fn a_hot_region_saves_a_step_for_three_minutes_and_closes_at_a_clean_stop() {
    run(40, |handle| async move {
        let rig = Rig::hot(&handle, true).await;
        assert_eq!(rig.steps(rig.write(1, 0, 8)).await, 1);
        assert_eq!([rig.open_after(175).await, rig.open_after(25).await], [1, 0]);
        Rig::hot(&handle, true).await.restarted().await.assert_rot_is_found(1, 0).await;
    });
}

#[test]
pub(super) fn a_region_with_data_that_no_mirror_compares_closes() {
    run(41, |handle| async move {
        for case in 0..6 {
            let rig = Rig::hot(&handle, false).await;
            match case {
                0 => drop(rig.pool.create_volume(checked(volume(2, MIB))).await.unwrap()),
                1 => drop(rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap()),
                2 => rig.store_record(&[1], &[0]).await,
                3 => rig.store_record(&[2, 3], &[0]).await,
                // So does that of an idle volume, and one beyond the bound.
                4 => rig.store_record(&[1, 2], &[]).await,
                _ => rig.pool.set_hot_bytes_max(52 * MIB),
            }
            handle.sleep(Duration::from_secs(11)).await;
            rig.crashed().await.assert_rot_is_found(if case < 2 { 2 } else { 1 }, 0).await;
        }
    });
}
