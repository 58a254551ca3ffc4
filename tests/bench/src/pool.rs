//! `basalt-bench pool`: cost of logical volumes on top of their disks, beside the same disks alone.

mod aged;
mod encryption;
mod file;
pub(crate) mod large;
mod ram;
pub(crate) mod rig;
mod sparse;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;

use crate::lines::{self, Line, Part};
use rig::Rig;

/// Options of the measurement of pools.
#[derive(Args, Debug, Clone)]
pub(crate) struct PoolArguments {
    /// Folder for the backing files, on a disk that takes O_DIRECT; they need 12 GiB and are removed at the
    /// end
    #[arg(long, default_value = ".")]
    folder: PathBuf,
    #[command(subcommand)]
    child: Option<Child>,
}

/// Parts that run in a process of their own, so that its memory is theirs alone.
#[derive(clap::Subcommand, Debug, Clone)]
pub(crate) enum Child {
    /// Imports the pool in a file and prints time and memory
    #[command(hide = true)]
    Import {
        /// The file
        path: PathBuf,
        /// Look at all parts of the first volume's map afterwards
        #[arg(long)]
        look: bool,
    },
}

/// Effort for each line.
#[derive(Debug, Clone)]
struct Effort {
    pairs: u32,
    seconds: Duration,
    folder: PathBuf,
}

const PARTS: &[Part<Effort>] = &[
    Part { name: "allocated", measure: ram::allocated },
    Part { name: "snapshots", measure: ram::through_snapshots },
    Part { name: "overwrites", measure: ram::after_snapshot },
    Part { name: "encryption", measure: encryption::cost },
    Part { name: "fill", measure: file::sequential_fill },
    Part { name: "first-writes", measure: file::first_writes },
    Part { name: "pause", measure: large::snapshot_pause },
    Part { name: "import", measure: large::import },
    Part { name: "memory", measure: large::memory },
    Part { name: "aged", measure: aged::measure },
];

/// Measures the parts whose name contains `only`.
pub(crate) fn run(
    arguments: &PoolArguments,
    pairs: u32,
    seconds: Duration,
    only: &str,
    json: bool,
) -> Result<()> {
    if let Some(Child::Import { path, look }) = &arguments.child {
        return large::import_child(path, *look);
    }
    let effort = Effort { pairs, seconds, folder: arguments.folder.clone() };
    lines::measure(PARTS, &effort, only, json)
}
