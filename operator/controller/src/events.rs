//! Kubernetes events about objects, as `kubectl describe` and `kubectl get events` show them.
//!
//! An event refers to its object by name and UID and needs no live object: it can tell why the object is
//! gone. A message that is repeated soon raises the count of the existing event.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use basalt_crds::{CLAIM_ANNOTATION, FIELD_MANAGER, is_object_name};
use basalt_plan as plan;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, Error, Resource};
use serde_json::json;

use crate::expiring::ExpiringMap;

/// Longest note of an event that the apiserver takes (kubernetes 1.34, `pkg/apis/core/validation/events.go`).
const NOTE_BYTES_MAX: usize = 1024;
/// Longest part of an object's name in the name of its event, which has at most 253 bytes.
const NAME_BYTES_MAX: usize = 220;
/// Namespace of events about objects that have none: the apiserver takes this one and `kube-system` (the same
/// file).
const NAMESPACE: &str = "default";
/// Time in which a repeated event is counted in the one that is there. Events live for an hour by default.
const COUNTED: Duration = Duration::from_secs(360);

/// Writes events to one apiserver. Clones share their memory.
#[derive(Clone)]
pub(crate) struct Recorder {
    client: Client,
    api: Api<Event>,
    instance: String,
    published: Arc<Mutex<ExpiringMap<EventKey, RecordedEvent>>>,
}

/// Key of an event: two events with the same key are one, counted twice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EventKey {
    uid: Option<String>,
    kind: &'static str,
    reason: String,
    note: String,
}

impl EventKey {
    fn of(regarding: &ObjectReference, event: &plan::Event) -> Self {
        Self {
            uid: regarding.uid.clone(),
            kind: match event.kind {
                plan::EventKind::Normal => "Normal",
                plan::EventKind::Warning => "Warning",
            },
            reason: event.reason.clone(),
            note: shortened(&event.note).to_owned(),
        }
    }
}

/// Event that was published.
#[derive(Debug, Clone)]
struct RecordedEvent {
    event: String,
    count: i32,
}

impl Recorder {
    /// Writes as `instance`, which events name.
    pub(crate) fn new(client: Client, instance: String) -> Self {
        let published = Arc::new(Mutex::new(ExpiringMap::new(COUNTED)));
        Self { api: Api::namespaced(client.clone(), NAMESPACE), client, instance, published }
    }

    /// Publishes an event about a cluster-scoped object, with the object's claim if it has one.
    pub(crate) async fn publish<K: Resource<DynamicType = ()> + Sync>(
        &self,
        object: &K,
        event: &plan::Event,
    ) -> Result<(), Error> {
        let (regarding, event) = (object.object_ref(&()), with_claim(event, object.meta()));
        let key = EventKey::of(&regarding, &event);
        let before = self.published().get(&key, Instant::now()).cloned();
        let published = match before {
            Some(before) => match self.count(before).await {
                // The event itself was deleted, or has expired.
                Err(Error::Api(status)) if status.code == 404 => self.create(regarding, &key).await?,
                counted => counted?,
            },
            None => self.create(regarding, &key).await?,
        };
        self.published().insert(key, published, Instant::now());
        Ok(())
    }

    /// Publishes an event about a PersistentVolumeClaim, if that exists. `kubectl describe` finds events by
    /// UID, so the claim is read first: by a list, which is the right that the operator has.
    pub(crate) async fn publish_on_claim(
        &self,
        namespace: &str,
        name: &str,
        event: &plan::Event,
    ) -> Result<(), Error> {
        if !is_object_name(namespace) || !is_object_name(name) {
            return Ok(());
        }
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
        for claim in claims.list(&ListParams::default().fields(&format!("metadata.name={name}"))).await? {
            let regarding = claim.object_ref(&());
            let key = EventKey::of(&regarding, event);
            self.create(regarding, &key).await?;
        }
        Ok(())
    }

    async fn create(&self, regarding: ObjectReference, key: &EventKey) -> Result<RecordedEvent, Error> {
        let about = regarding.name.as_deref().unwrap_or_default();
        let about = about.get(..NAME_BYTES_MAX).unwrap_or(about).trim_end_matches(['-', '.']);
        let api = Api::namespaced(self.client.clone(), regarding.namespace.as_deref().unwrap_or(NAMESPACE));
        let name = format!("{about}.{}", uuid::Uuid::new_v4().simple());
        let event = Event {
            metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
            event_time: Some(MicroTime(Timestamp::now())),
            regarding: Some(regarding),
            type_: Some(key.kind.to_owned()),
            reason: Some(key.reason.clone()),
            note: Some(key.note.clone()),
            action: Some("Reconcile".to_owned()),
            reporting_controller: Some(FIELD_MANAGER.to_owned()),
            reporting_instance: Some(self.instance.clone()),
            ..Event::default()
        };
        api.create(&PostParams::default(), &event).await?;
        Ok(RecordedEvent { event: name, count: 1 })
    }

    async fn count(&self, before: RecordedEvent) -> Result<RecordedEvent, Error> {
        let count = before.count.saturating_add(1);
        let series = json!({ "series": { "count": count, "lastObservedTime": MicroTime(Timestamp::now()) } });
        self.api.patch(&before.event, &PatchParams::default(), &Patch::Merge(series)).await?;
        Ok(RecordedEvent { count, ..before })
    }

    fn published(&self) -> MutexGuard<'_, ExpiringMap<EventKey, RecordedEvent>> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the event with the claim of its object, if that has one. The claim comes first, because a long
/// note is cut.
fn with_claim(event: &plan::Event, object: &ObjectMeta) -> plan::Event {
    of_claim(event, object.annotations.as_ref().and_then(|all| all.get(CLAIM_ANNOTATION)).map(String::as_str))
}

/// Returns the event with this claim, as [`with_claim`] does.
pub(crate) fn of_claim(event: &plan::Event, claim: Option<&str>) -> plan::Event {
    let mut event = event.clone();
    if let Some(claim) = claim {
        event.note.insert_str(0, &format!("claim {claim}: "));
    }
    event
}

/// Note, cut to the length that fits.
fn shortened(note: &str) -> &str {
    let end = (0..=NOTE_BYTES_MAX.min(note.len())).rev().find(|end| note.is_char_boundary(*end));
    &note[..end.unwrap_or_default()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_note_ends_between_two_characters() {
        assert_eq!(shortened("short"), "short");
        let long = "ä".repeat(NOTE_BYTES_MAX);
        assert_eq!(shortened(&format!("x{long}")).len(), NOTE_BYTES_MAX - 1);
    }

    #[test]
    fn an_event_begins_with_the_claim_of_its_object() {
        let (reason, note) = ("Online".to_owned(), "hosts can read and write".to_owned());
        let event = plan::Event { kind: plan::EventKind::Normal, reason, note };
        assert_eq!(with_claim(&event, &ObjectMeta::default()), event);
        let annotations = Some([(CLAIM_ANNOTATION.to_owned(), "shop/db".to_owned())].into());
        let object = ObjectMeta { annotations, ..ObjectMeta::default() };
        assert_eq!(with_claim(&event, &object).note, "claim shop/db: hosts can read and write");
    }
}
