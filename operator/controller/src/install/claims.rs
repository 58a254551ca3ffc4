//! Loop that copies each volume's PersistentVolume and claim into the control plane, for `kubectl basalt
//! adopt --all`. An object that is merely absent changes no record, and a deletion that is seen does.
//!
//! The loop also keeps the claim in each Volume's annotation up to date. The annotation outlasts the
//! binding, and names the claim in events, alerts, the trash and a refused uninstall.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use basalt_client::{Client, ClientError};
use basalt_crds::{CLAIM_ANNOTATION, MOVE_LABEL, Volume};
use basalt_model::{Lifecycle, Mutation, Volume as StoredVolume, VolumeId};
use basalt_plan::claim_record::{Binding, ClaimRecord, VolumeSettings};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use kube_runtime::watcher::Event;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{Objects, follow};

/// Least time between two rounds.
const PAUSE: Duration = Duration::from_secs(2);
/// Time between two rounds that check all records. A recovery may have cost the control plane its records.
const REFRESH: Duration = Duration::from_secs(60);
/// Most volumes that a round reads one by one. A round with more changed records lists all volumes.
const READS_MAX: usize = 256;
/// Deadline of the write of one annotation. After it, the round leaves the remaining ones to the next.
const DEADLINE: Duration = Duration::from_secs(10);

/// Part of each object of a kind that the records need, by [`key`].
type Parts<T> = RefCell<BTreeMap<String, T>>;
/// Id of a `Volume` object's data, and the object's settings.
type Owner = (String, VolumeSettings);
/// Name of a PersistentVolume's volume, and its binding. A binding is large, so the records share it.
type User = (String, Option<Rc<Binding>>);
/// Labels of a claim.
type Labels = BTreeMap<String, String>;
/// Settings, binding and the labels of the claim, if that is known, by the id of their volume.
type Records = BTreeMap<String, (VolumeSettings, Option<Rc<Binding>>, Option<Labels>)>;

/// Keeps the records up to date. Never returns.
pub(super) async fn run(objects: &Objects, mut clients: watch::Receiver<Option<Client>>) {
    let (owners, users, changed) = (Parts::default(), Parts::default(), Notify::new());
    let (claims, labels) = (Parts::default(), |claim: &PersistentVolumeClaim| Some(claim.labels().clone()));
    let owner =
        |object: &Volume| Some((object.status.as_ref()?.volume_id.clone()?, VolumeSettings::of(object)));
    let user = |object: &PersistentVolume| Binding::of(object).map(|(volume, it)| (volume, it.map(Rc::new)));
    // Volumes that have lost a PersistentVolume since the last complete round.
    let unbound = RefCell::new(BTreeSet::new());
    let unbind = |(volume, _): User| {
        unbound.borrow_mut().insert(volume);
        changed.notify_one();
    };
    // Ids whose Volume has gone since the last round. The next owner starts without a record.
    let disowned = RefCell::new(Vec::<String>::new());
    let disown = |(id, _): Owner| disowned.borrow_mut().push(id);
    let writing = async {
        let (mut confirmed, mut refresh_at) = (Records::new(), Instant::now());
        loop {
            // A new client may reach members that were recovered.
            if refresh_at <= Instant::now() || clients.has_changed().unwrap_or(false) {
                confirmed.clear();
                refresh_at = Instant::now() + REFRESH;
            }
            for id in disowned.take() {
                confirmed.remove(&id);
            }
            let (mut due, client) = (unbound.take(), clients.borrow_and_update().clone());
            let records = records(&owners.borrow(), &users.borrow(), &claims.borrow(), &due);
            let changes = unconfirmed(records, &mut confirmed);
            let is_done = match client {
                _ if changes.is_empty() => true,
                Some(client) => write(&client, changes, &mut confirmed)
                    .await
                    .inspect_err(|error| tracing::debug!(%error, "claims are not recorded yet"))
                    .is_ok(),
                None => false,
            };
            due.retain(|volume| !is_done && owners.borrow().contains_key(volume));
            unbound.borrow_mut().extend(due);
            let outdated = outdated(&owners.borrow(), &users.borrow(), &claims.borrow());
            annotate(objects, outdated).await;
            tokio::time::sleep(PAUSE).await;
            if is_done {
                tokio::select! {
                    () = changed.notified() => (),
                    () = tokio::time::sleep_until(refresh_at) => (),
                }
            }
        }
    };
    tokio::join!(
        keep::<Volume, _>(objects, &owners, owner, disown, &changed),
        keep::<PersistentVolume, _>(objects, &users, user, unbind, &changed),
        keep::<PersistentVolumeClaim, _>(objects, &claims, labels, drop, &changed),
        writing,
    );
}

