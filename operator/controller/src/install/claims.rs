//! Loop that copies each volume's PersistentVolume and claim into the control plane, for `kubectl basalt
//! adopt --all`. An object that is merely absent changes no record, and a deletion that is seen does.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use basalt_client::{Client, ClientError};
use basalt_crds::Volume;
use basalt_model::{FeatureLevel, Lifecycle, Mutation};
use basalt_plan::claim_record::{Binding, ClaimRecord, VolumeSettings};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt as _;
use kube_runtime::watcher::Event;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};

use super::{Objects, follow};

/// Least time between two rounds, each of which lists all volumes.
const PAUSE: Duration = Duration::from_secs(2);
/// Time between two rounds while no object changes. A recovery may have cost the control plane its records.
const REFRESH: Duration = Duration::from_secs(60);

/// Part of each object of a kind that the records need, by [`key`].
type Parts<T> = RefCell<BTreeMap<String, T>>;
/// Id of a `Volume` object's data, and the object's settings.
type Owner = (String, VolumeSettings);
/// Name of a PersistentVolume's volume, and its binding.
type User = (String, Option<Binding>);
/// Labels of a claim.
type Labels = BTreeMap<String, String>;
/// Settings, binding and the labels of the claim, if that is known, by the id of their volume.
type Records = BTreeMap<String, (VolumeSettings, Option<Binding>, Option<Labels>)>;

/// Keeps the records up to date. Never returns.
pub(super) async fn run(objects: &Objects, clients: watch::Receiver<Option<Client>>) {
    let (owners, users, changed) = (Parts::default(), Parts::default(), Notify::new());
    let (claims, labels) = (Parts::default(), |claim: &PersistentVolumeClaim| Some(claim.labels().clone()));
    let owner =
        |object: &Volume| Some((object.status.as_ref()?.volume_id.clone()?, VolumeSettings::of(object)));
    // Volumes that have lost a PersistentVolume since the last complete round.
    let unbound = RefCell::new(BTreeSet::new());
    let unbind = |(volume, _): User| {
        unbound.borrow_mut().insert(volume);
        changed.notify_one();
    };
    let writing = async {
        loop {
            let (mut due, client) = (unbound.take(), clients.borrow().clone());
            let records = records(&owners.borrow(), &users.borrow(), &claims.borrow(), &due);
            let is_done = match client {
                _ if records.is_empty() => true,
                Some(client) => write(&client, &records).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "claims are not recorded yet");
                    false
                }),
                None => false,
            };
            due.retain(|volume| !is_done && owners.borrow().contains_key(volume));
            unbound.borrow_mut().extend(due);
            tokio::time::sleep(PAUSE).await;
            if is_done {
                tokio::select! {
                    () = changed.notified() => (),
                    () = tokio::time::sleep(REFRESH) => (),
                }
            }
        }
    };
    tokio::join!(
        keep::<Volume, _>(objects, &owners, owner, drop, &changed),
        keep::<PersistentVolume, _>(objects, &users, Binding::of, unbind, &changed),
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

/// Stores the records that differ. Returns false below the feature level that has records.
async fn write(client: &Client, records: &Records) -> Result<bool, ClientError> {
    if client.cluster_status().await?.level < FeatureLevel::MAINTENANCE {
        return Ok(false);
    }
    for volume in client.volumes().all().await?.items {
        let Some((settings, binding, labels)) = records.get(&volume.id.to_string()).cloned() else {
            continue;
        };
        let claim_labels = labels.unwrap_or_else(|| ClaimRecord::of(&volume).claim_labels);
        let record = ClaimRecord { volume: settings, binding, claim_labels, is_plain: false }.encode();
        if volume.lifecycle != Lifecycle::Active || volume.claim_record.as_ref() == Some(&record) {
            continue;
        }
        let change = Mutation::SetClaimRecord { name: volume.name.clone(), uid: volume.uid, record };
        match client.change_once(&change).await {
            Ok(_) => (),
            Err(error @ ClientError::Unavailable { .. }) => return Err(error),
            Err(error) => {
                tracing::warn!(volume = %volume.name, %error, "the claim of a volume was not recorded")
            }
        }
    }
    Ok(true)
}
