//! Lines about a run, while it goes on and at its end.

use std::fs;
use std::time::{Duration, Instant};

use super::excerpt;
use super::run::{Outcome, Runner};
use super::steps::{Step, Tier};

const SLOWEST: usize = 10;

/// Outcomes of the steps that have ended.
pub(super) struct Report<'a> {
    runner: &'a Runner<'a>,
    started: Instant,
    ended: Vec<(&'a Step, Outcome)>,
    not_run: Vec<&'a Step>,
}

impl<'a> Report<'a> {
    pub(super) fn start(runner: &'a Runner<'a>) -> Self {
        Self { runner, started: Instant::now(), ended: Vec::new(), not_run: Vec::new() }
    }

    pub(super) fn started(&self, step: &Step) {
        self.say(step, step.what);
    }

    /// Shows the last line of a step's log.
    pub(super) fn still_runs(&self, step: &Step) {
        let last: String =
            self.log(step).lines().last().unwrap_or_default().trim().chars().take(110).collect();
        self.say(step, &format!("... {last}"));
    }

    pub(super) fn ended(&mut self, step: &'a Step, outcome: Outcome) {
        let (passed, failed) = (outcome.results.passed, outcome.results.failed);
        let verdict = if failed == 0 { "ok" } else { "FAILED" };
        self.say(step, &format!("{verdict} in {} ({passed} passed, {failed} failed)", clock(outcome.wall)));
        if failed > 0 {
            println!("    from {}:\n{}", self.runner.log(step).display(), excerpt::of(&self.log(step)));
        }
        self.ended.push((step, outcome));
    }

    pub(super) fn not_run(&mut self, steps: Vec<&'a Step>) {
        self.not_run = steps;
    }

    pub(super) fn has_failures(&self) -> bool {
        self.ended.iter().any(|(_, outcome)| outcome.results.failed > 0)
    }

    pub(super) fn has_tests(&self) -> bool {
        self.ended.iter().any(|(_, outcome)| !outcome.results.tests.is_empty())
    }

    /// Prints the times of the steps, the slowest tests, a command for each failure, and last the sum.
    pub(super) fn print_summary(&self) {
        let row = |name: &str, wall: &str, cpu: &str, passed: &str, failed: &str| {
            println!("{name:18} {wall:>7} {cpu:>7} {passed:>7} {failed:>7}");
        };
        println!();
        row("step", "wall", "CPU", "passed", "failed");
        let (mut cpu, mut passed, mut failed) = (Duration::ZERO, 0, 0);
        for (step, outcome) in &self.ended {
            let results = &outcome.results;
            let counts = [results.passed, results.failed].map(|count| count.to_string());
            row(&step.label(), &clock(outcome.wall), &clock(outcome.cpu), &counts[0], &counts[1]);
            (cpu, passed, failed) = (cpu + outcome.cpu, passed + results.passed, failed + results.failed);
        }
        row("all", &clock(self.started.elapsed()), &clock(cpu), &passed.to_string(), &failed.to_string());
        self.print_slowest();
        self.print_failures();
        println!("\nlogs are in {}\n{passed} passed, {failed} failed", self.runner.logs.display());
    }

    fn print_slowest(&self) {
        let mut tests = Vec::new();
        for (step, outcome) in &self.ended {
            tests.extend(outcome.results.tests.iter().map(|test| (step, test)));
        }
        tests.sort_by(|(_, one), (_, other)| other.seconds.total_cmp(&one.seconds));
        if !tests.is_empty() {
            println!("\nslowest tests");
        }
        for (step, test) in tests.iter().take(SLOWEST) {
            println!("{:7.1} s  {:18} {}", test.seconds, step.label(), test.name);
        }
    }

    fn print_failures(&self) {
        for (step, outcome) in self.ended.iter().filter(|(_, outcome)| outcome.results.failed > 0) {
            println!("\n{} failed; to run each failure alone:", step.label());
            for line in reruns(step, outcome) {
                println!("  {line}");
            }
            for problem in &outcome.problems {
                println!("  # {problem}");
            }
        }
        if !self.not_run.is_empty() {
            let labels: Vec<String> = self.not_run.iter().map(|step| step.label()).collect();
            println!("\nnot run, because they need a step that failed: {}", labels.join(", "));
        }
    }

    fn say(&self, step: &Step, text: &str) {
        println!("[{:>6}] {:18} {text}", clock(self.started.elapsed()), step.label());
    }

    fn log(&self, step: &Step) -> String {
        String::from_utf8_lossy(&fs::read(self.runner.log(step)).unwrap_or_default()).into_owned()
    }
}

/// Returns a command for each failure of a step, or one for the whole step.
fn reruns(step: &Step, outcome: &Outcome) -> Vec<String> {
    let whole = format!(
        "cargo xtask test {}--only {}",
        if step.tier == Tier::Long { "--nightly " } else { "" },
        step.name
    );
    // The start of a cluster is no scenario that a name could choose.
    let failed = outcome.results.tests.iter().filter(|test| !test.passed && test.name != "up");
    let mut commands: Vec<String> =
        failed.map(|test| format!("{whole} {}", shell_word(&test.name))).collect();
    commands.extend(outcome.results.replays.iter().cloned());
    if commands.is_empty() { vec![whole] } else { commands }
}

/// Quotes a name if a shell would not pass it on as it is. Those of pytest hold their parameters.
fn shell_word(name: &str) -> String {
    let is_plain = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_:.-".contains(letter));
    if is_plain { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) }
}

/// Writes a duration as minutes and seconds.
fn clock(duration: Duration) -> String {
    format!("{}:{:02}", duration.as_secs() / 60, duration.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::super::results::Results;
    use super::*;

    #[test]
    fn each_failure_has_a_command_of_its_own() {
        let step = Step::new("pods", "", Vec::new());
        let after = |step: &Step, log| {
            reruns(step, &Outcome { results: Results::of_harness(log), ..Outcome::default() })
        };
        let log = "test a ... ok (1.0 s)\ntest b ... FAILED (1.0 s)";
        assert_eq!(after(&step, log), ["cargo xtask test --only pods b"]);
        assert_eq!(after(&step, "test up ... FAILED (1.0 s)"), ["cargo xtask test --only pods"]);
        assert_eq!(
            after(&Step { tier: Tier::Long, ..step }, log),
            ["cargo xtask test --nightly --only pods b"]
        );
    }

    #[test]
    fn a_shell_gets_a_name_with_parameters_as_one_word() {
        let name = "test_units.py::test_a[apt-get -o 'x' \"{{ $HOME }}\"]";
        let step = Step::new("ansible", "", Vec::new());
        let results = Results::of_harness(&format!("test {name} ... FAILED (1.0 s)"));
        let script = format!(
            "cargo() {{ printf %s \"$5\"; }}; {}",
            reruns(&step, &Outcome { results, ..Outcome::default() })[0]
        );
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), name);
    }
}
