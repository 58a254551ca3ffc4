//! Session with a target: its commands from their PDU to their response (RFC 7143 11.3 to 11.8).
//!
//! A command waits for memory, then for its data, and only then goes to the engine. So no response is due
//! while data is on its way, and the disk judges a write by the state of the moment in which it runs. A
//! command that is longer than a buffer goes this way once for each part.

mod limits;
mod management;
mod task;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, mark};
use basalt_dma::{Buffer, Lent, Payload, pool_bytes};
use basalt_reactor::Progress;
use basalt_scsi::{
    Command, EventKind, Lun, NexusId, Residual, Response, Sense, Status, Step, TRANSFER_BYTES_MAX,
};
use slab::Slab;

use self::limits::Limits;
use self::task::{Sequence, State, Task};
use crate::grants::Route;
use crate::login::Login;
use crate::pdu::{Field, Header, NO_TAG, flag, opcode};
use crate::refusal::{Refusal, Violation};
use crate::sender::{Outcome, Sender, WINDOW};
use crate::stats::Gauge;
use crate::target::{Presence, Target};
use crate::worker::Context;

/// Immediate commands at a time, which the window does not bound; one more is rejected.
const IMMEDIATE_MAX: usize = 16;
/// Bytes of unsolicited data that commands may hold while they wait for memory; one more command ends with
/// TASK SET FULL.
const PARKED_BYTES_MAX: usize = 2 << 20;
/// Bits of a transfer tag that hold the command's slot. The others count R2Ts, so that late data matches no
/// other command.
const TAG_SLOT_BITS: u32 = 9;
const _: () = assert!(WINDOW as usize + IMMEDIATE_MAX < 1 << TAG_SLOT_BITS);
/// Reason of a Reject (11.17.1).
const REJECT_TOO_MANY_IMMEDIATE: u8 = 0x06;

/// Interval at which the ping of a challenge is repeated. Linux drops one that comes right behind the login
/// (`libiscsi.c`, `__iscsi_conn_send_pdu`).
const CHALLENGE_INTERVAL: Duration = Duration::from_secs(1);

/// Slot of a command in its session.
pub(crate) type Slot = usize;

/// One session in its full feature phase.
#[derive(Debug)]
pub(crate) struct Session {
    target: Arc<Target>,
    presence: Arc<Presence>,
    nexus: NexusId,
    tasks: Slab<Task>,
    /// Commands that wait for memory, or for an ORDERED one, in order.
    queued: VecDeque<Slot>,
    /// Commands that have left the queue.
    started: usize,
    /// Set while the started command is an ORDERED one, which runs alone.
    is_exclusive: bool,
    parked_bytes: usize,
    limits: Option<Limits>,
    /// R2Ts so far.
    r2ts: u32,
    /// Transfer tag of a ping, and the engine's challenge that its answer confirms.
    challenge: Option<(u32, u64)>,
    /// Time of that ping.
    challenged: Instant,
    /// Time of the last Data-Out.
    data_heard: Instant,
    /// Slot of the last command, to which unsolicited data most likely belongs.
    last: Slot,
    _counted: Gauge,
}

