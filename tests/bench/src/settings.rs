//! Cost of a setting: the same load in pairs of runs, with the setting and without.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use crate::bars::Bar;
use crate::ratio::{Ratio, in_pairs, median};
use crate::subject::{Figures, Served, Work};
use crate::{Arguments, rows};

/// Setting, with a bar for its cost.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Setting {
    /// Header and data digests: at least 0.8 of the commands.
    Digests,
    /// A reactor that sleeps when there is nothing to do: at most 1.3 of the mean latency.
    Adaptive,
}

/// Result of one setting under one kind of load.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    name: String,
    unit: &'static str,
    with: f64,
    without: f64,
    /// Ratio of the runs with the setting to those without.
    bar: Option<Bar>,
}

impl Setting {
    const ALL: [Self; 2] = [Self::Digests, Self::Adaptive];

    fn name(self) -> &'static str {
        match self {
            Self::Digests => "digests",
            Self::Adaptive => "adaptive",
        }
    }

    /// Loads with the setting, and the same without.
    fn works(self) -> impl Iterator<Item = (Work, Work)> {
        Work::ALL.iter().copied().filter(move |work| !work.has_digests() && self.concerns(work)).map(
            move |work| match self {
                Self::Digests => (work.digested(), work),
                Self::Adaptive => (work, work),
            },
        )
    }

    fn concerns(self, work: &Work) -> bool {
        match self {
            Self::Digests => work.depth == 128,
            Self::Adaptive => work.depth == 1,
        }
    }

    fn judge(self, name: String, with: &[Figures], without: &[Figures]) -> Row {
        type Field = fn(&Figures) -> f64;
        let (unit, of): (_, Field) = match self {
            Self::Digests => ("commands/s", |run| run.per_second),
            Self::Adaptive => ("mean us", |run| run.mean_us),
        };
        let values = |runs: &[Figures]| runs.iter().map(of).collect::<Vec<_>>();
        let (with, without) = (values(with), values(without));
        let pairs: Vec<_> = with.iter().copied().zip(without.iter().copied()).collect();
        let bar = Ratio::of(&pairs).map(|ratio| match self {
            Self::Digests => Bar::at_least("ratio", ratio, 0.8),
            Self::Adaptive => Bar::at_most("ratio", ratio, 1.3),
        });
        let middle = |values: &[f64]| median(values).unwrap_or_default();
        Row { name, unit, with: middle(&with), without: middle(&without), bar }
    }
}

/// Measures all settings under the loads that their bars name.
pub(crate) fn run(arguments: &Arguments, duration: Duration) -> Result<()> {
    let cases = Setting::ALL.into_iter().flat_map(|setting| {
        setting.works().map(move |(with, without)| {
            let name = format!("{}, {}", setting.name(), without.name());
            (name.clone(), (name, setting, [with, without]))
        })
    });
    let row = |(name, setting, works): (String, Setting, [Work; 2])| -> Result<Row> {
        // One target at a time: one that never sleeps takes the core from the other.
        let pairs = in_pairs(arguments.pairs, |_, side| {
            let target = match setting {
                Setting::Adaptive if side == 0 => Served::adaptive()?,
                Setting::Adaptive | Setting::Digests => Served::start()?,
            };
            target.subject().run(&works[side], duration)
        })?;
        let (with, without): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
        Ok(setting.judge(name, &with, &without))
    };
    rows::measure(arguments, duration, cases, row, print_row)
}

fn print_row(row: &Row, first: bool) {
    if first {
        println!("{:36} {:>12} {:>12} {:>12}", "setting, work", "", "with", "without");
    }
    let Some(bar) = &row.bar else { return };
    println!("{:36} {:>12} {:>12.1} {:>12.1}   {bar}", row.name, row.unit, row.with, row.without);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worse_end_of_the_interval_is_judged() {
        let run = |per_second, mean_us| Figures { per_second, mean_us, ..Figures::default() };
        let judge = |setting: Setting, with: &[Figures], without: &[Figures]| {
            setting.judge(String::new(), with, without).bar.unwrap().pass()
        };
        let off = [run(100.0, 10.0); 15];
        assert!(judge(Setting::Digests, &[run(80.0, 10.0); 15], &off));
        assert!(!judge(Setting::Digests, &[run(79.0, 10.0); 15], &off));
        assert!(judge(Setting::Adaptive, &[run(100.0, 13.0); 15], &off));
        assert!(!judge(Setting::Adaptive, &[run(100.0, 13.1); 15], &off));
        let wide: Vec<Figures> = (0..15).map(|n| run(70.0 + 2.0 * f64::from(n), 10.0)).collect();
        assert!(!judge(Setting::Digests, &wide, &off), "the median reaches it, the interval does not");
    }

    #[test]
    fn every_setting_has_loads() {
        for setting in Setting::ALL {
            assert_eq!(setting.works().count(), 2, "{setting:?}");
        }
    }
}
