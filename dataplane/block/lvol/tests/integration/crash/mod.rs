//! Crash test: builds the states that a crash can leave from recorded workloads, imports each, and checks
//! every promise.
//!
//! Environment: `BASALT_CRASH_SEEDS` is the number of workloads, `BASALT_CRASH_STATES` that of states for
//! each, `BASALT_CRASH_FROM` the first seed, `BASALT_CRASH_LEAST` the least number of distinct states.
//! `cargo xtask crash` sets them.
#![allow(clippy::cast_possible_truncation, reason = "a test may panic")]

mod cached;
mod oracle;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::support::{Bytes, CLUSTER, MIB, create, named_all, run, volume};
use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::fault::{record_marks, take_marks};
use basalt_clock::{Random, SeededRandom};
use basalt_device_mem::{CrashState, Crashes};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder, VolumeId};
use basalt_lvol::{Pool, PoolHealth, VolumeError, VolumeStatus, inspect};
use basalt_reactor::Handle;
use oracle::{Cut, Histories, History, Moment, Presence, SECTOR, Trashing};
use workload::{RecordedWorkload, Start, in_life, workload};

/// Share of states in which a second workload runs and crashes again: one in so many.
const SECOND_LIFE: u64 = 23;

/// Share of states in which only the process has ended: one in so many.
const PROCESS_ENDS: u64 = 5;

/// Share of workloads that run a second time, on a pool with a cache: one in so many.
const CACHED: u64 = 7;

/// Remainders of the seeds, divided by [`CACHED`], that also run a workload with checksums.
const CHECKSUMMED: [u64; 2] = [2, 5];

/// Remainder of those that also run one in which a crash may leave only replicas with peers unverified.
const ALL_VERIFIED: u64 = 3;

/// Remainders of those that also run an ageing workload. The second has checksums.
const AGEING: [u64; 2] = [1, 4];
/// One of so many seeds also runs with writes that overlap in time.
const OVERLAPPING: u64 = 3;

/// Size of a read. It fits the cache of a core.
const READ_BYTES: usize = 256 << 10;

/// Seeds for each line of progress. `cargo xtask test` ends a command that stays silent as one that hangs.
const SEEDS_PER_LINE: u64 = 25;

/// Content of a state.
struct Found {
    /// The stamp of each sector.
    contents: BTreeMap<VolumeId, Vec<u64>>,
    /// Volumes among them that were in the trash, the oldest first.
    trash: Vec<VolumeId>,
}

/// Imports a state and checks all promises. Returns its content, or `None` if there is no pool yet.
async fn judge(
    handle: &Handle,
    run: &RecordedWorkload,
    (point, cut): (&Moment, Cut),
    disks: &[Arc<dyn BlockDevice>],
    fill: bool,
) -> Result<Option<Found>, String> {
    let disks = &mut disks.to_vec();
    let _cached = match run.start.fast {
        Some(_) => Some(cached::Cached::open(handle, disks).await?),
        None => None,
    };
    if fill && let Ok(found) = inspect(handle, named_all(disks)).await {
        let of_space = found.findings.into_iter().find(|finding| finding.subject == "free space");
        of_space.map_or(Ok(()), |finding| Err(finding.explanation))?;
    }
    let pool = match Pool::import(handle, CLUSTER, named_all(disks)).await {
        Ok(pool) => pool,
        Err(_) if run.start.existing.is_empty() && !oracle::reached(&run.pool_created, point) => {
            let again = create(handle, disks).await;
            return again.map(|_| None).map_err(|error| format!("creating again: {error}"));
        }
        Err(error) => return Err(format!("import: {error}")),
    };
    if let PoolHealth::ReadOnly(reason) = pool.health() {
        return Err(format!("the pool is not online: {reason}"));
    }
    let trash: Vec<VolumeId> = pool.trash().into_iter().map(|volume| volume.id).collect();
    oracle::judge_purges(&run.histories, point, &trash, |id| pool.volume(id).is_some())?;
    let mut contents = BTreeMap::new();
    // Volumes in service come first: they may have to make room for those from the trash.
    let (trashed, others): (Vec<_>, Vec<_>) = run.histories.iter().partition(|(id, _)| trash.contains(id));
    for (id, history) in others.into_iter().chain(trashed) {
        let judged = judge_volume(handle, &pool, *id, history, (point, cut)).await;
        if let Some(content) = judged.map_err(|wrong| format!("volume {id}: {wrong}"))? {
            contents.insert(*id, content);
            if run.start.all_verified {
                judge_trust(handle, &pool, *id, trash.contains(id)).await?;
            }
        }
    }
    if let Some((id, _)) = pool.volumes().iter().find(|(id, _)| !run.histories.contains_key(id)) {
        return Err(format!("volume {id} was never asked for"));
    }
    if pool.checksum_stats().mismatches.iter().any(|pages| *pages > 0) {
        return Err("a false alarm is counted against a disk".into());
    }
    if fill {
        fill_up(handle, &pool, &contents).await?;
    }
    Ok(Some(Found { contents, trash }))
}