impl Session {
    /// Opens the session of a login that has ended well; `None` for discovery.
    pub(crate) fn open(
        login: &Login,
        route: Route,
        isid: [u8; 6],
        token: u64,
        context: &mut Context,
    ) -> Result<Option<Self>, Refusal> {
        let (Some(target), Some(initiator)) = (&login.target, &login.initiator) else { return Ok(None) };
        let isid = isid.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte));
        let (nexus, presence) =
            target.open(initiator, route, isid, login.chap.as_ref(), &mut context.engine, token)?;
        tracing::debug!(%initiator, volume = %target.name(), isid, "iSCSI session started");
        Ok(Some(Self {
            target: Arc::clone(target),
            presence,
            nexus,
            tasks: Slab::new(),
            queued: VecDeque::new(),
            started: 0,
            is_exclusive: false,
            parked_bytes: 0,
            limits: Limits::of(target, &context.handle),
            r2ts: 0,
            challenge: None,
            challenged: context.now,
            data_heard: context.now,
            last: 0,
            _counted: context.targets.counters.sessions.clone(),
        }))
    }

    /// Ends the session. The engine keeps commands that devices have.
    pub(crate) fn close(self, sender: &mut Sender, context: &mut Context) {
        context.engine.close(self.nexus);
        sender.quota.release(self.tasks.iter().map(|(_, task)| task.charged).sum());
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    pub(crate) fn presence(&self) -> &Presence {
        &self.presence
    }

    /// TSIH.
    pub(crate) fn handle(&self) -> u16 {
        self.presence.handle
    }

    #[inline]
    pub(crate) fn nexus(&self) -> NexusId {
        self.nexus
    }

    /// True while commands wait that only a later turn can start.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty() || self.is_throttled()
    }

    /// True if no command is under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Time since which data is due and none has come.
    pub(crate) fn data_owed_since(&self) -> Option<Instant> {
        let oldest =
            self.tasks.iter().filter_map(|(_, task)| task.sequence).map(|sequence| sequence.since).min();
        oldest.map(|oldest| oldest.max(self.data_heard))
    }

    /// Takes a command. Returns its slot if it takes the PDU's data, for [`Session::destination`] and
    /// [`Session::data_arrived`].
    ///
    /// `view` is the receive memory, and the offset of the data in it.
    #[inline]
    pub(crate) fn command(
        &mut self,
        header: &Header,
        view: Option<(&Lent, usize)>,
        sender: &mut Sender,
        context: &mut Context,
    ) -> Result<Option<Slot>, Violation> {
        let mut task = Task::new(header, &sender.parameters, context.now)?;
        if header.is_immediate() && self.tasks.len() - sender.in_window as usize >= IMMEDIATE_MAX {
            sender.reject(header, REJECT_TOO_MANY_IMMEDIATE);
            return Ok(None);
        }
        sender.in_window += u32::from(!header.is_immediate());
        let may_start = self.queued.is_empty()
            && self.is_turn_of(&task)
            && self.limits.as_mut().is_none_or(|limits| limits.pay(&mut task).is_ok());
        let (bytes, unsolicited) = (task.bytes_out(), task.sequence.map(|sequence| sequence.end));
        // All data is here, and the device takes it in at once: it needs no buffer.
        let lent =
            view.filter(|_| may_start && self.target.lends() && bytes > 0 && header.data_bytes() == bytes);
        if lent.is_some() {
            task.sequence = None;
        }
        let slot = self.tasks.insert(task);
        self.last = slot;
        if let Some((memory, at)) = lent {
            self.note_start(slot);
            self.run(slot, Payload::Lent(memory.slice(at, bytes)), sender, context);
            return Ok(None);
        }
        if !(may_start && self.start(slot, sender, context)) {
            self.enqueue(slot, unsolicited.unwrap_or(0));
        }
        Ok(unsolicited.map(|_| slot))
    }

    /// Lets a command wait. Its unsolicited data is kept outside of the pool, so that waiting commands starve
    /// nobody.
    fn enqueue(&mut self, slot: Slot, unsolicited: usize) {
        let is_full = self.parked_bytes + unsolicited > self.parked_bytes_max();
        let task = &mut self.tasks[slot];
        if is_full {
            mark!("iscsi-task-set-full");
            task.state = State::Refused;
            return;
        }
        mark!("iscsi-command-queued");
        if unsolicited > 0 {
            task.buffer = Buffer::zeroed(unsolicited);
        }
        self.parked_bytes += unsolicited;
        self.queued.push_back(slot);
    }

    /// Starts waiting commands, in order.
    #[inline]
    pub(crate) fn start_queued(&mut self, sender: &mut Sender, context: &mut Context) -> Progress {
        let mut progress = Progress::Idle;
        while let Some(&slot) = self.queued.front()
            && self.is_turn_of(&self.tasks[slot])
            // No quota bounds the parts of a read whose memory is lent.
            && (self.tasks[slot].offset == 0 || !sender.is_congested())
            && (self.throttle(slot) || self.start(slot, sender, context))
        {
            self.queued.pop_front();
            progress = Progress::Busy;
        }
        progress
    }

    /// True unless task attributes hold the command back (SAM-5 8.6).
    #[inline]
    fn is_turn_of(&self, task: &Task) -> bool {
        self.started == 0 || !(self.is_exclusive || task.is_ordered())
    }

    #[inline]
    fn note_start(&mut self, slot: Slot) {
        let task = &mut self.tasks[slot];
        (task.state, self.is_exclusive) = (State::Receiving, task.is_ordered());
        self.started += 1;
    }

    /// Gets a command its memory and moves it on; false if there is none within the quota.
    #[inline]
    fn start(&mut self, slot: Slot, sender: &mut Sender, context: &mut Context) -> bool {
        let task = &mut self.tasks[slot];
        let is_lent = self.target.lends() && sender.sends_lent_data();
        let bytes = task.bytes_out().max(if is_lent { 0 } else { task.bytes_in() });
        if bytes > 0 {
            let charged = pool_bytes(bytes);
            if !sender.quota.try_charge(charged) {
                return false;
            }
            if task.bytes_out() > 0 {
                let Some(mut buffer) = context.pool.take(bytes) else {
                    sender.quota.release(charged);
                    return false;
                };
                buffer[..task.buffer.len()].copy_from_slice(&task.buffer);
                self.parked_bytes -= std::mem::replace(&mut task.buffer, buffer).len();
            }
            task.charged = charged;
        }
        self.note_start(slot);
        self.advance(slot, sender, context);
        true
    }

    /// Checks a Data-Out, and returns the slot of its command. Data of an aborted command has none, and is
    /// dropped.
    pub(crate) fn data_out(&mut self, header: &Header, now: Instant) -> Result<Option<Slot>, Violation> {
        let (task_tag, transfer_tag) = (header.task_tag(), header.get(Field::TRANSFER_TAG));
        let is_named = |task: &Task| task.header.task_tag() == task_tag;
        let likely =
            if transfer_tag == NO_TAG { self.last } else { (transfer_tag % (1 << TAG_SLOT_BITS)) as usize };
        let slot = match self.tasks.get(likely) {
            Some(task) if is_named(task) => Some(likely),
            _ => self.tasks.iter().find(|(_, task)| is_named(task)).map(|(slot, _)| slot),
        };
        let Some(slot) = slot else {
            mark!("iscsi-data-of-aborted-command");
            return Ok(None);
        };
        self.tasks[slot].check_data(header)?;
        self.data_heard = now;
        Ok(Some(slot))
    }

    /// Memory for the next `bytes` of a command's data; `None` if they are dropped.
    #[inline]
    pub(crate) fn destination(&mut self, slot: Slot, bytes: usize) -> Option<&mut [u8]> {
        let task = &mut self.tasks[slot];
        (task.state != State::Refused).then(|| &mut task.buffer[task.received..][..bytes])
    }

    /// Notes that the data of a PDU is in its destination.
    #[inline]
    pub(crate) fn data_arrived(
        &mut self,
        slot: Slot,
        header: &Header,
        sender: &mut Sender,
        context: &mut Context,
    ) {
        self.tasks[slot].note_data(header);
        self.advance(slot, sender, context);
    }

    /// Takes a command's next step, unless data is on its way.
    #[inline]
    fn advance(&mut self, slot: Slot, sender: &mut Sender, context: &mut Context) {
        let task = &mut self.tasks[slot];
        match task.state {
            _ if task.sequence.is_some() => {}
            State::Queued | State::Throttled | State::Running => {}
            State::Refused => self.fail(slot, Status::TaskSetFull, None, sender, context),
            State::Receiving if let Some((status, sense)) = task.failure => {
                self.fail(slot, status, sense, sender, context)
            }
            State::Receiving if task.received < task.buffer.len() => self.solicit(slot, sender, context.now),
            State::Receiving => {
                let buffer = std::mem::take(&mut task.buffer);
                self.run(slot, Payload::Buffer(buffer), sender, context);
            }
        }
    }

    /// Asks for the next burst of a command's data (11.8).
    fn solicit(&mut self, slot: Slot, sender: &mut Sender, now: Instant) {
        let narrow = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let task = &mut self.tasks[slot];
        let bytes = (task.buffer.len() - task.received).min(sender.parameters.burst_bytes as usize);
        self.r2ts = self.r2ts.wrapping_add(1);
        let tag = self.r2ts << TAG_SLOT_BITS | narrow(slot);
        sender.notify(
            Header::new(opcode::R2T, flag::FINAL, task.header.task_tag())
                .with_lun(task.header.lun())
                .with(Field::TRANSFER_TAG, tag)
                .with(Field::DATA_SN, task.numbered)
                .with(Field::OFFSET, narrow(task.offset as usize + task.received))
                .with(Field::DESIRED_BYTES, narrow(bytes)),
        );
        task.numbered += 1;
        task.sequence = Some(Sequence { tag, end: task.received + bytes, data_sn: 0, since: now });
    }

    /// Gives a command and its data to the engine.
    #[inline]
    fn run(&mut self, slot: Slot, mut data: Payload, sender: &mut Sender, context: &mut Context) {
        let task = &mut self.tasks[slot];
        task.state = State::Running;
        let (lun, cdb, (data_in, data_out)) =
            (Lun::from_bytes(task.header.lun()), task.header.cdb(), task.expected());
        let command = Command { tag: slot as u64, lun, cdb: &cdb, data_in, data_out };
        match context.engine.command_from(self.nexus, &command, task.offset) {
            Step::Done(response) => self.finish(slot, response, sender, context),
            Step::NeedsData { task, bytes } => {
                // The initiator may have offered more than the CDB asks for.
                match &mut data {
                    Payload::Buffer(buffer) => buffer.set_len(bytes as usize),
                    Payload::Lent(view) if view.len() > bytes as usize => {
                        *view = view.slice(0, bytes as usize)
                    }
                    _ => {}
                }
                if let Some(limits) = &mut self.limits {
                    limits.charge_data(lun, &cdb, &data);
                }
                context.engine.data_out(task, data);
            }
            Step::Running => {}
        }
    }

    /// Sends the data of a part, and lets the command wait for the memory of the next one, ahead of all
    /// others.
    fn end_part(&mut self, slot: Slot, data: Payload, sender: &mut Sender, context: &Context) {
        mark!("iscsi-command-in-parts");
        let task = &mut self.tasks[slot];
        sender.quota.release(std::mem::take(&mut task.charged));
        if !data.is_empty() {
            task.numbered = sender.send_data(task.position(), data, None, &context.pool);
        }
        task.offset += TRANSFER_BYTES_MAX;
        (task.state, task.received, task.is_paid) = (State::Queued, 0, false);
        self.started -= 1;
        self.queued.push_front(slot);
    }

    /// Ends a command that the engine does not have.
    fn fail(
        &mut self,
        slot: Slot,
        status: Status,
        sense: Option<Sense>,
        sender: &mut Sender,
        context: &Context,
    ) {
        let task = &self.tasks[slot];
        let residual = Residual::Under(task.header.get(Field::EXPECTED_BYTES) - task.offset);
        self.finish(slot, Response { status, sense, data: Payload::None, residual }, sender, context);
    }

    #[inline]
    fn finish(&mut self, slot: Slot, response: Response, sender: &mut Sender, context: &Context) {
        let task = self.remove(slot, sender);
        let sense = response.sense.map(|sense| sense.to_bytes());
        let residual = match response.residual {
            Residual::None | Residual::Under(0) => (0, 0),
            Residual::Under(bytes) => (flag::UNDERFLOW, bytes),
            Residual::Over(bytes) => (flag::OVERFLOW, bytes),
        };
        let sense = sense.as_ref().map_or(&[][..], |sense| sense);
        let outcome = Outcome { status: response.status as u8, sense, residual };
        sender.complete(task.position(), response.data, outcome, &context.pool);
    }

    /// Forgets a command, and frees its slot in the window. The caller takes a waiting one out of the queue.
    #[inline]
    fn remove(&mut self, slot: Slot, sender: &mut Sender) -> Task {
        let task = self.tasks.remove(slot);
        match task.state {
            State::Queued => self.parked_bytes -= task.buffer.len(),
            State::Throttled => {
                self.parked_bytes -= task.buffer.len();
                self.started -= 1;
                if let Some(limits) = &mut self.limits {
                    limits.remove(&|waiting| waiting == slot);
                }
            }
            State::Receiving | State::Running => self.started -= 1,
            State::Refused => {}
        }
        sender.in_window -= u32::from(!task.header.is_immediate());
        sender.quota.release(task.charged);
        task
    }

    /// Takes an event of the engine.
    #[inline]
    pub(crate) fn take_event(&mut self, event: EventKind, sender: &mut Sender, context: &mut Context) {
        let slot = |tag| usize::try_from(tag).unwrap_or(usize::MAX);
        match event {
            EventKind::Done { tag, response } => self.finish(slot(tag), response, sender, context),
            EventKind::Part { tag, data } => self.end_part(slot(tag), data, sender, context),
            // The function's response follows, and tells the window.
            EventKind::Aborted { tag } => drop(self.remove(slot(tag), sender)),
            EventKind::Managed { tag, result } => self.managed(tag, result, sender),
            EventKind::Cleared(lun) => self.clear(lun),
            EventKind::Challenge(challenge) => {
                // Never zero, the tag of keep-alive pings, nor the reserved one.
                let tag = u32::try_from(challenge % u64::from(NO_TAG - 1)).unwrap_or(0) + 1;
                (self.challenge, self.challenged) = (Some((tag, challenge)), context.now);
                sender.ping(tag);
            }
            EventKind::Ended => unreachable!("the connection ends its session"),
        }
    }

    /// Pings again while a challenge is not answered.
    pub(crate) fn repeat_challenge(&mut self, now: Instant, sender: &mut Sender) {
        if let Some((tag, _)) = self.challenge
            && now.since(self.challenged) >= CHALLENGE_INTERVAL
        {
            self.challenged = now;
            sender.ping(tag);
        }
    }

    /// Takes the answer to a ping.
    pub(crate) fn ping_answered(&mut self, transfer_tag: u32, context: &mut Context) {
        if let Some((_, challenge)) = self.challenge.take_if(|(tag, _)| *tag == transfer_tag) {
            context.engine.confirm(self.nexus, challenge);
        }
    }
}
