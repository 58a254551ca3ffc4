//! Tests of `basaltd files` with ordinary programs. Each is a script with mounts and processes of its own.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use basalt_device_uring::{UringDevice, UringOptions};
use basalt_e2e::programs::program;
use basalt_e2e::{packages, process};
use basalt_lvol::id::{ClusterId, Revision};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use basalt_lvol::{NewPool, NewPoolDisk, Pool, PoolDisk};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{DiskOptions, Reactor, ReactorOptions};
use uuid::Uuid;

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn ordinary_tools_work() {
    run(include_str!("tools.sh"));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn data_outlives_each_end_of_the_daemon() {
    run(include_str!("ends.sh"));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn no_command_overwrites_other_data() {
    let folder = tempfile::tempdir().unwrap();
    make_pool_of_a_cluster(&folder.path().join("cluster"));
    run_in(folder.path(), include_str!("refusals.sh"));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test --full runs it"]
fn nightly_rocksdb_has_every_acknowledged_key_after_sigkill() {
    packages::ensure(packages::ROCKSDB, &mut |text| eprintln!("{text}")).unwrap();
    run(include_str!("rocksdb.sh"));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test --full runs it"]
fn nightly_another_machine_mounts_after_a_crash_only_by_a_takeover() {
    run(include_str!("takeover.sh"));
}

fn make_pool_of_a_cluster(path: &Path) {
    let options = ReactorOptions::default();
    let mut reactor = Reactor::new(Box::new(RealDriver::for_options(&options).unwrap()), &options);
    let (handle, uuid) = (reactor.handle(), Uuid::from_u128(1));
    let disk = DiskOptions { create_with_length: Some(64 << 20), ..DiskOptions::default() };
    let options = UringOptions { name: "disk".into(), uuid, block_size: None, disk };
    let device = Arc::new(UringDevice::open(&handle, path, &options).unwrap());
    let disk = PoolDisk { name: options.name, device };
    let new = NewPool {
        cluster: ClusterId(uuid),
        name: "tank".into(),
        revision: Revision::default(),
        extent_bytes: EXTENT_BYTES,
        layout: DiskLayout::Striped,
        disks: vec![NewPoolDisk { disk, overwrite_foreign_data: false }],
    };
    drop(reactor.handle().spawn(async move {
        Pool::create(&handle, new).await.unwrap().export().await.unwrap();
        handle.stop();
    }));
    reactor.run();
}

fn run(script: &str) {
    run_in(tempfile::tempdir().unwrap().path(), script);
}

fn run_in(folder: &Path, script: &str) {
    let script = [include_str!("../../../../wait/wait.sh"), include_str!("rig.sh"), script].concat();
    let mut command = Command::new("unshare");
    command.args(["--pid", "--uts", "--mount-proc", "--kill-child", "bash", "-c", &script]);
    command.env("BASALTD", program("basaltd").unwrap()).env("LC_ALL", "C").current_dir(folder);
    let output = process::run(command, "").unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
