//! The commands of one client.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use basalt_nvme_wire::pcie::DOORBELLS;
use basalt_reactor::{Handle, Progress};
use basalt_vmm::{Backend, Turn, Watched};
use rustix::io::Errno;
use vfio_bindings::bindings::vfio;
use zerocopy::IntoBytes;

use crate::bus::{Bus, Vector};
use crate::config_space::{BAR_BYTES, CONFIG_BYTES, ConfigSpace};
use crate::connection::{self, Connection, SessionError};
use crate::controller::Controller;
use crate::memory::Access;
use crate::{PAGE_BYTES, QUEUES};

/// Messages that one turn answers.
const BATCH: usize = 16;
/// Time for which a command may wait for memory that was just removed. A client resizes a region by removing
/// and adding it.
const REMAP_GRACE: Duration = Duration::from_secs(5);
const CAPABILITIES: &[u8] = b"{\"capabilities\":{\"max_msg_fds\":16}}\0";
/// Flags of DMA_MAP that say how to reach the file (libvfio-user's include/vfio-user.h).
const BY_MMAP: u32 = 1 << 2;
const BY_FILE_IO: u32 = 1 << 3;
const REGISTERS: u32 = vfio::VFIO_PCI_BAR0_REGION_INDEX;
const CONFIG: u32 = vfio::VFIO_PCI_CONFIG_REGION_INDEX;

/// Outcome of a valid command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    /// Done, and the file of the doorbells goes with the reply.
    WithDoorbells,
    /// The command is repeated in the next turn, and the controller fetches nothing meanwhile.
    Draining,
}

pub(crate) struct Session {
    handle: Handle,
    connection: Connection,
    bus: Bus,
    has_version: bool,
    /// Payload of the next reply.
    reply: Vec<u8>,
}

impl Backend for Controller {
    const PROTOCOL: &str = "vfio-user";
    type Session = Session;

    fn begin(&mut self, handle: &Handle, socket: OwnedFd) -> Result<Session, String> {
        let socket =
            Watched::new(handle, socket).map_err(|error| format!("the socket cannot be watched: {error}"))?;
        let bus = Bus::new().map_err(|error| format!("there is no memory for doorbells: {error}"))?;
        Ok(Session {
            handle: handle.clone(),
            connection: Connection::new(socket),
            bus,
            has_version: false,
            reply: Vec::new(),
        })
    }

    fn poll(&mut self, session: &mut Session) -> Turn {
        let before = self.fault();
        match session.poll(self) {
            Ok(progress) if self.fault() == before => Turn::Served(progress),
            Ok(_) => Turn::Fault(
                self.fault()
                    .map(|fault| format!("{fault}; the controller is stopped until the guest resets it")),
            ),
            Err(SessionError::Disconnected) => Turn::Ended(None),
            Err(error) => Turn::Ended(Some(error.to_string())),
        }
    }

    fn queues(&self, _: &Session) -> usize {
        self.io_queues()
    }

    fn has_peer(session: &Session) -> bool {
        session.has_version && !session.connection.has_peer_ended()
    }

    fn drain(&mut self) -> bool {
        self.reset_function()
    }
}

impl Session {
    fn poll(&mut self, controller: &mut Controller) -> Result<Progress, SessionError> {
        let (mut progress, mut may_fetch) = (Progress::Idle, true);
        for _ in 0..BATCH {
            let Some(command) = self.connection.receive()? else { break };
            self.reply.clear();
            let outcome = if self.has_version {
                self.execute(command, controller)
            } else {
                Ok(self.negotiate(command)?)
            };
            if outcome == Ok(Outcome::Draining) {
                may_fetch = false;
                break;
            }
            let file = (outcome == Ok(Outcome::WithDoorbells)).then(|| self.bus.doorbells.file.as_fd());
            self.connection.answer(outcome.map(|_| &self.reply[..]), file.as_slice())?;
            progress = Progress::Busy;
        }
        progress = progress.or(controller.serve(&mut self.bus, may_fetch));
        if self.bus.memory.lost.is_set() { Err(SessionError::MemoryLost) } else { Ok(progress) }
    }

    fn negotiate(&mut self, command: u16) -> Result<Outcome, SessionError> {
        let (connection::VERSION, Ok([0, minor])) = (command, self.connection.field::<[u16; 2]>(0)) else {
            return Err(SessionError::Protocol);
        };
        self.has_version = true;
        self.reply.extend([0, minor.min(1)].as_bytes());
        // SPDK's client names no capabilities, and can ring only mapped doorbells
        // (lib/nvme/nvme_vfio_user.c, `nvme_vfio_setup_bar0`).
        self.bus.doorbells.are_mapped = self.connection.payload.len() == self.reply.len();
        if !self.bus.doorbells.are_mapped {
            self.reply.extend(CAPABILITIES);
        }
        Ok(Outcome::Done)
    }

