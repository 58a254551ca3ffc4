//! Watches of Kubernetes: claims, their pods, events, Basalt's objects, and the operator's lease.
//!
//! Each watch keeps only the few fields that the views show, so the pods of a large cluster take little
//! memory. A watch that the user may not open leaves its index empty, and the views say why.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::{GROUP, VERSION};
use basalt_problems::{KINDS, LEASE_LABEL, Lease, Object};
use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};

use crate::activity::{Activity, Topic};
use crate::{Monitor, ScheduleView};

/// Name of the CSI driver.
pub(crate) const DRIVER: &str = GROUP;
/// Pause after an error of a watch.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Kind of object in the Kubernetes API.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    group: &'static str,
    version: &'static str,
    pub(crate) name: &'static str,
    plural: &'static str,
}

/// Extracts of the watched objects.
#[derive(Default)]
pub(crate) struct Objects {
    /// Bound claims by the name of their volume.
    pub(crate) bindings: Index<Binding>,
    /// `NAMESPACE/NAME` of the claims without a volume, by their class.
    pub(crate) unbound: Index<String>,
    /// Names of Basalt's StorageClasses.
    pub(crate) classes: Index<String>,
    /// `spec.transport` of the Volumes, by the id of their data.
    pub(crate) transports: Index<String>,
    /// Pods that have not ended, by `NAMESPACE/CLAIM`.
    pub(crate) pods: Index<Pod>,
    /// Events of Basalt's objects and of its claims, by the name of their object.
    pub(crate) events: [Index<Occurrence>; 2],
    /// Basalt's own objects by name, for each of the [`KINDS`].
    pub(crate) own: [Index<Object>; KINDS.len()],
    /// Leases of operators.
    pub(crate) leases: Index<Lease>,
    /// Schedules by name.
    pub(crate) schedules: Index<ScheduleView>,
    /// Rows of BackupTargets, Backups, GroupSnapshots and Volumes, by the noun of their topic.
    pub(crate) activities: [Index<Activity>; 4],
}

/// Extracts of one kind of object, under keys of the extractor's choice.
pub(crate) struct Index<T> {
    /// Extracts by key, then by the UID of their object.
    entries: BTreeMap<String, BTreeMap<String, T>>,
    /// Keys by UID.
    keys: HashMap<String, Vec<String>>,
    /// UIDs that a list in progress has not shown yet.
    unlisted: HashSet<String>,
    /// True once a list was complete.
    pub(crate) is_loaded: bool,
    /// True during a list.
    pub(crate) is_listing: bool,
    /// Last error, until the watch works again.
    pub(crate) error: Option<String>,
}

/// PersistentVolume that is bound to a claim.
pub(crate) struct Binding {
    pub(crate) persistent_volume: String,
    /// `NAMESPACE/NAME`.
    pub(crate) claim: String,
    pub(crate) class: String,
    /// True if the data outlives the claim.
    pub(crate) is_retained: bool,
}

pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) node: String,
}

/// Kubernetes event.
pub(crate) struct Occurrence {
    pub(crate) uid: String,
    /// Time of its last repetition, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) is_warning: bool,
    pub(crate) kind: String,
    /// Name of its object; `NAMESPACE/NAME` for a claim.
    pub(crate) object: String,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) count: u64,
}

type Extract<T> = fn(&DynamicObject) -> Vec<(String, T)>;
type Update = Box<dyn Fn(&mut Objects, Result<Event<DynamicObject>, String>) + Send + Sync>;

/// One watch.
struct Feed {
    kind: Kind,
    fields: &'static str,
    labels: &'static str,
    update: Update,
}

impl Monitor {
    /// Follows the claims of the volumes.
    pub async fn follow_claims(&self, client: &Client) -> Infallible {
        self.watch(client, Feed::new(Kind::PERSISTENT_VOLUME, "", |all| &mut all.bindings, binding)).await
    }

