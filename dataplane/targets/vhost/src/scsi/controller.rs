//! Requests on their way between the queues and the SCSI engine.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::Cost;
use basalt_dma::{ALIGNMENT, BufferBudget, BufferQuota, MAX_CLASS_BYTES, Payload, PeerUsage, pool_bytes};
use basalt_reactor::{Handle, Progress};
use basalt_scsi::{
    Command, Engine, Event, EventKind, Function, FunctionResult, Initiator, Lun, NexusId, Step, TASKS_MAX,
    TRANSFER_BYTES_MAX, Target,
};
use virtio_bindings::virtio_scsi::{
    VIRTIO_SCSI_F_CHANGE, VIRTIO_SCSI_F_HOTPLUG, VIRTIO_SCSI_S_ABORTED, VIRTIO_SCSI_S_FUNCTION_REJECTED,
    VIRTIO_SCSI_S_FUNCTION_SUCCEEDED, VIRTIO_SCSI_S_INCORRECT_LUN, VIRTIO_SCSI_S_OK, VIRTIO_SCSI_S_RESET,
    VIRTIO_SCSI_T_TMF_ABORT_TASK, VIRTIO_SCSI_T_TMF_ABORT_TASK_SET, VIRTIO_SCSI_T_TMF_CLEAR_TASK_SET,
    VIRTIO_SCSI_T_TMF_I_T_NEXUS_RESET, VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET, VIRTIO_SCSI_T_TMF_QUERY_TASK,
    VIRTIO_SCSI_T_TMF_QUERY_TASK_SET,
};

use super::ScsiOptions;
use super::events::Events;
use super::limits::Limits;
use super::wire::{self, CONTROL_QUEUE, Code, Control, EVENT_QUEUE, REQUEST_BYTES, Request};
use crate::block::WriteData;
use crate::transport::{Chain, DeviceType, Queues};

/// Commands that one turn starts. The guest works on one batch while we work on the next.
const BATCH: usize = 16;
/// Pause before a command asks for memory again.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Operation codes of WRITE(10) and WRITE(16). Other data is read more than once, so it must not lie in guest
/// memory.
const WRITES: [u8; 2] = [0x2a, 0x8a];

/// One command of the guest. Its slot is its tag in the engine.
#[derive(Default)]
struct Job {
    chain: Chain,
    /// The command while it waits for the I/O limits or for memory. Its data stays in the guest.
    waiting: Option<Request>,
    /// Index of a throttle, and the cost that it has counted, or will when it releases the job.
    cost: Option<(usize, Cost)>,
    /// The command while the engine has it.
    request: Option<Request>,
    /// Bytes of the quota that it holds.
    charged: usize,
}

/// The request of the control queue that is under way. Others wait in their ring.
#[derive(Clone, Copy)]
enum Managing {
    None,
    /// Waiting until the commands that the guest has sent before are taken.
    Taken(Control),
    Running(Control),
    /// Waiting for the next turn, so that the guest sees the end of aborted commands first.
    Done(Control, Code),
}

/// The virtio-scsi device type.
pub(crate) struct Controller {
    handle: Handle,
    target: Arc<Target>,
    options: ScsiOptions,
    engine: Engine,
    /// Nexus and events of the front end that is served.
    nexus: Option<NexusId>,
    events: Option<Events>,
    /// True once the guest has sent a command, or was told to look at everything again.
    is_known: bool,
    limits: Limits,
    quota: BufferQuota,
    jobs: Vec<Job>,
    free: Vec<usize>,
    /// Job that waits for memory. No other is taken meanwhile.
    starved: Option<usize>,
    managing: Managing,
    control: Chain,
    engine_events: Vec<Event>,
}

impl Controller {
    pub(crate) fn new(handle: &Handle, target: Arc<Target>, options: ScsiOptions) -> Self {
        let budget =
            handle.singleton(|| BufferBudget::new(handle.buffers().stats().limit_bytes, MAX_CLASS_BYTES));
        Self {
            handle: handle.clone(),
            limits: Limits::default(),
            target,
            options,
            engine: Engine::new(handle),
            nexus: None,
            events: None,
            is_known: false,
            quota: BufferQuota::new(&budget, &PeerUsage::default()),
            jobs: Vec::new(),
            free: Vec::new(),
            starved: None,
            managing: Managing::None,
            control: Chain::default(),
            engine_events: Vec::new(),
        }
    }

