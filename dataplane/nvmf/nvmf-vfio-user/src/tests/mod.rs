//! The controller under a small client.

mod drains;
mod reservations;

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use basalt_bdev::{
    BlockDevice, BlockSize, Channel, Completion, DeviceInfo, IoError, OpenError, Operation, Rejected, Request,
};
use basalt_device_mem::RamDevice;
use basalt_nvme_wire::opcode::{Admin, Io};
use basalt_nvme_wire::pcie::{DOORBELLS, QueueCommand, QueueLayout};
use basalt_nvme_wire::register::{Configuration, ShutdownStatus};
use basalt_nvme_wire::{Sqe, Status};
use basalt_reactor::Handle;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use zerocopy::IntoBytes;

use crate::WriteData;
use crate::connection::{DMA_MAP, DMA_UNMAP, GET_REGION_INFO, REGION_READ, REGION_WRITE, RESET, SET_IRQS};
use crate::controller::admin::DOORBELL_BUFFER_CONFIG;
use crate::controller::pages::{MISALIGNED, OUTSIDE};
use crate::sim::{DATA, END, ENTRIES, Rig, command, io, layout, message};

const ENABLE: u32 = Configuration::ENABLE.0;
const OK: Status = Status::SUCCESS;

#[derive(Debug, Default)]
struct Script {
    is_stalled: bool,
    /// First blocks of the stalled requests, and of one that may go on.
    stalled: Vec<u64>,
    released: Option<u64>,
    error: Option<IoError>,
    executed: Vec<Operation>,
}

/// Memory that stalls or fails as its script says.
#[derive(Debug)]
struct Disk(RamDevice, Arc<Mutex<Script>>);

struct DiskChannel {
    ram: Box<dyn Channel>,
    script: Arc<Mutex<Script>>,
    waiting: Vec<Request>,
    aborted: Vec<Request>,
}

impl BlockDevice for Disk {
    fn info(&self) -> &DeviceInfo {
        self.0.info()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        Ok(Box::new(DiskChannel {
            ram: self.0.open(handle)?,
            script: Arc::clone(&self.1),
            waiting: Vec::new(),
            aborted: Vec::new(),
        }))
    }
}

impl Channel for DiskChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        self.waiting.push(request);
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let (script, before) = (&mut *self.script.lock().unwrap(), completions.len());
        completions.extend(self.aborted.drain(..).map(|request| request.complete(Err(IoError::Aborted))));
        let released = script.released.take();
        for request in
            self.waiting.extract_if(.., |request| !script.is_stalled || released == Some(request.lba.0))
        {
            if let Some(error) = script.error {
                completions.push(request.complete(Err(error)));
            } else {
                script.executed.push(request.operation);
                self.ram.submit(request).unwrap();
            }
        }
        script.stalled = self.waiting.iter().map(|request| request.lba.0).collect();
        while self.ram.poll(completions) > 0 {}
        completions.len() - before
    }

    fn abort(&mut self, tag: u64) {
        self.aborted.extend(self.waiting.extract_if(.., |request| request.tag == tag));
    }
}

fn start(write_data: WriteData) -> (Rig, Arc<Mutex<Script>>) {
    let (ram, script) =
        (RamDevice::new("ram", uuid::Uuid::nil(), BlockSize::B512, 1 << 20).unwrap(), Arc::default());
    (Rig::new(Arc::new(Disk(ram, Arc::clone(&script))), write_data), script)
}

/// A rig whose device holds a command, with sevens at [`DATA`]. The function lets the device go on.
fn stalled(sqe: Sqe) -> (Rig, impl Fn(&mut Rig)) {
    let (mut rig, script) = start(WriteData::Copied);
    script.lock().unwrap().is_stalled = true;
    rig.write(DATA, &[7; 512]);
    rig.submit(1, sqe);
    assert_eq!(rig.completion(1), None);
    (rig, move |rig: &mut Rig| {
        script.lock().unwrap().is_stalled = false;
        rig.send(&[], &[]);
        rig.settle();
    })
}

fn block(opcode: Io) -> Sqe {
    io(opcode, 0, 1, [DATA, 0])
}

fn first_block(rig: &mut Rig) -> Vec<u8> {
    rig.write(DATA, &[0xff; 512]);
    assert_eq!(rig.run(1, block(Io::Read)), OK);
    rig.read(DATA, 512)
}