    /// Follows the pods, events, schedules and conditions that the web page shows.
    pub async fn follow_objects(&self, client: &Client) -> Infallible {
        let running = "status.phase!=Succeeded,status.phase!=Failed";
        let (ours, claims) = (
            "involvedObject.apiVersion=basalt.storage/v1alpha1",
            "involvedObject.kind=PersistentVolumeClaim",
        );
        let mut feeds = vec![
            Feed::new(Kind::POD, running, |all| &mut all.pods, pod),
            Feed::new(Kind::EVENT, ours, |all| &mut all.events[0], occurrence),
            Feed::new(Kind::EVENT, claims, |all| &mut all.events[1], occurrence_of_claim),
            Feed::leases(),
            Feed::new(Kind::CLAIM, "", |all| &mut all.unbound, unbound),
            Feed::new(Kind::CLASS, "", |all| &mut all.classes, class),
            Feed::new(Kind::VOLUME, "", |all| &mut all.activities[3], |it| rows(it, Kind::VOLUME))
                .and(Feed::new(Kind::VOLUME, "", |all| &mut all.transports, transport)),
            Feed::new(Kind::TARGET, "", |all| &mut all.activities[0], |it| rows(it, Kind::TARGET)),
            Feed::new(Kind::BACKUP, "", |all| &mut all.activities[1], |it| rows(it, Kind::BACKUP)),
            Feed::new(Kind::GROUP, "", |all| &mut all.activities[2], |it| rows(it, Kind::GROUP)),
            Feed::new(
                Kind::SCHEDULE,
                "",
                |all| &mut all.schedules,
                |it| vec![(it.name_any(), ScheduleView::of(it))],
            ),
        ];
        for own in (0..KINDS.len()).map(Feed::own) {
            let feed = match feeds.iter().position(|feed| feed.kind.name == own.kind.name) {
                Some(at) => feeds.swap_remove(at).and(own),
                None => own,
            };
            feeds.push(feed);
        }
        join_all(feeds.into_iter().map(|feed| self.watch(client, feed))).await;
        std::future::pending().await
    }

