//! Aborts of commands: by an Abort command, with their queue or controller, or because their host was
//! preempted.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::ChannelId;
use basalt_nvme_wire::Status;
use basalt_nvmf_target::{AbortRequest, aborted_with};

use crate::command_table::{CommandTable, State, Work};
use crate::in_flight::InFlight;
use crate::transport::Transport;
use crate::{Context, NamespaceChannels};

/// Time that an aborted command waits for the data that was requested, so that hosts that do send it have
/// sent it when the command ends.
const DATA_TIMEOUT: Duration = Duration::from_secs(1);

/// Pending requests to abort all commands of a queue, or all on a namespace. Dropping one signals that its
/// commands have ended.
#[derive(Debug, Default)]
pub(crate) struct Aborts(Vec<AbortRequest>);

impl Aborts {
    /// Executes an abort request.
    pub(crate) fn execute<T: Transport>(
        &mut self,
        request: AbortRequest,
        in_flight: &mut InFlight,
        context: &mut Context<'_, T>,
    ) {
        match request.command() {
            Some(command) => {
                if let Some(slot) = in_flight.table.find(command.0) {
                    abort_one(slot, request, in_flight, context);
                }
            }
            None => {
                abort_all(&request, in_flight, context);
                self.0.push(request);
            }
        }
    }

    /// Completes the abort requests whose commands have all come back from their devices.
    #[inline]
    pub(crate) fn settle(&mut self, table: &CommandTable, channels: &NamespaceChannels) {
        if !self.0.is_empty() {
            self.0.retain(|request| {
                let mut awaited = table.iter().filter(|c| c.is_aborted()).filter_map(|c| c.work.channel());
                awaited.any(|channel| concerns(request, channel, channels))
            });
        }
    }
}

fn concerns(request: &AbortRequest, channel: ChannelId, channels: &NamespaceChannels) -> bool {
    request.concerns(channels.name(channel).map(Arc::as_ref))
}

/// Ends a command that has not started, or asks its device to abort it.
fn abort_one<T: Transport>(
    slot: usize,
    mut request: AbortRequest,
    in_flight: &mut InFlight,
    context: &mut Context<'_, T>,
) {
    let work = in_flight.table[slot].work;
    // A fused pair is aborted as a whole.
    if let Work::FusedFirst { .. } | Work::FusedSecond { .. } = work {
        return;
    }
    match (in_flight.table[slot].state, work.channel()) {
        (State::Submitted, Some(channel)) => {
            in_flight.table.abort(slot).requests.push(request);
            context.channels.abort(channel, in_flight.tag(slot));
        }
        (State::NeedsBuffer | State::Receiving { .. } | State::Ready, _) => {
            request.note_aborted();
            let abort = in_flight.table.abort(slot);
            abort.requests.push(request);
            abort.data_until = Some(context.now + DATA_TIMEOUT);
            in_flight.abandon(slot, Status::ABORT_REQUESTED, context.transport);
        }
        (
            State::Submitted
            | State::Failed { .. }
            | State::Draining { .. }
            | State::Free
            | State::AwaitingEvent
            | State::AwaitingPair,
            _,
        ) => {}
    }
}

/// Ends at once the commands that are not at a device. The others end when their device returns them.
fn abort_all<T: Transport>(request: &AbortRequest, in_flight: &mut InFlight, context: &mut Context<'_, T>) {
    let mut submitted = Vec::new();
    for slot in 0..in_flight.table.len() {
        let command = &in_flight.table[slot];
        let Some(channel) = command.work.channel().filter(|c| concerns(request, *c, context.channels)) else {
            continue;
        };
        if request.is_for_writes()
            && matches!(command.work, Work::Block(block, _) if !block.operation.modifies())
        {
            continue;
        }
        match command.state {
            State::Submitted => {
                in_flight.table.abort(slot).status = Some(request.status());
                submitted.push((channel, in_flight.tag(slot)));
            }
            State::Failed { .. } | State::Draining { .. } | State::Free | State::AwaitingEvent => {}
            State::NeedsBuffer | State::Receiving { .. } | State::AwaitingPair | State::Ready => {
                if let Work::FusedSecond { first, .. } = command.work {
                    in_flight.abandon(first, aborted_with(request.status()), context.transport);
                }
                in_flight.abandon(slot, request.status(), context.transport);
            }
        }
    }
    for (channel, tag) in submitted {
        context.channels.abort(channel, tag);
    }
}
