//! Guest tests of the user-space NVMe driver, of vhost-user and of NVMe/RDMA.

mod iscsi;
mod libiscsi;
mod nvme;
mod rdma;
mod spdk;
mod vfio_user;
mod vhost;
mod vhost_scsi;

use basalt_e2e::guest::{Guest, Image};

fn image() -> Image {
    Image::ensure(&mut |text| eprintln!("{text}")).unwrap()
}

/// Runs a script that must succeed, and returns its output.
fn passes(guest: Guest<'_>, script: &str) -> String {
    let outcome = guest.run(script).unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "the guest's script failed");
    outcome.output
}