/// Watches a kind, and keeps the part that `take` returns of each object. `end` gets the last part of an
/// object that is deleted, or has none any more.
async fn keep<K, T: PartialEq>(
    objects: &Objects,
    parts: &Parts<T>,
    take: fn(&K) -> Option<T>,
    end: impl Fn(T),
    changed: &Notify,
) where
    K: kube::Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let events = follow(objects.global::<K>()).for_each(|event| {
        let mut parts = parts.borrow_mut();
        match event {
            Ok(Event::Init) => parts.clear(),
            Ok(Event::InitApply(object) | Event::Apply(object)) => match take(&object) {
                Some(part) if parts.get(&key(&object)) == Some(&part) => (),
                Some(part) => {
                    parts.insert(key(&object), part);
                    changed.notify_one();
                }
                None => parts.remove(&key(&object)).into_iter().for_each(&end),
            },
            Ok(Event::Delete(object)) => parts.remove(&key(&object)).into_iter().for_each(&end),
            Ok(Event::InitDone) | Err(_) => (),
        }
        std::future::ready(())
    });
    events.await;
}

/// Returns the name of an object, after its namespace if it has one.
fn key(object: &impl kube::Resource) -> String {
    object.namespace().map(|namespace| namespace + "/").unwrap_or_default() + &object.name_any()
}

/// Returns the parts of the records. Of two PersistentVolumes for one volume, a bound one wins.
fn records(
    owners: &BTreeMap<String, Owner>,
    users: &BTreeMap<String, User>,
    claims: &BTreeMap<String, Labels>,
    unbound: &BTreeSet<String>,
) -> Records {
    let mut records = BTreeMap::new();
    let present = users.values().map(|(volume, binding)| (volume, binding.as_ref()));
    for (volume, binding) in present.chain(unbound.iter().map(|volume| (volume, None))) {
        if let Some((id, settings)) = owners.get(volume)
            && (binding.is_some() || !records.contains_key(id))
        {
            let labels = binding.and_then(|it| claims.get(&format!("{}/{}", it.namespace, it.claim)));
            records.insert(id.clone(), (settings.clone(), binding.cloned(), labels.cloned()));
        }
    }
    records
}

/// Returns the claim of each volume whose annotation names another claim, or none. The temporary claim of a
/// move does not count.
fn outdated(
    owners: &BTreeMap<String, Owner>,
    users: &BTreeMap<String, User>,
    claims: &BTreeMap<String, Labels>,
) -> BTreeMap<String, String> {
    let bound = users.values().filter_map(|(volume, binding)| {
        let claim = binding.as_ref().map(|it| format!("{}/{}", it.namespace, it.claim))?;
        (!claims.get(&claim)?.contains_key(MOVE_LABEL)).then(|| (volume.clone(), claim))
    });
    // The map holds one claim for each volume, so that two claims of one volume do not take turns.
    let mut bound: BTreeMap<_, _> = bound.collect();
    bound.retain(|volume, claim| {
        owners.get(volume).is_some_and(|(_, settings)| settings.claim() != Some(claim.as_str()))
    });
    bound
}

