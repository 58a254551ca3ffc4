//! Ethernet cable between two guests: a pair of datagram sockets, so that either guest may start first.

use tempfile::TempDir;

use crate::Error;

/// Cable for two guests.
#[derive(Debug)]
pub struct Wire {
    dir: TempDir,
}

/// End of a wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// End with the address 10.9.0.1/24.
    A,
    /// End with the address 10.9.0.2/24.
    B,
}

impl Wire {
    /// Makes a place for the sockets.
    ///
    /// # Errors
    /// [`Error::File`] without a temporary folder.
    pub fn new() -> Result<Self, Error> {
        Ok(Self { dir: tempfile::tempdir().map_err(Error::file("creating", &std::env::temp_dir()))? })
    }

    /// The guest's agent takes the address from the last digit of the MAC.
    pub(super) fn qemu_args(&self, end: End) -> [String; 4] {
        let (own, other) = if end == End::A { (1, 2) } else { (2, 1) };
        let dir = self.dir.path().display();
        [
            "-netdev".to_owned(),
            format!(
                "dgram,id=wire,local.type=unix,local.path={dir}/{own},remote.type=unix,remote.path={dir}/{other}"
            ),
            "-device".to_owned(),
            format!("virtio-net-pci,netdev=wire,mac=52:54:00:09:00:0{own}"),
        ]
    }
}
