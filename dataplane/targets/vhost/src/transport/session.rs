//! One front end, from its connection to its end (vhost-user, "Front-end message types").

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{Handle, Progress};
use basalt_vmm::{Watched, Window, send_with};
use vhost::vhost_user::message::{
    BackendReq, FrontendReq, VhostUserConfig, VhostUserHeaderFlag, VhostUserLog, VhostUserMemoryRegion,
    VhostUserProtocolFeatures as Protocol, VhostUserVirtioFeatures, VhostUserVringAddr,
    VhostUserVringAddrFlags,
};
use virtio_bindings::virtio_config::{VIRTIO_F_ACCESS_PLATFORM, VIRTIO_F_RING_PACKED, VIRTIO_F_VERSION_1};
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

use super::DeviceType;
use super::connection::Connection;
use super::fault::SessionError;
use super::inflight::InflightLog;
use super::memory::{Memory, REGIONS_MAX, Region};
use super::message::{Message, frame};
use super::queues::{QUEUES_MAX, Queues};
use super::ring::Addresses;

const FEATURES: u64 = 1 << VIRTIO_F_VERSION_1
    | 1 << VIRTIO_RING_F_INDIRECT_DESC
    | 1 << VIRTIO_RING_F_EVENT_IDX
    | VhostUserVirtioFeatures::LOG_ALL.bits()
    | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
/// Features that cannot be ignored. Others can: QEMU passes on bits that it handles itself
/// (hw/block/vhost-user-blk.c, `acked_features`).
const REFUSED_FEATURES: u64 = 1 << VIRTIO_F_RING_PACKED | 1 << VIRTIO_F_ACCESS_PLATFORM;
const PROTOCOL: Protocol = Protocol::MQ
    .union(Protocol::LOG_SHMFD)
    .union(Protocol::REPLY_ACK)
    .union(Protocol::BACKEND_REQ)
    .union(Protocol::CONFIG)
    .union(Protocol::INFLIGHT_SHMFD)
    .union(Protocol::CONFIGURE_MEM_SLOTS);
/// Silence of the front end before a change of the configuration is announced, so that it does not fall into
/// the start of the device.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(250);
/// Offset of the first region in a message about memory.
const REGIONS_OFFSET: usize = 8;

pub(super) struct Session {
    handle: Handle,
    pub(super) connection: Connection,
    pub(super) queues: Queues,
    /// Message that waits for requests to end. No other is read meanwhile.
    deferred: Option<Message>,
    /// Socket for our own requests.
    backend_channel: Option<OwnedFd>,
    /// Time of the last whole message.
    pub(super) last_message: Option<Instant>,
    /// Generation of the configuration that the front end has read. After a reconnect QEMU reads none unless
    /// it is told to.
    config_read: Option<u64>,
    /// Generation that was announced since the last start of a queue.
    config_announced: Option<u64>,
    config_seen: SeenConfig,
}

impl Session {
    pub(super) fn new(handle: &Handle, socket: OwnedFd) -> Result<Self, SessionError> {
        Ok(Self {
            handle: handle.clone(),
            connection: Connection::new(Watched::new(handle, socket)?),
            queues: Queues::new(handle),
            deferred: None,
            backend_channel: None,
            last_message: None,
            config_read: None,
            config_announced: None,
            config_seen: SeenConfig::default(),
        })
    }

    /// Serves the rings, and one message.
    pub(super) fn poll<D: DeviceType>(&mut self, device: &mut D) -> Result<Progress, SessionError> {
        if self.handle.about_to_sleep() {
            self.queues.arm();
        }
        let mut progress = device.poll(&mut self.queues);
        if self.queues.is_memory_lost() {
            return Err(SessionError::MemoryLost);
        }
        self.queues.publish();
        if self.deferred.is_some() || self.connection.may_receive() {
            progress = progress.or(self.take_message(device)?);
        }
        if D::HAS_CONFIG {
            let generation = device.generation();
            if self.config_seen.update(generation, || device.config()) && self.queues.dirty.is_on() {
                tracing::warn!(
                    "a disk was resized during a live migration, and its guest may miss the new size; \
                     check the size in the guest afterwards"
                );
            }
            self.announce(generation);
        }
        Ok(progress)
    }

    #[cold]
    fn take_message(&mut self, device: &impl DeviceType) -> Result<Progress, SessionError> {
        let message = match self.deferred.take() {
            None => self.connection.receive()?,
            Some(_) if self.connection.has_peer_ended() => return Err(SessionError::Disconnected),
            deferred => deferred,
        };
        let Some(message) = message else { return Ok(Progress::Idle) };
        self.last_message = Some(self.handle.now());
        if !self.stop_queues_for(&message)? {
            self.deferred = Some(message);
            return Ok(Progress::Idle);
        }
        tracing::debug!(request = ?message.request, "vhost-user message");
        self.answer(message, device).map(|()| Progress::Busy)
    }