/// Checks that a volume has no unverified data, unless it was in service as a replica with peers.
async fn judge_trust(handle: &Handle, pool: &Pool, id: VolumeId, was_trashed: bool) -> Result<(), String> {
    let Some(VolumeStatus::Ready(record, device)) = pool.volume(id) else { return Ok(()) };
    let has_peers = pool.member_record(id).and_then(|it| it.record).is_some_and(|it| it.members.len() > 1);
    if !record.checksums || (has_peers && !was_trashed) {
        return Ok(());
    }
    match device.verifier(handle).census().await {
        Ok(census) if census == Default::default() => Ok(()),
        found => Err(format!("volume {id} has lost its trust: {found:?}")),
    }
}

/// Checks one volume. Returns its content if it exists.
async fn judge_volume(
    handle: &Handle,
    pool: &Pool,
    id: VolumeId,
    history: &History,
    (point, cut): (&Moment, Cut),
) -> Result<Option<Vec<u64>>, String> {
    let presence = history.presence(point);
    if let Some(status) = pool.volume(id) {
        let deleted = match status {
            VolumeStatus::Trash(deleted) => Some(deleted),
            _ => None,
        };
        history.judge_trash(point, deleted.is_some())?;
        if let Some(Generation(deleted)) = deleted {
            let restore = async || pool.restore_volume(id, Generation(deleted + 1), Epoch::default()).await;
            let mut back = restore().await;
            if matches!(back, Err(VolumeError::Full { .. })) {
                // Thick volumes have reserved its space.
                for (other, _) in
                    pool.volumes().into_iter().filter(|(_, status)| matches!(status, VolumeStatus::Ready(..)))
                {
                    pool.trash_volume(other, Generation(u64::MAX), PurgeOrder(0)).await.unwrap();
                }
                back = restore().await;
            }
            back.map_err(|error| format!("it does not come back from the trash: {error}"))?;
        }
    }
    let (record, device) = match pool.volume(id) {
        None if presence == Presence::There => return Err("it is lost".into()),
        None => return Ok(None),
        Some(_) if presence == Presence::Gone => return Err("it is back from deletion".into()),
        Some(VolumeStatus::Ready(record, device)) => (record, device),
        Some(other) => return Err(format!("{other:?}")),
    };
    history.judge_size(point, record.size)?;
    if let Some(epoch) = history.least_epoch(point).filter(|epoch| record.epoch < *epoch) {
        return Err(format!("it forgot that it belongs to epoch {epoch}"));
    }
    let least = history.least_generation(point);
    if record.generation < least {
        return Err(format!("it forgot that it was raised to {least:?}"));
    }
    let content = read_all(handle, &*device).await?;
    history.judge_content(point, cut, &content)?;
    if !record.checksums && history.checksummed.as_ref().is_some_and(|since| oracle::reached(since, point)) {
        return Err("it forgot that it has checksums".into());
    }
    Ok(Some(content))
}

