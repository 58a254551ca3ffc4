//! Numbers and times for people.

use std::time::{SystemTime, UNIX_EPOCH};

use basalt_model::{Bytes, IoLimits, RunningTime};

/// Placeholder for a value that is not known.
pub(crate) const UNKNOWN: &str = "–";

/// Unit of a measured value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Count,
    Bytes,
    BytesPerSecond,
    Seconds,
    /// Part of a whole, from 0 to 1.
    Ratio,
}

impl Unit {
    /// Formats a value with at most three significant digits.
    pub(crate) fn format(self, value: Option<f64>) -> String {
        let Some(value) = value else { return UNKNOWN.to_owned() };
        match self {
            Self::Count if value < 1000.0 => format!("{value:.0}"),
            Self::Count => scaled(value, 1000.0, &["", "k", "M", "G"]),
            Self::Bytes => scaled(value, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"]),
            Self::BytesPerSecond => format!("{}/s", Self::Bytes.format(Some(value))),
            Self::Seconds => scaled(value * 1e6, 1000.0, &[" µs", " ms", " s"]),
            Self::Ratio => format!("{:.0}%", value * 100.0),
        }
    }
}

/// Returns the title and the value of each limit that is set, and of their burst.
pub fn limit_words(limits: &IoLimits) -> Vec<(&'static str, String)> {
    let requests = |rate: u64| (rate > 0).then(|| rate.to_string());
    let bytes = |rate: u64| (rate > 0).then(|| Unit::BytesPerSecond.format(Some(rate as f64)));
    let burst = RunningTime(u64::from(limits.burst_seconds) * 1_000);
    let all = [
        ("IOPS", requests(limits.iops)),
        ("Read IOPS", requests(limits.read_iops)),
        ("Write IOPS", requests(limits.write_iops)),
        ("Bandwidth", bytes(limits.bandwidth)),
        ("Read bandwidth", bytes(limits.read_bandwidth)),
        ("Write bandwidth", bytes(limits.write_bandwidth)),
        ("Burst", (burst.0 > 0 && !limits.is_none()).then(|| burst.in_words())),
    ];
    all.into_iter().filter_map(|(title, value)| Some((title, value?))).collect()
}

pub(crate) fn size(bytes: Bytes) -> String {
    Unit::Bytes.format(Some(bytes.0 as f64))
}

/// Returns `part` as a part of `whole`, from 0 to 1.
pub(crate) fn ratio(part: Bytes, whole: Bytes) -> f64 {
    (part.0 as f64 / whole.0.max(1) as f64).min(1.0)
}

/// Formats a count with a noun, which gets an "s" in the plural.
pub(crate) fn counted(count: usize, one: &str) -> String {
    format!("{count} {one}{}", if count == 1 { "" } else { "s" })
}

/// Returns the time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
        .unwrap_or(u64::MAX)
}

/// Formats the age of a time, which is in milliseconds since 1970.
pub(crate) fn ago(at_ms: u64) -> String {
    let age = now_ms().saturating_sub(at_ms).max(1);
    format!("{} ago", RunningTime(age).in_words().split(' ').next().unwrap_or_default())
}

fn scaled(mut value: f64, step: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while value >= step && unit + 1 < units.len() {
        (value, unit) = (value / step, unit + 1);
    }
    let digits = if unit == 0 || value >= 100.0 { format!("{value:.0}") } else { format!("{value:.1}") };
    format!("{}{}", digits.trim_end_matches(".0"), units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_short() {
        for (unit, value, text) in [
            (Unit::Count, 999.0, "999"),
            (Unit::Count, 12_345.0, "12.3k"),
            (Unit::Bytes, 100.0, "100 B"),
            (Unit::Bytes, 10.0 * f64::from(1 << 30), "10 GiB"),
            (Unit::BytesPerSecond, 1536.0, "1.5 KiB/s"),
            (Unit::Seconds, 0.000_25, "250 µs"),
            (Unit::Seconds, 4000.0, "4000 s"),
            (Unit::Ratio, 0.5, "50%"),
        ] {
            assert_eq!(unit.format(Some(value)), text);
        }
    }
}