    /// Stops the queues that a message ends or sets up anew; true once they are stopped.
    fn stop_queues_for(&mut self, message: &Message) -> Result<bool, SessionError> {
        let index = match message.request {
            FrontendReq::RESET_OWNER => return Ok(self.queues.stop(0..QUEUES_MAX.into())),
            FrontendReq::GET_VRING_BASE
            | FrontendReq::SET_VRING_BASE
            | FrontendReq::SET_VRING_NUM
            | FrontendReq::SET_VRING_ADDR => message.queue_state()?.0,
            _ => return Ok(true),
        };
        let unchanged = message.request == FrontendReq::SET_VRING_ADDR
            && addresses(message)? == self.queues.queue(index).addresses;
        Ok(unchanged || self.queues.stop(index..index + 1))
    }

    fn answer<D: DeviceType>(&mut self, mut message: Message, device: &D) -> Result<(), SessionError> {
        let request = message.request;
        let number: u64 = match request {
            FrontendReq::GET_FEATURES => FEATURES | device.features(),
            FrontendReq::GET_PROTOCOL_FEATURES if D::HAS_CONFIG => PROTOCOL.bits(),
            FrontendReq::GET_PROTOCOL_FEATURES => PROTOCOL.difference(Protocol::CONFIG).bits(),
            FrontendReq::GET_QUEUE_NUM => QUEUES_MAX.into(),
            FrontendReq::GET_MAX_MEM_SLOTS => REGIONS_MAX as u64,
            FrontendReq::GET_VRING_BASE => {
                let base = u32::from(self.queues.queue(message.queue_state()?.0).base);
                message.payload[4..8].copy_from_slice(&base.to_ne_bytes());
                return self.connection.reply(request, &message.payload, &[]);
            }
            FrontendReq::GET_CONFIG => {
                let VhostUserConfig { offset, .. } = message.field(0)?;
                self.config_read = Some(device.generation());
                let mut config = device.config().into_iter().skip(offset as usize);
                message.payload[size_of::<VhostUserConfig>()..].fill_with(|| config.next().unwrap_or(0));
                return self.connection.reply(request, &message.payload, &[]);
            }
            FrontendReq::GET_INFLIGHT_FD => {
                let (file, bytes) = InflightLog::create(&message.inflight()?).map_err(SessionError::Map)?;
                message.payload[..16].copy_from_slice([bytes, 0].map(u64::to_ne_bytes).as_flattened());
                return self.connection.reply(request, &message.payload, &[file.as_fd()]);
            }
            FrontendReq::SET_LOG_BASE => {
                let VhostUserLog { mmap_size, mmap_offset } = message.field(0)?;
                let bitmap = Window::map(message.fd()?, mmap_offset, mmap_size, &self.queues.lost)?;
                self.queues.dirty.set_bitmap(bitmap, &self.queues.memory)?;
                // QEMU takes any payload, and rust-vmm's front end its own.
                return self.connection.reply(request, &message.payload, &[]);
            }
            _ => {
                self.apply(&mut message)?;
                if !message.wants_reply {
                    return Ok(());
                }
                // Zero is success. No field of the configuration is writable.
                u64::from(request == FrontendReq::SET_CONFIG)
            }
        };
        self.connection.reply(request, &number.to_ne_bytes(), &[])
    }

    /// Carries out a message that has no reply of its own.
    fn apply(&mut self, message: &mut Message) -> Result<(), SessionError> {
        let queues = &mut self.queues;
        match message.request {
            FrontendReq::SET_OWNER
            | FrontendReq::RESET_OWNER
            | FrontendReq::SET_PROTOCOL_FEATURES
            | FrontendReq::SET_CONFIG => {}
            FrontendReq::SET_FEATURES => {
                queues.features = message.field(0)?;
                if queues.features & REFUSED_FEATURES != 0 {
                    return Err(SessionError::Features(queues.features & REFUSED_FEATURES));
                }
                queues.dirty.switch(queues.features & VhostUserVirtioFeatures::LOG_ALL.bits() != 0);
            }
            FrontendReq::SET_BACKEND_REQ_FD => self.backend_channel = Some(message.fd()?),
            FrontendReq::SET_INFLIGHT_FD => {
                queues.log = Some(InflightLog::map(&message.inflight()?, message.fd()?, &queues.lost)?);
            }
            FrontendReq::SET_MEM_TABLE => {
                let mut memory = Memory::default();
                for index in 0..message.field::<u32>(0)? as usize {
                    let told = message.field(REGIONS_OFFSET + index * size_of::<VhostUserMemoryRegion>())?;
                    memory = memory.with(Region::map(told, message.fd()?, &queues.lost)?)?;
                }
                queues.set_memory(memory);
            }
            FrontendReq::ADD_MEM_REG => {
                let region = Region::map(message.field(REGIONS_OFFSET)?, message.fd()?, &queues.lost)?;
                queues.set_memory(queues.memory.with(region)?);
            }
            FrontendReq::REM_MEM_REG => {
                queues.set_memory(queues.memory.without(message.field(REGIONS_OFFSET)?)?);
                queues.expect_remap();
            }
            _ => self.apply_to_queue(message)?,
        }
        Ok(())
    }

