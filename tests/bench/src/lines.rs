//! Table of measured values with their bars, as text or JSON.

use anyhow::{Result, ensure};
use serde::Serialize;

use crate::ratio::Ratio;

/// Line of the table.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    pub(crate) bar: f64,
    pub(crate) unit: &'static str,
    pub(crate) pass: bool,
    /// Details for people: the interval of a ratio, or the counted items.
    #[serde(skip)]
    pub(crate) detail: String,
}

impl Line {
    /// Line with the ratio of pairs, ours to the other side. The end of its interval that is worse for us has
    /// to reach the bar.
    pub(crate) fn of_pairs(name: &'static str, bar: f64, pairs: &[(f64, f64)]) -> Result<Self> {
        let ratio = Ratio::of(pairs).ok_or_else(|| anyhow::anyhow!("no pair was measured"))?;
        let middle = |side: fn(&(f64, f64)) -> f64| {
            let values: Vec<f64> = pairs.iter().map(side).collect();
            crate::ratio::median(&values).unwrap_or_default()
        };
        let Ratio { median, low, high } = ratio;
        let detail =
            format!("[{low:.2}, {high:.2}]; {:.0} to {:.0}", middle(|pair| pair.0), middle(|pair| pair.1));
        Ok(Self { name, value: median, bar, unit: "ratio", pass: low >= bar, detail })
    }

    /// One line as [`Self::of_pairs`] for each of the values that a run gives.
    pub(crate) fn of_each<const N: usize>(
        names: [&'static str; N],
        bar: f64,
        pairs: &[([f64; N], [f64; N])],
    ) -> Result<Vec<Self>> {
        let column =
            |index: usize| Vec::from_iter(pairs.iter().map(|(ours, theirs)| (ours[index], theirs[index])));
        (0..N).map(|index| Self::of_pairs(names[index], bar, &column(index))).collect()
    }

    /// Line with the ratio of pairs of which less is better.
    pub(crate) fn of_costs(name: &'static str, bar: f64, pairs: &[(f64, f64)]) -> Result<Self> {
        let pass = Ratio::of(pairs).is_some_and(|ratio| ratio.high <= bar);
        Ok(Self { pass, ..Self::of_pairs(name, bar, pairs)? })
    }

    /// Line with a value that has to stay below the bar.
    pub(crate) fn below(
        name: &'static str,
        bar: f64,
        value: f64,
        unit: &'static str,
        detail: String,
    ) -> Self {
        Self { name, value, bar, unit, pass: value < bar, detail }
    }

    /// Line with a value that may reach the bar.
    pub(crate) fn at_most(
        name: &'static str,
        bar: f64,
        value: f64,
        unit: &'static str,
        detail: String,
    ) -> Self {
        Self { name, value, bar, unit, pass: value <= bar, detail }
    }
}

/// Lines that are measured together.
pub(crate) struct Part<Effort> {
    /// Subject, with which each of its lines begins.
    pub(crate) name: &'static str,
    pub(crate) measure: fn(&Effort) -> Result<Vec<Line>>,
}

/// Measures the parts whose name contains `only`.
pub(crate) fn measure<Effort>(parts: &[Part<Effort>], effort: &Effort, only: &str, json: bool) -> Result<()> {
    let mut lines = Vec::new();
    for part in parts.iter().filter(|part| part.name.contains(only)) {
        eprintln!("{}", part.name);
        for line in (part.measure)(effort)? {
            if !json {
                print(&line);
            }
            lines.push(line);
        }
    }
    let names: Vec<_> = parts.iter().map(|part| part.name).collect();
    ensure!(!lines.is_empty(), "no part has {only:?} in its name; there are {}", names.join(", "));
    if json {
        println!("{}", serde_json::to_string_pretty(&lines)?);
    }
    Ok(())
}

pub(crate) fn print(line: &Line) {
    let verdict = if line.pass { "reached" } else { "not reached" };
    println!(
        "{:66} {:8.3} {:6} bar {:<6} {verdict:12} {}",
        line.name, line.value, line.unit, line.bar, line.detail
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_told_as_asked() {
        let line = Line::of_pairs("some", 0.85, &[(90.0, 100.0); 3]).unwrap();
        let json = serde_json::to_string(&line).unwrap();
        assert_eq!(json, r#"{"name":"some","value":0.9,"bar":0.85,"unit":"ratio","pass":true}"#);
        assert!(!Line::of_pairs("some", 0.95, &[(90.0, 100.0); 3]).unwrap().pass);
        assert!(Line::below("some", 2.0, 1.9, "s", String::new()).pass);
        assert!(!Line::below("some", 2.0, 2.0, "s", String::new()).pass);
        assert!(Line::at_most("some", 0.0, 0.0, "", String::new()).pass);
    }
}
