//! Measurements that give a row for each case, printed as a table or as JSON.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;

use crate::Arguments;

/// Measures the named cases that `--only` selects. The flag of `print` is true for the first row.
pub(crate) fn measure<Case, Row: Serialize>(
    arguments: &Arguments,
    duration: Duration,
    cases: impl Iterator<Item = (String, Case)>,
    mut measure: impl FnMut(Case) -> Result<Row>,
    print: fn(&Row, bool),
) -> Result<()> {
    let mut rows = Vec::new();
    for (name, case) in cases.filter(|(name, _)| name.contains(&arguments.only)) {
        eprintln!("{} x {} s each: {name}", arguments.pairs, duration.as_secs_f64());
        let row = measure(case)?;
        if !arguments.json {
            print(&row, rows.is_empty());
        }
        rows.push(row);
    }
    ensure!(!rows.is_empty(), "no row has {:?} in its name", arguments.only);
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    }
    Ok(())
}
