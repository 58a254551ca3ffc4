//! Fused pairs: two commands that run as one, once the data of both is there.

use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::Status;

use super::QueuePair;
use crate::Context;
use crate::command_table::{State, Work};
use crate::transport::Transport;

impl QueuePair {
    /// Begins one half of a fused pair; `data` is that of its capsule. Neither half is completed while its
    /// data is on the way, as the host may still send it.
    pub(super) fn begin_half<T: Transport>(
        &mut self,
        slot: usize,
        bytes: u32,
        work: Work,
        data: Option<&[u8]>,
        context: &mut Context<'_, T>,
    ) {
        let Some(data) = data else {
            self.in_flight.request_data(slot, bytes, work, context);
            return;
        };
        self.in_flight.table[slot].work = work;
        if data.len() != bytes as usize {
            self.fail(slot, Status::SGL_LENGTH_INVALID.dnr(), context.transport);
            return;
        }
        let buffer = self.in_flight.table.copy_capsule(slot, data, None, context.pool);
        self.in_flight.table[slot].payload = Payload::Buffer(buffer);
        self.half_ready(slot, context);
    }

    /// Runs a fused pair if the data of both halves is there.
    pub(super) fn half_ready<T: Transport>(&mut self, slot: usize, context: &mut Context<'_, T>) {
        let table = &mut self.in_flight.table;
        table[slot].state = State::AwaitingPair;
        let (first, second) = match table[slot].work {
            Work::FusedFirst { second: Some(second) } => (slot, second),
            Work::FusedSecond { first, .. } => (first, slot),
            _ => return,
        };
        if table[first].state != State::AwaitingPair || table[second].state != State::AwaitingPair {
            return;
        }
        let halves = [first, second].map(|slot| std::mem::take(&mut table[slot].payload));
        let buffers = halves.into_iter().filter_map(Payload::into_buffer);
        table[second].payload = Payload::Scattered(buffers.collect());
        let Work::FusedSecond { block, .. } = table[second].work else {
            unreachable!("the halves are paired")
        };
        let Some(cost) = self.over_limit(&block) else {
            return self.run(second, context);
        };
        let table = &mut self.in_flight.table;
        table[second].payload.buffers_mut().iter_mut().for_each(|buffer| *buffer = Buffer::copy_of(buffer));
        table.discharge(first);
        self.throttle(second, cost, State::Ready);
    }

    /// Ends the first half that waits, if the last command ended it.
    #[inline]
    pub(super) fn end_broken_first(&mut self, transport: &mut impl Transport) {
        if let Some(first) = self.open_first
            && let Some(reply) = self.queue.broken_first()
        {
            self.open_first = None;
            self.in_flight.abandon(first, reply.status, transport);
        }
    }
}