/// Returns the stamp of each sector. Fails for a sector that is not one stamp, repeated.
async fn read_all(handle: &Handle, device: &dyn BlockDevice) -> Result<Vec<u64>, String> {
    let bytes = Bytes::open(handle, device);
    let size = usize::try_from(device.info().bytes()).unwrap();
    let mut stamps = Vec::with_capacity(size / SECTOR);
    for offset in (0..size).step_by(READ_BYTES) {
        let part = bytes.read_buffer(offset as u64, READ_BYTES.min(size - offset)).await;
        for found in part.map_err(|error| format!("reading: {error}"))?.chunks(SECTOR) {
            if found[8..] != found[..SECTOR - 8] {
                return Err(format!("sector {} is torn", stamps.len()));
            }
            stamps.push(u64::from_le_bytes(found[..8].try_into().unwrap()));
        }
    }
    Ok(stamps)
}

/// Fills all free space with a new volume. The others must keep their content.
async fn fill_up(
    handle: &Handle,
    pool: &Pool,
    contents: &BTreeMap<VolumeId, Vec<u64>>,
) -> Result<(), String> {
    let mut contents = contents.clone();
    contents.retain(|id, _| !matches!(pool.volume(*id), Some(VolumeStatus::Trash(_))));
    // Delete some volumes first: their space is free for the new one.
    for (order, id) in (0..).zip(contents.keys().copied().collect::<Vec<_>>()) {
        if order % 3 == 1 {
            let deleted = pool.trash_volume(id, Generation(u64::MAX), PurgeOrder(order)).await;
            deleted.map_err(|error| format!("deleting volume {id}: {error}"))?;
            contents.remove(&id);
        }
    }
    let free = pool.free().saturating_sub(pool.reserved()) / pool.extent_bytes() * pool.extent_bytes();
    if free > 0 {
        let filler = pool
            .create_volume(volume(255, free))
            .await
            .map_err(|error| format!("filling: {error}: {:?}", pool.usage()))?;
        if read_all(handle, &*filler).await?.iter().any(|stamp| *stamp != 0) {
            return Err("a new volume shows old data".into());
        }
        let bytes = Bytes::open(handle, &*filler);
        for offset in (0..free).step_by(1 << 20) {
            let count = usize::try_from((free - offset).min(1 << 20)).unwrap();
            bytes.write(offset, &vec![0xff; count]).await.unwrap();
        }
    }
    // Thick volumes take the reserved space.
    for (id, content) in &mut contents {
        if let Some(VolumeStatus::Ready(record, device)) = pool.volume(*id)
            && record.flags.thick
            && pool.reserved() > 0
        {
            content.fill(u64::from_le_bytes([0xee; 8]));
            let bytes = Bytes::open(handle, &*device);
            for (offset, part) in (0..).step_by(1 << 20).zip(content.chunks((1 << 20) / SECTOR)) {
                let written = bytes.write(offset, &vec![0xee; part.len() * SECTOR]).await;
                written.map_err(|error| format!("thick volume {id}: {error}"))?;
            }
        }
    }
    for (id, before) in &contents {
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(*id) else {
            return Err(format!("volume {id} went away"));
        };
        if read_all(handle, &*device).await? != *before {
            return Err(format!("volume {id} shares space with another one"));
        }
    }
    Ok(())
}

/// Histories of the volumes in a state, as the start of a second workload. Their content is durable.
fn survivors(run: &RecordedWorkload, found: &Found) -> Histories {
    let began: Moment = run.start.images.iter().map(|_| 0).collect();
    let contents = found.contents.iter();
    contents
        .map(|(id, content)| {
            let mut history = History::new((content.len() * SECTOR) as u64, content.clone(), began.clone());
            history.creation.1 = Some(began.clone());
            if let inherited @ Some(_) = found.trash.iter().position(|trashed| trashed == id) {
                let (began, ended) = (began.clone(), Some(began.clone()));
                history.trashings.push(Trashing { began, ended, back: None, inherited });
            }
            (*id, history)
        })
        .collect()
}

