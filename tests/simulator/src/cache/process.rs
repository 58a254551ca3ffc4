//! One run of the process with the cache: its hosts, and an administrator who keeps changing the cache.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba, Operation, Request};
use basalt_cache::{Anchor, Cache, FastDisk, Label, Mode, Settings, Setup, SlowDisk, State};
use basalt_clock::Random;
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_dma::{Buffer, Payload};
use basalt_reactor::Handle;

use super::oracle::{DISK_SECTORS, Oracle, content};
use crate::event;

pub(super) const SLOW: [&str; 2] = ["/slow0", "/slow1"];
pub(super) const FAST: &str = "/fast";
const HOSTS: usize = 8;

/// State that outlives processes.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) oracle: RefCell<Oracle>,
    pub(super) label: Cell<Option<Label>>,
    pub(super) operations: Cell<u64>,
    /// Faults of the current process.
    pub(super) is_fast_away: Cell<bool>,
    pub(super) fast_fails: Cell<bool>,
    pub(super) slow_fails: Cell<bool>,
}

struct LedgerAnchor(Handle, Rc<Ledger>);

impl Anchor for LedgerAnchor {
    fn store(&self, label: Option<Label>) -> basalt_cache::Stored<'_> {
        Box::pin(async move {
            let longest =
                if label.is_some_and(|label| label.dirty) && self.0.clone().chance(1, 3) { 400 } else { 40 };
            self.0.sleep(Duration::from_millis(self.0.clone().below(longest))).await;
            self.1.label.set(label);
            self.0.sleep(Duration::from_millis(2)).await;
            Ok(())
        })
    }
}

pub(super) struct Process {
    handles: [Handle; 2],
    ledger: Rc<Ledger>,
    setup: Setup,
    cache: RefCell<Option<Rc<Cache>>>,
}

impl Process {
    /// Opens disks and cache; `None` if a dirty cache is not to be had.
    pub(super) async fn open(handles: [Handle; 2], ledger: Rc<Ledger>) -> Option<Rc<Self>> {
        let open = |path: &str| -> Arc<dyn BlockDevice> {
            let options = UringOptions {
                name: path.into(),
                uuid: uuid::Uuid::nil(),
                block_size: None,
                disk: Default::default(),
            };
            Arc::new(UringDevice::open(&handles[0], path.as_ref(), &options).expect("the disk is free"))
        };
        let fast = (!ledger.is_fast_away.get()).then(|| FastDisk { name: FAST.into(), device: open(FAST) });
        let setup = Setup {
            fast: fast.into_iter().collect(),
            slow: (0..).zip(SLOW.map(|path| SlowDisk::new(open(path)))).collect(),
            anchor: Rc::new(LedgerAnchor(handles[0].clone(), Rc::clone(&ledger))),
            settings: draw_settings(&mut handles[0].clone()),
        };
        let mut cache = None;
        if let Some(label) = ledger.label.get() {
            let opened = Cache::open(&handles[0], setup.clone(), label).await;
            let has_cause = ledger.is_fast_away.get() || ledger.fast_fails.get();
            assert!(has_cause || matches!(opened, Ok(Some(_))), "a sound cache does not open: {opened:?}");
            assert!(label.dirty || opened.is_ok(), "a clean cache keeps the disks from service");
            cache = opened.ok()?.map(Rc::new);
            cache.iter().for_each(|cache| cache.cover(&setup.slow).expect("no disk is new"));
        }
        Some(Rc::new(Self { handles, ledger, setup, cache: cache.into() }))
    }

    /// Runs hosts and administrator until the process ends.
    pub(super) async fn work(self: Rc<Self>) {
        let mut handle = self.handles[0].clone();
        if handle.chance(1, 2) {
            let recent = Vec::from(self.ledger.oracle.borrow().recent.clone());
            self.audit(&recent).await;
        }
        for reactor in self.handles.iter().cycle().take(HOSTS) {
            drop(reactor.spawn(Rc::clone(&self).host(reactor.clone())));
        }
        let mut settings = Some(self.setup.settings);
        loop {
            self.cache.borrow().iter().for_each(|cache| cache.configure(settings));
            let pause = Duration::from_millis(handle.within(5..600));
            handle.sleep(pause).await;
            settings = handle.chance(15, 16).then(|| draw_settings(&mut handle));
            let state = self.state();
            event!("the cache is {state:?}, and gets {settings:?}");
            assert!(
                self.ledger.fast_fails.get() || !matches!(state, Some(State::Dropped(_) | State::Lost(_)))
            );
            if matches!(state, None | Some(State::Detached)) && !self.setup.fast.is_empty() {
                let made = Cache::create(&handle, self.setup.clone(), [1; 16]).await;
                assert!(made.is_ok() || self.ledger.fast_fails.get(), "no cache is made: {made:?}");
                self.cache.replace(made.ok().map(Rc::new));
            }
            drop(handle.spawn(Rc::clone(&self).race()));
        }
    }

    /// Reads the sectors of the requests in flight. That may give any of their data, and must leave none
    /// behind.
    async fn race(self: Rc<Self>) {
        let (channels, busy) = (self.channels(&self.handles[0]), self.ledger.oracle.borrow().busy.clone());
        for sectors in busy {
            let (lba, blocks) =
                (Lba((sectors.start % DISK_SECTORS) as u64), BlockCount(sectors.len() as u64));
            channels[sectors.start / DISK_SECTORS].run(Request::read(0, lba, blocks, Payload::None)).await;
        }
    }

