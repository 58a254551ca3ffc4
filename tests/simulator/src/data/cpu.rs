//! Starvation of CPU. A starved machine runs only in a slice of each period, and each of its turns is charged
//! for its work. More work therefore makes it slower. All its threads share the one slice.
//!
//! The charges are of the order of an optimised daemon's, which takes about 100 µs for each of its volumes
//! when another one is added.

use basalt_agent::{DesiredNode, Export, ExportError, Exporter, LocalFuture, Withdrawal};
use basalt_clock::Instant;
use basalt_model::VolumeId;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Time from one slice to the next.
pub const PERIOD: Duration = Duration::from_millis(300);
/// Time for which a starved machine runs in each period.
const SLICE: Duration = Duration::from_millis(10);

/// Charge for a turn.
const TURN_NS: u64 = 3_000;
/// Charge for the poll of a task, with the messages that it sends and receives.
const TASK_NS: u64 = 5_000;
/// Charge for a job of a helper thread, such as a step of a TLS handshake.
const JOB_NS: u64 = 150_000;
/// Charge for each volume that a reconciler's pass visits, and for each one in a new desired state.
const VISIT_NS: u64 = 10_000;

/// Share of a CPU that a starved machine has.
#[derive(Debug)]
pub struct Cpu {
    /// Start of any slice that is not in the future.
    pub first_slice: Instant,
    /// Factor of all charges but that for a turn, so that a few volumes can stand for many.
    pub weight: u64,
    /// Work of the machine's reconciler.
    pub visits: Rc<Visits>,
}

impl Cpu {
    /// Returns the first time from `now` on at which the machine runs.
    pub(super) fn runs_at(&self, now: Instant) -> Instant {
        self.after(now, Duration::ZERO)
    }

    /// Returns the end of a turn that began at `now`, with so many polls of tasks and jobs of helper threads.
    pub(super) fn charge(&self, now: Instant, tasks: u64, jobs: u64) -> Instant {
        let work_ns = tasks * TASK_NS + jobs * JOB_NS + self.visits.count.take() * VISIT_NS;
        self.after(now, Duration::from_nanos(TURN_NS + work_ns * self.weight))
    }

    /// Returns the time at which the machine has run for `work` since `now`, and runs.
    fn after(&self, now: Instant, work: Duration) -> Instant {
        let (period, slice) = (PERIOD.as_nanos(), SLICE.as_nanos());
        let elapsed = now.since(self.first_slice).as_nanos();
        let run = elapsed / period * slice + (elapsed % period).min(slice) + work.as_nanos();
        self.first_slice + Duration::from_nanos_u128(run / slice * period + run % slice)
    }
}

/// Counter of the volumes that a reconciler visits. It is an exporter, because each pass calls those.
#[derive(Debug, Default)]
pub struct Visits {
    count: Cell<u64>,
    /// Revision of the last desired state.
    revision: Cell<u64>,
}

impl Visits {
    /// Forgets the visits that were not charged.
    pub(super) fn clear(&self) {
        self.count.take();
    }
}

impl Exporter for Visits {
    fn reconcile(&self, desired: &DesiredNode) -> Instant {
        let is_new = self.revision.replace(desired.revision.index) != desired.revision.index;
        self.count.update(|count| count + desired.volumes.len() as u64 * (1 + u64::from(is_new)));
        Instant::FAR_FUTURE
    }

    fn is_draining(&self, _: VolumeId) -> bool {
        false
    }

    fn export(&self, _: Export) -> Result<(), ExportError> {
        Ok(())
    }

    fn withdraw(&self, _: VolumeId, _: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        Box::pin(async { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_advances_only_within_slices() {
        let at = |millis| Instant::ORIGIN + Duration::from_millis(millis);
        let cpu = Cpu { first_slice: at(100), weight: 1, visits: Rc::default() };
        assert_eq!([104, 110, 399].map(|now| cpu.runs_at(at(now))), [at(104), at(400), at(400)]);
        assert_eq!(cpu.after(at(104), Duration::from_millis(5)), at(109));
        assert_eq!(cpu.after(at(104), Duration::from_millis(27)), at(1_001));
    }
}
