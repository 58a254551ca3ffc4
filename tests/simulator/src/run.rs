//! Runs of one seed, their results, and the guard against panics.

use crate::trace::{self, Digest};
use basalt_clock::fault;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

/// Fewest operations in a run that counts.
pub const OPERATIONS_MIN: u64 = 2_000;

/// Fewest faults in a run that counts.
pub const FAULTS_MIN: u64 = 20;

/// Seed: chooses all events of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seed(pub u64);

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Feature, and a fault that it has met.
pub type Pair = (&'static str, &'static str);

/// Work of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Operations of clients and hosts.
    pub operations: u64,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Features and faults that have met in one episode.
    pub pairs: BTreeSet<Pair>,
    /// Simulated time.
    pub simulated: Duration,
}

impl Tally {
    /// Counts `count` faults of a kind.
    pub fn fault(&mut self, kind: &'static str, count: u64) {
        if count > 0 {
            *self.faults.entry(kind).or_insert(0) += count;
        }
    }

    /// Faults of all kinds.
    pub fn faults_total(&self) -> u64 {
        self.faults.values().sum()
    }
}

/// Violation of a rule of the system.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// History of clients that no order of operations explains.
    #[error("the history of {key} is not linearizable: {detail}")]
    NotLinearizable {
        /// Key of the history.
        key: String,
        /// Place at which the search got stuck.
        detail: String,
    },
    /// History that could not be checked within the bound.
    #[error("the history of {key} could not be decided in {steps} steps")]
    Undecided {
        /// Key of the history.
        key: String,
        /// Bound on steps.
        steps: u64,
    },
    /// Broken invariant.
    #[error("{invariant}: {detail}")]
    Invariant {
        /// Rule, as a sentence.
        invariant: &'static str,
        /// Observation that breaks it.
        detail: String,
    },
    /// System that did not recover in time after the last fault.
    #[error("no progress within {waited:?} after the last fault: {detail}")]
    Stuck {
        /// Time that it had.
        waited: Duration,
        /// Condition that was waited for.
        detail: String,
    },
    /// Panic of the code under simulation.
    #[error("panic: {message}")]
    Panic {
        /// Message and place of the panic.
        message: String,
    },
    /// Run that was too small to count.
    #[error(
        "only {operations} operations and {faults} faults: a run needs {OPERATIONS_MIN} and {FAULTS_MIN}"
    )]
    TooSmall {
        /// Operations that ran.
        operations: u64,
        /// Faults that ran.
        faults: u64,
    },
    /// Two runs of one seed that differ.
    #[error("two runs of this seed differ: traces {first} and {second}")]
    NotDeterministic {
        /// Trace of the first run.
        first: Digest,
        /// Trace of the second run.
        second: Digest,
    },
}

impl Violation {
    /// Returns true if the violation shows a bug of the code under simulation, and not a fault of the run
    /// itself.
    pub fn tells_of_a_bug(&self) -> bool {
        !matches!(self, Self::TooSmall { .. } | Self::Undecided { .. })
    }
}

/// Report of one run.
#[derive(Debug, Clone)]
pub struct Report {
    /// Name of the scenario.
    pub scenario: &'static str,
    /// The seed.
    pub seed: Seed,
    /// Work of the run, if it ended by itself.
    pub tally: Tally,
    /// Digest of its trace.
    pub digest: Digest,
    /// Lines of its trace.
    pub lines: u64,
    /// Marks that it reached.
    pub marks: BTreeMap<&'static str, u64>,
    /// Violation, if there was one.
    pub violation: Option<Violation>,
    /// End of the trace, after a violation.
    pub tail: Vec<String>,
}

/// Scenario: a world with its events, and the checks of its rules.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Name on the command line.
    pub name: &'static str,
    /// Function that runs a seed.
    pub run: fn(Seed) -> Result<Tally, Violation>,
}

