//! Scenario `backup`: movers back up, restore, verify and delete in one history at once. A violation panics.

mod jobs;
mod mishaps;
mod store;

use std::rc::Rc;
use std::time::Duration;

use basalt_backup::memory::MemoryImage;
use basalt_backup::{CHUNK_BYTES, DEAD_BYTES_IGNORED};
use basalt_calls::{BackupKey, Keyring};
use basalt_clock::{Random, SeededRandom};
use futures::executor::LocalPool;
use futures::future::{FutureExt, LocalBoxFuture, abortable};
use futures::task::LocalSpawnExt;

use self::jobs::{Backup, Deletion};
use self::store::World;
use crate::event;
use crate::run::{Seed, Tally};

const CHUNK: u64 = CHUNK_BYTES as u64;
/// Chunks that hosts use: neighbours, and both sides of the borders between pages.
const PLACES: [u64; 12] = [0, 1, 2, 3, 15, 16, 17, 255, 256, 4095, 4096, 1 << 24];
const ROUNDS: usize = 4;
const BACKUPS_PER_ROUND: usize = 9;
/// Backups after which the key changes, under the jobs that run then.
const BACKUPS_PER_KEY: u64 = 16;

struct Run {
    world: Rc<World>,
    pool: LocalPool,
    random: SeededRandom,
    volume: MemoryImage,
    backups: Vec<Rc<Backup>>,
    /// True if the target gets keys after its first backups.
    has_keys: bool,
}

/// Returns true if the mark or planted bug of this name belongs to this scenario.
pub fn owns(name: &str) -> bool {
    name.starts_with("backup-")
}

/// Runs the scenario.
pub fn run(seed: Seed) -> Tally {
    let mut random = SeededRandom::new(seed.0 ^ 0xba_cc0b);
    let (world, volume) = (Rc::new(World::new(random.fork())), MemoryImage::new(16 * CHUNK + 4096));
    let mut run =
        Run { world, pool: LocalPool::new(), random, volume, backups: Vec::new(), has_keys: seed.0 % 2 == 1 };
    run.world.memory.keyring.replace(Keyring::opening([0, 1].map(key)));
    run.revive_pruned_head();
    for _ in 0..ROUNDS {
        run.with_faults(|run| (0..BACKUPS_PER_ROUND).for_each(|_| run.race()));
        run.audit();
        run.damage();
        run.audit();
    }
    for mishap in [Run::damage_head, Run::fill_store] {
        mishap(&mut run);
        run.audit();
    }
    run.delete_all();
    Tally { simulated: Duration::from_millis(run.world.now_ms.get()), ..run.world.tally.take() }
}

fn key(number: u8) -> BackupKey {
    BackupKey::parse(&[number; 32]).expect("the key has 32 bytes")
}

impl Run {
    /// Plays a race that chance seldom meets: a dead job's proposal takes the name of a pruned head, between
    /// another job's listing and its read.
    fn revive_pruned_head(&mut self) {
        let (world, victim) = (Rc::clone(&self.world), self.new_backup());
        self.finish(Rc::clone(&victim).make(Rc::clone(&world)));
        let (proposer, crash) = abortable(Rc::clone(&victim).delete(Rc::clone(&world)));
        let mut jobs = vec![
            (Some(("create", 10_000)), proposer.map(drop).boxed_local()),
            (None, self.new_backup().delete(Rc::clone(&world)).boxed_local()),
            (Some(("get", 10_000)), victim.delete(Rc::clone(&world)).boxed_local()),
        ];
        jobs.extend((0..2).map(|_| (None, self.new_backup().make(Rc::clone(&world)).boxed_local())));
        for (stall, job) in jobs {
            world.stall.set(stall);
            self.pool.spawner().spawn_local(job).expect("the pool exists");
            self.pass_time(world.now_ms.get() + 1000);
        }
        crash.abort();
        self.pass_time(u64::MAX);
        self.audit();
    }

    /// Starts a backup, and other jobs beside it.
    fn race(&mut self) {
        let backup = self.new_backup();
        self.start(backup.make(Rc::clone(&self.world)).boxed_local());
        if self.random.chance(1, 6) {
            let job = jobs::verify(self.backups.clone(), Rc::clone(&self.world));
            self.pool.spawner().spawn_local(job).expect("the pool exists");
        }
        for _ in 0..5 {
            let (backup, base, world) = (self.recent(), self.recent(), Rc::clone(&self.world));
            let job = match self.random.below(10) {
                0..4 => backup.make(world).boxed_local(),
                4..7 => backup.restore(Some(base), world).boxed_local(),
                _ => backup.delete(world).boxed_local(),
            };
            self.start(job);
        }
    }

    fn recent(&mut self) -> Rc<Backup> {
        let window = if self.random.chance(1, 6) { 12 } else { 3 };
        Rc::clone(self.world.choose(&self.backups[self.backups.len().saturating_sub(window)..]))
    }

    fn new_backup(&mut self) -> Rc<Backup> {
        let number = self.backups.len() as u64;
        if self.has_keys && number % BACKUPS_PER_KEY == BACKUPS_PER_KEY / 2 {
            let current = key(u8::from(number / BACKUPS_PER_KEY % 2 == 1));
            self.world.memory.keyring.replace(Keyring::opening([0, 1].map(key)).encrypting(&current));
        }
        let images = [(); 2].map(|()| self.snapshot());
        let bases = self.backups.iter().rev().take(6).flat_map(|backup| backup.snapshots()).collect();
        // Times overlap, so that the parent is not always the backup before.
        let backup = Rc::new(Backup::new(number, number + self.random.below(3), images, bases));
        self.backups.push(Rc::clone(&backup));
        backup
    }