fn unmap(rig: &mut Rig, start: u64, end: u64) -> Option<Result<Vec<u8>, u32>> {
    rig.send(&message(DMA_UNMAP, [24, start, end - start].as_bytes()), &[]);
    rig.reply()
}

#[test]
fn data_passes_through_every_form_of_page_list() {
    let data: Vec<u8> = (0..0x8000_u32).flat_map(u32::to_le_bytes).collect();
    for write_data in [WriteData::Copied, WriteData::InPlace] {
        for (offset, blocks) in [(0, 8), (4, 8), (0, 16), (512, 16), (0, 256), (4092, 256)] {
            let (mut rig, _) = start(write_data);
            let (data, lead) = (&data[..blocks as usize * 512], 4096 - offset);
            // The list has one entry and a link in its first page, unless two entries are all.
            let run = |rig: &mut Rig, opcode, pages: &[u64]| {
                let count = (data.len() - lead).div_ceil(4096);
                rig.write(0x8ff0, [pages[1], if count > 2 { 0xa000 } else { pages[2] }].as_bytes());
                rig.write(0xa000, pages[2..].as_bytes());
                let second = if count > 1 { 0x8ff0 } else { pages[1] };
                assert_eq!(rig.run(1, io(opcode, 3, blocks, [pages[0] + offset as u64, second])), OK);
            };
            let mut pages: Vec<u64> = (DATA..END).step_by(4096).collect();
            rig.write(DATA + offset as u64, data);
            run(&mut rig, Io::Write, &pages);
            pages.reverse();
            run(&mut rig, Io::Read, &pages);
            let read = pages[..33].iter().map(|page| rig.read(*page, 4096)).collect::<Vec<_>>().concat();
            assert!(read[offset..].starts_with(data), "{blocks} blocks at {offset}");
        }
    }
}

#[test]
fn bad_commands_fail_alone_and_reach_no_device() {
    let (mut rig, script) = start(WriteData::InPlace);
    for (queue, sqe, status) in [
        (1, io(Io::Write, 0, 1, [END, 0]), OUTSIDE),
        (1, io(Io::Write, 0, 16, [DATA, u64::MAX - 4095]), OUTSIDE),
        (1, io(Io::Write, 0, 16, [u64::MAX - 4095, 0]), OUTSIDE),
        (1, io(Io::Write, 0, 24, [DATA, DATA]), OUTSIDE),
        (1, io(Io::Write, 0, 16, [DATA, DATA + 8]), MISALIGNED),
        (1, io(Io::Write, 0, 24, [DATA, DATA + 4092]), MISALIGNED),
        (1, io(Io::Write, 0, 257, [DATA, DATA]), Status::INVALID_FIELD),
        (1, io(Io::Write, 2048, 1, [DATA, 0]), Status::LBA_OUT_OF_RANGE),
        (1, Sqe { flags: 0x40, ..block(Io::Write) }, Status::INVALID_FIELD),
        (1, block(Io::ReservationAcquire), Status::INVALID_OPCODE),
        (0, command(Admin::Fabrics.code(), [0; 2], [0; 2]), Status::INVALID_OPCODE),
        (0, layout(1).command(QueueCommand::CreateSubmission), Status::INVALID_QUEUE_ID),
        (0, layout(0).command(QueueCommand::DeleteSubmission), Status::INVALID_QUEUE_ID),
        (0, layout(2).command(QueueCommand::CreateSubmission), Status::new(1, 0)),
        (0, layout(1).command(QueueCommand::DeleteCompletion), Status::new(1, 0xc)),
    ] {
        assert_eq!(rig.run(queue, sqe), status.dnr(), "{sqe:?}");
    }
    assert_eq!(script.lock().unwrap().executed, []);
    assert_eq!(first_block(&mut rig), [0; 512]);
}