thread_local! {
    static GUARDED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Moves panics under [`run`] from standard error to the report. Call once per process.
pub fn install_panic_hook() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let guarded = GUARDED.with(|slot| {
            let mut slot = slot.borrow_mut();
            if let Some(message) = slot.as_mut() {
                *message = info.to_string();
            }
            slot.is_some()
        });
        if !guarded {
            before(info);
        }
    }));
}

/// Runs one seed on this thread; `echo` copies the trace to standard error.
pub fn run(scenario: Scenario, seed: Seed, echo: bool) -> Report {
    trace::begin(echo);
    fault::record_marks();
    GUARDED.with(|slot| *slot.borrow_mut() = Some(String::new()));
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| (scenario.run)(seed)));
    let message = GUARDED.with(|slot| slot.borrow_mut().take()).unwrap_or_default();
    let marks = fault::take_marks();
    let trace = trace::finish();
    let (tally, violation) = match outcome {
        Ok(Ok(tally)) => {
            let (operations, faults) = (tally.operations, tally.faults_total());
            let small = operations < OPERATIONS_MIN || faults < FAULTS_MIN;
            (tally, small.then_some(Violation::TooSmall { operations, faults }))
        }
        Ok(Err(violation)) => (Tally::default(), Some(violation)),
        Err(_) => (Tally::default(), Some(Violation::Panic { message })),
    };
    let tail = if violation.is_some() { trace.tail } else { Vec::new() };
    Report {
        scenario: scenario.name,
        seed,
        tally,
        digest: trace.digest,
        lines: trace.lines,
        marks,
        violation,
        tail,
    }
}

/// Runs one seed twice and compares the traces.
pub fn run_twice(scenario: Scenario, seed: Seed) -> Report {
    let mut first = run(scenario, seed, false);
    let second = run(scenario, seed, false);
    if first.violation.is_none() && first.digest != second.digest {
        first.violation = Some(Violation::NotDeterministic { first: first.digest, second: second.digest });
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event;

    fn full() -> Tally {
        let mut tally = Tally { operations: OPERATIONS_MIN, ..Tally::default() };
        tally.fault("crash", FAULTS_MIN);
        tally
    }

    fn scenario(run: fn(Seed) -> Result<Tally, Violation>) -> Scenario {
        Scenario { name: "test", run }
    }

    #[test]
    fn a_panic_is_a_violation_with_the_tail_of_the_trace() {
        let report = run(
            scenario(|_| {
                event!("before");
                panic!("on purpose");
            }),
            Seed(1),
            false,
        );
        assert!(matches!(report.violation, Some(Violation::Panic { .. })));
        assert!(report.tail[0].ends_with("before"));
    }

    #[test]
    fn a_small_run_does_not_count() {
        assert!(run(scenario(|_| Ok(full())), Seed(1), false).violation.is_none());
        let report = run(scenario(|_| Ok(Tally::default())), Seed(1), false);
        assert_eq!(report.violation, Some(Violation::TooSmall { operations: 0, faults: 0 }));
    }

    #[test]
    fn what_differs_between_two_runs_is_found() {
        use std::cell::Cell;
        thread_local!(static RUNS: Cell<u32> = const { Cell::new(0) });
        let unsteady = scenario(|_| {
            RUNS.set(RUNS.get() + 1);
            event!("run {}", RUNS.get());
            Ok(full())
        });
        let report = run_twice(unsteady, Seed(1));
        assert!(matches!(report.violation, Some(Violation::NotDeterministic { .. })));
        let steady = scenario(|seed| {
            event!("run {seed}");
            Ok(full())
        });
        assert!(run_twice(steady, Seed(1)).violation.is_none());
    }

    #[test]
    fn marks_are_part_of_the_report() {
        let report = run(
            scenario(|_| {
                basalt_clock::mark!("test-of-the-report");
                Ok(full())
            }),
            Seed(1),
            false,
        );
        assert_eq!(report.marks["test-of-the-report"], 1);
    }
}
