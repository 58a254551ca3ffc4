//! The private subsystem behind a socket, and the differences between its fabrics controllers and one on PCI.

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, Capabilities, ChannelId, OpenError};
use basalt_dma::{BufferBudget, BufferQuota, MAX_CLASS_BYTES, PeerUsage};
use basalt_nvme_wire::fabrics::{self, Connect, ConnectData};
use basalt_nvme_wire::feature::{FeatureId, event};
use basalt_nvme_wire::identify::{
    Cns, IdentifyController, IdentifyNamespace, IndependentNamespace, ONCS_RESERVATIONS, zeroed,
};
use basalt_nvme_wire::log::{AnaState, EFFECT_SUPPORTED, GetLogPage, LogId};
use basalt_nvme_wire::opcode::{Admin, Io};
use basalt_nvme_wire::pcie::QueueCommand;
use basalt_nvme_wire::{ReadWrite, Sgl, Sqe, Status, dsm};
use basalt_nvmf_engine::{NamespaceChannels, QueuePair};
use basalt_nvmf_target::{
    AllowedHosts, NamespaceIdentity, NewNamespace, Nsid, Queue, SubsystemConfig, Target, TargetOptions,
};
use basalt_nvmf_transport::{ControllerIdRange, Nqn, TransportKind, TransportLimits};
use basalt_reactor::Handle;
use uuid::Uuid;
use zerocopy::FromBytes;

use super::admin::DOORBELL_BUFFER_CONFIG;
use super::{ENTRIES_MAX, TRANSFER_BYTES_MAX};
use crate::config_space::VENDOR;
use crate::{NvmeOptions, QUEUES, WriteData};

/// OACS: Doorbell Buffer Config.
const OACS_SHADOW_DOORBELLS: u16 = 1 << 8;

pub(super) struct Subsystem {
    pub(super) handle: Handle,
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) target: Arc<Target>,
    pub(super) channels: NamespaceChannels,
    /// The one channel, which stays open over resets.
    pub(super) channel: ChannelId,
    /// Alignment of write data that the device may read in place; `None` if all is copied.
    pub(super) in_place: Option<usize>,
    nqn: Nqn,
    limits: TransportLimits,
    block_shift: u32,
    budget: Rc<BufferBudget>,
    usage: PeerUsage,
}

impl Subsystem {
    pub(super) fn open(
        handle: &Handle,
        device: Arc<dyn BlockDevice>,
        options: NvmeOptions,
    ) -> Result<Self, OpenError> {
        let NvmeOptions { serial, uuid, nguid, names, write_data } = options;
        let nqn = Nqn::new(&format!("nqn.2014-08.org.nvmexpress:uuid:{}", Uuid::from_bytes(uuid)))
            .expect("a UUID makes an NQN");
        let (nqn, model) = names.unwrap_or((nqn, "Basalt".to_owned()));
        let target = Target::new(TargetOptions { io_queues_max: QUEUES - 1, ..TargetOptions::default() });
        let config =
            SubsystemConfig { nqn: nqn.clone(), serial, model, controller_ids: ControllerIdRange::ALL };
        let identity = NamespaceIdentity { uuid, nguid };
        let namespace =
            NewNamespace { nsid: Nsid(1), identity, device: Arc::clone(&device), ana: AnaState::Optimized };
        let added =
            target.add_subsystem_with(config, AllowedHosts::Any, namespace).expect("the target is empty");
        let mut channels = NamespaceChannels::new(handle.clone());
        let (info, block) = (device.info(), device.info().block_size());
        let transfer_bytes_max =
            1 << block.bytes_of(info.max_transfer()).min(TRANSFER_BYTES_MAX.into()).ilog2();
        let alignment =
            if info.capabilities().contains(Capabilities::LEND) { 1 } else { block.bytes() as usize };
        Ok(Self {
            handle: handle.clone(),
            target,
            channel: channels.acquire(&added.namespaces()[0], &*device, None)?,
            channels,
            device,
            in_place: (write_data == WriteData::InPlace).then_some(alignment),
            nqn,
            // The engine gets the data pointers of TCP, which say only a length.
            limits: TransportLimits {
                kind: TransportKind::Tcp,
                in_capsule_bytes_max: 0,
                transfer_bytes_max,
                queue_entries_max: ENTRIES_MAX,
            },
            block_shift: block.shift(),
            budget: handle
                .singleton(|| BufferBudget::new(handle.buffers().stats().limit_bytes, MAX_CLASS_BYTES)),
            usage: PeerUsage::default(),
        })
    }

    /// A queue pair before its Connect. The tags of its requests name `id`.
    pub(super) fn queue_pair(&self, id: u16) -> QueuePair {
        let queue = Queue::new(Arc::clone(&self.target), self.limits);
        QueuePair::new(queue, id.into(), BufferQuota::new(&self.budget, &self.usage))
    }

