//! Carrying out the plans for one object until nothing is left to do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use basalt_model::{Mutation, ProblemReason, Reason};
use basalt_plan::{Definition, Finalizer, Intent, Plan, Progress, Requeue, Seen};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube_runtime::controller::Action;
use thiserror::Error;
use tokio::sync::Mutex;

use crate::backoff::Backoff;
use crate::control_plane::{ControlPlane, ControlPlaneError};
use crate::events::of_claim;
use crate::leadership::{Leadership, LeadershipLost};
use crate::managed::Managed;
use crate::meters;
use crate::overwritten::REMEMBERED;
use crate::proofs::ProofReader;
use crate::quiesce::Quiescer;
use crate::store::{Store, StoreError};
use crate::unreadable::Unreadable;
use crate::waves::Waves;

/// More steps than any object needs: a finalizer, some intents, a status. At the limit the object waits for
/// its next turn.
const STEPS_MAX: usize = 16;
/// Every object is reconciled at this interval even without an event, in case one was lost.
const RESYNC: Duration = Duration::from_secs(300);
/// Returns true for the reason of a volume's event that its claim gets too, because its user has to know.
fn concerns_claim(reason: &str) -> bool {
    let of_model = [Reason::OutOfSpace.into(), ProblemReason::BelowMinInSync];
    reason == basalt_plan::failed_mounts::REASON || of_model.contains(&reason.into())
}

/// Connections and state that all reconciliations share.
pub struct Context<C> {
    /// The control plane.
    pub control: Arc<C>,
    /// The apiserver.
    pub store: Store,
    /// Secrets of hosts and logins of nodes.
    pub proofs: ProofReader,
    /// Syncs and freezes of mounted volumes.
    pub quiescer: Quiescer,
    /// Leadership, without which nothing is changed.
    pub leadership: Leadership,
    /// Delays of the objects that wait.
    pub backoff: Arc<Backoff>,
    /// Objects whose reads fail.
    pub unreadable: Unreadable,
    /// Gate for creations and deletions of volumes.
    pub waves: Waves,
    /// Lock for removals of pools and nodes. Two removals at once could each count on the other's replica of
    /// a trash entry, so a removal observes again under the lock before it sends its request.
    pub removals: Mutex<()>,
}

impl<C> Context<C> {
    /// Forgets an object that is gone, by its [`key`].
    pub(crate) fn forget(&self, key: &str) {
        self.backoff.reset(key);
        self.unreadable.reset(key);
    }
}

