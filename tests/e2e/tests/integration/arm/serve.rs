//! `basaltd serve` on Arm, under Linux's own host.

use basalt_e2e::guest::{Monitor, Pages};
use rstest::rstest;

use super::{forward, guest, image, passes};
use crate::other_host;

const NQN: &str = "nqn.2026-01.storage.basalt:arm";

#[rstest]
#[ignore = "boots a guest and needs programs that are built for Arm; cargo xtask arm runs it"]
fn volumes_keep_their_data_and_reservations(#[values(Pages::Small, Pages::Large)] pages: Pages) {
    let (image, monitor) = (image(pages), Monitor::new().unwrap());
    let port = basalt_kube::free_ports(1).unwrap()[0];
    let guest = guest(&image, pages)
        .program("basaltd")
        .unwrap()
        .monitor(&monitor)
        .env("ADDRESS", "10.0.2.15")
        .env("PORT", &port.to_string())
        .env("NQN", NQN)
        .hook("forward", |_| forward(&monitor, port))
        .hook("other", |words| other_host::act(port, NQN, words));
    passes(guest, include_str!("serve.sh"));
}
