//! CPU time of other processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};

/// Counts by thread, because a process's own counter has steps of 10 ms. A thread that ends is left out.
pub(crate) struct Meter<'a> {
    pids: &'a [u32],
    at_start: BTreeMap<PathBuf, u64>,
}

impl<'a> Meter<'a> {
    pub(crate) fn start(pids: &'a [u32]) -> Result<Self> {
        Ok(Self { pids, at_start: threads(pids)? })
    }

    pub(crate) fn elapsed(&self) -> Result<Duration> {
        let since =
            |(thread, now): (PathBuf, u64)| now.saturating_sub(*self.at_start.get(&thread).unwrap_or(&0));
        Ok(Duration::from_nanos(threads(self.pids)?.into_iter().map(since).sum()))
    }
}

/// Nanoseconds that each thread has run (Documentation/scheduler/sched-stats.rst).
fn threads(pids: &[u32]) -> Result<BTreeMap<PathBuf, u64>> {
    let mut times = BTreeMap::new();
    for pid in pids {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let path = thread?.path().join("schedstat");
            if let Ok(text) = fs::read_to_string(&path) {
                times.insert(path, text.split(' ').next().context("an empty schedstat")?.parse()?);
            }
        }
    }
    Ok(times)
}
