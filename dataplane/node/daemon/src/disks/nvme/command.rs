//! `basaltd disk`: lists NVMe controllers, and moves them between the drivers by hand.

use std::io::Write;

use super::binding::{self, Permit};
use super::sysfs::Machine;
use super::{about, requirements};
use crate::disks::claims::{self, refusal};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the NVMe controllers of this machine, and whether each can use VFIO
    List,
    /// Bind disks to vfio-pci, unless they are in use or hold other data than a pool
    Bind {
        /// pci:ADDRESS, serial:NUMBER or a link in /dev/disk/by-id; add /2 to the first two for namespace 2
        #[arg(required = true, value_name = "DISK")]
        disks: Vec<String>,
        /// Continue without an IOMMU; a faulty disk can then overwrite any memory
        #[arg(long)]
        unsafe_no_iommu: bool,
    },
    /// Give disks back to the kernel's driver, unless a process drives them
    Release {
        /// Names as for `bind`
        #[arg(required = true, value_name = "DISK")]
        disks: Vec<String>,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<()> {
    let (machine, mut out) = (Machine::this(), std::io::stdout().lock());
    match command {
        Command::List => {
            writeln!(out, "{:<18}{:<22}{:<10}VFIO", "DISK", "SERIAL", "DRIVER")?;
            for function in machine.controllers() {
                let [serial, driver] = [function.serial(), function.driver().unwrap_or_default()]
                    .map(|text| if text.is_empty() { "-".to_owned() } else { text });
                let unmet = requirements::check_machine(&function, false).err();
                let verdict = unmet.map_or("available".to_owned(), |problem| problem.message);
                writeln!(out, "pci:{:<13} {serial:<21} {driver:<9} {verdict}", function.address)?;
            }
        }
        Command::Bind { disks, unsafe_no_iommu } => {
            let permit = Permit { owner: None, disks, unsafe_no_iommu };
            for name in &permit.disks {
                let bound = machine.locate(name).and_then(|place| binding::bind(name, &place, &permit));
                bound.map_err(about(name)).map_err(refusal)?;
                writeln!(out, "{name} is bound to vfio-pci")?;
            }
        }
        Command::Release { disks } => {
            for name in &disks {
                let release = || machine.locate(name).and_then(|place| binding::release(&place.function));
                claims::nvme(|| release().map_err(about(name)))?;
                writeln!(out, "{name} has the kernel's driver")?;
            }
        }
    }
    Ok(())
}