    /// Changes the volume, and takes a snapshot. The volume may grow, or shrink as by a revert.
    fn snapshot(&mut self) -> MemoryImage {
        if self.random.chance(1, 6) {
            let last = self.world.choose(&PLACES[4..]) * CHUNK;
            if last < self.volume.size {
                self.volume.discard(last..u64::MAX);
            }
            self.volume.size = last + self.world.choose(&[4096, CHUNK]);
        }
        for _ in 0..self.random.below(8) {
            let offset = self.world.choose(&PLACES) * CHUNK;
            let Ok(room @ 1..) = usize::try_from(self.volume.size.saturating_sub(offset)) else { continue };
            let mut bytes = vec![0; room.min(*self.world.choose(&[100, 30_000, CHUNK_BYTES]))];
            match self.random.below(8) {
                0 => self.volume.discard(offset..offset + 2 * CHUNK),
                1 => self.volume.fill(offset, &bytes),
                _ => {
                    self.random.fill(&mut bytes);
                    self.volume.fill(offset, &bytes);
                }
            }
        }
        self.volume.clone()
    }

    /// Starts a job that may crash, and lets some time pass.
    fn start(&mut self, job: LocalBoxFuture<'static, ()>) {
        let (job, handle) = abortable(job);
        self.pool.spawner().spawn_local(job.map(drop)).expect("the pool exists");
        if self.random.chance(1, 4) {
            self.world.after(self.random.below(200), move |world| {
                world.fault("crash");
                handle.abort();
            });
        }
        let pause_ms = self.random.below(*self.world.choose(&[5, 100, 400]));
        self.pass_time(self.world.now_ms.get() + pause_ms);
    }

    fn finish(&mut self, job: impl Future<Output = ()> + 'static) {
        let handle = self.pool.spawner().spawn_local_with_handle(job).expect("the pool exists");
        self.pass_time(u64::MAX);
        assert!(handle.now_or_never().is_some(), "a job hangs");
    }

    fn pass_time(&mut self, until_ms: u64) {
        self.pool.run_until_stalled();
        while self.world.step(until_ms) {
            self.pool.run_until_stalled();
        }
    }

    /// Ends all interrupted work, and checks every backup.
    fn audit(&mut self) {
        for backup in self.backups.clone() {
            self.finish(Rc::clone(&backup).restore(None, Rc::clone(&self.world)));
            match backup.deletion.get() {
                Deletion::Begun => self.finish(backup.delete(Rc::clone(&self.world))),
                Deletion::None => self.finish(backup.make(Rc::clone(&self.world))),
                Deletion::Done => {}
            }
        }
    }

    /// Damages a recent object, runs jobs of each kind, and puts the good copy back.
    fn damage(&mut self) {
        let world = Rc::clone(&self.world);
        let before = world.sizes("");
        let parent = self.new_backup();
        self.finish(Rc::clone(&parent).make(Rc::clone(&world)));
        let mut objects = [world.sizes("/packs/"), world.sizes("/manifests/")].concat();
        objects.retain(|object| !before.contains(object) || object.0.contains('.'));
        let key = world.choose(&objects).0.clone();
        event!("damage of {key}");
        world.fault("damage");
        // A crash may have left two forms of a pack, and readers take either.
        let is_sole =
            world.sizes("").iter().filter(|it| it.0.split('.').next() == key.split('.').next()).count() == 1;
        let good = world.memory.objects.borrow_mut().remove(&key).expect("it was listed");
        let (mut bad, at) = (good.clone(), world.index(good.len()));
        if self.random.chance(1, 2) {
            bad[at] ^= 1;
        } else {
            bad.truncate(at);
        }
        if self.random.chance(3, 4) {
            world.memory.objects.borrow_mut().insert(key.clone(), bad);
        }
        // A missing compact copy is named as its original.
        world.damaged.replace(key.split('.').next().map(str::to_owned));
        let (victim, child) = (self.recent(), self.new_backup());
        self.finish(Rc::clone(&parent).restore(None, Rc::clone(&world)));
        self.finish(Rc::clone(&child).make(Rc::clone(&world)));
        self.finish(child.restore(Some(parent), Rc::clone(&world)));
        if is_sole && self.random.chance(1, 2) {
            self.heal();
        }
        self.finish(victim.delete(Rc::clone(&world)));
        world.damaged.take();
        world.memory.objects.borrow_mut().insert(key, good);
    }

    /// Checks the bound on dead space with one backup left, and that only heads outlast it.
    fn delete_all(&mut self) {
        let (last, world) = (self.new_backup(), Rc::clone(&self.world));
        self.finish(Rc::clone(&last).make(Rc::clone(&world)));
        self.backups.pop();
        for (index, backup) in self.backups.clone().into_iter().enumerate() {
            if index == 0 || backup.deletion.get() != Deletion::Done {
                self.finish(backup.delete(Rc::clone(&world)));
            }
        }
        self.finish(Rc::clone(&last).restore(None, Rc::clone(&world)));
        let (packs, live) = (world.sizes("/packs/"), last.stored_bytes());
        let allowed = 2 * live + packs.len() as u64 * (DEAD_BYTES_IGNORED + 256);
        assert!(packs.iter().map(|pack| pack.1).sum::<u64>() <= allowed, "{live} live bytes in {packs:?}");
        self.finish(last.delete(Rc::clone(&world)));
        let rest = world.sizes("");
        assert!(rest == world.sizes("/head/") && rest.len() <= 4, "objects have leaked: {rest:?}");
    }
}
