//! Report of one pool and its disks.

use basalt_desired::{
    DesiredDisk, DesiredPool, DiskHealth, DiskReport, PoolHealth, PoolReport, Problem, Reason,
};
use basalt_lvol::{PoolClient, PoolHealth as Health, ReadOnlyReason};

use super::disk_health::DiskWatch;
use super::entry::{PoolEntry, is_listed};
use super::members::Departure;
use super::usage::Usage;

/// Remedy that leads to a new pool on other disks.
const RECREATE: &str =
    "remove the pool from spec.pools if it is empty, and add it again once that has taken effect";

/// Report of a pool. `failure` is the problem of its last job.
pub(super) fn pool_report(
    entry: Option<&PoolEntry>,
    desired: &DesiredPool,
    failure: Option<&Problem>,
    usage: &Usage,
) -> PoolReport {
    let known = desired.disks.iter().filter(|disk| failure.is_some() || !is_joining(entry, desired, disk));
    let disks = known.map(|disk| {
        let seen = entry.and_then(|entry| entry.disks.iter().find(|report| report.path == disk.path));
        let watch = entry.and_then(|entry| entry.watches.iter().find(|watch| watch.path() == disk.path));
        if let (Some(seen), Some((health, Some(problem)))) = (seen, watch.map(DiskWatch::health)) {
            // The last attempt to take a removed disk back has the more precise problem.
            let attempt = seen.problem.clone().filter(|_| health == DiskHealth::Offline);
            return DiskReport { health, problem: attempt.or(Some(problem)), ..seen.clone() };
        }
        seen.cloned().unwrap_or_else(|| DiskReport {
            path: disk.path.clone(),
            health: DiskHealth::Offline,
            capacity: 0,
            problem: entry.and_then(|entry| entry.pool.as_ref()).map(|_| not_in_use(&disk.path)),
            nvme: None,
        })
    });
    let disks = disks.chain(unlisted_disks(entry, desired)).collect();
    let Some((entry, pool)) = entry.and_then(|entry| entry.pool.as_ref().map(|pool| (entry, pool))) else {
        return PoolReport {
            name: desired.name.clone(),
            id: desired.id,
            health: if failure.is_some() { PoolHealth::Faulted } else { PoolHealth::Pending },
            capacity: 0,
            used: 0,
            reclaimable: 0,
            allocation_unit: desired.extent_bytes,
            disks,
            problem: failure.cloned(),
            block_size: None,
            cache: None,
            foreign_id: entry.and_then(|entry| entry.foreign_id),
        };
    };
    let (health, problem) = match pool.health() {
        Health::Online => match entry.failing_disk() {
            Some(problem) if !entry.is_spared(desired) => (PoolHealth::ReadOnly, Some(problem)),
            _ => (PoolHealth::Online, warning(entry, pool, desired, failure, usage)),
        },
        Health::ReadOnly(reason) => {
            let missing = match reason {
                ReadOnlyReason::Unreadable => without_disk(entry, pool, desired),
                _ => None,
            };
            let missing = missing.map(|Problem { reason, message }| {
                Problem::new(reason, format!("{message}; nothing can be written to the pool until then"))
            });
            (PoolHealth::ReadOnly, missing.or_else(|| Some(Problem::new(Reason::PoolReadOnly, reason))))
        }
    };
    PoolReport {
        name: desired.name.clone(),
        id: Some(pool.id()),
        health,
        capacity: pool.capacity(),
        used: usage.of_pool(&desired.name),
        reclaimable: usage.reclaimable(&desired.name),
        allocation_unit: pool.extent_bytes(),
        block_size: Some(pool.block_size().bytes()),
        disks,
        problem,
        cache: None,
        foreign_id: None,
    }
}

/// True if an open pool is about to add a disk, and has no result yet. The report leaves that disk out,
/// because it is neither online nor at fault.
fn is_joining(entry: Option<&PoolEntry>, desired: &DesiredPool, disk: &DesiredDisk) -> bool {
    entry.is_some_and(|entry| {
        entry.pool.is_some()
            && entry.disks.iter().all(|seen| seen.path != disk.path)
            && entry.new_disks(desired).any(|new| new.path == disk.path)
    })
}

/// Worst problem of a pool that is online.
fn warning(
    entry: &PoolEntry,
    pool: &PoolClient,
    desired: &DesiredPool,
    failure: Option<&Problem>,
    usage: &Usage,
) -> Option<Problem> {
    let unlisted = unlisted(entry, desired).next().map(|watch| still_in_use(watch.path()));
    let is_of_departure = |it: &&Problem| matches!(it.reason, Reason::DiskLeaving | Reason::DiskNotNamed);
    let departure = entry.departures(desired).first().map(Departure::progress);
    dead_member(entry, desired)
        .or_else(|| entry.succession.clone())
        .or_else(|| departure.map(|progress| failure.filter(is_of_departure).cloned().unwrap_or(progress)))
        .or(unlisted)
        .or_else(|| without_disk(entry, pool, desired))
        .or_else(|| entry.displaced_disk())
        .or_else(|| failure.filter(|problem| problem.reason != Reason::CacheOffline).cloned())
        .or_else(|| entry.problem.clone())
        .or_else(|| layout_mismatch(pool, desired))
        .or_else(|| unrepaired_damage(pool))
        .or_else(|| missing_reserve(usage.reserve_missing(&desired.name)))
}