    fn apply_to_queue(&mut self, message: &mut Message) -> Result<(), SessionError> {
        let queues = &mut self.queues;
        match message.request {
            FrontendReq::SET_VRING_NUM => {
                let (index, size) = message.queue_state()?;
                let valid = u16::try_from(size).ok().filter(|size| size.is_power_of_two());
                queues.queue(index).size = valid.ok_or(SessionError::QueueSize(size))?;
            }
            FrontendReq::SET_VRING_ADDR => {
                let VhostUserVringAddr { flags, log, .. } = message.field(0)?;
                let is_logged = flags & VhostUserVringAddrFlags::VHOST_VRING_F_LOG.bits() != 0;
                let queue = queues.queue(message.queue_state()?.0);
                (queue.addresses, queue.log_address) = (addresses(message)?, is_logged.then_some(log));
            }
            FrontendReq::SET_VRING_BASE => {
                let (index, base) = message.queue_state()?;
                queues.queue(index).base = u16::try_from(base).map_err(|_| message.malformed())?;
            }
            FrontendReq::SET_VRING_ENABLE => {
                let (index, enable) = message.queue_state()?;
                queues.queue(index).disabled = enable == 0;
            }
            FrontendReq::SET_VRING_KICK => {
                let (index, kick) = message.queue_eventfd()?;
                queues.start(index, Watched::new(&self.handle, kick.ok_or_else(|| message.malformed())?)?);
                self.config_announced = None;
            }
            FrontendReq::SET_VRING_CALL => {
                let (index, call) = message.queue_eventfd()?;
                queues.queue(index).set_call(call);
            }
            FrontendReq::SET_VRING_ERR => {
                let (index, error) = message.queue_eventfd()?;
                queues.queue(index).error = error;
            }
            request => return Err(SessionError::Unsupported(request.into())),
        }
        Ok(())
    }

    /// Tells a running device that its configuration has changed. The front end then reads it.
    #[inline]
    fn announce(&mut self, generation: u64) {
        let (Some(channel), Some(last_message)) = (&self.backend_channel, self.last_message) else { return };
        let known = [self.config_read, self.config_announced].contains(&Some(generation));
        if known || self.deferred.is_some() || self.queues.running() == 0 {
            return;
        }
        if self.handle.now() < last_message + ANNOUNCE_DELAY {
            return self.handle.wake_at(last_message + ANNOUNCE_DELAY);
        }
        self.config_announced = Some(generation);
        let bytes = frame(BackendReq::CONFIG_CHANGE_MSG.into(), VhostUserHeaderFlag::empty(), &[]);
        if let Err(error) = send_with(channel.as_fd(), &bytes, &[]) {
            tracing::warn!(%error, "a vhost-user front end cannot be told of size changes until it reconnects");
            self.backend_channel = None;
        }
    }
}

/// Configuration space at the last poll. Its generation also moves with the state of the device.
#[derive(Default)]
struct SeenConfig {
    generation: Option<u64>,
    space: Vec<u8>,
}

impl SeenConfig {
    /// True if the space has changed. It is read only for a new generation.
    #[inline]
    fn update(&mut self, generation: u64, read: impl FnOnce() -> Vec<u8>) -> bool {
        if self.generation == Some(generation) {
            return false;
        }
        let before = std::mem::replace(self, Self { generation: Some(generation), space: read() });
        before.generation.is_some() && before.space != self.space
    }
}

fn addresses(message: &Message) -> Result<Addresses, SessionError> {
    let VhostUserVringAddr { descriptor, available, used, .. } = message.field(0)?;
    Ok(Addresses { descriptors: descriptor, available, used })
}

#[cfg(test)]
mod tests {
    use super::SeenConfig;

    #[test]
    fn a_resize_counts_once_and_a_connection_or_a_change_of_state_never() {
        let mut seen = SeenConfig::default();
        assert!(!seen.update(4, || vec![1]));
        assert!(!seen.update(5, || vec![1]));
        assert!(seen.update(6, || vec![2]));
        assert!(!seen.update(6, || vec![2]));
    }
}