    /// Reads everything, drains and detaches the cache, and reads everything again.
    pub(super) async fn finish(&self) {
        let of_disk = |end: usize| (end - DISK_SECTORS..end).step_by(64).map(move |at| at..end.min(at + 64));
        let all: Vec<_> = of_disk(DISK_SECTORS).chain(of_disk(2 * DISK_SECTORS)).collect();
        self.audit(&all).await;
        if let Some(cache) = self.cache.take() {
            cache.configure(None);
            assert_eq!((cache.ended().await, self.ledger.label.get()), (State::Detached, None));
        }
        self.audit(&all).await;
    }

    /// Reads ranges with the clean lines and without them. Both must agree.
    async fn audit(&self, ranges: &[Range<usize>]) {
        let channels = self.channels(&self.handles[0]);
        for mode in [Mode::WriteAround, Mode::PassThrough] {
            self.cache
                .borrow()
                .iter()
                .for_each(|cache| cache.configure(Some(Settings { mode, ..self.setup.settings })));
            for range in ranges {
                self.request(&channels, Operation::Read, range.clone()).await;
            }
        }
    }

    async fn host(self: Rc<Self>, mut handle: Handle) {
        let (channels, oracle) = (self.channels(&handle), &self.ledger.oracle);
        loop {
            let (pause, sectors) = (Duration::from_micros(handle.below(8000)), draw_sectors(&mut handle));
            handle.sleep(pause).await;
            if oracle.borrow().busy.iter().any(|busy| busy.start < sectors.end && sectors.start < busy.end) {
                continue;
            }
            let fua = handle.chance(1, 3);
            let operation = match handle.below(100) {
                0 => Operation::Flush,
                1..6 => Operation::WriteZeroes { unmap: handle.chance(1, 2), fua },
                6..45 => Operation::Write { fua },
                _ => Operation::Read,
            };
            oracle.borrow_mut().busy.push(sectors.clone());
            self.request(&channels, operation, sectors.clone()).await;
            oracle.borrow_mut().busy.retain(|busy| *busy != sectors);
        }
    }

    async fn request(&self, channels: &[AsyncChannel], operation: Operation, sectors: Range<usize>) {
        let (oracle, disk) = (&self.ledger.oracle, sectors.start / DISK_SECTORS);
        let has_data = matches!(operation, Operation::Write { .. });
        let write = operation.modifies().then(|| oracle.borrow_mut().begin_write(sectors.clone(), !has_data));
        let flushed = (operation == Operation::Flush).then(|| oracle.borrow_mut().begin_flush(disk));
        let payload = write.as_ref().filter(|_| has_data).map_or(Payload::None, |write| {
            Buffer::copy_of(&Vec::from_iter(sectors.clone().map(|at| content(at, write.stamp))).concat())
                .into()
        });
        let (lba, blocks) = (Lba((sectors.start % DISK_SECTORS) as u64), BlockCount(sectors.len() as u64));
        let done = channels[disk].run(Request { tag: 0, operation, lba, blocks, payload }).await;
        crate::trace::set_now(self.handles[0].now());
        event!("{operation:?} {sectors:?} {:?}: {:?}", write.as_ref().map(|write| write.stamp), done.result);
        let oracle = &mut *oracle.borrow_mut();
        match (done.result, write, flushed) {
            (Err(error), ..) => return self.check_failure(error),
            (Ok(()), Some(write), _) => oracle.acknowledge(write, operation.forces()),
            (Ok(()), _, Some(writes)) => writes.iter().for_each(|write| oracle.make_durable(write)),
            (Ok(()), None, None) => oracle.check_read(sectors.start, &done.payload.to_vec()),
        }
        self.ledger.operations.update(|count| count + 1);
    }

    fn check_failure(&self, error: IoError) {
        let is_dirty = self.ledger.label.get().is_some_and(|label| label.dirty);
        let is_lost =
            is_dirty && self.ledger.fast_fails.get() && matches!(self.state(), Some(State::Lost(_)));
        assert!(is_lost || self.ledger.slow_fails.get(), "a host gets an error without a cause: {error}");
    }

    fn state(&self) -> Option<State> {
        self.cache.borrow().as_ref().map(|cache| cache.state())
    }

    fn channels(&self, handle: &Handle) -> Vec<AsyncChannel> {
        let open = |(_, disk): &(u8, SlowDisk)| {
            AsyncChannel::new(handle, disk.open(handle).expect("the disk is there"))
        };
        self.setup.slow.iter().map(open).collect()
    }
}

fn draw_settings(random: &mut impl Random) -> Settings {
    let mode = match random.below(12) {
        0 => Mode::PassThrough,
        1 => Mode::WriteAround,
        2..6 => Mode::WriteThrough,
        _ => Mode::WriteBack,
    };
    let dirty_limit_percent = if random.chance(1, 2) { 3 } else { 70 };
    Settings { mode, sequential_cutoff: random.below(2) << 17, dirty_limit_percent }
}

/// Draws a range near the end of a disk, further from it, or anywhere. Most consist of whole lines.
fn draw_sectors(random: &mut impl Random) -> Range<usize> {
    let mut below = |bound: usize| usize::try_from(random.below(bound as u64)).unwrap_or(0);
    let (reach, longest, unit) = (
        [40, 400, 4000, DISK_SECTORS, DISK_SECTORS][below(5)],
        [8, 8, 32, 200][below(4)],
        [1, 8, 8][below(3)],
    );
    let (start, base) = ((DISK_SECTORS - 1 - below(reach)) / unit * unit, below(2) * DISK_SECTORS);
    base + start..base + DISK_SECTORS.min(start + (1 + below(longest)).next_multiple_of(unit))
}