/// Problem of a pool that goes on without a listed member.
fn dead_member(entry: &PoolEntry, desired: &DesiredPool) -> Option<Problem> {
    let dead = entry.watches.iter().find(|watch| !watch.is_readable() && is_listed(desired, watch.path()))?;
    let message = format!(
        "the pool runs without its disk {}, which has failed; volumes without data on it are served: name a blank \
         disk in its place in spec.pools[].disks, or leave it out",
        dead.path()
    );
    entry.is_spared(desired).then(|| Problem::new(Reason::DiskMissing, message))
}

/// Adds the remedy for a pool whose disk was replaced by a blank one.
pub(super) fn add_abandon_hint(pool: &mut PoolReport, node: &str) {
    if let Some(problem) = pool.problem.as_mut().filter(|problem| problem.reason == Reason::PoolMissing) {
        problem.message += &format!(
            "; if its disk is permanently lost: kubectl basalt abandon-pool {node} {} --disks-are-lost, then {RECREATE}",
            pool.name
        );
    }
}

pub(super) fn not_in_use(path: &str) -> Problem {
    let message = format!(
        "{path} is not a disk of the pool, which still runs on its original disks; only a blank disk can replace one: \
         list the original disks again, together with this one, or {RECREATE}"
    );
    Problem::new(Reason::DiskNotInUse, message)
}

fn still_in_use(path: &str) -> Problem {
    let message = format!(
        "{path} is a disk of the pool but is no longer listed, and cannot leave it: list it again before the daemon \
         restarts, or its data may be missing. A disk can leave a pool that has no cache and runs on all \
         listed disks; the disk with its metadata needs a blank one in its place"
    );
    Problem::new(Reason::DiskNotNamed, message)
}

/// Problem of an open pool that runs without one of its disks, listed or not.
fn without_disk(entry: &PoolEntry, pool: &PoolClient, desired: &DesiredPool) -> Option<Problem> {
    let disks = pool.disks();
    let missing = disks.iter().find(|disk| disk.is_missing())?;
    let listed = desired.disks.iter().map(|disk| disk.path.as_str()).filter(|path| !entry.runs_on(path));
    let seen = listed.filter_map(|path| entry.disks.iter().find(|seen| seen.path == path));
    // It is unknown which of them is the missing one.
    let messages: Vec<&str> = seen.filter_map(|seen| Some(seen.problem.as_ref()?.message.as_str())).collect();
    let why = match messages[..] {
        [] => "list its path in spec.pools[].disks".to_owned(),
        _ => messages.join("; "),
    };
    let message = format!(
        "the pool runs without its disk {}, and the data on that disk is not served: {why}",
        missing.record.id
    );
    Some(Problem::new(Reason::DiskMissing, message))
}

/// Problem of an open pool that was created with other properties than the desired ones.
fn layout_mismatch(pool: &PoolClient, desired: &DesiredPool) -> Option<Problem> {
    let kib = |bytes: u64| format!("units of {} KiB", bytes >> 10);
    let (reason, is, wanted) = match () {
        () if pool.layout() != desired.layout => {
            (Reason::PoolLayoutDiffers, format!("{:?}", pool.layout()), format!("{:?}", desired.layout))
        }
        () if pool.extent_bytes() != desired.extent_bytes => {
            let is = format!("with {}", kib(pool.extent_bytes()));
            (Reason::PoolUnitDiffers, is, kib(desired.extent_bytes))
        }
        () => return None,
    };
    let message = format!(
        "the pool was created {is}, which cannot change, but the spec asks for {wanted}: remove it from \
         spec.pools if it is empty, then add it again as it is, or wipe its disks for a new pool with \
         basaltd pool wipe DISK --destroy-pool {} on the node",
        pool.id()
    );
    Some(Problem::new(reason, message))
}

/// Damage of an open pool's metadata that was found and could not be repaired.
fn unrepaired_damage(pool: &PoolClient) -> Option<Problem> {
    let open = pool.scrub_status().open;
    let first = open.first()?;
    let more = match open.len() - 1 {
        0 => String::new(),
        more => format!(" (and {more} more, see the daemon's log)"),
    };
    let message = format!("{}: {}{more}", first.subject, first.explanation);
    Some(Problem::new(Reason::PoolDamaged, message))
}

/// Problem of a pool that lacks this many bytes for the overwrites of its thick volumes.
fn missing_reserve(bytes: u64) -> Option<Problem> {
    (bytes > 0).then(|| {
        let message = format!(
            "the pool lacks {} MiB for the overwrites of thick volumes that have snapshots, so those may get Capacity \
             Exceeded: delete snapshots or volumes, trim file systems, or grow the pool",
            bytes.div_ceil(1 << 20)
        );
        Problem::new(Reason::ReserveMissing, message)
    })
}

/// Disks that a pool runs on and that are no longer listed.
fn unlisted<'a>(entry: &'a PoolEntry, desired: &'a DesiredPool) -> impl Iterator<Item = &'a DiskWatch> {
    entry.watches.iter().filter(|watch| desired.disks.iter().all(|disk| disk.path != watch.path()))
}

fn unlisted_disks<'a>(
    entry: Option<&'a PoolEntry>,
    desired: &'a DesiredPool,
) -> impl Iterator<Item = DiskReport> + 'a {
    let departures = entry.map(|entry| entry.departures(desired)).unwrap_or_default();
    entry.into_iter().flat_map(move |entry| unlisted(entry, desired)).map(move |watch| {
        let (health, problem) = watch.health();
        let path = watch.path().to_owned();
        let leaving = departures.iter().find(|departure| departure.name == path).map(Departure::progress);
        let problem = problem
            .or(leaving)
            .or_else(|| entry.and_then(|entry| entry.succession.clone()))
            .unwrap_or_else(|| still_in_use(&path));
        DiskReport { path, health, capacity: watch.capacity(), problem: Some(problem), nvme: None }
    })
}