#[test]
fn the_log_of_commands_names_those_that_are_accepted() {
    let (mut rig, _) = start(WriteData::Copied);
    for queue in [0_u16, 1] {
        let log = command(Admin::GetLogPage.code(), [DATA, 0], [255 << 16 | 5, 0]);
        assert_eq!(rig.run(0, Sqe { cdw12: (1024 * u32::from(queue)).into(), ..log }), OK);
        for (opcode, entry) in (0..=u8::MAX).zip(rig.read(DATA, 1024).chunks(4)) {
            rig.submit(queue, command(opcode, [0; 2], [0; 2]));
            let is_known =
                rig.completion(queue).is_none_or(|cqe| cqe.status() != Status::INVALID_OPCODE.dnr());
            assert_eq!(entry[0] & 1 == 1, is_known, "opcode {opcode:#x} of queue {queue}");
        }
    }
}

#[test]
fn a_page_list_that_changes_later_has_no_effect() {
    let (mut rig, resume) = stalled(block(Io::Flush));
    rig.write(0x8000, [0xa000, DATA].as_bytes());
    rig.submit(1, io(Io::Read, 0, 24, [0x9000, 0x8000]));
    rig.settle();
    rig.write(0x8000, [END, END].as_bytes());
    resume(&mut rig);
    assert_eq!(rig.read(DATA, 512), [0; 512]);
}

#[test]
fn an_unmap_waits_for_the_commands_in_its_range() {
    let (mut rig, resume) = stalled(block(Io::Read));
    assert!(unmap(&mut rig, END, 2 * END).unwrap().is_ok());
    assert_eq!(unmap(&mut rig, DATA, END), None);
    resume(&mut rig);
    assert!(rig.reply().unwrap().is_ok());
    assert_eq!((rig.completion(1).unwrap().status(), rig.read(DATA, 512)), (OK, vec![0; 512]));
    rig.submit(1, block(Io::Read));
    rig.pass(Duration::from_secs(6));
    assert_eq!(rig.completion(1).unwrap().status(), OUTSIDE);
}

#[test]
fn a_region_allows_the_accesses_that_its_flags_name() {
    for write_data in [WriteData::Copied, WriteData::InPlace] {
        for (flags, write, read) in
            [(0, OUTSIDE, OUTSIDE), (1, OK, OUTSIDE), (2, OUTSIDE, OK), (3, OK, OK), (7, OK, OK)]
        {
            let (mut rig, _) = start(write_data);
            let path = format!("/proc/self/fd/{}", rig.memory.as_raw_fd());
            let file = File::options().read(true).write(read == OK).open(path).unwrap();
            rig.ask(DMA_MAP, [flags << 32 | 32, END, END, 4096].as_bytes(), &[file.as_fd()]).unwrap();
            rig.write(END, &[7; 512]);
            assert_eq!(rig.run(1, io(Io::Write, 0, 1, [END, 0])), write, "flags {flags}");
            assert_eq!(first_block(&mut rig), [if write == OK { 7 } else { 0 }; 512]);
            assert_eq!(rig.run(1, io(Io::Read, 1, 1, [END, 0])), read, "flags {flags}");
            assert_eq!(rig.read(END, 512), [if read == OK { 0 } else { 7 }; 512]);
            let queue = QueueLayout { completion: END, ..layout(2) }.command(QueueCommand::CreateCompletion);
            for sqe in [queue, command(DOORBELL_BUFFER_CONFIG, [DATA, END], [0; 2])] {
                assert_eq!(rig.run(0, sqe) == OK, [write, read] == [OK; 2], "flags {flags}");
            }
        }
    }
}

#[test]
fn a_map_that_asks_for_another_kind_of_access_is_refused() {
    let (mut rig, _) = start(WriteData::Copied);
    let file = rig.memory.try_clone().unwrap();
    for (flags, files, error) in
        [(3, 0, None), (7, 0, Some(Errno::INVAL)), (11, 1, Some(Errno::NOTSUP)), (19, 1, Some(Errno::INVAL))]
    {
        let reply = rig.ask(DMA_MAP, [flags << 32 | 32, END, END, 4096].as_bytes(), &[file.as_fd()][..files]);
        assert_eq!(reply.err(), error.map(|error| error.raw_os_error().unsigned_abs()));
        assert_eq!(rig.run(1, io(Io::Read, 0, 1, [END, 0])), OUTSIDE);
    }
}

