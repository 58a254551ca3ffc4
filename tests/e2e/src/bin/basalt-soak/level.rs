//! Leak detection: a gauge grows if its median rises from each third of the time to the next. A single step,
//! such as a cache that fills, and the sawtooth of the schedules are level.

/// Time in seconds, and a value.
pub(crate) type Point = (f64, f64);

/// Shortest series that is judged: each third must hold a run of the schedules.
const SECONDS_MIN: f64 = 180.0;
/// Fewest samples in each third.
const SAMPLES_MIN: usize = 3;

/// Verdict on one series.
#[derive(Debug, PartialEq)]
pub(crate) enum Trend {
    Level,
    /// Medians of the thirds.
    Growing([f64; 3]),
    TooShort,
}

/// Judges points in the order of time. A rise counts if it exceeds `noise`.
pub(crate) fn trend(points: &[Point], noise: f64) -> Trend {
    let third = points.len() / 3;
    if third < SAMPLES_MIN || seconds(points) < SECONDS_MIN {
        return Trend::TooShort;
    }
    let medians = [&points[..third], &points[third..2 * third], &points[2 * third..]].map(median);
    if medians.windows(2).all(|pair| pair[1] - pair[0] > noise) {
        Trend::Growing(medians)
    } else {
        Trend::Level
    }
}

/// Returns the time from the first point to the last.
pub(crate) fn seconds(points: &[Point]) -> f64 {
    points.first().zip(points.last()).map_or(0.0, |(first, last)| last.0 - first.0)
}

fn median(points: &[Point]) -> f64 {
    let mut values: Vec<f64> = points.iter().map(|point| point.1).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(samples: u32, value: fn(u32) -> u32) -> Trend {
        trend(
            &Vec::from_iter((0..samples).map(|index| (f64::from(index * 10), f64::from(value(index))))),
            2.0,
        )
    }

    #[test]
    fn a_leak_of_one_a_minute_shows_under_a_sawtooth() {
        assert!(matches!(judge(120, |index| index / 6 + index % 3 * 50), Trend::Growing(_)));
    }

    #[test]
    fn a_sawtooth_a_step_and_a_spike_are_level() {
        assert_eq!(judge(120, |index| index % 3 * 50), Trend::Level);
        assert_eq!(judge(120, |index| u32::from(index > 50) * 100), Trend::Level);
        assert_eq!(judge(120, |index| u32::from(index == 119) * 100), Trend::Level);
    }

    #[test]
    fn a_short_series_is_not_called_level() {
        assert_eq!([judge(0, |_| 1), judge(15, |_| 1)], [Trend::TooShort, Trend::TooShort]);
    }
}
