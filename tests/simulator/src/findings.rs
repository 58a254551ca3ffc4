//! Open findings: seeds in which the system does not recover in time.
//!
//! `open-findings.txt` names each with its scenario. Such a seed may only be stuck: any other violation of it
//! fails the run. A listed seed that recovers fails the run too, because the list is out of date.

use crate::replication::recovery::REDUNDANCY;
use crate::run::{Report, Seed, Violation};

const LIST: &str = include_str!("../open-findings.txt");

/// Verdict on a report, in the light of the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// No violation, and none was expected.
    Passed,
    /// Violation that is not on the list.
    Failed,
    /// Stuck, as the list says.
    Open,
    /// Recovered, though the list says stuck.
    Mended,
}

/// Judges a report.
pub fn verdict(report: &Report) -> RunOutcome {
    match (listed(report.scenario, report.seed), &report.violation) {
        (false, None) => RunOutcome::Passed,
        (true, None) => RunOutcome::Mended,
        (true, Some(Violation::Stuck { .. } | Violation::Invariant { invariant: REDUNDANCY, .. })) => {
            RunOutcome::Open
        }
        (_, Some(_)) => RunOutcome::Failed,
    }
}

fn listed(scenario: &str, seed: Seed) -> bool {
    let entries = LIST.lines().filter(|line| !line.starts_with('#'));
    entries.filter_map(|line| line.split_once(' ')).any(|(name, rest)| {
        name == scenario && rest.split(' ').next().and_then(|word| word.parse().ok()).map(Seed) == Some(seed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_names_a_scenario_a_seed_and_what_is_seen() {
        for line in LIST.lines().filter(|line| !line.starts_with('#')) {
            let mut words = line.splitn(3, ' ');
            let scenario = words.next().unwrap();
            assert!(crate::scenario::named(scenario).is_some(), "{line}");
            assert!(words.next().unwrap().parse::<u64>().is_ok(), "{line}");
            assert!(words.next().is_some_and(|seen| !seen.is_empty()), "{line}");
        }
        assert!(!listed("control", Seed(u64::MAX)));
    }
}
