//! Cost of checksums: equal volumes with and without them take turns. Each has a node of its own, which is a
//! thread of this program, because a daemon has no pools on RAM devices.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use basalt_bdev::BlockDevice;
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_lvol::CHECKSUM_MEMORY_DEFAULT;
use basalt_nvmf_tcp::host::Load;
use basalt_nvmf_transport::Nqn;
use basalt_reactor::{DiskOptions, Polling};
use uuid::Uuid;

use super::cases::{self, warmed_up};
use super::contender::sparse_file;
use super::{Row, Table, print, reads};
use crate::Arguments;
use crate::bars::Bar;
use crate::pool::rig::{GIB, MIB, Rig};
use crate::ratio::Ratio;
use crate::replication::volume::{NQN, Setup, Volume};
use crate::subject::{Figures, Subject, TARGET_CORE};
use crate::table::{medians, pairs};

/// Size of each volume. Its checksums take 2.4 MiB of memory.
const VOLUME_BYTES: u64 = 2 * GIB;
/// Names of the volumes, and their memory for checksums.
const VARIANTS: [(&str, Option<u64>); 3] = [
    ("checksums", Some(CHECKSUM_MEMORY_DEFAULT)),
    ("no checksums", None),
    ("a quarter in memory", Some(6 * MIB / 10)),
];
/// Index of the variant without checksums. It runs between the others, so each pair is adjacent in time.
const BASELINE: usize = 1;
const QUARTER: usize = 2;

/// Measures on files in the temporary `folder`, and then on RAM devices.
pub(super) fn run(folder: &Path, arguments: &Arguments, duration: Duration) -> Result<()> {
    let (rig, mut tables) = (Rig::new()?, Vec::new());
    for (medium, folder) in [("disk", Some(folder)), ("RAM", None)] {
        let [read, overwrite, ..] =
            cases::all(duration).map(|case| (format!("{medium}: {}", case.name), case.load));
        let mut loads = vec![read, overwrite];
        loads.retain(|(name, _)| name.contains(&arguments.only));
        if loads.is_empty() {
            continue;
        }
        eprintln!("filling volumes on {medium}");
        let volumes =
            VARIANTS.iter().map(|(_, memory)| filled(&rig, folder, *memory)).collect::<Result<Vec<_>>>()?;
        for (name, load) in loads {
            let rows = measure(&volumes, &load, arguments.pairs)?;
            let table = Table { folder: folder.and_then(Path::parent).map(Path::to_owned), name, rows };
            if !arguments.json {
                print(&table);
            }
            tables.push(table);
        }
    }
    ensure!(!tables.is_empty(), "no load has {:?} in its name; try \"RAM: read\"", arguments.only);
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&tables)?);
    }
    Ok(())
}

fn filled(rig: &Rig, folder: Option<&Path>, checksum_memory: Option<u64>) -> Result<Volume> {
    let setup = Setup {
        core: Some(TARGET_CORE),
        polling: Polling::default(),
        checksum_memory,
        ..Setup::new(VOLUME_BYTES)
    };
    let Some(folder) = folder else { return Volume::with(1, setup) };
    let (_, path) = sparse_file(folder, 2 * VOLUME_BYTES)?.keep()?;
    let options = UringOptions {
        name: "file".into(),
        uuid: Uuid::nil(),
        block_size: None,
        disk: DiskOptions::default(),
    };
    let disk: Arc<dyn BlockDevice> = Arc::new(UringDevice::open(&rig.handle, &path, &options)?);
    Volume::on(vec![disk], setup)
}

/// Runs a load on the volumes in turn, forwards and backwards.
fn measure(volumes: &[Volume], load: &Load, rounds: u32) -> Result<Vec<Row>> {
    let (mut runs, mut order) = (<[Vec<Figures>; 3]>::default(), [0, 1, 2]);
    for round in 1..=rounds {
        for index in order {
            let volume = &volumes[index];
            let subject = Subject::new(volume.address(), Nqn::new(NQN)?, None);
            let busy_ns = || Ok(volume.cpu_time()?.as_nanos().try_into()?);
            runs[index].push(warmed_up(load, round, |load| subject.load(load, false, busy_ns))?);
        }
        order.reverse();
    }
    let row = |index: usize| {
        let ratio = Ratio::of(&pairs(&runs[index], &runs[BASELINE], |run| run.per_second));
        let ratio = ratio.filter(|_| index != BASELINE).map(|ratio| (VARIANTS[BASELINE].0, ratio));
        let to_all =
            Ratio::of(&pairs(&runs[index], &runs[0], |run| run.per_second)).filter(|_| index == QUARTER);
        let bar = to_all
            .map(|ratio| Bar::at_least("IOPS to all in memory", ratio, if reads(load) { 0.55 } else { 0.8 }));
        Row {
            name: VARIANTS[index].0,
            figures: medians(&runs[index]),
            ratios: Vec::from_iter(ratio),
            bars: Vec::from_iter(bar),
        }
    };
    Ok((0..VARIANTS.len()).map(row).collect())
}