/// Writes each claim into the annotation of its Volume.
async fn annotate(objects: &Objects, claims: BTreeMap<String, String>) {
    let (api, params) = (objects.global::<Volume>(), PatchParams::default());
    for (volume, claim) in claims {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {CLAIM_ANNOTATION: claim}}}));
        match tokio::time::timeout(DEADLINE, api.patch(&volume, &params, &patch)).await {
            Ok(Ok(_)) => (),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => (),
            Ok(Err(error)) => tracing::warn!(volume, %error, "a Volume does not name its claim yet"),
            Err(_) => {
                tracing::warn!(volume, "a Volume does not name its claim yet: the write timed out");
                return;
            }
        }
    }
}

/// Returns the records that differ from the confirmed ones, and forgets each confirmation that is outdated.
fn unconfirmed(mut records: Records, confirmed: &mut Records) -> Records {
    confirmed.retain(|id, parts| records.get(id) == Some(&*parts));
    records.retain(|id, _| !confirmed.contains_key(id));
    records
}

/// Stores the records that differ, and adds those that were stored already to `confirmed`. A record that is
/// written now is read again in the next round, because the Volume's own loop writes the same text.
async fn write(
    control: &impl Volumes,
    mut records: Records,
    confirmed: &mut Records,
) -> Result<(), ClientError> {
    let mut volumes = Vec::new();
    if confirmed.is_empty() || records.len() > READS_MAX {
        volumes = control.read_all().await?;
    } else {
        for id in records.keys().filter_map(|id| id.parse::<VolumeId>().ok()) {
            volumes.extend(control.read(id).await?);
        }
    }
    for volume in volumes.into_iter().filter(|volume| volume.lifecycle == Lifecycle::Active) {
        let Some((id, parts)) = records.remove_entry(&volume.id.to_string()) else { continue };
        let (settings, binding, labels) = parts.clone();
        let binding = binding.map(Rc::unwrap_or_clone);
        let claim_labels = labels.unwrap_or_else(|| ClaimRecord::of(&volume).claim_labels);
        let record = ClaimRecord { volume: settings, binding, claim_labels, is_plain: false }.encode();
        if volume.claim_record.as_ref().is_some_and(|it| it.as_str() == record) {
            confirmed.insert(id, parts);
            continue;
        }
        let change = Mutation::SetClaimRecord { name: volume.name.clone(), uid: volume.uid, record };
        match control.store(&change).await {
            Ok(()) => (),
            Err(error @ ClientError::Unavailable { .. }) => return Err(error),
            Err(error) => {
                tracing::warn!(volume = %volume.name, %error, "the claim of a volume was not recorded")
            }
        }
    }
    Ok(())
}

/// Calls of a round to the control plane.
trait Volumes {
    async fn read_all(&self) -> Result<Vec<StoredVolume>, ClientError>;
    async fn read(&self, id: VolumeId) -> Result<Option<StoredVolume>, ClientError>;
    async fn store(&self, change: &Mutation) -> Result<(), ClientError>;
}

impl Volumes for Client {
    async fn read_all(&self) -> Result<Vec<StoredVolume>, ClientError> {
        Ok(self.volumes().all().await?.items)
    }

    async fn read(&self, id: VolumeId) -> Result<Option<StoredVolume>, ClientError> {
        self.get_volume_by_id(id).await
    }

