//! One control-plane process: a member, its disk, its clock, and the state between crash and restart.

use crate::control::fuse::{Fuse, FusedDisk};
use crate::control::world::Caller;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_core::{
    Config, Fatal, InstallJob, Member, NodeMessage, Now, Outputs, ReplyTo, SessionId, SnapshotJob,
};
use basalt_model::{MemberId, Timestamp};
use basalt_raft::{Disk, MemoryDisk, WrittenSnapshot};
use basalt_reactor::sim::DriftingClock;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Number of a run of one process, which identifies events that were meant for an earlier run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Life(pub u32);

/// A process that runs, ran or will run.
#[derive(Debug)]
pub struct Process {
    /// Its member id.
    pub id: MemberId,
    /// Configuration at the start.
    pub config: Config,
    /// Disk, which survives the process.
    pub disk: MemoryDisk,
    /// How it sees time.
    pub clock: DriftingClock,
    /// Its current or last run.
    pub life: Life,
    /// The run, while it lasts.
    pub running: Option<Running>,
    /// True if it never starts again: its disk was destroyed, or its member was removed.
    pub buried: bool,
    /// Its disk was lost after it had voted: it must not be part of any cluster again.
    pub disk_lost: bool,
}

/// A process that runs.
#[derive(Debug)]
pub struct Running {
    /// The production code.
    pub member: Member<FusedDisk>,
    /// Kills it at a chosen disk operation.
    pub fuse: Fuse,
    /// True while the process stands still; messages to it wait.
    pub paused: bool,
    /// Messages of sessions that wait, in order; `None` is the end of a session.
    pub waiting: VecDeque<(usize, SessionId, Option<Box<NodeMessage>>)>,
    /// True if work is already due.
    pub work_due: bool,
    /// Who waits for which reply.
    pub callers: BTreeMap<ReplyTo, (Caller, u64)>,
    /// The daemon at the other end of each session, by its number.
    pub sessions: BTreeMap<SessionId, usize>,
    replies: u64,
    /// Raft snapshot in progress, with the time of its next stage. A crash drops it.
    snapshot: Option<(Instant, SnapshotStage)>,
    /// Snapshot of the leader that is being loaded, with the time at which that ends.
    install: Option<(Instant, Box<InstallJob<<FusedDisk as Disk>::File>>)>,
}

/// Stage of a raft snapshot, which a real member writes on another thread.
#[derive(Debug)]
enum SnapshotStage {
    Begun(Box<SnapshotJob<<FusedDisk as Disk>::File>>),
    Written(WrittenSnapshot),
}

/// Returns the duration of a stage of a snapshot. Some stages outlast an election, or the installation of
/// the leader's snapshot, which takes longer while faults strike.
fn stage_duration(random: &mut SeededRandom, is_faulty: bool) -> Duration {
    let (one_in, long) = if is_faulty { (4, 10_000) } else { (8, 3_000) };
    let millis_max = if random.chance(1, one_in) { long } else { 30 };
    Duration::from_millis(random.below(millis_max))
}

impl Running {
    /// Does one turn of the member, and advances its raft snapshot as the server's driver does.
    ///
    /// # Errors
    /// The member's error, which ends the process.
    pub fn work(
        &mut self,
        world: Instant,
        random: &mut SeededRandom,
        is_faulty: bool,
    ) -> Result<Outputs, Fatal> {
        let outputs = self.member.take_outputs()?;
        match self.snapshot.take_if(|(due, _)| *due <= world) {
            Some((_, SnapshotStage::Begun(job))) => {
                self.snapshot =
                    Some((world + stage_duration(random, is_faulty), SnapshotStage::Written(job.run()?)));
            }
            Some((_, SnapshotStage::Written(written))) => self.member.finish_snapshot(written)?,
            None => {}
        }
        if let Some(job) = self.member.begin_snapshot()? {
            self.snapshot =
                Some((world + stage_duration(random, is_faulty), SnapshotStage::Begun(Box::new(job))));
        }
        if let Some((_, job)) = self.install.take_if(|(due, _)| *due <= world) {
            self.member.finish_install(job.run()?);
        }
        if let Some(job) = self.member.begin_install() {
            self.install = Some((world + stage_duration(random, false), Box::new(job)));
        }
        Ok(outputs)
    }

    /// A new number for a reply to `caller`.
    pub fn expect_reply(&mut self, caller: Caller, attempt: u64) -> ReplyTo {
        self.replies += 1;
        let reply_to = ReplyTo(self.replies);
        self.callers.insert(reply_to, (caller, attempt));
        reply_to
    }
}

impl Process {
    /// A process that has not been started yet.
    pub fn new(config: Config, clock: DriftingClock) -> Self {
        Self {
            id: config.member.id,
            config,
            disk: MemoryDisk::new(),
            clock,
            life: Life(0),
            running: None,
            buried: false,
            disk_lost: false,
        }
    }

    /// Time as the process believes it.
    pub fn now(&self, world: Instant) -> Now {
        let monotonic = self.clock.show(world);
        Now { monotonic, wall: Timestamp(monotonic.as_nanos() / 1_000_000) }
    }

    /// Starts the process from its disk.
    ///
    /// # Errors
    /// The member's error when it opens the disk.
    pub fn start(&mut self, world: Instant, seed: u64) -> Result<(), Fatal> {
        assert!(self.running.is_none() && !self.buried, "a process is started twice or after its end");
        self.life.0 += 1;
        let fuse = Fuse::default();
        let disk = FusedDisk::new(self.disk.clone(), fuse.clone());
        let member = Member::open(self.config.clone(), disk, self.now(world), seed)?;
        self.running = Some(Running {
            member,
            fuse,
            paused: false,
            waiting: VecDeque::new(),
            work_due: false,
            callers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            replies: 0,
            snapshot: None,
            install: None,
        });
        Ok(())
    }
}
