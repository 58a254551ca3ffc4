//! One queue of a host: capsules out, responses in.

use std::collections::VecDeque;
use std::task::Waker;

use basalt_nvme_wire::Cqe;
use basalt_nvme_wire::rdma::AcceptData;
use basalt_nvmf_host::{Command, Outcome, QueueError, Refused};
use basalt_reactor::Progress;
use slab::Slab;
use zerocopy::{FromBytes, IntoBytes};

use super::slot::{Slot, Stage};
use crate::RdmaError;
use crate::connections::{Connections, Notice, Work};
use crate::verbs::Operation;

pub(super) struct Queue {
    token: usize,
    depth: usize,
    over: Option<QueueError>,
    /// Capsules that the controller has room for; none before the connection is made.
    credits: u16,
    /// Commands by identifier.
    slots: Slab<Slot>,
    waiting: VecDeque<u16>,
    ended: Vec<usize>,
    /// Bytes of data that a capsule may carry. Admin and Connect commands carry none.
    pub(super) in_capsule_max: u32,
    pub(super) waker: Option<Waker>,
}

impl Queue {
    pub(super) fn new(token: usize, depth: u16) -> Self {
        Self {
            token,
            depth: depth.into(),
            over: None,
            credits: 0,
            slots: Slab::new(),
            waiting: VecDeque::new(),
            ended: Vec::new(),
            in_capsule_max: 0,
            waker: None,
        }
    }

    pub(super) fn outstanding(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn over(&self) -> Option<QueueError> {
        self.over
    }

    /// Passes `commands` through if the queue takes `count` more.
    pub(super) fn reserve<C>(&self, count: usize, commands: C) -> Result<C, Refused<C>> {
        match self.over {
            Some(error) => Err(Refused::Over(error)),
            None if self.slots.len() + count > self.depth => Err(Refused::Full(Box::new(commands))),
            None => Ok(commands),
        }
    }

    pub(super) fn begin(&mut self, tag: u64, command: Command) {
        let Ok(id) = u16::try_from(self.slots.vacant_key()) else { unreachable!("the depth is a u16") };
        self.slots.insert(Slot::new(id, tag, command));
        self.waiting.push_back(id);
    }

    /// Sends waiting commands, and appends outcomes.
    pub(super) fn poll(
        &mut self,
        outcomes: &mut Vec<Outcome>,
        connections: &mut Connections<u16>,
    ) -> Progress {
        let sends = self.credits > 0 && !self.waiting.is_empty();
        if sends && let Err(error) = self.send(connections) {
            self.end(error.into(), connections);
        }
        let progress = Progress::busy_if(sends || !self.ended.is_empty());
        outcomes.extend(self.ended.drain(..).map(|id| self.slots.remove(id).into_outcome()));
        progress
    }

    pub(super) fn notice(&mut self, notice: Notice<u16>, connections: &mut Connections<u16>) {
        let result = match notice {
            Notice::Established(data) => self.established(&data),
            Notice::Received(message) => Cqe::read_from_bytes(&message)
                .map_err(|_| RdmaError::Broken("the target sent a malformed response"))
                .and_then(|cqe| self.advance(cqe.command_id.get(), Some(cqe))),
            Notice::Done(id) => self.advance(id, None),
            Notice::Ended(error) => Err(error),
        };
        if let Err(error) = result {
            self.end(error.into(), connections);
        }
    }

    /// Closes the connection, and then ends all commands. An RDMA READ of a buffer that is in use again would
    /// write foreign data.
    pub(super) fn end(&mut self, error: QueueError, connections: &mut Connections<u16>) {
        if self.over.is_some() {
            return;
        }
        self.over = Some(error);
        connections.close(self.token);
        self.waiting.clear();
        for (id, slot) in &mut self.slots {
            match slot.stage {
                Stage::Ended(_) => continue,
                Stage::Answered(cqe) => slot.end(Ok(cqe)),
                Stage::Waiting | Stage::Posted | Stage::Sent => slot.end(Err(error)),
            }
            self.ended.push(id);
        }
        self.wake();
    }

    fn established(&mut self, private_data: &[u8]) -> Result<(), RdmaError> {
        match AcceptData::ref_from_prefix(private_data) {
            Ok((data, _)) if data.format == 0 && data.receive_size != 0 => {
                self.credits = data.receive_size.get()
            }
            _ => return Err(RdmaError::Broken("the listener is not an NVMe-oF target")),
        }
        self.wake();
        Ok(())
    }

    fn send(&mut self, connections: &mut Connections<u16>) -> Result<(), RdmaError> {
        while self.credits > 0
            && let Some(id) = self.waiting.pop_front()
        {
            let slot = &mut self.slots[usize::from(id)];
            let data = slot.map(connections.group(self.token), self.in_capsule_max)?;
            slot.stage = Stage::Posted;
            self.credits -= 1;
            // SAFETY: the slot keeps the data, and ends only after this tag has come back or the connection
            // is closed.
            unsafe {
                connections.push(self.token, Work::new(Operation::Send(None), slot.sqe.as_bytes(), data, id))
            };
        }
        connections.flush();
        Ok(())
    }

    /// Notes a command's response, or else the completion of its SEND.
    fn advance(&mut self, id: u16, response: Option<Cqe>) -> Result<(), RdmaError> {
        let unknown = RdmaError::Broken("the target answered a command that is not outstanding");
        let slot = self.slots.get_mut(usize::from(id)).ok_or(unknown)?;
        match (slot.stage, response) {
            (Stage::Posted, None) => slot.stage = Stage::Sent,
            (Stage::Posted, Some(cqe)) => slot.stage = Stage::Answered(cqe),
            (Stage::Sent, Some(cqe)) | (Stage::Answered(cqe), None) => {
                slot.end(Ok(cqe));
                self.ended.push(usize::from(id));
                self.credits += 1;
                self.wake();
            }
            _ => return Err(unknown),
        }
        Ok(())
    }

    fn wake(&self) {
        self.waker.iter().for_each(Waker::wake_by_ref);
    }
}
