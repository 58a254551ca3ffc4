//! Periodic check of the wrapping keys.
//!
//! Nodes keep data keys in memory, so a volume outlives its wrapping key until a restart. The check reports
//! the loss while the data can still be copied out. A wrap must fail in two rounds in a row: a store may fail
//! once, and a rotation may have retired the version since it was listed.

use std::collections::BTreeSet;
use std::time::Duration;

use basalt_client::{Client, ClientError};
use basalt_crds::Volume;
use basalt_model::{KeyId, KeyStage, KeyView};
use basalt_plan::{Event, EventKind};
use futures::future::join_all;
use kube_runtime::reflector::{ObjectRef, Store as Cache};
use tokio::time::sleep;

use super::{CONCURRENCY, KeyStores, RETRY_DELAY, in_time};
use crate::leadership::Leadership;
use crate::meters;
use crate::store::Store;

/// Pause between two rounds over all keys.
const ROUND_PAUSE: Duration = Duration::from_secs(30);
/// Pause after each [`CONCURRENCY`] keys, which bounds the load on the key stores.
const BATCH_PAUSE: Duration = Duration::from_secs(1);

/// Keys that failed in one round, with the versions of their wraps.
type Failed = BTreeSet<(KeyId, u32)>;

/// Connections of the check.
pub(crate) struct Check<'a> {
    pub(crate) control: &'a Client,
    pub(crate) stores: &'a KeyStores,
    pub(crate) leadership: &'a Leadership,
    pub(crate) apiserver: &'a Store,
    pub(crate) volumes: &'a Cache<Volume>,
}

impl Check<'_> {
    /// Checks the keys for as long as the future is polled.
    pub(crate) async fn run(self) {
        let (mut failed, mut pause) = (Failed::new(), ROUND_PAUSE);
        loop {
            sleep(pause).await;
            match self.round(&failed).await {
                Ok(now) => {
                    pause = if now.is_subset(&failed) { ROUND_PAUSE } else { RETRY_DELAY };
                    meters::keys_unavailable(now.intersection(&failed).count());
                    failed = now;
                }
                Err(error) => tracing::debug!(%error, "the check of the keys will try again"),
            }
        }
    }

    async fn round(&self, before: &Failed) -> Result<Failed, ClientError> {
        let (mut pages, mut failed) = (self.control.keys(), Failed::new());
        while let Some(mut views) = pages.next_page().await? {
            views.retain(|view| !view.family.is_empty() && view.key.stage != KeyStage::Destroying);
            for batch in views.chunks(CONCURRENCY) {
                for result in join_all(batch.iter().map(|view| self.check(view, before))).await {
                    failed.extend(result?);
                }
                sleep(BATCH_PAUSE).await;
            }
        }
        Ok(failed)
    }

    /// Unwraps one key, and tells the leader of a change. Returns the key if it has failed.
    async fn check(&self, view: &KeyView, before: &Failed) -> Result<Option<(KeyId, u32)>, ClientError> {
        let Some(wrapped) = &view.key.wrapped else { return Ok(None) };
        let wrap = (view.id, wrapped.version);
        let result = in_time(self.leadership, self.stores.unwrap(wrapped)).await;
        let failed = result.is_err().then_some(wrap);
        match &result {
            Err(problem) if before.contains(&wrap) => self.warn(view, problem).await,
            Err(_) => return Ok(failed),
            Ok(_) => {}
        }
        // The key service reports on the keys that have work.
        if !view.has_work() && result.as_ref().err() != view.problem.as_ref() {
            self.control.supply_keys(&[(view.id, result)]).await?;
        }
        Ok(failed)
    }

    /// Publishes an event for each Volume of the family. Each round repeats it, so that it does not expire.
    async fn warn(&self, view: &KeyView, problem: &str) {
        let note = format!(
            "a restart locks the volume: restore its wrapping key, or copy the data out now if it is still \
             served. Cause: {problem}"
        );
        let event = Event { kind: EventKind::Warning, reason: "KeyUnavailable".to_owned(), note };
        for user in view.family.iter().filter(|user| !user.is_snapshot && !user.is_deleted) {
            let Some(volume) = self.volumes.get(&ObjectRef::new(&user.name)) else { continue };
            if let Ok(Err(error)) = self.leadership.within(self.apiserver.publish(&*volume, &event)).await {
                tracing::warn!(name = user.name, reason = event.reason, %error, "event lost");
                meters::event_lost();
            }
        }
    }
}
