//! Reports of daemons up to release 0.3.0, which do not know [`Reason::DiskFull`].
//!
//! A report is stored as it came, so that members of both releases hold the same state. It is converted where
//! it is read. A leader of 0.3.0 takes `DiskFull` for no sign of failure, so that reason needs no level.

use super::{Problem, ProblemReason};
use basalt_desired::Reason;

/// Words by which those daemons mark the errors of a disk that has no space below it.
const FULL: &str = "no capacity left";

/// Returns the reason that a daemon of this release gives for the problem of a disk.
pub(crate) fn disk_reason(problem: &Problem) -> &ProblemReason {
    let is_full = problem.reason == Reason::DiskErrors && problem.message.contains(FULL);
    if is_full { &ProblemReason::Daemon(Reason::DiskFull) } else { &problem.reason }
}
