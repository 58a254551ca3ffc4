//! CPU time of the member's turns. Unlike their wall time, it leaves out the waits for the disk and for a
//! core.

use std::{fs::File, os::unix::fs::FileExt as _, time::Duration};

/// Meter of one thread. It measures nothing on a kernel without scheduler statistics.
pub(crate) struct CpuMeter {
    /// The thread's statistics (Documentation/scheduler/sched-stats.rst of Linux). They may lag by one tick
    /// of the kernel.
    statistics: Option<File>,
    /// CPU time of the thread at the end of the last turn.
    total: Duration,
    longest: Duration,
}

impl CpuMeter {
    pub(crate) fn of_this_thread() -> Self {
        let statistics = File::open("/proc/thread-self/schedstat").ok();
        Self { statistics, total: Duration::ZERO, longest: Duration::ZERO }
    }

    /// Returns the CPU time since the last call, and exports the longest.
    pub(crate) fn end_turn(&mut self) -> Option<Duration> {
        let mut line = [0; 64];
        let length = self.statistics.as_ref()?.read_at(&mut line, 0).ok()?;
        let nanos = str::from_utf8(&line[..length]).ok()?.split(' ').next()?.parse().ok()?;
        let total = Duration::from_nanos(nanos);
        let turn = total.saturating_sub(std::mem::replace(&mut self.total, total));
        if turn > self.longest {
            self.longest = turn;
            metrics::gauge!("basalt_control_longest_turn_cpu_seconds").set(turn);
        }
        Some(turn)
    }
}