/// Start of a second workload in a state.
fn second_life(
    recorded: &RecordedWorkload,
    (tear, cut, life): (u64, Cut, Option<u64>),
    images: Vec<Vec<u8>>,
    found: &Found,
) -> Start {
    Start {
        seed: tear >> 24,
        images,
        fast: recorded.start.fast,
        volatile: recorded.start.volatile,
        life,
        extent: recorded.start.extent,
        in_caches: life.is_some() && cut == Cut::Process,
        tight: recorded.start.tight,
        checksums: recorded.start.checksums,
        all_verified: false,
        ageing: recorded.start.ageing,
        overlapping: recorded.start.overlapping,
        appending: recorded.start.appending,
        users: 2,
        existing: survivors(recorded, found),
        steps: 8,
    }
}

/// Checks crash states of a workload, and runs a second workload in some. Returns the number of distinct
/// states.
fn try_workload(recorded: RecordedWorkload, states: usize, again: bool) -> Result<usize, String> {
    let seed = recorded.start.seed;
    let recorded = Rc::new(recorded);
    let mut random = SeededRandom::new(seed ^ 0xc4a5);
    let disks = recorded.recordings.iter().zip(&recorded.start.images);
    let mut power: Vec<Crashes> = disks
        .map(|(recording, image)| {
            Crashes::new(recording, image.clone(), BlockSize::B512, recorded.start.volatile)
        })
        .collect();
    let disks = recorded.recordings.iter().zip(&recorded.start.images);
    let mut process: Vec<Crashes> = disks
        .map(|(recording, image)| {
            let crashes = Crashes::new(recording, image.clone(), BlockSize::B512, recorded.start.volatile);
            crashes.of_process_ends()
        })
        .collect();
    let (mut judged_already, mut distinct) = (BTreeSet::new(), BTreeSet::new());
    let mut lives = Vec::new();
    let points = recorded.points.len();
    for (index, point) in recorded.points.iter().enumerate() {
        // Spread the states over all points. The seed picks the points with one more.
        let here = (states * (index + 1) / points) - (states * index / points);
        let here =
            if states < points { usize::from(random.below(points as u64) < states as u64) } else { here };
        if here == 0 {
            continue;
        }
        for crashes in [&mut power, &mut process] {
            crashes.iter_mut().zip(point).for_each(|(crashes, point)| crashes.advance(*point));
        }
        for _ in 0..here {
            let tear = random.next_u64();
            let mut choice = SeededRandom::new(tear);
            let cut = if tear.is_multiple_of(PROCESS_ENDS) { Cut::Process } else { Cut::Power };
            let crashes = if cut == Cut::Process { &process } else { &power };
            let found: Vec<CrashState> = crashes.iter().map(|crashes| crashes.state(&mut choice)).collect();
            let prints: Vec<u64> = found.iter().map(|state| state.fingerprint).collect();
            distinct.insert(prints.clone());
            if !judged_already.insert((point.clone(), cut == Cut::Process, prints)) {
                continue;
            }
            let images = tear.is_multiple_of(SECOND_LIFE) && again;
            let images: Vec<Vec<u8>> =
                found.iter().filter(|_| images).map(|state| state.device.to_vec()).collect();
            let life = recorded.start.life.map(|life| if cut == Cut::Process { life } else { life + 1 });
            let disks = found.into_iter().map(|state| in_life(state.device, life));
            let disks: Vec<Arc<dyn BlockDevice>> =
                disks.map(|disk| Arc::new(disk) as Arc<dyn BlockDevice>).collect();
            let (of_state, at) = (Rc::clone(&recorded), point.clone());
            let judged = run(tear, move |handle| async move {
                judge(&handle, &of_state, (&at, cut), &disks, tear.is_multiple_of(7)).await
            });
            let shown = format!("seed {seed}, point {point:?}, {cut:?}, tear {tear:#x}");
            let found = judged.map_err(|wrong| format!("{shown}: {wrong}"))?;
            if let Some(found) = found.filter(|found| !images.is_empty() && !found.contents.is_empty()) {
                lives.push(second_life(&recorded, (tear, cut, life), images, &found));
            }
        }
    }
    let mut count = distinct.len();
    for life in lives {
        count += try_workload(workload(life), states / 10 + 1, false)
            .map_err(|wrong| format!("second life of seed {seed}: {wrong}"))?;
    }
    Ok(count)
}

