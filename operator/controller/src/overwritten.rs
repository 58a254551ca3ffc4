//! Versions of objects that this process has overwritten, and that the watch's cache may still hold.
//!
//! Reconciling such a copy would repeat its events and end in a conflict. The watch brings the newer one.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kube::api::ObjectMeta;

use crate::expiring::ExpiringMap;

/// Time for which a version counts as overwritten. A restored apiserver may bring it back.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(5);

/// UID and resource version.
type Version = (String, String);

/// Recently overwritten versions.
#[derive(Debug)]
pub(crate) struct Overwritten(Mutex<ExpiringMap<Version, ()>>);

impl Default for Overwritten {
    fn default() -> Self {
        Self(Mutex::new(ExpiringMap::new(REMEMBERED)))
    }
}

impl Overwritten {
    /// Remembers the version of `before`, unless the write that returned `after` has changed nothing.
    pub(crate) fn insert(&self, before: &ObjectMeta, after: &ObjectMeta) {
        // Removing the last finalizer deletes the object, and the answer still has the old version
        // (k8s.io/apiserver 0.34, `deleteWithoutFinalizers` in `pkg/registry/generic/registry/store.go`).
        if before.resource_version == after.resource_version && before.finalizers == after.finalizers {
            return;
        }
        if let Some(key) = version(before) {
            self.lock().insert(key, (), Instant::now());
        }
    }

    pub(crate) fn contains(&self, object: &ObjectMeta) -> bool {
        version(object).is_some_and(|key| self.lock().get(&key, Instant::now()).is_some())
    }

    fn lock(&self) -> MutexGuard<'_, ExpiringMap<Version, ()>> {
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
        overwritten.insert(&object("a", "1"), &object("a", "1"));
        assert!(!overwritten.contains(&object("a", "1")), "the write has changed nothing");
        overwritten.insert(&object("a", "1"), &object("a", "2"));
        assert!(overwritten.contains(&object("a", "1")));
        assert!(!overwritten.contains(&object("a", "2")));
        assert!(!overwritten.contains(&object("b", "1")));
        let held = ObjectMeta { finalizers: Some(vec!["last".to_owned()]), ..object("b", "1") };
        overwritten.insert(&held, &object("b", "1"));
        assert!(overwritten.contains(&held), "the write has deleted it");
    }
}
