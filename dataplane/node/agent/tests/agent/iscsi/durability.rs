//! Writes that no host has flushed, and a power failure of the storage node.

use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_clock::SeededRandom;
use basalt_desired::AllowedHosts;
use basalt_device_mem::{Crashes, ImageDevice, RecordingDevice};

use super::{NAME, Session, by_iscsi, serve_alone};
use crate::cluster::Cluster;

const WRITES: u8 = 200;

/// Writes a page at a time without a flush, cuts the power of node 0, and counts the writes that are left.
fn survivors(mut cluster: Cluster, is_iscsi: bool) -> usize {
    let blank = || vec![0; 32 << 20];
    let image = ImageDevice::new(Arc::new(blank()), BlockSize::B512, true).with_cache_lifetime(1);
    let disk = Arc::new(RecordingDevice::new(Arc::new(image)));
    cluster.nodes[0].disks.borrow_mut().insert("/disk".into(), Ok(disk.clone()));
    cluster.volumes[0].policy.checksums = true;
    let mut cluster = serve_alone(cluster);
    let session = is_iscsi.then(|| Session::log_in(&mut cluster, 0, NAME).unwrap());
    let block = |byte: u8| u64::from(byte) * 8;
    for byte in 1..=WRITES {
        match &session {
            Some(session) => session.write(&mut cluster, block(byte), byte).unwrap(),
            None => cluster.write(block(byte), byte).unwrap(),
        }
    }
    let mut crashes = Crashes::new(disk.recording(), blank(), BlockSize::B512, true);
    crashes.advance(disk.recording().len());
    cluster.kill(0);
    let left = crashes.state(&mut SeededRandom::new(1)).device.with_cache_lifetime(2);
    cluster.nodes[0].disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(left)));
    cluster.start(0);
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    (1..=WRITES).filter(|byte| cluster.read(block(*byte)) == *byte).count()
}

#[test]
fn every_acknowledged_write_of_an_outside_host_survives_a_power_failure() {
    for is_iscsi in [false, true] {
        assert_eq!(survivors(by_iscsi(), is_iscsi), usize::from(WRITES), "listed; iSCSI: {is_iscsi}");
        let mut open = by_iscsi();
        open.volumes[0].allowed_hosts = AllowedHosts::Any;
        assert_eq!(survivors(open, is_iscsi), usize::from(WRITES), "any; iSCSI: {is_iscsi}");
    }
}

#[test]
fn an_unsafe_write_cache_loses_writes_in_that_power_failure() {
    for is_iscsi in [false, true] {
        let mut cluster = by_iscsi();
        cluster.volumes[0].policy.unsafe_write_cache = true;
        assert!(survivors(cluster, is_iscsi) < usize::from(WRITES), "iSCSI: {is_iscsi}");
    }
}