    /// Executes a command. Most payloads begin with a size and flags, as in Linux's vfio.h.
    fn execute(&mut self, command: u16, controller: &mut Controller) -> Result<Outcome, Errno> {
        match command {
            connection::DMA_MAP => self.map()?,
            connection::DMA_UNMAP => return self.unmap(controller),
            connection::GET_INFO => {
                let flags = vfio::VFIO_DEVICE_FLAGS_RESET | vfio::VFIO_DEVICE_FLAGS_PCI;
                self.reply
                    .extend([16, flags, vfio::VFIO_PCI_NUM_REGIONS, vfio::VFIO_PCI_NUM_IRQS].as_bytes());
            }
            connection::GET_REGION_INFO => return self.region_info(),
            connection::GET_IRQ_INFO => {
                let index = self.connection.field(8)?;
                self.reply
                    .extend([16, vfio::VFIO_IRQ_INFO_EVENTFD, index, vector_count(index)?.into()].as_bytes());
            }
            connection::SET_IRQS => self.set_interrupts()?,
            connection::REGION_READ => self.read(controller)?,
            connection::REGION_WRITE => return self.write(controller),
            connection::RESET if !controller.reset_function() => return Ok(Outcome::Draining),
            connection::RESET => {
                self.bus.config = ConfigSpace::new();
                self.bus.doorbells.forget_shadows();
            }
            _ => return Err(Errno::NOTSUP),
        }
        Ok(Outcome::Done)
    }

    /// The address and size at `offset` of the payload.
    fn range(&self, offset: usize) -> Result<Range<u64>, Errno> {
        let [address, bytes]: [u64; 2] = self.connection.field(offset)?;
        Ok(address..address.checked_add(bytes).ok_or(Errno::INVAL)?)
    }

    fn map(&mut self) -> Result<(), Errno> {
        let (flags, range) = (self.connection.field::<u32>(4)?, self.range(16)?);
        match (flags & !Access::BOTH.0, self.connection.fds.pop()) {
            (0 | BY_MMAP, Some(file)) => {
                self.bus.memory.map(range, Access(flags), file, self.connection.field(8)?)?;
                self.bus.doorbells.remap(&self.bus.memory);
                Ok(())
            }
            // QEMU also announces ROMs and video memory, which have no file. Commands that name them fail.
            (0, None) => Ok(()),
            (BY_FILE_IO, Some(_)) => Err(Errno::NOTSUP),
            _ => Err(Errno::INVAL),
        }
    }

    fn unmap(&mut self, controller: &Controller) -> Result<Outcome, Errno> {
        let entry: [u32; 6] = self.connection.field(0)?;
        let range = match entry[1] {
            0 => self.range(8)?,
            vfio::VFIO_DMA_UNMAP_FLAG_ALL => 0..u64::MAX,
            _ => return Err(Errno::NOTSUP),
        };
        if controller.uses(&range) {
            return Ok(Outcome::Draining);
        }
        if self.bus.memory.unmap(&range)? {
            self.bus.doorbells.remap(&self.bus.memory);
            self.bus.remap_until = self.handle.now() + REMAP_GRACE;
            self.handle.wake_at(self.bus.remap_until);
        }
        self.reply.extend(entry.as_bytes());
        Ok(Outcome::Done)
    }

    fn region_info(&mut self) -> Result<Outcome, Errno> {
        const INFO_BYTES: u32 = 32;
        let [room, _, index]: [u32; 3] = self.connection.field(0)?;
        let bytes = region_bytes(index)?;
        let is_mapped = index == REGISTERS && self.bus.doorbells.are_mapped;
        let size = if is_mapped { 2 * INFO_BYTES } else { INFO_BYTES };
        let has_area = is_mapped && room >= size;
        let mut flags =
            if bytes > 0 { vfio::VFIO_REGION_INFO_FLAG_READ | vfio::VFIO_REGION_INFO_FLAG_WRITE } else { 0 };
        if has_area {
            flags |= vfio::VFIO_REGION_INFO_FLAG_MMAP | vfio::VFIO_REGION_INFO_FLAG_CAPS;
        }
        self.reply.extend([size, flags, index, if has_area { INFO_BYTES } else { 0 }].as_bytes());
        self.reply.extend([u64::from(bytes), 0].as_bytes());
        if !has_area {
            return Ok(Outcome::Done);
        }
        // `vfio_region_info_cap_sparse_mmap`: ID and version, no successor, one area.
        self.reply.extend([1_u16, 1].as_bytes());
        self.reply.extend([0_u32, 1, 0].as_bytes());
        self.reply.extend([u64::from(DOORBELLS), PAGE_BYTES as u64].as_bytes());
        Ok(Outcome::WithDoorbells)
    }