    /// Starts up to `limit` commands. Returns their number, and true if no other is left in the rings.
    fn admit(&mut self, queues: &mut Queues, nexus: NexusId, limit: usize) -> (usize, bool) {
        for count in 0..limit {
            let slot = match self.starved.take().or_else(|| self.limits.release()) {
                Some(slot) => slot,
                None if self.free.is_empty() && self.jobs.len() == TASKS_MAX => return (count, false),
                None if self.is_backlogged() => return (count, false),
                None => {
                    let Some(slot) = self.take(queues) else { return (count, true) };
                    if !self.accept(queues, slot) {
                        continue;
                    }
                    slot
                }
            };
            if !self.start(queues, nexus, slot) {
                self.starved = Some(slot);
                self.handle.wake_at(self.handle.now() + RETRY_PAUSE);
                return (count, false);
            }
        }
        (limit, false)
    }

    /// Takes a chain of a request queue into a free job.
    #[inline]
    fn take(&mut self, queues: &mut Queues) -> Option<usize> {
        if self.free.is_empty() {
            self.free.push(self.jobs.len());
            self.jobs.push(Job::default());
        }
        let slot = *self.free.last()?;
        queues.pop_above(EVENT_QUEUE + 1, &mut self.jobs[slot].chain).then(|| self.free.pop())?
    }

    /// True while the throttle has enough commands. A task management function needs all that came before it.
    #[inline]
    fn is_backlogged(&self) -> bool {
        self.limits.is_backlogged(|slot| self.jobs[slot].waiting)
            && !matches!(self.managing, Managing::Taken(_))
    }

    /// Reads a new command and pays for it; false if it was refused, or waits for the I/O limits.
    #[inline]
    fn accept(&mut self, queues: &mut Queues, slot: usize) -> bool {
        let job = &mut self.jobs[slot];
        let request = match Request::parse(&job.chain) {
            Ok(request) => request,
            Err(code) => {
                let written = wire::refuse(&job.chain, code);
                self.finish(queues, slot, written);
                return false;
            }
        };
        job.waiting = Some(request);
        job.cost = self.limits.cost(&request);
        job.cost.is_none_or(|(index, cost)| self.limits.throttles[index].admit_or_wait(slot, cost))
    }

    /// Hands a command to the engine; false while memory is short.
    #[inline]
    fn start(&mut self, queues: &mut Queues, nexus: NexusId, slot: usize) -> bool {
        let job = &mut self.jobs[slot];
        let Some(request) = job.waiting else {
            // It was aborted in the throttle.
            self.release(slot);
            return true;
        };
        let bytes = request.data_in.max(request.data_out).min(TRANSFER_BYTES_MAX) as usize;
        let charge = if bytes == 0 { 0 } else { pool_bytes(bytes) };
        if queues.is_memory_lost() || !self.quota.try_charge(charge) {
            return false;
        }
        (job.request, job.charged) = (job.waiting.take(), charge);
        self.run(queues, nexus, slot, &request);
        true
    }

    /// Hands a command, or its next part, to the engine. All parts use the memory that the first was charged
    /// for.
    #[inline]
    fn run(&mut self, queues: &mut Queues, nexus: NexusId, slot: usize, request: &Request) {
        let (job, &Request { lun, ref cdb, data_in, data_out, offset, .. }) = (&self.jobs[slot], request);
        let command = Command { tag: slot as u64, lun, cdb, data_in, data_out };
        match self.engine.command_from(nexus, &command, offset) {
            Step::Running => {}
            Step::Done(response) => {
                let written = request.respond(&job.chain, &response);
                self.finish(queues, slot, written);
            }
            Step::NeedsData { task, bytes } => {
                let is_in_place = self.options.write_data == WriteData::InPlace && WRITES.contains(&cdb[0]);
                let start = REQUEST_BYTES + offset as usize;
                let view = is_in_place.then(|| job.chain.lend(start, bytes as usize, ALIGNMENT)).flatten();
                let data = view.map(Payload::Lent).unwrap_or_else(|| {
                    let mut buffer = self.handle.buffers().take_or_allocate(bytes as usize);
                    job.chain.read(start, &mut buffer);
                    buffer.into()
                });
                if !queues.is_memory_lost() {
                    self.engine.data_out(task, data);
                }
            }
        }
    }

    #[inline]
    fn finish(&mut self, queues: &mut Queues, slot: usize, written: usize) {
        queues.complete(&mut self.jobs[slot].chain, written);
        self.release(slot);
    }

    #[inline]
    fn release(&mut self, slot: usize) {
        let job = &mut self.jobs[slot];
        if let Some((index, cost)) = job.cost.take() {
            self.limits.throttles[index].complete(cost);
        }
        self.quota.release(std::mem::take(&mut job.charged));
        job.request = None;
        self.free.push(slot);
    }

