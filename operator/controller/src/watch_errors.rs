//! Logging of the errors of watches on the apiserver.

use std::fmt::Display;
use std::time::Duration;

use basalt_telemetry::Outage;
use tokio::time::Instant;

/// Time without an error after which a watch counts as working. A watch that resumes sends no event that
/// says so (`State::InitListed` in kube-runtime's `watcher.rs`).
const QUIET: Duration = Duration::from_secs(60);

/// Errors of one watch. The apiserver ends watches routinely, for example when their resource version has
/// expired, so only errors that last are a warning.
#[derive(Debug, Default)]
pub(crate) struct WatchErrors {
    outage: Outage,
    last: Option<Instant>,
}

impl WatchErrors {
    /// Logs an error of the watch of the objects of a kind.
    pub(crate) fn log(&mut self, kind: &str, error: &impl Display) {
        if self.needs_warning(Instant::now()) {
            tracing::warn!(kind, %error, "changes to these objects are not seen; the watch will try again");
        } else {
            tracing::debug!(kind, %error, "the watch was interrupted; it resumes automatically");
        }
    }

    fn needs_warning(&mut self, now: Instant) -> bool {
        if self.last.replace(now).is_some_and(|last| now > last + QUIET) {
            self.outage = Outage::default();
        }
        self.outage.needs_warning(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(seconds: &[u64]) -> Vec<u64> {
        let (mut errors, start) = (WatchErrors::default(), Instant::now());
        seconds.iter().copied().filter(|at| errors.needs_warning(start + Duration::from_secs(*at))).collect()
    }

    #[test]
    fn single_errors_give_no_warning_and_each_outage_gives_one() {
        assert_eq!(warnings(&[0, 1, 300, 600]), [0; 0]);
        assert_eq!(warnings(&[0, 5, 10, 15, 300, 330, 360]), [10, 330]);
    }
}