    fn set_interrupts(&mut self) -> Result<(), Errno> {
        let [_, flags, index, start, count]: [u32; 5] = self.connection.field(0)?;
        let (all, fds) = (&mut self.bus.vectors[..vector_count(index)?.into()], &mut self.connection.fds);
        let named = all.get_mut(start as usize..start.saturating_add(count) as usize).ok_or(Errno::INVAL)?;
        match flags ^ vfio::VFIO_IRQ_SET_ACTION_TRIGGER {
            _ if index != vfio::VFIO_PCI_MSIX_IRQ_INDEX => {}
            vfio::VFIO_IRQ_SET_DATA_NONE if count == 0 => all.fill_with(Vector::default),
            vfio::VFIO_IRQ_SET_DATA_NONE => named.iter_mut().for_each(Vector::signal),
            vfio::VFIO_IRQ_SET_DATA_EVENTFD if fds.is_empty() || fds.len() == named.len() => {
                fds.iter().try_for_each(|fd| rustix::io::ioctl_fionbio(fd, true))?;
                named.iter_mut().rev().for_each(|vector| vector.assign(fds.pop()));
            }
            _ => return Err(Errno::INVAL),
        }
        Ok(())
    }

    /// Region and range of a read or write. The reply begins with the same fields.
    fn access(&mut self) -> Result<(u32, Range<usize>), Errno> {
        let fields @ [_, _, region, count]: [u32; 4] = self.connection.field(0)?;
        let start = u32::try_from(self.connection.field::<u64>(0)?).map_err(|_| Errno::INVAL)?;
        let end = start.saturating_add(count);
        self.reply.extend(fields.as_bytes());
        if end > region_bytes(region)? {
            Err(Errno::INVAL)
        } else {
            Ok((region, start as usize..end as usize))
        }
    }

    fn read(&mut self, controller: &Controller) -> Result<(), Errno> {
        let (region, range) = self.access()?;
        let registers = controller.registers();
        let bytes = match region {
            CONFIG => self.bus.config.bytes(),
            REGISTERS => registers.as_bytes(),
            _ => &[],
        };
        self.reply.extend(range.map(|at| bytes.get(at).unwrap_or(&0)));
        Ok(())
    }

    fn write(&mut self, controller: &mut Controller) -> Result<Outcome, Errno> {
        let (region, range) = self.access()?;
        let data = &self.connection.payload[self.reply.len()..];
        match region {
            _ if data.len() != range.len() => return Err(Errno::INVAL),
            CONFIG => {
                self.bus.config.write(range.start, data);
                // After the reply the guest reuses the pages of its writes, and the disk would store that.
                if !self.bus.config.is_bus_master() && controller.may_lend_memory() {
                    return Ok(Outcome::Draining);
                }
            }
            REGISTERS if range.start.is_multiple_of(4) => {
                for (offset, dword) in range.step_by(4).zip(data.as_chunks().0) {
                    controller.write(offset, u32::from_le_bytes(*dword), &mut self.bus);
                }
            }
            _ => {}
        }
        Ok(Outcome::Done)
    }
}

fn region_bytes(index: u32) -> Result<u32, Errno> {
    match index {
        REGISTERS | vfio::VFIO_PCI_BAR4_REGION_INDEX => Ok(BAR_BYTES),
        CONFIG => Ok(CONFIG_BYTES),
        vfio::VFIO_PCI_NUM_REGIONS.. => Err(Errno::INVAL),
        _ => Ok(0),
    }
}

fn vector_count(index: u32) -> Result<u16, Errno> {
    match index {
        vfio::VFIO_PCI_MSIX_IRQ_INDEX => Ok(QUEUES),
        // Never raised. QEMU warns of a PCI Express device that has none.
        vfio::VFIO_PCI_ERR_IRQ_INDEX => Ok(1),
        vfio::VFIO_PCI_NUM_IRQS.. => Err(Errno::INVAL),
        _ => Ok(0),
    }
}
