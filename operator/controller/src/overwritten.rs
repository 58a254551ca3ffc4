//! Versions of objects that this process has overwritten, and that the watch's cache may still hold.
//!
//! Reconciling such a copy would repeat its events and end in a conflict. The watch brings the newer one.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kube::api::ObjectMeta;

/// Time for which a version counts as overwritten. A restored apiserver may bring it back.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(5);
/// Maximum number of versions; at the limit all are forgotten.
const VERSIONS_MAX: usize = 4096;

/// UID and resource version.
type Version = (String, String);

/// Overwritten versions, each with the time of the write.
#[derive(Debug, Default)]
pub(crate) struct Overwritten(Mutex<BTreeMap<Version, Instant>>);

impl Overwritten {
    pub(crate) fn insert(&self, object: &ObjectMeta) {
        let mut versions = self.lock();
        if versions.len() >= VERSIONS_MAX {
            versions.clear();
        }
        versions.extend(version(object).map(|key| (key, Instant::now())));
    }

    pub(crate) fn contains(&self, object: &ObjectMeta) -> bool {
        version(object).is_some_and(|key| self.lock().get(&key).is_some_and(|at| at.elapsed() < REMEMBERED))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Version, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn version(object: &ObjectMeta) -> Option<Version> {
    object.uid.clone().zip(object.resource_version.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_version_of_the_same_object_is_overwritten() {
        let object = |uid: &str, number: &str| ObjectMeta {
            uid: Some(uid.to_owned()),
            resource_version: Some(number.to_owned()),
            ..ObjectMeta::default()
        };
        let overwritten = Overwritten::default();
        overwritten.insert(&object("a", "1"));
        assert!(overwritten.contains(&object("a", "1")));
        assert!(!overwritten.contains(&object("a", "2")));
        assert!(!overwritten.contains(&object("b", "1")));
    }
}