    /// Completes the last request of the control queue, and takes the next; true if anything was done.
    #[inline]
    fn turn_control(&mut self, queues: &mut Queues) -> bool {
        match self.managing {
            Managing::Done(control, code) => {
                let written = control.respond(&self.control, code);
                queues.complete(&mut self.control, written);
                self.managing = Managing::None;
            }
            Managing::None if queues.pop_from(CONTROL_QUEUE, &mut self.control) => {
                self.managing = Managing::Taken(Control::parse(&self.control));
            }
            _ => return false,
        }
        true
    }

    /// The function for the engine, or the response code of a request that ends at once.
    fn function(&self, control: Control) -> Result<Function, Code> {
        let (subtype, lun, tag) = match control {
            Control::Function { subtype, lun, tag } => (subtype, lun, tag),
            Control::Notifications => return Err(VIRTIO_SCSI_S_OK),
            Control::Refused(code) => return Err(code),
        };
        let is_present =
            |found: Option<u64>| found.map_or(VIRTIO_SCSI_S_OK, |_| VIRTIO_SCSI_S_FUNCTION_SUCCEEDED);
        match subtype {
            VIRTIO_SCSI_T_TMF_I_T_NEXUS_RESET => Ok(Function::ResetNexus),
            _ if self.target.unit(lun).is_none() => Err(VIRTIO_SCSI_S_INCORRECT_LUN),
            VIRTIO_SCSI_T_TMF_ABORT_TASK => {
                self.find(lun, Some(tag)).map(|tag| Function::AbortTask { lun, tag }).ok_or(VIRTIO_SCSI_S_OK)
            }
            VIRTIO_SCSI_T_TMF_ABORT_TASK_SET => Ok(Function::AbortTaskSet(lun)),
            VIRTIO_SCSI_T_TMF_CLEAR_TASK_SET => Ok(Function::ClearTaskSet(lun)),
            VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET => Ok(Function::ResetUnit(lun)),
            VIRTIO_SCSI_T_TMF_QUERY_TASK => Err(is_present(self.find(lun, Some(tag)))),
            VIRTIO_SCSI_T_TMF_QUERY_TASK_SET => Err(is_present(self.find(lun, None))),
            _ => Err(VIRTIO_SCSI_S_FUNCTION_REJECTED),
        }
    }

    /// The engine's tag of a command at `lun` with the guest's `tag`, or with any.
    fn find(&self, lun: Lun, tag: Option<u64>) -> Option<u64> {
        let is_meant = |request: Request| request.lun == lun && tag.is_none_or(|tag| tag == request.tag);
        self.jobs
            .iter()
            .position(|job| job.request.or(job.waiting).is_some_and(is_meant))
            .map(|slot| slot as u64)
    }

    /// Begins a function, and ends the throttled commands that it concerns. Their jobs stay in the throttle.
    fn manage(&mut self, queues: &mut Queues, nexus: NexusId, function: Function) {
        let code = self.abort_code();
        for (slot, job) in (0..).zip(&mut self.jobs) {
            let concerns = |request: &mut Request| match function {
                Function::AbortTask { tag, .. } => tag == slot,
                Function::AbortTaskSet(lun) | Function::ClearTaskSet(lun) | Function::ResetUnit(lun) => {
                    lun == request.lun
                }
                Function::ResetTarget | Function::ResetNexus => true,
            };
            if job.waiting.take_if(concerns).is_some() {
                let written = wire::refuse(&job.chain, code);
                queues.complete(&mut job.chain, written);
            }
        }
        self.engine.manage(nexus, 0, function);
    }