    async fn watch(&self, client: &Client, feed: Feed) -> Infallible {
        loop {
            let config = watcher::Config::default().fields(feed.fields).labels(feed.labels);
            let mut events = watcher::watcher(feed.kind.api(client, None), config)
                .modify(basalt_crds::pages::slim)
                .boxed();
            while let Some(event) = events.next().await {
                let is_expired =
                    matches!(&event, Err(watcher::Error::WatchError(status)) if status.code == 410);
                match event {
                    Ok(event) => (feed.update)(&mut self.change().objects, Ok(event)),
                    // The watcher lists again by itself.
                    Err(_) if is_expired => {}
                    Err(error) => {
                        let message = format!("cannot watch {}: {}", feed.kind.plural, watch_words(&error));
                        (feed.update)(&mut self.change().objects, Err(message));
                        break;
                    }
                }
            }
            // A new list shows when the error is over, which a quiet watch would not.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

impl Feed {
    fn new<T: 'static>(
        kind: Kind,
        fields: &'static str,
        index: fn(&mut Objects) -> &mut Index<T>,
        extract: Extract<T>,
    ) -> Self {
        Self {
            kind,
            fields,
            labels: "",
            update: Box::new(move |all, event| index(all).update(event, extract)),
        }
    }

    /// Returns the watch of one of the [`KINDS`].
    fn own(index: usize) -> Self {
        let (name, plural) = KINDS[index];
        let update: Update = Box::new(move |all, event| {
            all.own[index].update(event, |it| vec![(it.name_any(), Object::of(name, &json!(it)))]);
        });
        Self { kind: Kind::ours(name, plural), fields: "", labels: "", update }
    }

    /// Returns the watch of the operator's leases. A renewal gets this machine's time.
    fn leases() -> Self {
        let update: Update = Box::new(|all, event| {
            let seen_at = matches!(event, Ok(Event::Apply(_))).then(Timestamp::now);
            all.leases.update(event, |it| {
                Vec::from_iter(Lease::of(&json!(it)).map(|mut lease| {
                    lease.renewed_at = seen_at.unwrap_or(lease.renewed_at);
                    (it.name_any(), lease)
                }))
            });
        });
        Self { kind: Kind::LEASE, fields: "", labels: LEASE_LABEL, update }
    }

    /// Lets this watch also fill the index of another one of the same kind.
    fn and(self, other: Self) -> Self {
        let (first, second) = (self.update, other.update);
        let update: Update = Box::new(move |all, event| {
            first(all, event.clone());
            second(all, event);
        });
        Self { update, ..self }
    }
}

impl Kind {
    pub(crate) const PERSISTENT_VOLUME: Self = Self::core("PersistentVolume", "persistentvolumes");
    pub(crate) const CLAIM: Self = Self::core("PersistentVolumeClaim", "persistentvolumeclaims");
    pub(crate) const CLASS: Self =
        Self { group: "storage.k8s.io", ..Self::core("StorageClass", "storageclasses") };
    const POD: Self = Self::core("Pod", "pods");
    const EVENT: Self = Self::core("Event", "events");
    const LEASE: Self = Self { group: "coordination.k8s.io", version: "v1", name: "Lease", plural: "leases" };
    pub(crate) const NODE: Self = Self::ours("StorageNode", "storagenodes");
    pub(crate) const SCHEDULE: Self = Self::ours("Schedule", "schedules");
    const TARGET: Self = Self::ours("BackupTarget", "backuptargets");
    pub(crate) const BACKUP: Self = Self::ours("Backup", "backups");
    pub(crate) const GROUP: Self = Self::ours("GroupSnapshot", "groupsnapshots");
    pub(crate) const VOLUME: Self = Self::ours("Volume", "volumes");
    pub(crate) const SNAPSHOT: Self = Self::ours("Snapshot", "snapshots");
    pub(crate) const CLAIM_SNAPSHOT: Self = Self::csi("VolumeSnapshot", "volumesnapshots");
    pub(crate) const SNAPSHOT_CLASS: Self = Self::csi("VolumeSnapshotClass", "volumesnapshotclasses");
    pub(crate) const SNAPSHOT_CONTENT: Self = Self::csi("VolumeSnapshotContent", "volumesnapshotcontents");
    pub(crate) const CLAIM_GROUP: Self = Self {
        group: "groupsnapshot.storage.k8s.io",
        version: "v1beta2",
        name: "VolumeGroupSnapshot",
        plural: "volumegroupsnapshots",
    };

    const fn core(name: &'static str, plural: &'static str) -> Self {
        Self { group: "", version: "v1", name, plural }
    }

    const fn ours(name: &'static str, plural: &'static str) -> Self {
        Self { group: GROUP, version: VERSION, name, plural }
    }

    const fn csi(name: &'static str, plural: &'static str) -> Self {
        Self { group: "snapshot.storage.k8s.io", version: "v1", name, plural }
    }

    pub(crate) fn api(self, client: &Client, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &self.resource()),
            None => Api::all_with(client.clone(), &self.resource()),
        }
    }

    /// Returns the name for kubectl, which no other group's kind can have.
    pub(crate) fn qualified(self) -> String {
        format!("{}.{}", self.plural, self.group).trim_end_matches('.').to_owned()
    }

    pub(crate) fn resource(self) -> ApiResource {
        let Self { group, version, name, plural } = self;
        ApiResource {
            api_version: if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") },
            group: group.to_owned(),
            version: version.to_owned(),
            kind: name.to_owned(),
            plural: plural.to_owned(),
        }
    }
}

impl Objects {
    /// Hands the BackupTargets to the schedules. Returns false if they are not known.
    pub(crate) fn share_targets(&mut self) -> bool {
        let mut kinds = KINDS.iter().zip(&self.own);
        let known = kinds.find(|((kind, _), index)| *kind == Kind::TARGET.name && index.is_loaded);
        let Some((_, targets)) = known else { return false };
        let targets: Arc<[Object]> = targets.all().cloned().collect();
        for schedule in self.schedules.entries.values_mut().flat_map(BTreeMap::values_mut) {
            schedule.set_targets(Arc::clone(&targets));
        }
        true
    }