#[test]
fn commands_outlast_a_remap_of_queues_and_data() {
    let (mut rig, _) = start(WriteData::Copied);
    rig.use_shadows();
    for (start, end) in [(0x1000, DATA), (DATA, END)] {
        assert!(rig.map(start, end).is_err() && unmap(&mut rig, start, end - 4096).unwrap().is_err());
        unmap(&mut rig, start, end).unwrap().unwrap();
        rig.submit(1, block(Io::Read));
        assert_eq!(rig.completion(1), None);
        rig.map(start, end).unwrap();
        assert_eq!(rig.completion(1).unwrap().status(), OK);
    }
}

#[test]
fn every_kind_of_reset_waits_for_the_device_and_leaves_memory_alone() {
    type Kind = (fn(&mut Rig), fn(&mut Rig) -> bool);
    let kinds: [Kind; 4] = [
        (|_| {}, |rig| !rig.configure(0).ready),
        (|rig| assert!(rig.send(&message(RESET, &[]), &[])), |rig| rig.reply().is_some()),
        (|rig| rig.connect(b"{}\0"), |rig| rig.reply().is_some()),
        (
            |rig| rig.submit(0, layout(1).command(QueueCommand::DeleteSubmission)),
            |rig| rig.completion(0).is_some(),
        ),
    ];
    for (begin, is_done) in kinds {
        let (mut rig, resume) = stalled(block(Io::Read));
        begin(&mut rig);
        assert!(!is_done(&mut rig));
        resume(&mut rig);
        assert!(is_done(&mut rig));
        assert_eq!((rig.completion(1), rig.read(DATA, 512)), (None, vec![7; 512]));
    }
}

#[test]
fn an_impatient_driver_cannot_overtake_its_old_write() {
    let (mut rig, resume) = stalled(block(Io::Write));
    rig.configure(0);
    assert!(!rig.configure(ENABLE).ready);
    resume(&mut rig);
    assert!(rig.configure(ENABLE).ready);
}

#[test]
fn the_end_of_bus_mastering_ends_dma() {
    let (mut rig, resume) = stalled(block(Io::Read));
    rig.set(7, 4, 0);
    resume(&mut rig);
    assert_eq!((rig.completion(1), rig.read(DATA, 512)), (None, vec![7; 512]));
}

#[test]
fn the_end_of_bus_mastering_waits_for_a_write_that_reads_guest_memory() {
    for (write_data, waits) in [(WriteData::InPlace, true), (WriteData::Copied, false)] {
        let (mut rig, script) = start(write_data);
        script.lock().unwrap().is_stalled = true;
        rig.submit(1, block(Io::Write));
        assert_eq!(rig.completion(1), None);
        rig.send(&message(REGION_WRITE, [4_u32, 0, 7, 4, 0].as_bytes()), &[]);
        assert_eq!(rig.reply().is_none(), waits, "the guest may reuse the pages after the reply");
        script.lock().unwrap().is_stalled = false;
        rig.send(&[], &[]);
        assert_eq!(rig.reply().is_some_and(|reply| reply.is_ok()), waits);
        assert_eq!(rig.completion(1), None);
    }
}

#[test]
fn a_shutdown_is_complete_only_after_a_flush() {
    let (mut rig, script) = start(WriteData::Copied);
    for (error, status) in
        [(Some(IoError::Fenced), ShutdownStatus::Occurring), (None, ShutdownStatus::Complete)]
    {
        script.lock().unwrap().error = error;
        assert_eq!(rig.configure(ENABLE | Configuration::SHUTDOWN_NORMAL).shutdown, status);
    }
    assert_eq!(script.lock().unwrap().executed, [Operation::Flush]);
}

#[test]
fn a_fenced_write_is_repeated_with_its_first_data() {
    let (mut rig, script) = start(WriteData::Copied);
    script.lock().unwrap().error = Some(IoError::DeviceGone);
    assert_eq!(rig.run(1, block(Io::Write)), Status::WRITE_FAULT);
    script.lock().unwrap().error = Some(IoError::Fenced);
    rig.write(DATA, &[7; 512]);
    rig.submit(1, block(Io::Write));
    assert_eq!(rig.completion(1), None);
    rig.write(DATA, &[8; 512]);
    script.lock().unwrap().error = None;
    assert_eq!((rig.completion(1).unwrap().status(), first_block(&mut rig)), (OK, vec![7; 512]));
}

