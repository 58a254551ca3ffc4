//! Workarounds for controllers that depart from the specification, by PCI id.
//!
//! The facts are from `nvme_id_table` in Linux's drivers/nvme/host/pci.c and from SPDK's
//! `lib/nvme/nvme_quirks.c`.

use std::time::Duration;

/// Workarounds for one model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Quirks {
    /// Pause after VFIO's reset of the function, before the controller's first.
    pub(crate) start_delay: Duration,
    /// Pause after the controller is disabled, before its status is read.
    pub(crate) disable_delay: Duration,
    /// True if it offers Write Zeroes and gets it wrong.
    pub(crate) no_write_zeroes: bool,
    /// True if it offers SGLs and gets them wrong, for some commands or all.
    pub(crate) no_sgl: bool,
    /// True if it loses data without a workaround that this driver lacks.
    pub(crate) is_unsafe: bool,
}

impl Quirks {
    pub(crate) fn of(vendor: u16, device: u16) -> Self {
        let id = (vendor, device);
        // Intel 750, P3500 to P3700, P3520, P4500 and P4600.
        let starts_slowly = matches!(id, (0x8086, 0x0953 | 0x0a53 | 0x0a54));
        // Samsung PM1725 and its successors, Seagate Nytro, HGST and WD SN200, Memblaze PBlaze4.
        let stops_slowly = matches!(
            id,
            (0x144d, 0xa821 | 0xa822 | 0xa826)
                | (0x1bb1, 0x0100)
                | (0x1c58, 0x0003 | 0x0023)
                | (0x1c5f, 0x0540)
        );
        // Samsung MZALQ, PM9B1 and PM1725a, SanDisk Skyhawk, SK hynix PC400, UMIS, SPCC, Kingston's OM
        // series, Intel 600p, old versions of QEMU.
        let no_write_zeroes = matches!(
            id,
            (0x144d, 0xa809 | 0xa80b | 0xa822)
                | (0x15b7, 0x2001)
                | (0x1c5c, 0x1504)
                | (0x1cc4, 0x6302 | 0x6303)
                | (0x1d97, 0x2263)
                | (0x2646, 0x5016 | 0x5018 | 0x501a | 0x501b | 0x501e | 0x502f)
                | (0x8086, 0xf1a5 | 0x5845)
        );
        Self {
            start_delay: if starts_slowly { Duration::from_secs(2) } else { Duration::ZERO },
            disable_delay: if stops_slowly { Duration::from_millis(2500) } else { Duration::ZERO },
            no_write_zeroes,
            // All of Huawei's, and an Intel model that takes none for Dataset Management.
            no_sgl: matches!(id, (0x19e5, _) | (0x8086, 0x0b60)),
            // Apple's need a queue depth of one or shared command ids,
            // and O2 Micro's a depth of one or aligned lists.
            is_unsafe: matches!(id, (0x106b, 0x2001 | 0x2005) | (0x1217, 0x8760)),
        }
    }
}