/// Reason why a reconciliation was aborted. Completed steps stay, and the next one continues from there.
#[derive(Debug, Error)]
pub enum ReconcileError {
    /// The apiserver did not take something.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Another process may act now.
    #[error(transparent)]
    LeadershipLost(#[from] LeadershipLost),
}

/// Plans and acts until nothing is left to do for `object`.
///
/// # Errors
/// [`ReconcileError`]; the caller tries again after [`retry_after_error`].
pub async fn reconcile<K: Managed, C: ControlPlane>(
    object: Arc<K>,
    context: Arc<Context<C>>,
) -> Result<Action, ReconcileError> {
    let started = Instant::now();
    let result = Box::pin(steps(object, &context)).await;
    // A watch that is behind is no failure: the changed object comes next.
    let is_sound = matches!(result, Ok(_) | Err(ReconcileError::Store(StoreError::Changed(_))));
    meters::reconciled(K::WORD, is_sound, started.elapsed());
    result
}

/// Reconciles a copy from the watch's cache, unless a newer one is known to be on its way. It waits for the
/// end of a lapse of the lease.
pub(crate) async fn reconcile_cached<K: Managed, C: ControlPlane>(
    object: Arc<K>,
    context: Arc<Context<C>>,
) -> Result<Action, ReconcileError> {
    context.leadership.begun().await;
    if context.store.has_overwritten(&*object) {
        return Ok(Action::requeue(REMEMBERED));
    }
    reconcile(object, context).await
}

/// Delay before the next try after an error.
#[must_use]
pub fn retry_after_error<K: Managed, C>(object: &K, error: &ReconcileError, context: &Context<C>) -> Action {
    let delay = context.backoff.next_delay(&key(object));
    match error {
        // The watch brings the changed object soon; this is for the case that it was the watch that was
        // behind.
        ReconcileError::Store(StoreError::Changed(_)) => {
            tracing::debug!(kind = K::WORD, name = %object.name_any(), %error)
        }
        _ => tracing::warn!(kind = K::WORD, name = %object.name_any(), %error, ?delay, "will try again"),
    }
    Action::requeue(delay)
}

/// Key of an object in [`Backoff`] and [`Unreadable`].
pub(crate) fn key<K: Managed>(object: &K) -> String {
    format!("{}/{}", K::WORD, object.name_any())
}

fn amendment<K: Managed>(object: &K, seen: &Seen<K::Observed>) -> Option<serde_json::Value> {
    match seen {
        Seen::Answered { found, .. } => object.amendment(found),
        Seen::Unreachable { .. } => None,
    }
}

fn removes_pool<K: Managed>(object: &K, seen: &Seen<K::Observed>) -> bool {
    matches!(seen, Seen::Answered { found, .. } if object.removes_pool(found))
}

async fn steps<K: Managed, C: ControlPlane>(
    object: Arc<K>,
    context: &Context<C>,
) -> Result<Action, ReconcileError> {
    let mut object = (*object).clone();
    let mut progress = Progress::default();
    let (mut unavailable, mut has_recorded, mut removal_lock) = (None, false, None);
    let mut definition: Option<Definition> = None;
    let mut working = context.waves.enter();
    for _ in 0..STEPS_MAX {
        // The CRD is read after the object: a deletion comes from a user only if the CRD still exists then.
        if object.meta().deletion_timestamp.is_some() && definition.is_none() {
            definition = Some(context.leadership.within(context.store.definition::<K>()).await?);
        }
        let seen = match unavailable.take() {
            Some(message) => Seen::Unreachable { message },
            None => observe(&object, context, &mut progress).await,
        };
        // The record comes first, because a deletion freezes it. Its refusal holds nothing up.
        if let (Seen::Answered { found, .. }, false) = (&seen, has_recorded)
            && let Some(intent) = object.record(found)
        {
            has_recorded = true;
            let answer = context.leadership.within(context.control.carry_out(&intent)).await?;
            if let Err(error @ ControlPlaneError::Unavailable { .. }) = answer {
                unavailable = Some(error.to_string());
            }
            continue;
        }
        let plan = object.plan(&definition.clone().unwrap_or_default(), &seen, &progress, Timestamp::now());
        if let Some(action) = postponement(&object, &plan, &seen, context) {
            return Ok(action);
        }
        object = publish(object, &plan, &seen, context).await?;
        if let Some(patch) = amendment(&object, &seen) {
            object = context.leadership.within(context.store.amend(&object, patch)).await??;
            continue;
        }
        match plan.finalizer {
            Finalizer::Keep => (),
            Finalizer::Add => {
                // One write has both, so an object inherits once, and before its volume is changed.
                let Ok(inherited) = object.inheritance(&*context.control).await else {
                    return Ok(requeue_action(&object, Requeue::Backoff, context));
                };
                object = context.leadership.within(context.store.add_finalizer(&object, inherited)).await??;
                continue;
            }
            Finalizer::Remove => {
                context.leadership.within(context.store.remove_finalizer(&object)).await??;
                context.forget(&key(&object));
                return Ok(Action::await_change());
            }
        }
        let Some(intent) = plan.intent else { return Ok(requeue_action(&object, plan.requeue, context)) };
        if removal_lock.is_none() && removes_pool(&object, &seen) {
            removal_lock = Some(context.removals.lock().await);
            continue;
        }
        let (control, mutation) = (&*context.control, &intent.mutation);
        if matches!(mutation, Mutation::CreateVolume { .. } | Mutation::DeleteVolume { .. }) {
            working = working.wait_for_wave().await;
        }
        let request = Box::pin(control.carry_out(&intent));
        let answer = Box::pin(context.quiescer.around(control, &mut object, mutation, request)).await?;
        note_request(&object, &intent, answer.as_ref().err());
        match answer {
            Ok(()) => progress.record(intent, Ok(())),
            Err(ControlPlaneError::Rejected(rejection)) => progress.record(intent, Err(rejection)),
            Err(error @ ControlPlaneError::Unavailable { .. }) => unavailable = Some(error.to_string()),
        }
    }
    tracing::warn!(kind = K::WORD, name = %object.name_any(), "reached the step limit of one reconciliation; the next one continues");
    Ok(Action::requeue(context.backoff.next_delay(&key(&object))))
}

/// Returns the next reconciliation, if the only work left is a status that must wait for its turn.
fn postponement<K: Managed, C>(
    object: &K,
    plan: &Plan<K::Status>,
    seen: &Seen<K::Observed>,
    context: &Context<C>,
) -> Option<Action> {
    if amendment(object, seen).is_some() {
        return None;
    }
    let wait = context.store.status_wait(object, plan.urgency)?;
    context.backoff.reset(&key(object));
    Some(Action::requeue(wait.min(RESYNC)))
}

fn note_request<K: Managed>(object: &K, intent: &Intent, error: Option<&ControlPlaneError>) {
    meters::asked(intent.mutation.verb(), error);
    tracing::info!(
        kind = K::WORD,
        name = %object.name_any(),
        verb = intent.mutation.verb(),
        request = %intent.request,
        refused = error.map(tracing::field::display),
        "asked the control plane"
    );
}

/// Reads the object's records. A failure is the object's own if the control plane has just answered.
async fn observe<K: Managed, C: ControlPlane>(
    object: &K,
    context: &Context<C>,
    progress: &mut Progress,
) -> Seen<K::Observed> {
    let cluster = context.control.cluster().await;
    let control_plane_answers = cluster.is_ok();
    let read = async { Ok((cluster?, object.observe(&*context.control, &context.proofs).await?)) };
    let read = read.await.map_err(|error: ControlPlaneError| error.to_string());
    progress.is_unreadable = match &read {
        Err(message) if control_plane_answers => {
            context.unreadable.note(&key(object), message, tokio::time::Instant::now())
        }
        _ => {
            context.unreadable.reset(&key(object));
            false
        }
    };
    match read {
        Ok((cluster, found)) => Seen::Answered { cluster, found },
        Err(message) => Seen::Unreachable { message },
    }
}

/// Publishes the events, then the status. After a crash a repeated event is only counted twice, while a
/// skipped one would be lost.
async fn publish<K: Managed, C: ControlPlane>(
    object: K,
    plan: &Plan<K::Status>,
    seen: &Seen<K::Observed>,
    context: &Context<C>,
) -> Result<K, ReconcileError> {
    let claim = match seen {
        Seen::Answered { found, .. } if !plan.events.is_empty() => {
            object.claim(&*context.control, found).await
        }
        _ => None,
    };
    for event in &plan.events {
        let event = of_claim(event, claim.as_deref());
        if let Err(error) = context.leadership.within(context.store.publish(&object, &event)).await? {
            // Events are for convenience: an apiserver that does not take one must not stop storage.
            tracing::warn!(kind = K::WORD, name = %object.name_any(), reason = event.reason, %error, "event lost");
            meters::event_lost();
        }
    }
    for event in plan.events.iter().filter(|event| concerns_claim(&event.reason)) {
        let found = match seen {
            Seen::Answered { found, .. } => Some(found),
            Seen::Unreachable { .. } => None,
        };
        let Some(claim) = object.bound_claim(found) else { break };
        if let Err(error) = context.leadership.within(context.store.publish_on_claim(&claim, event)).await? {
            tracing::warn!(claim, reason = event.reason, %error, "event lost");
            meters::event_lost();
        }
    }
    match &plan.status {
        None => Ok(object),
        Some(status) => Ok(context.leadership.within(context.store.apply_status(&object, status)).await??),
    }
}

fn requeue_action<K: Managed, C>(object: &K, requeue: Requeue, context: &Context<C>) -> Action {
    match requeue {
        Requeue::OnChange => {
            context.backoff.reset(&key(object));
            Action::requeue(RESYNC)
        }
        Requeue::Backoff => Action::requeue(context.backoff.next_delay(&key(object))),
    }
}
