//! Lines about aged pools, in which a write after a snapshot has hit every chunk: the memory of their maps,
//! and how the times of an import and of a deletion grow with the data.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba};
use basalt_dma::{Buffer, Payload};
use basalt_lvol::Pool;

use super::file::Backing;
use super::large::{DEPTH, Imported, in_child, map, sparse_pool};
use super::rig::{CLUSTER, GIB, MIB, named, processor_time};
use super::sparse::SparseDisk;
use super::{Effort, Line, Rig};
use crate::ratio::median;

/// Size of the smaller volume in GiB.
const SMALL_GIB: u32 = 4;
/// Blocks of 4 KiB in a chunk.
const CHUNK_BLOCKS: u64 = 16;
/// Deletions at each size. A single one takes milliseconds, and varies by more than the bar allows.
const DELETIONS: usize = 9;

pub(super) fn measure(effort: &Effort) -> Result<Vec<Line>> {
    let (small, small_disk) = aged(effort, SMALL_GIB, 1)?;
    let (large, large_disk) = aged(effort, 10 * SMALL_GIB, 1)?;
    let (small_replaced, _) = aged(effort, SMALL_GIB, CHUNK_BLOCKS)?;
    let (large_replaced, _) = aged(effort, 10 * SMALL_GIB, CHUNK_BLOCKS)?;
    let (mut small_deletions, mut large_deletions) = (Vec::new(), Vec::new());
    for _ in 0..DELETIONS {
        small_deletions.push(deletion(&small_disk)?);
        large_deletions.push(deletion(&large_disk)?);
    }
    let small_deletion = median(&small_deletions).context("no deletion")?;
    let large_deletion = median(&large_deletions).context("no deletion")?;
    // The slope leaves out the fixed costs, such as the pages of the program's code.
    let memory = |name, small: &Imported, large: &Imported| {
        let slope = (large.mib - small.mib) * 1024.0 / f64::from(9 * SMALL_GIB);
        let detail = format!("slope from {:.1} MiB at 4 GiB to {:.1} MiB at 40 GiB", small.mib, large.mib);
        Line::below(name, 512.0, slope, "MiB", detail)
    };
    let growth = |name, small: f64, large: f64| {
        Line::below(name, 12.0, large / small, "ratio", format!("{large:.3} s to {small:.3} s"))
    };
    Ok(vec![
        memory("memory per TiB, every chunk scattered", &small_replaced, &large_replaced),
        memory("memory per TiB, every chunk scattered and with a base", &small, &large),
        growth("import of an aged pool, 40 GiB to 4 GiB", small.seconds, large.seconds),
        growth("deletion of its snapshot, 40 GiB to 4 GiB", small_deletion, large_deletion),
    ])
}

/// Writes so many blocks to each chunk of a volume after a snapshot. Returns the import of that pool, and its
/// disk.
fn aged(effort: &Effort, gib: u32, blocks: u64) -> Result<(Imported, Arc<SparseDisk>)> {
    let (backing, size, mut rig) = (Backing::new(&effort.folder, "aged")?, u64::from(gib) * GIB, Rig::new()?);
    let (disk, pool) = sparse_pool(&mut rig, 8 * size)?;
    let volume = rig.volume(&pool, 1, size)?;
    map(&mut rig, &*volume, (0..size / MIB).collect())?;
    rig.snapshot(&pool, 1, 2)?;
    scatter(&mut rig, &*volume, blocks)?;
    let checkpointed = pool.clone();
    rig.wait(async move { checkpointed.outdate_copies().await }).context("a checkpoint failed")?;
    disk.save(backing.path())?;
    Ok((in_child(backing.path(), true)?, disk))
}

/// Imports a copy of a disk, and returns the processor time of its snapshot's deletion in seconds.
fn deletion(disk: &SparseDisk) -> Result<f64> {
    let mut rig = Rig::new()?;
    let (handle, disks) = (rig.handle.clone(), vec![named(Arc::new(disk.copy()))]);
    let pool = rig.wait(async move { Pool::import(&handle, CLUSTER, disks).await })?;
    let began = exact_processor_time()?;
    rig.delete(&pool, 2)?;
    Ok((exact_processor_time()? - began).as_secs_f64())
}

/// Processor time of this thread up to now. Without the yield it would end at the scheduler's last tick.
fn exact_processor_time() -> Result<Duration> {
    std::thread::yield_now();
    processor_time()
}

/// Writes the start of each chunk, in an order in which no two neighbours follow each other.
fn scatter(rig: &mut Rig, device: &dyn BlockDevice, blocks: u64) -> Result<()> {
    let (channel, next) = (AsyncChannel::new(&rig.handle, device.open(&rig.handle)?), Rc::new(Cell::new(0)));
    let (extents, bytes) = (device.info().bytes() / MIB, usize::try_from(blocks * 4096)?);
    let writer = |_| {
        let (channel, next) = (channel.clone(), Rc::clone(&next));
        rig.handle.spawn(async move {
            let mut payload = Payload::from(Buffer::zeroed(bytes));
            while next.get() < 16 * extents {
                // A write to the first chunk would look sequential, and open an extent for the others.
                let number = next.replace(next.get() + 1);
                let chunk = number % extents * 16 + 15 - number / extents;
                let offset = u64::from(blocks < CHUNK_BLOCKS);
                payload = channel
                    .write(Lba(chunk * CHUNK_BLOCKS + offset), BlockCount(blocks), payload, false)
                    .await?;
            }
            Ok::<_, IoError>(())
        })
    };
    let writers: Vec<_> = (0..DEPTH).map(writer).collect();
    writers.into_iter().try_for_each(|writer| rig.wait(writer).context("a write failed"))
}