/// Runs the workload of a seed and checks `states` of its crash states.
fn try_seed(seed: u64, states: usize) -> Result<usize, String> {
    let disks: &[u64] = if seed.is_multiple_of(3) { &[8 * MIB, 4 * MIB] } else { &[9 * MIB] };
    let start = |disks: &[u64]| Start::new(seed, disks, 2);
    let check = |start: Start, kind: &str| {
        try_workload(workload(start), states, true).map_err(|wrong| format!("{kind}: {wrong}"))
    };
    let mut count = check(start(disks), "plain")?;
    if seed.is_multiple_of(CACHED) {
        count += check(
            Start { fast: Some(disks.len()), ..start(&[disks, &[16 * MIB]].concat()) },
            "with a cache",
        )?;
    }
    if CHECKSUMMED.contains(&(seed % CACHED)) {
        check(Start { checksums: true, ..start(disks) }, "with checksums")?;
    }
    if seed % CACHED == ALL_VERIFIED {
        let (ageing, overlapping) = (seed.is_multiple_of(2), seed.is_multiple_of(5));
        let start =
            Start { checksums: true, all_verified: true, ageing, overlapping, tight: false, ..start(disks) };
        check(start, "all verified")?;
    }
    if seed.is_multiple_of(OVERLAPPING) {
        check(Start { overlapping: true, appending: true, tight: false, ..start(disks) }, "overlapping")?;
    }
    if AGEING.contains(&(seed % CACHED)) {
        check(Start { ageing: true, checksums: seed % CACHED == AGEING[1], ..start(disks) }, "ageing")?;
    }
    Ok(count)
}

fn amount(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| value.parse().unwrap())
}

