//! Grace period before the log warns of a peer that is away.

use std::time::Duration;

use tokio::time::Instant;

/// Series of failures to reach something. Processes start and stop one after the other, and an election takes
/// a moment, so only a series that lasts deserves a warning. The default value has had no failure.
#[derive(Debug, Default)]
pub struct Outage {
    since: Option<Instant>,
    has_warned: bool,
}

impl Outage {
    /// Time for which a series needs no warning.
    const GRACE: Duration = Duration::from_secs(10);

    /// Records a failure, and returns the end of the grace period.
    pub fn grace_end(&mut self, now: Instant) -> Instant {
        *self.since.get_or_insert(now) + Self::GRACE
    }

    /// Records a failure. Returns true if the series has outlasted the grace period.
    pub fn has_lasted(&mut self, now: Instant) -> bool {
        now >= self.grace_end(now)
    }

    /// Records a failure. Returns true once, when the series has outlasted the grace period.
    pub fn needs_warning(&mut self, now: Instant) -> bool {
        self.has_lasted(now) && !std::mem::replace(&mut self.has_warned, true)
    }

    /// Returns true if a warning was given, and allows another one. The series goes on.
    pub fn take_warning(&mut self) -> bool {
        std::mem::take(&mut self.has_warned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_outage_that_lasts_is_logged_and_only_once() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        let ages = [Duration::ZERO, Outage::GRACE / 2, Outage::GRACE, Outage::GRACE * 2];
        assert_eq!(ages.map(|age| outage.needs_warning(start + age)), [false, false, true, false]);
        assert_eq!([outage.take_warning(), outage.take_warning()], [true, false]);
        assert!(outage.needs_warning(start + Outage::GRACE * 2));
    }
}