    async fn store(&self, change: &Mutation) -> Result<(), ClientError> {
        self.change_once(change).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use basalt_model::RecordedClaim;

    use super::*;
    use crate::watch_cache::tests::volume;

    /// Control plane that counts its lists, reads and writes.
    struct Counting {
        volumes: RefCell<Vec<StoredVolume>>,
        calls: RefCell<[usize; 3]>,
    }

    impl Volumes for Counting {
        async fn read_all(&self) -> Result<Vec<StoredVolume>, ClientError> {
            self.calls.borrow_mut()[0] += 1;
            Ok(self.volumes.borrow().clone())
        }

        async fn read(&self, id: VolumeId) -> Result<Option<StoredVolume>, ClientError> {
            self.calls.borrow_mut()[1] += 1;
            Ok(self.volumes.borrow().iter().find(|it| it.id == id).cloned())
        }

        async fn store(&self, change: &Mutation) -> Result<(), ClientError> {
            self.calls.borrow_mut()[2] += 1;
            let Mutation::SetClaimRecord { name, record, .. } = change else { panic!("{change:?}") };
            let mut volumes = self.volumes.borrow_mut();
            let stored = volumes.iter_mut().find(|it| it.name == *name).unwrap();
            stored.claim_record = Some(RecordedClaim::parse(record.clone()).unwrap());
            Ok(())
        }
    }

    /// Plays a round, and returns the numbers of its lists, reads and writes.
    async fn round(control: &Counting, records: &Records, confirmed: &mut Records) -> [usize; 3] {
        let changes = unconfirmed(records.clone(), confirmed);
        write(control, changes, confirmed).await.unwrap();
        control.calls.take()
    }

    fn relabel(records: &mut Records, count: usize, value: &str) {
        for (_, _, labels) in records.values_mut().take(count) {
            *labels = Some(Labels::from([("tier".to_owned(), value.to_owned())]));
        }
    }

    #[tokio::test]
    async fn a_round_reads_only_the_volumes_whose_records_have_changed() {
        let volumes: Vec<StoredVolume> = (1..=300).map(|number| volume(number, "n")).collect();
        let mut records: Records =
            volumes.iter().map(|it| (it.id.to_string(), (VolumeSettings::default(), None, None))).collect();
        let control = Counting { volumes: RefCell::new(volumes), calls: RefCell::default() };
        let mut confirmed = Records::new();
        assert_eq!(round(&control, &records, &mut confirmed).await, [1, 0, 300]);
        assert_eq!(round(&control, &records, &mut confirmed).await, [1, 0, 0]);

        relabel(&mut records, 1, "gold");
        for expected in [[0, 1, 1], [0, 1, 0], [0, 0, 0]] {
            assert_eq!(round(&control, &records, &mut confirmed).await, expected);
        }

        // A refresh finds a record that the control plane has lost.
        control.volumes.borrow_mut()[7].claim_record = None;
        confirmed.clear();
        assert_eq!(round(&control, &records, &mut confirmed).await, [1, 0, 1]);
        assert_eq!(round(&control, &records, &mut confirmed).await, [0, 1, 0]);

        relabel(&mut records, READS_MAX + 1, "silver");
        assert_eq!(round(&control, &records, &mut confirmed).await, [1, 0, READS_MAX + 1]);
    }

    /// Returns the claim that a volume with this annotation gets, while it is bound to these claims.
    fn renamed(annotation: Option<&str>, bound: &[&str]) -> Option<String> {
        let annotations: Labels =
            annotation.map(|claim| (CLAIM_ANNOTATION.to_owned(), claim.to_owned())).into_iter().collect();
        let settings = serde_json::from_value(json!({"annotations": annotations})).unwrap();
        let owners = BTreeMap::from([("pvc-1".to_owned(), ("id".to_owned(), settings))]);
        let users = bound.iter().map(|claim| {
            let binding = serde_json::from_value(json!({"namespace": "shop", "claim": claim})).unwrap();
            (format!("pv-{claim}"), ("pvc-1".to_owned(), Some(Rc::new(binding))))
        });
        let claims = BTreeMap::from([
            ("shop/first".to_owned(), Labels::new()),
            ("shop/second".to_owned(), Labels::new()),
            ("shop/staging".to_owned(), Labels::from([(MOVE_LABEL.to_owned(), "move".to_owned())])),
        ]);
        outdated(&owners, &users.collect(), &claims).remove("pvc-1")
    }

    #[test]
    fn the_annotation_follows_the_binding_and_outlasts_it() {
        assert_eq!(renamed(Some("shop/first"), &["second"]).as_deref(), Some("shop/second"));
        assert_eq!(renamed(None, &["first"]).as_deref(), Some("shop/first"));
        for bound in [&["second"][..], &[], &["staging"], &["unseen"], &["first", "second"]] {
            assert_eq!(renamed(Some("shop/second"), bound), None, "{bound:?}");
        }
    }
}
