//! Order in which steps start.
//!
//! End-to-end steps share the cores by their weights. Builds and unit tests use all cores; one of them runs
//! at a time, beside those.

use super::steps::{Load, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Running,
    Passed,
    Failed,
}

/// States of the steps of one run.
pub(super) struct Schedule<'a> {
    steps: &'a [Step],
    states: Vec<State>,
    cores_percent: usize,
}

impl<'a> Schedule<'a> {
    pub(super) fn new(steps: &'a [Step], cores: usize) -> Self {
        Self { steps, states: vec![State::Waiting; steps.len()], cores_percent: cores * 100 }
    }

    /// Returns the first step that may start now, and takes it for running.
    pub(super) fn start_next(&mut self) -> Option<usize> {
        let may_start = |(step, state): (&Step, &State)| *state == State::Waiting && self.may_start(step);
        let index = self.steps.iter().zip(&self.states).position(may_start)?;
        self.states[index] = State::Running;
        Some(index)
    }

    pub(super) fn end(&mut self, index: usize, passed: bool) {
        self.states[index] = if passed { State::Passed } else { State::Failed };
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &'a Step> {
        self.in_state(State::Running)
    }

    /// Returns the steps that have not started. When none runs any more, they need one that has failed.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &'a Step> {
        self.in_state(State::Waiting)
    }

    fn in_state(&self, wanted: State) -> impl Iterator<Item = &'a Step> {
        self.steps
            .iter()
            .zip(&self.states)
            .filter_map(move |(step, state)| (*state == wanted).then_some(step))
    }

    fn may_start(&self, step: &Step) -> bool {
        let has_passed = |name: &&str| self.in_state(State::Passed).any(|passed| passed.name == *name);
        // The quick and the long step of one name start the same cluster or the same build.
        let is_free = self.running().all(|other| other.name != step.name && other.load != Load::Alone);
        let weight = |step: &Step| if let Load::Percent(percent) = step.load { percent } else { 0 };
        let used: usize = self.running().map(weight).sum();
        let fits = match step.load {
            Load::AllCores => {
                let earlier = self.waiting().take_while(|other| !std::ptr::eq(*other, step));
                // An earlier one keeps its turn while it waits only for steps that run.
                let is_under_way = |name: &&str| self.running().any(|other| other.name == *name);
                let is_next =
                    |other: &&Step| other.needs.iter().all(|name| has_passed(name) || is_under_way(name));
                self.running().chain(earlier.filter(is_next)).all(|other| other.load != Load::AllCores)
            }
            Load::Alone => self.running().next().is_none(),
            Load::Percent(percent) => used == 0 || used + percent <= self.cores_percent,
        };
        is_free && fits && step.needs.iter().all(has_passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &'static str, load: Load, needs: &'static [&'static str]) -> Step {
        Step { load, needs, ..Step::new(name, "", Vec::new()) }
    }

    fn started(schedule: &mut Schedule<'_>) -> Vec<usize> {
        std::iter::from_fn(|| schedule.start_next()).collect()
    }

    #[test]
    fn steps_share_the_cores_by_weight_beside_one_build() {
        let steps = [
            step("build", Load::AllCores, &[]),
            step("lints", Load::AllCores, &[]),
            step("pods", Load::Percent(150), &["build"]),
            step("guest", Load::Percent(300), &["build"]),
            step("cluster", Load::Percent(50), &["build"]),
        ];
        let mut schedule = Schedule::new(&steps, 2);
        assert_eq!(started(&mut schedule), [0]);
        schedule.end(0, true);
        assert_eq!(started(&mut schedule), [1, 2, 4]);
        schedule.end(2, false);
        assert_eq!(started(&mut schedule), [0; 0]);
        schedule.end(4, true);
        assert_eq!(started(&mut schedule), [3], "a step that is too large for the machine runs alone");
    }

    #[test]
    fn a_build_that_waits_for_a_short_step_is_not_overtaken() {
        let steps = [
            step("tools", Load::Percent(0), &[]),
            step("build", Load::AllCores, &["tools"]),
            step("lints", Load::AllCores, &[]),
        ];
        for (passed, next) in [(true, 1), (false, 2)] {
            let mut schedule = Schedule::new(&steps, 2);
            assert_eq!(started(&mut schedule), [0]);
            schedule.end(0, passed);
            assert_eq!(started(&mut schedule), [next]);
        }
    }

    #[test]
    fn a_step_that_measures_has_the_machine_to_itself() {
        let steps = [
            step("build", Load::AllCores, &[]),
            step("timed", Load::Alone, &[]),
            step("tidy", Load::Percent(0), &["build"]),
        ];
        let mut schedule = Schedule::new(&steps, 2);
        for index in 0..steps.len() {
            assert_eq!(started(&mut schedule), [index]);
            schedule.end(index, true);
        }
    }

    #[test]
    fn a_failure_stops_only_the_steps_that_need_it() {
        let steps = [
            step("build", Load::AllCores, &[]),
            step("pods", Load::Percent(50), &["build"]),
            step("lints", Load::AllCores, &[]),
        ];
        let mut schedule = Schedule::new(&steps, 2);
        assert_eq!(started(&mut schedule), [0]);
        schedule.end(0, false);
        assert_eq!(started(&mut schedule), [2]);
        assert_eq!(schedule.waiting().map(|step| step.name).collect::<Vec<_>>(), ["pods"]);
    }
}
