//! One reactor's channels to the devices that its consumers serve.

use basalt_ids::Epoch;
use basalt_reactor::Handle;
use slab::Slab;

use crate::device::{BlockDevice, Capabilities, Channel, OpenError};
use crate::request::{Completion, Rejected, Request};

/// Slot of a channel in [`DeviceChannels`] for as long as that channel is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelId {
    slot: usize,
    /// Number of the channel's opening: slots are reused.
    opening: u64,
}

/// Reason why a channel did not take a request.
#[derive(Debug)]
pub enum SubmitError {
    /// The channel's queue is full: try again after the next poll.
    Full(Rejected),
    /// The channel was closed.
    Closed,
}

struct OpenChannel<N> {
    opening: u64,
    name: N,
    epoch: Option<Epoch>,
    channel: Box<dyn Channel>,
    lends: bool,
    users: usize,
    running: usize,
}

/// Open channels of one reactor, shared by all its connections: one per device, and another for each epoch at
/// which associations were opened.
///
/// `N` names a device: a namespace, a logical unit, a volume. Users are counted. A channel closes when it has
/// neither users nor requests in flight. The tags of requests are the caller's own.
pub struct DeviceChannels<N> {
    handle: Handle,
    channels: Slab<OpenChannel<N>>,
    running: usize,
    openings: u64,
}

impl<N: Clone + PartialEq> DeviceChannels<N> {
    /// No channels yet; they will be opened on the reactor of `handle`.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self { handle, channels: Slab::new(), running: 0, openings: 0 }
    }

    /// Reactor of the channels.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Counts one more user of the channel to the device `name`; opens it for the first one. An association
    /// that was opened at an epoch shares the channel of that epoch alone, so that it is fenced with it.
    ///
    /// # Errors
    /// The device's reason to open none.
    pub fn acquire(
        &mut self,
        name: &N,
        device: &dyn BlockDevice,
        epoch: Option<Epoch>,
    ) -> Result<ChannelId, OpenError> {
        let same = |open: &OpenChannel<N>| open.name == *name && open.epoch == epoch;
        if let Some((slot, open)) = self.channels.iter_mut().find(|(_, open)| same(open)) {
            open.users += 1;
            return Ok(ChannelId { slot, opening: open.opening });
        }
        let channel = match epoch {
            None => device.open(&self.handle)?,
            Some(epoch) => device.open_at(&self.handle, epoch)?,
        };
        self.openings += 1;
        let opening = self.openings;
        let lends = device.info().capabilities().contains(Capabilities::LEND);
        let open = OpenChannel { opening, name: name.clone(), epoch, channel, lends, users: 1, running: 0 };
        Ok(ChannelId { slot: self.channels.insert(open), opening })
    }

    /// Ends one user's use. Call it once for each [`Self::acquire`].
    pub fn release(&mut self, id: ChannelId) {
        let Some(open) = self.open_mut(id) else { return };
        open.users -= 1;
        if open.users == 0 && open.running == 0 {
            self.channels.remove(id.slot);
        }
    }

    #[inline]
    fn open(&self, id: ChannelId) -> Option<&OpenChannel<N>> {
        self.channels.get(id.slot).filter(|open| open.opening == id.opening)
    }

    #[inline]
    fn open_mut(&mut self, id: ChannelId) -> Option<&mut OpenChannel<N>> {
        self.channels.get_mut(id.slot).filter(|open| open.opening == id.opening)
    }

    /// Gives a request to its device.
    ///
    /// # Errors
    /// [`SubmitError`].
    #[inline]
    pub fn submit(&mut self, id: ChannelId, request: Request) -> Result<(), SubmitError> {
        let Some(open) = self.open_mut(id) else { return Err(SubmitError::Closed) };
        open.channel.submit(request).map_err(SubmitError::Full)?;
        open.running += 1;
        self.running += 1;
        Ok(())
    }

    /// Asks the device to end a request soon.
    pub fn abort(&mut self, id: ChannelId, tag: u64) {
        if let Some(open) = self.open_mut(id) {
            open.channel.abort(tag);
        }
    }

    /// Name of the device behind a channel; `None` once the channel is closed.
    #[must_use]
    #[inline]
    pub fn name(&self, id: ChannelId) -> Option<&N> {
        self.open(id).map(|open| &open.name)
    }

    /// Epoch at which a channel was opened.
    #[must_use]
    pub fn epoch(&self, id: ChannelId) -> Option<Epoch> {
        self.open(id)?.epoch
    }

    /// True if reads bring views of the device's own memory instead of buffers of the pool.
    #[must_use]
    #[inline]
    pub fn lends(&self, id: ChannelId) -> bool {
        self.open(id).is_some_and(|open| open.lends)
    }

    /// Requests in flight on all channels.
    #[must_use]
    pub fn running(&self) -> usize {
        self.running
    }

    /// Appends the completions of all devices.
    pub fn poll(&mut self, completions: &mut Vec<Completion>) {
        if self.running == 0 {
            return;
        }
        let mut unused = false;
        for (_, open) in self.channels.iter_mut().filter(|(_, open)| open.running > 0) {
            let done = open.channel.poll(completions);
            open.running -= done;
            self.running -= done;
            unused |= open.users == 0 && open.running == 0;
        }
        if unused {
            self.channels.retain(|_, open| open.users > 0 || open.running > 0);
        }
    }
}
