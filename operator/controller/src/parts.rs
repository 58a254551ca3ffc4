//! Caches that keep only a part of each object. Whole PersistentVolumes and claims would take ten times the
//! memory.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt as _;
use kube::{Api, Resource, ResourceExt as _};
use kube_runtime::watcher::{Error, Event};
use kube_runtime::{WatchStreamExt as _, watcher};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::backoff::WatchPauses;
use crate::watch_errors::WatchErrors;

/// Pause before the objects are listed again, after their watch was forbidden. The cache would otherwise
/// stay as it is for ever.
const FORBIDDEN_PAUSE: Duration = Duration::from_secs(30);

/// Part of each object of a kind, by the object's [`key`]. A new list takes effect when it is complete.
pub(crate) struct Parts<T> {
    all: Mutex<BTreeMap<String, T>>,
    /// Outcome of the last list; `None` until the first has ended.
    outcome: watch::Sender<Option<Result<(), String>>>,
}

/// Change of one object's part.
pub(crate) struct Change<'a, T> {
    pub(crate) key: &'a str,
    pub(crate) before: Option<&'a T>,
    pub(crate) now: Option<&'a T>,
    /// True if a list has shown the change, and not the watch. A restored apiserver lacks objects that nobody
    /// has deleted.
    pub(crate) is_listed: bool,
}

impl<T> Default for Parts<T> {
    fn default() -> Self {
        Self { all: Mutex::default(), outcome: watch::Sender::new(None) }
    }
}

impl<T: PartialEq> Parts<T> {
    /// Returns the parts; there are none before the first list.
    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<String, T>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of the first list, and returns the reason if the last one has failed.
    pub(crate) async fn listed(&self) -> Result<(), String> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(Option::is_some).await;
        outcome.ok().and_then(|outcome| outcome.clone()).unwrap_or(Ok(()))
    }

    /// Watches a kind, and keeps the part that `take` returns of each object. Never returns.
    ///
    /// `changed` is told of each part that differs, and must not read this cache.
    pub(crate) async fn keep<K>(
        &self,
        api: Api<K>,
        take: fn(&K) -> Option<T>,
        changed: impl Fn(Change<'_, T>),
    ) where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let set = |key: String, part: Option<T>, is_listed: bool| {
            let mut all = self.all();
            let before = all.remove(&key);
            if before != part {
                changed(Change { key: &key, before: before.as_ref(), now: part.as_ref(), is_listed });
            }
            all.extend(part.map(|part| (key, part)));
        };
        let (mut errors, mut list) = (WatchErrors::default(), BTreeMap::new());
        loop {
            let mut events =
                pin!(watcher(api.clone(), watcher::Config::default()).backoff(WatchPauses::new()));
            while let Some(event) = events.next().await {
                match event.inspect_err(|error| errors.log(&K::kind(&()), error)) {
                    Ok(Event::Init) => list = self.all().keys().map(|key| (key.clone(), None)).collect(),
                    Ok(Event::InitApply(object)) => drop(list.insert(key(&object), take(&object))),
                    Ok(Event::InitDone) => {
                        std::mem::take(&mut list).into_iter().for_each(|(key, part)| set(key, part, true));
                        self.outcome.send_replace(Some(Ok(())));
                    }
                    Ok(Event::Apply(object)) => set(key(&object), take(&object), false),
                    Ok(Event::Delete(object)) => set(key(&object), None, false),
                    Err(Error::InitialListFailed(error)) => {
                        self.outcome.send_replace(Some(Err(error.to_string())));
                    }
                    Err(error) if is_forbidden(&error) => break,
                    Err(_) => (),
                }
            }
            tokio::time::sleep(FORBIDDEN_PAUSE).await;
        }
    }
}

fn is_forbidden(error: &Error) -> bool {
    match error {
        Error::WatchError(status)
        | Error::WatchStartFailed(kube::Error::Api(status))
        | Error::WatchFailed(kube::Error::Api(status)) => status.code == 403,
        _ => false,
    }
}

/// Returns the name of an object, after its namespace and a slash if it has one.
fn key(object: &impl Resource) -> String {
    object.namespace().map(|namespace| namespace + "/").unwrap_or_default() + &object.name_any()
}
