//! Registers of BAR 0 (Base 3.1.3), and the life cycle that they drive.

use std::mem::offset_of;

use basalt_bdev::Request;
use basalt_nvme_wire::fabrics::Command;
use basalt_nvme_wire::pcie::{ADMIN_COMPLETION_QUEUE, ADMIN_QUEUE_SIZES, DOORBELLS};
use basalt_nvme_wire::register::{
    Capabilities, Configuration, ControllerStatus, Property, ShutdownNotice, ShutdownStatus, VERSION_2_0,
};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::admin::halves;
use super::{Controller, ENTRIES_MAX, FLUSH_TAG, Fault, State};
use crate::bus::Bus;

/// CAP. The timeout is the longest there is, as a reset may have to wait for a failover.
const CAPABILITIES: Capabilities = Capabilities {
    queue_entries_max: ENTRIES_MAX,
    contiguous_queues: true,
    ready_timeout_half_seconds: u8::MAX,
    command_sets: 1,
};

/// Start of BAR 0. The rest reads as zeroes.
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Registers {
    cap: U64,
    vs: U32,
    interrupt_masks: [U32; 2],
    cc: U32,
    reserved: U32,
    csts: U32,
    nssr: U32,
    aqa: U32,
    asq: U64,
    acq: U64,
}
const _: () = assert!(size_of::<Registers>() == ADMIN_COMPLETION_QUEUE as usize + 8);

impl Controller {
    pub(crate) fn registers(&self) -> Registers {
        let status = ControllerStatus {
            // A reset is done only when no earlier write can overtake a later one (Base 3.7.2).
            ready: match self.state {
                State::Disabled => !self.is_drained(),
                State::Starting => false,
                _ => self.registers.cc.get() & 1 != 0,
            },
            fatal: self.fault().is_some(),
            shutdown: match self.state {
                State::ShuttingDown | State::Flushing => ShutdownStatus::Occurring,
                State::ShutDown => ShutdownStatus::Complete,
                _ => ShutdownStatus::Normal,
            },
        };
        Registers {
            cap: CAPABILITIES.emit().into(),
            vs: VERSION_2_0.into(),
            csts: status.emit().into(),
            ..self.registers
        }
    }

    /// Takes a write to an aligned dword of BAR 0.
    pub(crate) fn write(&mut self, offset: usize, value: u32, bus: &mut Bus) {
        if let Some(doorbell) = offset.checked_sub(DOORBELLS as usize) {
            if self.state == State::Ready && bus.config.is_bus_master() {
                bus.doorbells.ring(doorbell / 4, value);
            }
        } else if offset == offset_of!(Registers, cc) {
            self.configure(Configuration(value));
            self.advance(bus);
        } else if (ADMIN_QUEUE_SIZES as usize..size_of::<Registers>()).contains(&offset) {
            self.registers.as_mut_bytes()[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
        }
    }

    fn configure(&mut self, new: Configuration) {
        let old = Configuration(std::mem::replace(&mut self.registers.cc, new.0.into()).get());
        match (old.enabled(), new.enabled(), new.shutdown()) {
            (true, false, _) => self.stop(State::Disabled),
            (false, true, _) => self.state = State::Starting,
            (_, _, ShutdownNotice::None) => {}
            (_, _, notice) if notice != old.shutdown() => self.stop(State::ShuttingDown),
            _ => {}
        }
    }

    /// Resets the PCI function. True once no earlier command can take effect.
    pub(crate) fn reset_function(&mut self) -> bool {
        self.registers = Registers::default();
        self.stop(State::Disabled);
        self.reap(None);
        self.is_drained()
    }

    /// Closes all queues.
    pub(super) fn stop(&mut self, state: State) {
        self.queues.iter_mut().flatten().for_each(|queue| queue.close(&mut self.subsystem));
        self.completion_queues.clear();
        (self.state, self.deletion) = (state, None);
        self.finished.append(&mut self.held);
    }

    fn is_drained(&self) -> bool {
        self.subsystem.channels.running() == 0
            && self.held.is_empty()
            && self.finished.is_empty()
            && self.queues.iter().all(Option::is_none)
    }

    /// Takes the step that has waited for the drain; true if there was one.
    #[inline]
    pub(super) fn advance(&mut self, bus: &mut Bus) -> bool {
        if !matches!(self.state, State::Starting | State::ShuttingDown) || !self.is_drained() {
            return false;
        }
        if self.state == State::Starting {
            self.start(bus).unwrap_or_else(|fault| self.stop(State::Failed(fault)));
        } else {
            // Hosts send no Flush before a shutdown (Base 3.6.1).
            let submitted = self.subsystem.channels.submit(self.subsystem.channel, Request::flush(FLUSH_TAG));
            self.state = submitted.map_or(State::Failed(Fault::Flush), |()| State::Flushing);
        }
        true
    }

    fn start(&mut self, bus: &mut Bus) -> Result<(), Fault> {
        let Registers { cc, aqa, asq, acq, .. } = self.registers;
        let configuration = Configuration(cc.get());
        if configuration.page_size() != 0 || configuration.command_set() != 0 {
            return Err(Fault::Configuration);
        }
        bus.doorbells.forget_shadows();
        let [commands, completions] = halves(aqa).map(|last| (last & 0xfff) + 1);
        self.create_completion(0, acq.get(), completions, Some(0), bus)
            .and_then(|()| self.create_submission(0, asq.get(), commands, 0, bus))
            .map_err(|_| Fault::AdminQueue)?;
        let enable = Command::PropertySet {
            wide: false,
            offset: Property::Configuration as u32,
            value: Configuration::ENABLE.0.into(),
        };
        self.queues[0].as_mut().expect("it was just created").fabrics(enable, &[], &mut self.subsystem, bus);
        self.state = State::Ready;
        Ok(())
    }
}
