//! Task management (RFC 7143 11.5 and 11.6).
//!
//! Commands that the engine does not have yet are dropped here; the engine answers once the others can take
//! no effect any more. Data that R2Ts have asked for is not waited for: Linux with FastAbort never sends it,
//! and what others send is dropped.

use basalt_clock::{mark, planted};
use basalt_scsi::{Function, FunctionResult, Lun, Status};

use super::Session;
use super::task::State;
use crate::pdu::{Field, Header, flag, opcode};
use crate::sender::Sender;
use crate::worker::Context;

const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;
const TARGET_COLD_RESET: u8 = 7;
const TASK_REASSIGN: u8 = 8;

/// Responses (11.6.1).
const COMPLETE: u8 = 0;
const NO_TASK: u8 = 1;
const NO_LUN: u8 = 2;
const NO_REASSIGNMENT: u8 = 4;
const NOT_SUPPORTED: u8 = 5;
const REJECTED: u8 = 255;

/// Bit of the engine's tag, above the task tag: all sessions end behind the response.
const ENDS_SESSIONS: u64 = 1 << 32;

impl Session {
    /// Begins a function.
    pub(crate) fn manage(&mut self, request: &Header, sender: &mut Sender, context: &mut Context) {
        context.targets.counters.management_requests.count();
        let (lun, code, task_tag) =
            (Lun::from_bytes(request.lun()), request.flags() & !flag::FINAL, request.task_tag());
        let function = match code {
            ABORT_TASK => match self.abort_task(request, sender) {
                Ok(function) => function,
                Err(response) => return respond(task_tag, response, sender),
            },
            ABORT_TASK_SET => Function::AbortTaskSet(lun),
            CLEAR_TASK_SET => Function::ClearTaskSet(lun),
            LOGICAL_UNIT_RESET => Function::ResetUnit(lun),
            TARGET_WARM_RESET | TARGET_COLD_RESET => Function::ResetTarget,
            TASK_REASSIGN => return respond(task_tag, NO_REASSIGNMENT, sender),
            _ => return respond(task_tag, NOT_SUPPORTED, sender),
        };
        if code != ABORT_TASK && !planted!("iscsi-reset-spares-waiting-commands") {
            self.drop_unstarted(sender, |command| {
                function == Function::ResetTarget || Lun::from_bytes(command.lun()) == lun
            });
        }
        // An initiator that only reads disturbs nobody else.
        let ends_sessions = code == TARGET_COLD_RESET && !self.presence.is_read_only;
        context.engine.manage(
            self.nexus,
            u64::from(task_tag) | if ends_sessions { ENDS_SESSIONS } else { 0 },
            function,
        );
    }

    /// The function for the engine, or the response if the engine does not have the command.
    fn abort_task(&mut self, request: &Header, sender: &mut Sender) -> Result<Function, u8> {
        let is_named = |command: &Header| command.task_tag() == request.get(Field::REFERENCED_TAG);
        match self.tasks.iter().find(|(_, task)| is_named(&task.header)) {
            Some((_, task)) if task.state == State::Running && planted!("iscsi-abort-not-drained") => {
                Err(COMPLETE)
            }
            Some((slot, task)) if task.state == State::Running => {
                mark!("iscsi-running-command-aborted");
                Ok(Function::AbortTask { lun: Lun::from_bytes(task.header.lun()), tag: slot as u64 })
            }
            Some(_) => {
                self.drop_unstarted(sender, is_named);
                Err(COMPLETE)
            }
            None if sender.skip_aborted(request) => Err(COMPLETE),
            None => Err(NO_TASK),
        }
    }

    /// Drops commands that the engine does not have, without a response.
    pub(crate) fn drop_unstarted(&mut self, sender: &mut Sender, concerns: impl Fn(&Header) -> bool) {
        let dropped =
            self.tasks.iter().filter(|(_, task)| task.state != State::Running && concerns(&task.header));
        for slot in dropped.map(|(slot, _)| slot).collect::<Vec<_>>() {
            mark!("iscsi-waiting-command-aborted");
            self.remove(slot, sender);
        }
        self.queued.retain(|slot| self.tasks.contains(*slot));
    }

    /// Keeps commands from running that another session's reset or preemption has caught before the engine
    /// had them.
    pub(super) fn clear(&mut self, lun: Lun) {
        for (_, task) in self.tasks.iter_mut().filter(|(_, task)| Lun::from_bytes(task.header.lun()) == lun) {
            task.failure = Some((Status::TaskAborted, None));
        }
        self.release_failed();
    }

    /// Answers a function that the engine has ended.
    pub(super) fn managed(&self, tag: u64, result: FunctionResult, sender: &mut Sender) {
        let response = match result {
            FunctionResult::Complete => COMPLETE,
            FunctionResult::NoTask => NO_TASK,
            FunctionResult::NoUnit => NO_LUN,
            FunctionResult::Rejected => REJECTED,
        };
        respond(u32::try_from(tag & !ENDS_SESSIONS).unwrap_or_default(), response, sender);
        if tag & ENDS_SESSIONS != 0 && response == COMPLETE {
            self.target.end_sessions();
        }
    }
}

fn respond(task_tag: u32, response: u8, sender: &mut Sender) {
    sender
        .respond(Header::new(opcode::MANAGE_RESPONSE, flag::FINAL, task_tag).with_codes([response, 0]), &[]);
}
