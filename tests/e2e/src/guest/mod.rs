//! Linux guest under QEMU's software emulation, with the kernel's own NVMe/TCP host.
//!
//! [`Image`] builds two kernels and one root, once. [`Guest::run`] boots them, runs a script as root and
//! returns its output and status. In the guest the host's 127.0.0.1 is 10.0.2.2. `host-call NAME ARGS` in the
//! script runs a hook of the test on the host and ends with its status, so that a script can kill its target.
//! Time in a guest is distorted: scripts judge what is right, never how fast.
//!
//! With [`Image::ensure_arm`] the guest is an Arm server, without the options of x86 such as
//! [`Guest::iommu`].
//!
//! Two hooks are built in. `host-call power-cut` kills QEMU and boots the script again; `host-call boots`
//! ends with the number of this boot, from 1. [`Guest::destination`] adds two for live migration.

mod image;
mod machine;
mod migration;
mod monitor;
mod wire;

pub use image::{Image, Kernel, Pages};
pub use machine::{Guest, Hook, Outcome};
pub use monitor::Monitor;
pub use wire::{End, Wire};
