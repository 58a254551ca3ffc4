//! Objects whose records cannot be read although the control plane answers.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_telemetry::Outage;
use tokio::time::Instant;

/// Series of failed reads of each such object, so it is bounded by the number of objects.
#[derive(Debug, Default)]
pub struct Unreadable(Mutex<BTreeMap<String, Outage>>);

impl Unreadable {
    /// Records a read that has failed for `name` alone. Returns true if the series has lasted, and warns of
    /// that once.
    pub fn note(&self, name: &str, error: &str, now: Instant) -> bool {
        let mut all = self.lock();
        let outage = all.entry(name.to_owned()).or_default();
        if outage.needs_warning(now) {
            tracing::warn!(object = name, error, "the control plane answers, but not for this object");
        }
        outage.has_lasted(now)
    }

    /// Ends the series of `name`.
    pub fn reset(&self, name: &str) {
        self.lock().remove(name);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Outage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