    /// The Connect that stands for the creation of a queue.
    pub(super) fn connect(&self, queue_id: u16, controller: u16) -> (fabrics::Command, ConnectData) {
        let connect =
            Connect { format: 0, queue_id, queue_size: ENTRIES_MAX.into(), attributes: 0, keep_alive_ms: 0 };
        let data = ConnectData::new([1; 16], controller, self.nqn.as_str(), self.nqn.as_str());
        (fabrics::Command::Connect(connect), data.expect("the NQN is short"))
    }

    /// Data pointer for the engine. PRP entries have no length, so the command must tell it. Commands that
    /// are not listed here never reach the engine.
    #[inline]
    pub(super) fn data_pointer(&self, is_admin: bool, sqe: &Sqe) -> Result<Sgl, Status> {
        let bytes = match Io::from_code(sqe.opcode) {
            _ if is_admin => admin_bytes(sqe)?,
            Some(Io::Read | Io::Write | Io::Compare) => {
                u64::from(ReadWrite::parse(sqe).block_count) << self.block_shift
            }
            Some(Io::Flush | Io::WriteZeroes) => 0,
            Some(Io::DatasetManagement) => {
                (u64::from(sqe.cdw10.to_bytes()[0]) + 1) * size_of::<dsm::Range>() as u64
            }
            _ => return Err(Status::INVALID_OPCODE.dnr()),
        };
        // The flags ask for SGLs or a fused pair, which are not offered.
        match (u32::try_from(bytes), sqe.flags) {
            (Ok(length @ ..=TRANSFER_BYTES_MAX), 0) => Ok(Sgl::Transport { length }),
            _ => Err(Status::INVALID_FIELD.dnr()),
        }
    }
}

fn admin_bytes(sqe: &Sqe) -> Result<u64, Status> {
    Ok(match (Admin::from_code(sqe.opcode), FeatureId::from_code(sqe.cdw10.to_bytes()[0])) {
        (None | Some(Admin::Fabrics), _) => return Err(Status::INVALID_OPCODE.dnr()),
        (Some(Admin::Identify), _) => size_of::<IdentifyController>() as u64,
        (Some(Admin::GetLogPage), _) => GetLogPage::parse(sqe).length,
        (Some(Admin::SetFeatures | Admin::GetFeatures), Some(FeatureId::HostBehavior)) => 512,
        _ => 0,
    })
}

/// Makes a part of the log of supported commands (Base 5.16.1.6) name those of this controller.
pub(super) fn adapt_log(sqe: &Sqe, part: &mut [u8]) {
    let log = GetLogPage::parse(sqe);
    if log.page != LogId::CommandEffects.code() {
        return;
    }
    for (index, entry) in (log.offset / 4..512).zip(part.as_chunks_mut().0) {
        let [opcode, table, ..] = index.to_le_bytes();
        let effects = match (table, Io::from_code(opcode)) {
            (0, _) if opcode == DOORBELL_BUFFER_CONFIG || QueueCommand::from_code(opcode).is_some() => {
                EFFECT_SUPPORTED
            }
            (0, _) if opcode == Admin::Fabrics.code() => 0,
            (
                1,
                Some(
                    Io::ReservationRegister
                    | Io::ReservationReport
                    | Io::ReservationAcquire
                    | Io::ReservationRelease,
                ),
            ) => 0,
            _ => continue,
        };
        *entry = effects.to_le_bytes();
    }
}

/// Turns an identify page into that of a PCI controller with one private namespace.
pub(super) fn adapt_identify(sqe: &Sqe, page: &mut [u8]) -> Option<()> {
    match Cns::from_code(sqe.cdw10.to_bytes()[0])? {
        Cns::Controller => {
            let page = IdentifyController::mut_from_bytes(page).ok()?;
            (page.vid, page.ssvid, page.nn) = (VENDOR.into(), VENDOR.into(), 1.into());
            page.oacs |= OACS_SHADOW_DOORBELLS;
            page.oncs &= !ONCS_RESERVATIONS;
            page.oaes &= !event::ANA_CHANGE;
            [page.cmic, page.anatt, page.anacap, page.msdbd] = [0; 4];
            [page.cntlid, page.kas, page.fuses, page.ofcs] = zeroed::<[_; _]>();
            [page.ctratt, page.anagrpmax, page.nanagrpid, page.mnan] = zeroed::<[_; _]>();
            [page.sgls, page.ioccsz, page.iorcsz] = zeroed::<[_; _]>();
        }
        Cns::Namespace | Cns::AllocatedNamespace => {
            let page = IdentifyNamespace::mut_from_bytes(page).ok()?;
            (page.nmic, page.rescap, page.anagrpid) = (0, 0, 0.into());
        }
        Cns::IndependentNamespace => {
            let page = IndependentNamespace::mut_from_bytes(page).ok()?;
            (page.nmic, page.rescap, page.anagrpid) = (0, 0, 0.into());
        }
        _ => {}
    }
    Some(())
}