    /// Returns each volume's name with its claim; nothing while the Volumes or the claims are not known.
    pub(crate) fn bound_claims(&self) -> Vec<(&str, &str)> {
        let mut kinds = KINDS.iter().zip(&self.own);
        let has_volumes = kinds
            .any(|((kind, _), index)| *kind == Kind::VOLUME.name && index.is_loaded && index.error.is_none());
        let volumes = self.bindings.entries.iter().filter(|_| has_volumes && self.bindings.error.is_none());
        volumes
            .flat_map(|(volume, all)| all.values().map(move |it| (volume.as_str(), it.claim.as_str())))
            .collect()
    }

    pub(crate) fn activities_of(&self, topic: Topic) -> &Index<Activity> {
        let [targets, backups, groups, volumes] = &self.activities;
        match topic {
            Topic::Target => targets,
            Topic::Backup => backups,
            Topic::Group => groups,
            Topic::Restore | Topic::Revert => volumes,
        }
    }

    /// Returns the errors of the watches. Each one hides the problems of its kind.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &String> {
        let own = self.own.iter().map(|index| &index.error).chain([&self.leases.error]);
        [&self.bindings.error, &self.pods.error, &self.events[0].error].into_iter().chain(own).flatten()
    }
}

impl<T> Index<T> {
    pub(crate) fn get<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.entries.get(key).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &T> {
        self.entries.values().flat_map(BTreeMap::values)
    }

    fn update(
        &mut self,
        event: Result<Event<DynamicObject>, String>,
        extract: impl Fn(&DynamicObject) -> Vec<(String, T)>,
    ) {
        match event {
            Ok(Event::Init) => (self.unlisted, self.is_listing) = (self.keys.keys().cloned().collect(), true),
            Ok(Event::Apply(object) | Event::InitApply(object)) => {
                let uid = object.uid().unwrap_or_default();
                self.remove(&uid);
                for (key, value) in extract(&object) {
                    self.keys.entry(uid.clone()).or_default().push(key.clone());
                    self.entries.entry(key).or_default().insert(uid.clone(), value);
                }
            }
            Ok(Event::Delete(object)) => self.remove(&object.uid().unwrap_or_default()),
            Ok(Event::InitDone) => {
                std::mem::take(&mut self.unlisted).iter().for_each(|uid| self.remove(uid));
                (self.is_loaded, self.is_listing, self.error) = (true, false, None);
            }
            Err(error) => (self.error, self.is_listing) = (Some(error), false),
        }
    }

    fn remove(&mut self, uid: &str) {
        self.unlisted.remove(uid);
        for key in self.keys.remove(uid).unwrap_or_default() {
            let Some(values) = self.entries.get_mut(&key) else { continue };
            values.remove(uid);
            if values.is_empty() {
                self.entries.remove(&key);
            }
        }
    }
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        let (entries, keys, unlisted) = Default::default();
        Self { entries, keys, unlisted, is_loaded: false, is_listing: false, error: None }
    }
}

/// Returns a string of an object, or an empty one.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the apiserver's own message, or else the causes of the error.
pub(crate) fn api_words(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => crate::refusal_words(status),
        other => basalt_telemetry::sentence(other),
    }
}

fn watch_words(error: &watcher::Error) -> String {
    use watcher::Error::{InitialListFailed, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => api_words(error),
        other => other.to_string(),
    }
}

