//! PCI configuration space (Linux's include/uapi/linux/pci_regs.h).

use crate::QUEUES;

/// Basalt has no vendor ID. QEMU uses this one for devices without a vendor. The IDs of its NVMe controller
/// would make Linux ignore the namespace's UUID (drivers/nvme/host/pci.c, `NVME_QUIRK_BOGUS_NID`).
pub(crate) const VENDOR: u16 = 0x1234;
const IDS: u32 = 0xba5a << 16 | VENDOR as u32;
pub(crate) const CONFIG_BYTES: u32 = 4096;
/// Size of BAR 0 with the controller's registers, and of BAR 4 with the tables of MSI-X.
pub(crate) const BAR_BYTES: u32 = 16 << 10;
const COMMAND: usize = 0x04;
const BUS_MASTER: u8 = 1 << 2;

/// Offset, value after a reset, and writable bits. All else is zero.
const DWORDS: &[(usize, u32, u32)] = &[
    (0x00, IDS, 0),
    // Status: there are capabilities. Command: memory, bus master, error reports, INTx disable.
    (COMMAND, 0x0010_0000, 0x0546),
    // Class NVM Express, revision 1.
    (0x08, 0x0108_0201, 0),
    // BAR 0 has 64 bits, BAR 4 has 32.
    (0x10, 0b100, !(BAR_BYTES - 1)),
    (0x14, 0, !0),
    (0x20, 0, !(BAR_BYTES - 1)),
    // Subsystem, first capability, and an interrupt line without a pin.
    (0x2c, IDS, 0),
    (0x34, 0x40, 0),
    (0x3c, 0, 0xff),
    // Power management 1.2. A change of the power state resets nothing.
    (0x40, 0x0003_5001, 0),
    (0x44, 0b1000, 0b11),
    // MSI-X, its table and its pending bits.
    (0x50, (QUEUES as u32 - 1) << 16 | 0x6011, 0xc000_0000),
    (0x54, 4, 0),
    (0x58, 0x2000 | 4, 0),
    // PCI Express endpoint: device capabilities and control, link capabilities and status (one lane).
    (0x60, 0x0002_0010, 0),
    (0x64, 0x8000, 0),
    (0x68, 0, 0x78ff),
    (0x6c, 0x11, 0),
    (0x70, 0x0011_0000, 0xcb),
];

pub(crate) struct ConfigSpace(Vec<u8>);

impl ConfigSpace {
    pub(crate) fn new() -> Self {
        let mut bytes = vec![0; CONFIG_BYTES as usize];
        for &(offset, value, _) in DWORDS {
            bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
        }
        Self(bytes)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn write(&mut self, offset: usize, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            if let Some((_, _, writable)) = DWORDS.iter().find(|dword| dword.0 == at & !3) {
                let mask = writable.to_le_bytes()[at % 4];
                self.0[at] = self.0[at] & !mask | byte & mask;
            }
        }
    }

    /// True if the guest lets the device access its memory.
    #[inline]
    pub(crate) fn is_bus_master(&self) -> bool {
        self.0[COMMAND] & BUS_MASTER != 0
    }
}
