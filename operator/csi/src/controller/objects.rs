//! `Volume` and `Snapshot` objects: their names, conditional writes, waits and pages.

use std::fmt::Debug;
use std::pin::pin;

use basalt_crds::pages::{self, PAGE_SIZE};
use basalt_crds::{Condition, MANAGED_BY_CSI, Snapshot, Volume};
use futures::StreamExt;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::watcher::watch_object;
use kube::{Api, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::errors::{apiserver, is_object_name};

/// Label, with its value, that makes Velero skip an object (`pkg/backup/item_backupper.go`). A restored
/// `Volume` would grant access to the nodes of its old attachments.
pub(super) const NO_BACKUP: (&str, &str) = ("velero.io/exclude-from-backup", "true");
/// Longest name of a `Volume` or `Snapshot`.
const NAME_BYTES_MAX: usize = 63;
/// Beginning of a page token. The rest is the last name of the page before, so a token survives restarts and
/// deletions.
const TOKEN_PREFIX: &str = "after:";

/// Time for which calls wait out a refusal that can end by itself, as when a storage node restarts. Then the
/// refusal is final, so that a deleted claim leaves no object that waits for ever.
const PASSING_TIME_MAX: SignedDuration = SignedDuration::from_mins(5);

/// Returns the object name for a CSI name: the name itself if Kubernetes takes it, else a digest.
pub(super) fn object_name(name: &str) -> String {
    if name.len() <= NAME_BYTES_MAX && is_object_name(name) {
        return name.to_owned();
    }
    format!("csi-{}", hex::encode(&Sha256::digest(name)[..20]))
}

/// Returns the metadata of a new object. Annotations without a value are left out.
pub(super) fn metadata(name: &str, annotations: &[(&str, Option<&str>)]) -> ObjectMeta {
    let given = annotations.iter().filter_map(|&(key, value)| Some((key.to_owned(), value?.to_owned())));
    ObjectMeta {
        name: Some(name.to_owned()),
        labels: Some(
            [MANAGED_BY_CSI, NO_BACKUP].map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ),
        annotations: Some(given.collect()),
        ..ObjectMeta::default()
    }
}

/// An object with the conditions `Ready` and `Synced`.
pub(super) trait Object:
    Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    fn conditions(&self) -> &[Condition];

    fn condition(&self, name: &str) -> Option<&Condition> {
        self.conditions().iter().find(|condition| condition.type_ == name)
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations().get(key).map(String::as_str)
    }

    fn is_ready(&self) -> bool {
        !self.is_deleted() && self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    fn is_deleted(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }

    fn is_made_by_driver(&self) -> bool {
        self.labels().get(MANAGED_BY_CSI.0).is_some_and(|value| value == MANAGED_BY_CSI.1)
    }

    /// Returns an obstacle that no condition shows.
    fn other_obstacle(&self) -> Option<String> {
        None
    }

    /// Returns the messages of the conditions that are not true.
    fn unmet_conditions(&self) -> String {
        let conditions =
            ["Ready", "Synced", "AttachmentsSynced"].into_iter().filter_map(|name| self.condition(name));
        let unmet = conditions.filter(|condition| condition.status != "True");
        let mut messages: Vec<_> = unmet.map(|condition| condition.message.as_str()).collect();
        let other = self.other_obstacle();
        messages.extend(other.as_deref());
        messages.dedup();
        if messages.is_empty() {
            return "its status has not been updated; is basalt-operator running?".to_owned();
        }
        messages.join("; ")
    }

    /// Returns the error if the control plane has refused the current spec, and waiting does not help. The
    /// reasons are those of `basalt_plan::RejectionKind`.
    fn refusal(&self) -> Option<Status> {
        let synced = self.condition("Synced")?;
        let is_recent = Timestamp::now().duration_since(synced.last_transition_time.0) < PASSING_TIME_MAX;
        let code = match synced.reason.as_str() {
            "NotPossibleNow" | "WaitingForPool" if is_recent => return None,
            "NoRoom" | "QuotaExceeded" | "WaitingForPool" => Code::ResourceExhausted,
            "NotFound" => Code::NotFound,
            "Invalid" | "Unsupported" => Code::InvalidArgument,
            "NotPossibleNow" | "Conflict" | "NameTaken" | "Forbidden" => Code::FailedPrecondition,
            _ => return None,
        };
        (synced.observed_generation >= self.meta().generation).then(|| Status::new(code, &synced.message))
    }
}

impl Object for Volume {
    fn other_obstacle(&self) -> Option<String> {
        super::shares::trouble(self)
    }

    fn conditions(&self) -> &[Condition] {
        self.status.as_ref().map_or(&[], |status| &status.conditions)
    }
}

impl Object for Snapshot {
    fn conditions(&self) -> &[Condition] {
        self.status.as_ref().map_or(&[], |status| &status.conditions)
    }
}

/// One call's access to the objects of a kind. Reads are consistent, and the call's time limit bounds every
/// retry.
pub(super) struct Objects<K> {
    api: Api<K>,
    /// End of all waits.
    deadline: Instant,
}

impl<K: Object> Objects<K> {
    pub(super) fn new(kube: kube::Client, deadline: Instant) -> Self {
        Self { api: Api::all(kube), deadline }
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<K>, Status> {
        if is_object_name(name) { self.api.get_opt(name).await.map_err(apiserver) } else { Ok(None) }
    }

    /// Returns an object, or `NOT_FOUND`.
    pub(super) async fn require(&self, name: &str) -> Result<K, Status> {
        let missing = || Status::not_found(format!("there is no {} {name:?}", K::kind(&())));
        self.get(name).await?.ok_or_else(missing)
    }

    /// Returns the object that an earlier call has created. If it is being deleted, waits until it is gone.
    pub(super) async fn earlier(&self, name: &str) -> Result<Option<K>, Status> {
        match self.get(name).await? {
            Some(object) if object.is_deleted() => self.watch(object, "deleted", |_| false).await,
            found => Ok(found),
        }
    }

    pub(super) async fn create(&self, object: &K) -> Result<K, Status> {
        let created = unless_changed(self.api.create(&PostParams::default(), object).await)?;
        created.ok_or_else(|| Status::aborted(format!("another call is creating {}", title(object))))
    }

    /// Applies a merge patch. Returns `None` if the object has changed since it was read.
    pub(super) async fn patch(&self, object: &K, mut patch: Value) -> Result<Option<K>, Status> {
        patch["metadata"]["resourceVersion"] = object.resource_version().into();
        unless_changed(
            self.api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await,
        )
    }

    /// Deletes an object and waits until it is gone. Returns false if it has changed since it was read.
    pub(super) async fn delete(&self, object: K) -> Result<bool, Status> {
        Ok(self.begin_deletion(&object).await? && self.watch(object, "deleted", |_| false).await?.is_none())
    }

    /// Deletes an object, and leaves the rest to the operator. Returns false if it has changed since it was
    /// read.
    pub(super) async fn begin_deletion(&self, object: &K) -> Result<bool, Status> {
        let unchanged = Preconditions { uid: object.uid(), resource_version: object.resource_version() };
        let params = DeleteParams::default().preconditions(unchanged);
        Ok(unless_changed(self.api.delete(&object.name_any(), &params).await)?.is_some())
    }

    /// Waits until a new object is `made`. If it shows a `failure` first, deletes it: after a final error
    /// Kubernetes sends no call that would.
    pub(super) async fn finish(
        &self,
        mut object: K,
        made: fn(&K) -> bool,
        failure: fn(&K) -> Option<Status>,
    ) -> Result<K, Status> {
        loop {
            object = self.wait(object, "ready", |object| made(object) || failure(object).is_some()).await?;
            let Some(failure) = failure(&object).filter(|_| !made(&object)) else { return Ok(object) };
            if self.delete(object.clone()).await? {
                return Err(failure);
            }
            let stale = object.resource_version();
            object = self.wait(object, "ready", |object| object.resource_version() != stale).await?;
        }
    }

    /// Waits until `reached` holds for the object. `goal` completes the sentence "it is not ..." of a
    /// time-out.
    pub(super) async fn wait(
        &self,
        object: K,
        goal: &str,
        reached: impl Fn(&K) -> bool,
    ) -> Result<K, Status> {
        let gone = Status::aborted(format!("{} was deleted meanwhile", title(&object)));
        self.watch(object, goal, reached).await?.ok_or(gone)
    }

    /// Waits like [`Self::wait`], and returns `None` once the object is gone.
    ///
    /// The watch begins with a consistent list (`ListSemantic::MostRecent` in kube-runtime), so it shows
    /// nothing older than `object`.
    pub(super) async fn watch(
        &self,
        mut object: K,
        goal: &str,
        reached: impl Fn(&K) -> bool,
    ) -> Result<Option<K>, Status> {
        let mut versions = pin!(watch_object(self.api.clone(), &object.name_any()));
        while !reached(&object) {
            let Ok(Some(next)) = timeout_at(self.deadline, versions.next()).await else {
                let message = format!("{} is not {goal} yet: {}", title(&object), object.unmet_conditions());
                return Err(Status::deadline_exceeded(message));
            };
            match next
                .map_err(|error| Status::unavailable(format!("cannot watch {}: {error}", title(&object))))?
            {
                Some(next) if next.uid() == object.uid() => object = next,
                _ => return Ok(None),
            }
        }
        Ok(Some(object))
    }

    /// Returns what `choose` makes of the objects that `params` finds. Only one page of them is in memory at
    /// a time.
    pub(super) async fn list<T>(
        &self,
        params: ListParams,
        choose: impl Fn(K) -> Option<T>,
    ) -> Result<Vec<T>, Status> {
        pages::select(self.api.clone(), params, choose).await.map_err(apiserver)
    }

    /// Returns one page of the apiserver's list, and the token of the next page.
    ///
    /// A page is bounded even if the caller sets no limit, because gRPC clients take only 4 MiB by default.
    /// The attacher follows the tokens (external-attacher, `pkg/attacher/lister.go`).
    pub(super) async fn page(&self, entries_max: i32, token: &str) -> Result<(Vec<K>, String), Status> {
        let limit = Some(entry_limit(entries_max)?).filter(|limit| (1..PAGE_SIZE).contains(limit));
        let mut params = ListParams::default().limit(limit.unwrap_or(PAGE_SIZE));
        params.continue_token = (!token.is_empty()).then(|| token.to_owned());
        match self.api.list(&params).await {
            Ok(page) => Ok((page.items, page.metadata.continue_.unwrap_or_default())),
            // The token is malformed, or has expired.
            Err(kube::Error::Api(refusal)) if matches!(refusal.code, 400 | 410) => Err(invalid_token()),
            Err(error) => Err(apiserver(error)),
        }
    }
}

fn entry_limit<T: TryFrom<i32>>(entries_max: i32) -> Result<T, Status> {
    T::try_from(entries_max).map_err(|_| Status::invalid_argument("max_entries must not be negative"))
}

fn invalid_token() -> Status {
    Status::aborted("starting_token is invalid: list again without one")
}

/// Returns one page of entries in the order of their ids, and the token of the next page.
pub(super) fn page<T>(
    mut entries: Vec<T>,
    id: fn(&T) -> String,
    entries_max: i32,
    token: &str,
) -> Result<(Vec<T>, String), Status> {
    let entries_max: usize = entry_limit(entries_max)?;
    let after = token.strip_prefix(TOKEN_PREFIX).or(token.is_empty().then_some(""));
    let after = after.ok_or_else(invalid_token)?;
    entries.retain(|entry| id(entry).as_str() > after);
    entries.sort_by_cached_key(id);
    entries.dedup_by_key(|entry| id(entry));
    if entries_max == 0 || entries.len() <= entries_max {
        return Ok((entries, String::new()));
    }
    entries.truncate(entries_max);
    let next = format!("{TOKEN_PREFIX}{}", id(&entries[entries_max - 1]));
    Ok((entries, next))
}

/// Returns kind and name, for messages.
pub(super) fn title<K: Object>(object: &K) -> String {
    format!("{} {}", K::kind(&()), object.name_any())
}

/// Maps a write conflict, or a deleted object, to `None`.
pub(super) fn unless_changed<T>(written: kube::Result<T>) -> Result<Option<T>, Status> {
    match written {
        // A missing CRD is a 404 too, but without this reason.
        Err(kube::Error::Api(refusal)) if refusal.code == 409 || refusal.reason == "NotFound" => Ok(None),
        other => other.map(Some).map_err(apiserver),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_that_can_pass_is_final_only_once_it_has_lasted() {
        for (reason, age_minutes, code) in [
            ("NotPossibleNow", 0, None),
            ("WaitingForPool", 4, None),
            ("NotPossibleNow", 6, Some(Code::FailedPrecondition)),
            ("WaitingForPool", 6, Some(Code::ResourceExhausted)),
            ("NoRoom", 0, Some(Code::ResourceExhausted)),
            ("QuotaExceeded", 0, Some(Code::ResourceExhausted)),
            ("Invalid", 0, Some(Code::InvalidArgument)),
        ] {
            let since = (Timestamp::now() - SignedDuration::from_mins(age_minutes)).to_string();
            let mut synced = json!({"type": "Synced", "status": "False", "reason": reason, "message": ""});
            synced["lastTransitionTime"] = since.into();
            let volume = json!({"metadata": {}, "spec": {"size": "1Gi"}, "status": {"conditions": [synced]}});
            let refusal = serde_json::from_value::<Volume>(volume).unwrap().refusal();
            assert_eq!(refusal.map(|refusal| refusal.code()), code, "{reason} for {age_minutes} minutes");
        }
    }

    #[tokio::test]
    async fn a_page_costs_one_bounded_list() {
        let server = tower::service_fn(|request: http::Request<Body>| async move {
            let query = request.uri().query().unwrap().trim_start_matches('&');
            let (code, body) = match query.ends_with("=expired") {
                true => (410, json!({"kind": "Status", "code": 410})),
                false => (200, json!({"metadata": {"continue": query}, "items": []})),
            };
            http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
        });
        let volumes = Objects::<Volume>::new(kube::Client::new(server, "default"), Instant::now());
        for (entries_max, token, expected) in [
            (0, "", Ok("limit=500")),
            (9000, "", Ok("limit=500")),
            (7, "next", Ok("limit=7&continue=next")),
            (0, "expired", Err(Code::Aborted)),
            (-1, "", Err(Code::InvalidArgument)),
        ] {
            let page = volumes.page(entries_max, token).await;
            assert_eq!(page.as_ref().map(|(_, query)| query.as_str()).map_err(Status::code), expected);
        }
    }

    #[test]
    fn every_name_gets_an_object_name_of_its_own() {
        assert_eq!(object_name("pvc-1.a"), "pvc-1.a");
        let given = ["a", "A", "a/b", "a?b", "a..b", "-a", "ä", &"a".repeat(64), &"a".repeat(128)];
        let names = BTreeSet::from(given.map(object_name));
        assert_eq!(names.len(), given.len());
        assert!(names.iter().all(|name| is_object_name(name) && name.len() <= NAME_BYTES_MAX));
        // A call that is repeated after an upgrade must find its object.
        assert_eq!(object_name("A"), "csi-559aead08264d5795d3909718cdd05abd49572e8");
    }
}