fn binding(object: &DynamicObject) -> Vec<(String, Binding)> {
    let spec = &object.data["spec"];
    let claim = &spec["claimRef"];
    // A released PersistentVolume keeps the reference to its deleted claim.
    let is_released = matches!(text(&object.data["status"]["phase"]), "Released" | "Failed");
    if spec["csi"]["driver"] != DRIVER || claim.is_null() || is_released {
        return Vec::new();
    }
    let binding = Binding {
        persistent_volume: object.name_any(),
        claim: format!("{}/{}", text(&claim["namespace"]), text(&claim["name"])),
        class: text(&spec["storageClassName"]).to_owned(),
        is_retained: spec["persistentVolumeReclaimPolicy"] != "Delete",
    };
    vec![(text(&spec["csi"]["volumeHandle"]).to_owned(), binding)]
}

fn unbound(object: &DynamicObject) -> Vec<(String, String)> {
    let spec = &object.data["spec"];
    if !text(&spec["volumeName"]).is_empty() {
        return Vec::new();
    }
    let claim = format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any());
    vec![(text(&spec["storageClassName"]).to_owned(), claim)]
}

fn class(object: &DynamicObject) -> Vec<(String, String)> {
    Vec::from_iter((object.data["provisioner"] == DRIVER).then(|| (object.name_any(), object.name_any())))
}

fn transport(object: &DynamicObject) -> Vec<(String, String)> {
    let (id, transport) = (&object.data["status"]["volumeId"], &object.data["spec"]["transport"]);
    Vec::from_iter(id.as_str().map(|id| (id.to_owned(), text(transport).to_owned())))
}

fn rows(object: &DynamicObject, kind: Kind) -> Vec<(String, Activity)> {
    Activity::of(kind.name, object).into_iter().map(|row| (row.topic.noun().to_owned(), row)).collect()
}

fn pod(object: &DynamicObject) -> Vec<(String, Pod)> {
    let (name, namespace, spec) =
        (object.name_any(), object.namespace().unwrap_or_default(), &object.data["spec"]);
    let claim = |volume: &Value| match volume["persistentVolumeClaim"]["claimName"].as_str() {
        Some(claim) => Some(format!("{namespace}/{claim}")),
        // The claim of a generic ephemeral volume is named after pod and volume (`VolumeClaimName` in the
        // package storage/ephemeral of k8s.io/component-helpers).
        None => volume.get("ephemeral").map(|_| format!("{namespace}/{name}-{}", text(&volume["name"]))),
    };
    let claims = spec["volumes"].as_array().into_iter().flatten().filter_map(claim);
    claims
        .map(|claim| (claim, Pod { name: name.clone(), node: text(&spec["nodeName"]).to_owned() }))
        .collect()
}

fn occurrence(object: &DynamicObject) -> Vec<(String, Occurrence)> {
    let (event, about) = (&object.data, &object.data["involvedObject"]);
    let times = [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]];
    let at = times.into_iter().find_map(|time| text(time).parse::<Timestamp>().ok());
    let at = at.or_else(|| object.creation_timestamp().map(|time| time.0));
    let name = match text(&about["namespace"]) {
        "" => text(&about["name"]).to_owned(),
        namespace => format!("{namespace}/{}", text(&about["name"])),
    };
    let occurrence = Occurrence {
        uid: object.uid().unwrap_or_default(),
        at_ms: at.and_then(|at| u64::try_from(at.as_millisecond()).ok()).unwrap_or(0),
        is_warning: event["type"] == "Warning",
        kind: text(&about["kind"]).to_owned(),
        object: name.clone(),
        reason: text(&event["reason"]).to_owned(),
        message: text(&event["message"]).to_owned(),
        count: event["series"]["count"].as_u64().or(event["count"].as_u64()).unwrap_or(1),
    };
    vec![(name, occurrence)]
}

/// Keeps the events of the driver's sidecars, whose source has the driver's name in it.
fn occurrence_of_claim(object: &DynamicObject) -> Vec<(String, Occurrence)> {
    let sources = [&object.data["source"]["component"], &object.data["reportingComponent"]];
    if sources.into_iter().any(|source| text(source).contains(DRIVER)) {
        occurrence(object)
    } else {
        Vec::new()
    }
}