#[test]
fn an_abort_finds_its_command() {
    let (mut rig, _) = stalled(Sqe { command_id: 77.into(), ..block(Io::Write) });
    assert_eq!(rig.run(0, command(Admin::Abort.code(), [0; 2], [77 << 16 | 1, 0])), OK);
    let cqe = rig.completion(1).unwrap();
    assert_eq!((cqe.command_id.get(), cqe.sq_id.get(), cqe.status()), (77, 1, Status::ABORT_REQUESTED));
}

#[test]
fn shadow_doorbells_wake_a_server_that_sleeps_without_a_timer() {
    let (mut rig, _) = start(WriteData::Copied);
    first_block(&mut rig);
    rig.use_shadows();
    for _ in 0..3 * ENTRIES {
        assert_eq!((rig.run(1, block(Io::Read)), rig.next_timer), (OK, None));
    }
    assert_eq!(rig.completion(1), None);
}

#[test]
fn a_full_completion_queue_loses_nothing() {
    let (mut rig, _) = start(WriteData::Copied);
    rig.use_shadows();
    for id in 0..ENTRIES + 8 {
        rig.submit(1, Sqe { command_id: id.into(), ..block(Io::Read) });
        rig.settle();
    }
    assert!(std::iter::from_fn(|| rig.completion(1)).map(|cqe| cqe.command_id.get()).eq(0..ENTRIES + 8));
}

#[test]
fn a_client_like_that_of_spdk_gets_mapped_doorbells() {
    let (mut rig, _) = start(WriteData::InPlace);
    let mut question = [0_u32; 1016];
    question[0] = 4064;
    assert_eq!((rig.ask(GET_REGION_INFO, question.as_bytes(), &[]).unwrap().len(), rig.fds.len()), (32, 0));
    rig.connect(&[]);
    rig.boot();
    let info = [64_u32, 15, 0, 32, 0x4000, 0, 0, 0, 0x1_0001, 0, 1, 0, 0x1000, 0, 0x1000, 0];
    assert_eq!(rig.ask(GET_REGION_INFO, question.as_bytes(), &[]).unwrap(), info.as_bytes());
    rig.doorbells = Some(rig.fds.remove(0).into());
    rig.pass(Duration::from_secs(1));
    assert_eq!(first_block(&mut rig), [0; 512]);
}

#[test]
fn an_interrupt_waits_for_its_eventfd() {
    let ((mut rig, _), fd) = (start(WriteData::Copied), eventfd(0, EventfdFlags::NONBLOCK).unwrap());
    let is_signalled = || rustix::io::read(&fd, &mut [0; 8]).is_ok();
    assert!(rig.ask(SET_IRQS, [20_u32, 0x24, 2, 65, 1].as_bytes(), &[fd.as_fd()]).is_err());
    rig.ask(SET_IRQS, [20_u32, 0x24, 2, 0, 1].as_bytes(), &[fd.as_fd()]).unwrap();
    assert!(is_signalled() && !is_signalled());
    // The interrupt for errors exists, and is not vector 0.
    rig.ask(SET_IRQS, [20_u32, 0x24, 3, 0, 1].as_bytes(), &[]).unwrap();
    assert_eq!(rig.run(0, command(Admin::Identify.code(), [DATA, 0], [1, 0])), OK);
    assert!(is_signalled());
}

#[test]
fn faults_are_reported_until_a_reset() {
    let (mut rig, _) = start(WriteData::Copied);
    assert!(rig.ask(REGION_READ, [4095_u32, 0, 7, 2].as_bytes(), &[]).is_err());
    rig.set(0, DOORBELLS + 8, ENTRIES.into());
    assert!(rig.configure(ENABLE).fatal && rig.server.status().fault.unwrap().contains("doorbell"));
    rig.configure(0);
    rig.enable();
    assert_eq!((first_block(&mut rig), rig.server.status().fault), (vec![0; 512], None));
}

#[test]
fn memory_that_is_cut_off_is_not_written_to_the_disk() {
    let (mut rig, script) = start(WriteData::Copied);
    rig.memory.set_len(DATA).unwrap();
    rig.submit(1, block(Io::Write));
    assert_eq!(rig.completion(1), None);
    assert!(rig.server.status().fault.unwrap().contains("memory is gone"));
    assert_eq!(script.lock().unwrap().executed, []);
}