/// Tries seeds on two threads. Returns the number of distinct states, or the first failure.
#[expect(clippy::print_stdout, reason = "a long run shows its progress")]
fn try_seeds(seeds: std::ops::Range<u64>, states: usize, bug: Option<&'static str>) -> Result<usize, String> {
    let next = AtomicU64::new(seeds.start);
    let worker = || {
        plant(bug);
        let mut count = 0;
        loop {
            let seed = next.fetch_add(1, Ordering::SeqCst);
            if seed >= seeds.end {
                return Ok(count);
            }
            if (seed - seeds.start + 1).is_multiple_of(SEEDS_PER_LINE) {
                println!("at seed {seed} of {seeds:?}");
            }
            let tried = std::panic::catch_unwind(|| try_seed(seed, states));
            let tried = tried.unwrap_or_else(|panic| {
                let words = panic.downcast_ref::<String>().cloned();
                let words = words.or_else(|| panic.downcast_ref::<&str>().map(|words| (*words).to_owned()));
                Err(format!("seed {seed}: a panic: {}", words.unwrap_or_default()))
            });
            match tried {
                Ok(distinct) => count += distinct,
                Err(wrong) => {
                    next.store(seeds.end, Ordering::SeqCst);
                    return Err(wrong);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = [scope.spawn(worker), scope.spawn(worker)];
        let results = threads.map(|thread| thread.join().unwrap());
        results.into_iter().try_fold(0, |sum, result| result.map(|count| sum + count))
    })
}

#[cfg(basalt_planted)]
fn plant(bug: Option<&'static str>) {
    basalt_clock::fault::plant(bug);
}

#[cfg(not(basalt_planted))]
fn plant(bug: Option<&'static str>) {
    assert!(bug.is_none(), "bugs are planted only with --cfg basalt_planted");
}

#[test]
fn every_crash_state_keeps_every_promise() {
    let states = usize::try_from(amount("BASALT_CRASH_STATES", 50)).unwrap();
    let from = amount("BASALT_CRASH_FROM", 0);
    let seeds = amount("BASALT_CRASH_SEEDS", 40);
    let began = std::time::Instant::now();
    match try_seeds(from..from + seeds, states, None) {
        Ok(distinct) => {
            println!("{seeds} workloads, {distinct} distinct states in {:?}", began.elapsed());
            let least = amount("BASALT_CRASH_LEAST", seeds * states as u64 / 2);
            assert!(distinct as u64 >= least, "{distinct} distinct states are fewer than {least}");
        }
        Err(wrong) => panic!("{wrong}"),
    }
}

#[test]
fn a_draining_goes_on_after_a_gathering_has_held_its_destinations() {
    let start = Start::new(300, &[8 * MIB, 4 * MIB], 2);
    let start = Start { overlapping: true, tight: false, ..start };
    try_workload(workload(start), 150, false).unwrap();
}

#[test]
fn workloads_reach_each_saved_sync() {
    for (seed, checksums) in [(6, false), (7, true)] {
        let start = Start { checksums, ..Start::new(seed, &[9 * MIB, 9 * MIB], 2) };
        record_marks();
        let recorded = workload(Start { overlapping: true, appending: true, tight: false, ..start });
        let marks = take_marks();
        for saving in ["flush-skipped", "fua-beside-pending-change", "group-without-flush", "zeroes-ahead"] {
            assert!(marks.contains_key(format!("lvol-{saving}").as_str()), "seed {seed}: {saving}");
        }
        try_workload(recorded, 100, false).unwrap();
    }
}

#[test]
fn the_creation_of_a_pool_can_be_cut_anywhere() {
    for disks in [&[8 * MIB][..], &[8 * MIB, 5 * MIB, 4 * MIB]] {
        let recorded = workload(Start::new(1, disks, 0));
        let points = recorded.points.len();
        if let Err(wrong) = try_workload(recorded, 8 * points, false) {
            panic!("{wrong}")
        }
    }
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    let bugs = [
        "lvol-no-flush-before-superblock",
        "lvol-superblock-before-pages",
        "lvol-extent-freed-before-commit",
        "lvol-space-not-zeroed",
        "lvol-early-acknowledgement",
        "lvol-deletion-not-committed",
        "lvol-raise-not-committed",
        "lvol-import-forgets-space",
        "lvol-journal-before-data",
        "lvol-journal-not-flushed",
        "lvol-loose-group-believed",
        "lvol-journal-not-replayed",
        "lvol-journal-replayed-halfway",
        "lvol-mapping-before-data",
        "lvol-rest-of-piece-not-zeroed",
        "lvol-discard-not-journalled",
        "lvol-snapshot-shares-writes",
        "lvol-unshared-before-commit",
        "lvol-acknowledged-before-journal",
        "lvol-epoch-not-committed",
        "lvol-purge-not-committed",
        "lvol-return-not-committed",
        "lvol-shared-space-reclaimable",
        "lvol-region-not-marked",
        "lvol-region-closed-before-flush",
        "cache-record-not-durable",
    ];
    std::panic::set_hook(Box::new(|_| {}));
    let (mut hidden, mut found, mut slowest) = (Vec::new(), 0, (std::time::Duration::ZERO, ""));
    // `BASALT_PLANTED` picks the bugs whose name contains it.
    let only = std::env::var("BASALT_PLANTED").unwrap_or_default();
    for bug in bugs.into_iter().filter(|bug| bug.contains(&only)) {
        let began = std::time::Instant::now();
        match try_seeds(0..600, 60, Some(bug)) {
            Err(wrong) => {
                println!("{bug}: found after {:?}: {wrong:.160}", began.elapsed());
                found += 1;
                slowest = slowest.max((began.elapsed(), bug));
            }
            Ok(states) => {
                println!("{bug}: not found in {states} states");
                hidden.push(bug);
            }
        }
    }
    println!("{found} planted bugs of pools found, the slowest, {}, after {:?}", slowest.1, slowest.0);
    assert!(hidden.is_empty(), "not found: {hidden:?}");
}