    /// Passes the engine's events on to the guest.
    #[inline]
    fn collect(&mut self, queues: &mut Queues) -> Progress {
        let mut engine_events = std::mem::take(&mut self.engine_events);
        let progress = self.engine.poll(&mut engine_events);
        let slot_of = |tag| usize::try_from(tag).expect("a tag is a job's slot");
        for Event { nexus, kind, .. } in engine_events.drain(..) {
            match kind {
                EventKind::Done { tag, response } => {
                    let Job { chain, request, .. } = &self.jobs[slot_of(tag)];
                    let written = request.as_ref().expect("the job is under way").respond(chain, &response);
                    self.finish(queues, slot_of(tag), written);
                }
                EventKind::Part { tag, data } => {
                    let Job { chain, request, .. } = &mut self.jobs[slot_of(tag)];
                    let request = request.as_mut().expect("the job is under way");
                    request.write_data(chain, &data);
                    request.offset += TRANSFER_BYTES_MAX;
                    let next = *request;
                    drop(data);
                    self.run(queues, nexus, slot_of(tag), &next);
                }
                EventKind::Aborted { tag } => {
                    let written = wire::refuse(&self.jobs[slot_of(tag)].chain, self.abort_code());
                    self.finish(queues, slot_of(tag), written);
                }
                EventKind::Managed { result, .. } => self.end_function(match result {
                    FunctionResult::Complete | FunctionResult::NoTask => VIRTIO_SCSI_S_OK,
                    FunctionResult::NoUnit => VIRTIO_SCSI_S_INCORRECT_LUN,
                    FunctionResult::Rejected => VIRTIO_SCSI_S_FUNCTION_REJECTED,
                }),
                // No network holds a guest's writes back.
                EventKind::Challenge(challenge) => self.engine.confirm(nexus, challenge),
                // The engine gets each command, and each next part, at once.
                EventKind::Cleared(_) => {}
                EventKind::Ended => self.nexus = None,
            }
        }
        self.engine_events = engine_events;
        progress
    }

    /// Response code of commands that the running function ends. Linux repeats a command after a reset.
    fn abort_code(&self) -> Code {
        match self.managing {
            Managing::Running(Control::Function {
                subtype: VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET | VIRTIO_SCSI_T_TMF_I_T_NEXUS_RESET,
                ..
            }) => VIRTIO_SCSI_S_RESET,
            _ => VIRTIO_SCSI_S_ABORTED,
        }
    }

    fn end_function(&mut self, code: Code) {
        if let Managing::Running(control) = self.managing {
            self.managing = Managing::Done(control, code);
        }
    }

    /// Ends the requests of a nexus that the target's owner has ended, once it has drained. The guest sees a
    /// reset.
    #[cold]
    fn reset(&mut self, queues: &mut Queues) {
        for slot in 0..self.jobs.len() {
            if self.jobs[slot].request.is_some() {
                let written = wire::refuse(&self.jobs[slot].chain, VIRTIO_SCSI_S_RESET);
                self.finish(queues, slot, written);
            }
        }
        self.end_function(VIRTIO_SCSI_S_OK);
    }
}

impl DeviceType for Controller {
    const HAS_CONFIG: bool = false;

    fn features(&self) -> u64 {
        1 << VIRTIO_SCSI_F_HOTPLUG | 1 << VIRTIO_SCSI_F_CHANGE
    }

    fn config(&self) -> Vec<u8> {
        Vec::new()
    }

    fn generation(&self) -> u64 {
        0
    }

    fn poll(&mut self, queues: &mut Queues) -> Progress {
        let Some(nexus) = self.nexus else {
            if !self.engine.is_idle() {
                return self.collect(queues);
            }
            self.reset(queues);
            let initiator = Initiator { name: self.options.initiator.clone(), ..Initiator::default() };
            self.nexus = Some(self.engine.open(&self.target, initiator, 0));
            return Progress::Busy;
        };
        let is_used = |index| self.jobs.iter().any(|job| job.cost.is_some_and(|(at, _)| at == index));
        self.limits.refresh(&self.target, &self.handle, is_used);
        let events = self.events.get_or_insert_with(|| Events::new(&self.target));
        if queues.has_resumed() && !std::mem::replace(&mut self.is_known, true) {
            events.announce_all();
        }
        let has_told = events.poll(&self.handle, &self.target, queues);
        let mut is_busy = self.turn_control(queues) || has_told;
        let limit = if matches!(self.managing, Managing::Taken(_)) { usize::MAX } else { BATCH };
        let (count, is_empty) = self.admit(queues, nexus, limit);
        if let (Managing::Taken(control), true) = (self.managing, is_empty) {
            (self.managing, is_busy) = (Managing::Running(control), true);
            match self.function(control) {
                Ok(function) => self.manage(queues, nexus, function),
                Err(code) => self.end_function(code),
            }
        }
        self.is_known |= count > 0;
        self.collect(queues).or(Progress::busy_if(is_busy || count > 0))
    }

    fn drain(&mut self) -> bool {
        self.nexus.take().into_iter().for_each(|nexus| self.engine.close(nexus));
        (self.events, self.is_known) = (None, false);
        self.engine.poll(&mut self.engine_events);
        if self.engine.is_idle() {
            self.quota.release(self.jobs.drain(..).map(|job| job.charged).sum());
            self.free.clear();
            self.limits = Limits::default();
            (self.starved, self.managing, self.control) = (None, Managing::None, Chain::default());
        }
        self.engine.is_idle()
    }
}
