//! Key service: makes, rotates and destroys the keys of encrypted volumes, and gives the leader the data keys
//! that nodes need (docs/internals/encryption.md).
//!
//! The service has no state. The control plane says what each key needs, every step can be repeated, and the
//! control plane refuses the result of a step that is out of date.

mod backups;
mod check;
mod secrets;
mod store;
mod vault;

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_client::{Client, ClientError};
use basalt_model::{DataKey, KeyChange, KeyId, KeyStage, KeyView, Mutation};
use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

pub use self::backups::{data_key, supply_import_key};
pub(crate) use self::check::Check;
pub(crate) use self::store::random;
pub use self::store::{KeyError, KeyStores};
pub use self::vault::{Vault, VaultConfig};
use crate::leadership::Leadership;

/// Pause between two questions to the control plane.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failure before that key is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Most keys that are worked on at once.
const CONCURRENCY: usize = 16;
/// Most outcomes in one report to the control plane.
const REPORT_KEYS: usize = 256;

/// Result of the work on one key.
#[derive(Default)]
struct Outcome {
    key: Option<DataKey>,
    change: Option<KeyChange>,
    problem: Option<String>,
}

/// Serves the control plane for as long as the future is polled.
pub(crate) async fn run(control: &Client, stores: &KeyStores, leadership: &Leadership) {
    let mut failures = BTreeMap::new();
    loop {
        // The operator's probe reports a control plane that does not answer.
        if let Err(error) = pass(control, stores, leadership, &mut failures).await {
            tracing::debug!(%error, "the key service will try again");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Takes one step for each key that needs one. `failures` has the time and the words of recent failures.
async fn pass(
    control: &Client,
    stores: &KeyStores,
    leadership: &Leadership,
    failures: &mut BTreeMap<KeyId, (Instant, String)>,
) -> Result<(), ClientError> {
    let mut pages = control.keys_with_work();
    failures.retain(|_, (at, _)| at.elapsed() < 20 * RETRY_DELAY);
    while let Some(mut views) = pages.next_page().await? {
        views.retain(|view| failures.get(&view.id).is_none_or(|(at, _)| at.elapsed() >= RETRY_DELAY));
        let steps = views.into_iter().map(|view| async move {
            let mut outcome = Outcome::default();
            outcome.problem = in_time(leadership, step(stores, &view, &mut outcome)).await.err();
            (view.id, outcome)
        });
        // A store that is slow must not hold back the results of the other. The steps go on during a report.
        let (done, outcomes) = mpsc::channel(REPORT_KEYS);
        let working = stream::iter(steps).buffer_unordered(CONCURRENCY).map(Ok).forward(done);
        let reporting = outcomes.ready_chunks(REPORT_KEYS).map(Ok).try_for_each(|outcomes| {
            note_failures(failures, &outcomes);
            report(control, outcomes)
        });
        tokio::join!(working, reporting).1?;
    }
    Ok(())
}

/// Runs work in a key store while this process leads, and returns a failure in words.
async fn in_time<T>(
    leadership: &Leadership,
    work: impl Future<Output = Result<T, KeyError>>,
) -> Result<T, String> {
    let result = leadership.within(work).await.map_err(|_| "the key store did not answer in time")?;
    result.map_err(|error| error.to_string())
}

/// Notes failures for the back-off, and logs those that are new.
fn note_failures(failures: &mut BTreeMap<KeyId, (Instant, String)>, outcomes: &[(KeyId, Outcome)]) {
    for (key, problem) in outcomes.iter().filter_map(|(id, outcome)| Some((id, outcome.problem.as_ref()?))) {
        if failures.insert(*key, (Instant::now(), problem.clone())).is_none_or(|(_, told)| told != *problem) {
            tracing::warn!(%key, problem, "the key service failed; it keeps trying");
        }
    }
}

/// Does the work in the key store. The data key is noted first, so that a rotation which fails locks nothing.
async fn step(stores: &KeyStores, view: &KeyView, outcome: &mut Outcome) -> Result<(), KeyError> {
    outcome.change = match (&view.key.wrapped, view.key.stage) {
        (wrapped, KeyStage::Destroying) => {
            stores.destroy(view.id, wrapped.as_ref()).await?;
            Some(KeyChange::Destroyed)
        }
        (None, _) => {
            let (key, wrapped) = stores.create(view.id).await?;
            outcome.key = Some(key);
            Some(KeyChange::Wrapped(wrapped))
        }
        (Some(wrapped), stage) => {
            let key = outcome.key.insert(stores.unwrap(wrapped).await?);
            if stage == KeyStage::Rotating {
                Some(KeyChange::Wrapped(stores.rotate(wrapped, key).await?))
            } else if view.may_retire() {
                stores.retire_older(wrapped).await?;
                Some(KeyChange::Retired(wrapped.version))
            } else {
                None
            }
        }
    };
    Ok(())
}

/// Tells the control plane the outcomes. The data keys go first, so that a new volume is never locked.
async fn report(control: &Client, outcomes: Vec<(KeyId, Outcome)>) -> Result<(), ClientError> {
    let (mut supplied, mut changes) = (Vec::new(), Vec::new());
    for (id, Outcome { key, change, problem }) in outcomes {
        supplied.extend(key.map(Ok).into_iter().chain(problem.map(Err)).map(|result| (id, result)));
        changes.extend(change.map(|change| Mutation::ChangeKey { id, change }));
    }
    if !supplied.is_empty() {
        control.supply_keys(&supplied).await?;
    }
    let commit = |change: Mutation| async move { control.change_once(&change).await.map(drop) };
    let results: Vec<_> = stream::iter(changes).map(commit).buffer_unordered(CONCURRENCY).collect().await;
    results.into_iter().collect()
}
