//! Loop that copies each volume's PersistentVolume and claim into the control plane, for `kubectl basalt
//! adopt --all`. An object that is merely absent changes no record, and a deletion that is seen does.
//!
//! The loop also keeps the claim in each Volume's annotation up to date. The annotation outlasts the
//! binding, and names the claim in events, alerts, the trash and a refused uninstall.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use basalt_client::{Client, ClientError};
use basalt_crds::{CLAIM_ANNOTATION, MOVE_LABEL, Volume};
use basalt_model::{Lifecycle, Mutation, Volume as StoredVolume, VolumeId};
use basalt_plan::claim_record::{Binding, ClaimRecord, VolumeSettings};
use basalt_plan::saved_settings::lasting;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Objects;
use crate::leadership::Leadership;
use crate::parts::{Change, Parts};

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_secs(2);
/// Pause between two steps of the sweep, which repeats a write that was refused.
const SWEEP_PAUSE: Duration = Duration::from_secs(60);
/// Volumes in one step of the sweep.
const SWEEP_STEP: usize = 256;
/// Volumes of a list that take as long as one read. A round lists all volumes if that is faster.
const LISTED_PER_READ: usize = 32;
/// Deadline of the write of one annotation. After it, the round leaves the remaining ones to the next.
const DEADLINE: Duration = Duration::from_secs(10);

/// Id of a `Volume` object's data, and the object's settings.
type Owner = (String, VolumeSettings);
/// Name of a PersistentVolume's volume, and its binding. A binding is large, so the records share it.
type User = (String, Option<Rc<Binding>>);
/// Settings, binding and the metadata of the claim, if that is known, by the id of their volume.
type Records = BTreeMap<String, (VolumeSettings, Option<Rc<Binding>>, Option<Metadata>)>;

/// Labels and lasting annotations of a claim.
#[derive(Clone, Default, PartialEq)]
struct Metadata {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// The volumes that the next round visits, and the indexes that lead from a change to them.
#[derive(Default)]
struct Agenda {
    /// Names of the volumes.
    due: BTreeSet<String>,
    /// Volumes that have lost a PersistentVolume since their last visit.
    unbound: BTreeSet<String>,
    /// Each volume with each of its PersistentVolumes.
    users: BTreeSet<(String, String)>,
    /// Each claim with the volume that is bound to it.
    volumes: BTreeSet<(String, String)>,
}

impl Agenda {
    fn note_user(&mut self, Change { key, before, now, is_listed }: Change<'_, User>) {
        let claim = |(volume, binding): &User| binding.as_ref().map(|it| (claim_key(it), volume.clone()));
        if let Some(user @ (volume, _)) = before {
            self.users.remove(&(volume.clone(), key.to_owned()));
            claim(user).inspect(|pair| _ = self.volumes.remove(pair));
            self.unbound.extend((now.is_none() && !is_listed).then(|| volume.clone()));
            self.due.insert(volume.clone());
        }
        if let Some(user @ (volume, _)) = now {
            self.users.insert((volume.clone(), key.to_owned()));
            self.volumes.extend(claim(user));
            self.due.insert(volume.clone());
        }
    }

    fn note_claim(&mut self, claim: &str) {
        self.due.extend(paired_with(&self.volumes, claim).cloned());
    }

    /// Returns the PersistentVolumes of some volumes, by name.
    fn users_of(&self, volumes: &BTreeSet<String>, all: &BTreeMap<String, User>) -> BTreeMap<String, User> {
        let names = volumes.iter().flat_map(|volume| paired_with(&self.users, volume));
        names.filter_map(|name| Some((name.clone(), all.get(name)?.clone()))).collect()
    }
}

fn paired_with<'a>(
    pairs: &'a BTreeSet<(String, String)>,
    first: &'a str,
) -> impl Iterator<Item = &'a String> {
    let from = pairs.range((first.to_owned(), String::new())..);
    from.take_while(move |pair| pair.0 == first).map(|pair| &pair.1)
}

fn claim_key(binding: &Binding) -> String {
    format!("{}/{}", binding.namespace, binding.claim)
}

/// Caches of the three kinds, and the work that their changes have left.
#[derive(Default)]
struct Claims {
    owners: Parts<Owner>,
    users: Parts<User>,
    metadata: Parts<Metadata>,
    agenda: RefCell<Agenda>,
}

/// Keeps the records up to date. Never returns. The caches outlast a lapse of the lease.
pub(super) async fn run(
    objects: &Objects,
    leadership: &Leadership,
    clients: watch::Receiver<Option<Client>>,
) {
    let claims = Claims::default();
    let agenda = || claims.agenda.borrow_mut();
    let owner =
        |object: &Volume| Some((object.status.as_ref()?.volume_id.clone()?, VolumeSettings::of(object)));
    let user = |object: &PersistentVolume| Binding::of(object).map(|(volume, it)| (volume, it.map(Rc::new)));
    let metadata = |claim: &PersistentVolumeClaim| {
        Some(Metadata { labels: claim.labels().clone(), annotations: lasting(claim.annotations().clone()) })
    };
    let rounds = async {
        loop {
            leadership.begun().await;
            let client = clients.borrow().clone();
            if let Some(client) = client {
                claims.round(objects, leadership, &client).await;
            }
            sleep(PAUSE).await;
        }
    };
    tokio::join!(
        claims.owners.keep(objects.global(), owner, |it| _ = agenda().due.insert(it.key.to_owned())),
        claims.users.keep(objects.global(), user, |change| agenda().note_user(change)),
        claims.metadata.keep(objects.global(), metadata, |change| agenda().note_claim(change.key)),
        claims.sweep(clients.clone()),
        rounds,
    );
}

impl Claims {
    /// Visits the volumes that are due. Those that need another visit stay due.
    async fn round(&self, objects: &Objects, leadership: &Leadership, client: &Client) {
        let (due, mut unbound) = {
            let mut agenda = self.agenda.borrow_mut();
            (std::mem::take(&mut agenda.due), std::mem::take(&mut agenda.unbound))
        };
        let (records, outdated, count) = {
            let (owners, claims) = (self.owners.all(), self.metadata.all());
            let users = self.agenda.borrow().users_of(&due, &self.users.all());
            (records(&owners, &users, &claims, &unbound), outdated(&owners, &users, &claims), owners.len())
        };
        let work = async {
            let written = write(client, records, count).await;
            let late = annotate(objects, outdated).await;
            let written = written.inspect_err(|error| tracing::debug!(%error, "claims are not recorded yet"));
            written.ok().map(|written| &written | &late)
        };
        let again = tokio::select! {
            biased;
            () = leadership.ended() => None,
            again = work => again,
        };
        let (again, mut agenda) = (again.unwrap_or(due), self.agenda.borrow_mut());
        unbound.retain(|volume| again.contains(volume));
        agenda.unbound.extend(unbound);
        agenda.due.extend(again);
    }

    /// Makes a few volumes due at each step, and all after a recovery of the control plane, which may have
    /// cost it its records.
    async fn sweep(&self, mut clients: watch::Receiver<Option<Client>>) {
        let (mut after, mut origin) = (Bound::Unbounded, None);
        loop {
            let client = clients.borrow_and_update().clone();
            if let Some(client) = client
                && let Ok(status) = client.cluster_status().await
            {
                let seen = Some((status.cluster, status.incarnation));
                let (from, count) = match std::mem::replace(&mut origin, seen) == seen {
                    true => (after, SWEEP_STEP),
                    false => (Bound::Unbounded, usize::MAX),
                };
                let owners = self.owners.all();
                let names = owners.range((from, Bound::Unbounded)).take(count).map(|(name, _)| name.clone());
                let names = Vec::from_iter(names);
                after = names.get(count - 1).cloned().map_or(Bound::Unbounded, Bound::Excluded);
                self.agenda.borrow_mut().due.extend(names);
            }
            // A new client may reach members that were recovered.
            tokio::select! {
                Ok(()) = clients.changed() => (),
                () = sleep(SWEEP_PAUSE) => (),
            }
        }
    }
}

/// Returns the parts of the records. Of two PersistentVolumes for one volume, a bound one wins.
fn records(
    owners: &BTreeMap<String, Owner>,
    users: &BTreeMap<String, User>,
    claims: &BTreeMap<String, Metadata>,
    unbound: &BTreeSet<String>,
) -> Records {
    let mut records = BTreeMap::new();
    let present = users.values().map(|(volume, binding)| (volume, binding.as_ref()));
    for (volume, binding) in present.chain(unbound.iter().map(|volume| (volume, None))) {
        if let Some((id, settings)) = owners.get(volume)
            && (binding.is_some() || !records.contains_key(id))
        {
            let metadata = binding.and_then(|it| claims.get(&claim_key(it)));
            records.insert(id.clone(), (settings.clone(), binding.cloned(), metadata.cloned()));
        }
    }
    records
}

/// Returns the claim of each volume whose annotation names another claim, or none. The temporary claim of a
/// move does not count.
fn outdated(
    owners: &BTreeMap<String, Owner>,
    users: &BTreeMap<String, User>,
    claims: &BTreeMap<String, Metadata>,
) -> BTreeMap<String, String> {
    let bound = users.values().filter_map(|(volume, binding)| {
        let claim = claim_key(binding.as_ref()?);
        (!claims.get(&claim)?.labels.contains_key(MOVE_LABEL)).then(|| (volume.clone(), claim))
    });
    // The map holds one claim for each volume, so that two claims of one volume do not take turns.
    let mut bound: BTreeMap<_, _> = bound.collect();
    bound.retain(|volume, claim| {
        owners.get(volume).is_some_and(|(_, settings)| settings.claim() != Some(claim.as_str()))
    });
    bound
}

/// Writes each claim into the annotation of its Volume. Returns the volumes whose write may succeed later.
async fn annotate(objects: &Objects, mut claims: BTreeMap<String, String>) -> BTreeSet<String> {
    let (api, params) = (objects.global::<Volume>(), PatchParams::default());
    let mut again = BTreeSet::new();
    while let Some((volume, claim)) = claims.pop_first() {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {CLAIM_ANNOTATION: claim}}}));
        match tokio::time::timeout(DEADLINE, api.patch(&volume, &params, &patch)).await {
            Ok(Ok(_)) => (),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => (),
            Ok(Err(error)) => {
                tracing::warn!(volume, %error, "a Volume does not name its claim yet");
                let is_refused = matches!(&error, kube::Error::Api(it) if it.code < 500 && it.code != 429);
                again.extend((!is_refused).then_some(volume));
            }
            Err(_) => {
                tracing::warn!(volume, "a Volume does not name its claim yet: the write timed out");
                return claims.into_keys().chain(again).chain([volume]).collect();
            }
        }
    }
    again
}

/// Stores the records that differ, of a cluster with `count` volumes. Returns the names of their volumes,
/// which the next round reads again, because the Volume's own loop writes the same text.
async fn write(
    control: &impl Volumes,
    mut records: Records,
    count: usize,
) -> Result<BTreeSet<String>, ClientError> {
    let (mut volumes, mut written) = (Vec::new(), BTreeSet::new());
    if records.len() * LISTED_PER_READ > count {
        volumes = control.read_all().await?;
    } else {
        for id in records.keys().filter_map(|id| id.parse::<VolumeId>().ok()) {
            volumes.extend(control.read(id).await?);
        }
    }
    for volume in volumes.into_iter().filter(|volume| volume.lifecycle == Lifecycle::Active) {
        let Some((settings, binding, metadata)) = records.remove(&volume.id.to_string()) else { continue };
        let binding = binding.map(Rc::unwrap_or_clone);
        let of_claim = match metadata {
            Some(Metadata { labels, annotations }) => {
                ClaimRecord { claim_labels: labels, claim_annotations: annotations, ..ClaimRecord::default() }
            }
            None => ClaimRecord::of(&volume),
        };
        let record = ClaimRecord { volume: settings, binding, is_plain: false, ..of_claim }.encode();
        if volume.claim_record.as_ref().is_some_and(|it| it.as_str() == record) {
            continue;
        }
        let change = Mutation::SetClaimRecord { name: volume.name.clone(), uid: volume.uid, record };
        match control.store(&change).await {
            Ok(()) => _ = written.insert(volume.name.to_string()),
            Err(error @ ClientError::Unavailable { .. }) => return Err(error),
            Err(error) => {
                tracing::warn!(volume = %volume.name, %error, "the claim of a volume was not recorded")
            }
        }
    }
    Ok(written)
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

    fn labelled(key: &str, value: &str) -> Metadata {
        Metadata { labels: [(key.to_owned(), value.to_owned())].into(), ..Metadata::default() }
    }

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

    #[tokio::test]
    async fn a_round_reads_only_its_own_volumes_unless_a_list_is_faster() {
        let volumes: Vec<StoredVolume> = (1..=320).map(|number| volume(number, "n")).collect();
        let control = Counting { volumes: RefCell::new(volumes.clone()), calls: RefCell::default() };
        // Returns the numbers of lists, reads and writes.
        let round = async |count: usize, tier: &str| {
            let parts = (VolumeSettings::default(), None, Some(labelled("tier", tier)));
            let records = volumes[..count].iter().map(|it| (it.id.to_string(), parts.clone())).collect();
            let again = write(&control, records, volumes.len()).await.unwrap();
            assert_eq!(again.len(), control.calls.borrow()[2]);
            control.calls.take()
        };
        assert_eq!(round(320, "gold").await, [1, 0, 320]);
        assert_eq!(round(320, "gold").await, [1, 0, 0]);
        assert_eq!(round(10, "silver").await, [0, 10, 10]);
        assert_eq!(round(10, "silver").await, [0, 10, 0]);
        assert_eq!(round(0, "silver").await, [0, 0, 0]);
    }

    #[test]
    fn a_change_makes_only_its_volume_due_and_only_a_seen_deletion_unbinds_it() {
        let user = |number: u8| -> User {
            let binding = json!({"namespace": "shop", "claim": format!("claim-{number}")});
            (format!("volume-{number}"), Some(Rc::new(serde_json::from_value(binding).unwrap())))
        };
        let users: BTreeMap<_, _> = (0..100).map(|number| (format!("pv-{number}"), user(number))).collect();
        let mut agenda = Agenda::default();
        for (key, user) in &users {
            agenda.note_user(Change { key, before: None, now: Some(user), is_listed: true });
        }
        assert_eq!(std::mem::take(&mut agenda.due).len(), 100);

        agenda.note_claim("shop/claim-1");
        assert_eq!(Vec::from_iter(agenda.users_of(&agenda.due, &users).keys()), ["pv-1"]);
        agenda.note_user(Change { key: "pv-2", before: Some(&user(2)), now: None, is_listed: true });
        agenda.note_user(Change { key: "pv-3", before: Some(&user(3)), now: None, is_listed: false });
        assert_eq!(Vec::from_iter(&agenda.due), ["volume-1", "volume-2", "volume-3"]);
        assert_eq!(Vec::from_iter(&agenda.unbound), ["volume-3"]);
        assert_eq!((agenda.users.len(), agenda.volumes.len()), (98, 98));
    }

    /// Returns the claim that a volume with this annotation gets, while it is bound to these claims.
    fn renamed(annotation: Option<&str>, bound: &[&str]) -> Option<String> {
        let annotations: BTreeMap<_, _> =
            annotation.map(|claim| (CLAIM_ANNOTATION.to_owned(), claim.to_owned())).into_iter().collect();
        let settings = serde_json::from_value(json!({"annotations": annotations})).unwrap();
        let owners = BTreeMap::from([("pvc-1".to_owned(), ("id".to_owned(), settings))]);
        let users = bound.iter().map(|claim| {
            let binding = serde_json::from_value(json!({"namespace": "shop", "claim": claim})).unwrap();
            (format!("pv-{claim}"), ("pvc-1".to_owned(), Some(Rc::new(binding))))
        });
        let claims = BTreeMap::from([
            ("shop/first".to_owned(), Metadata::default()),
            ("shop/second".to_owned(), Metadata::default()),
            ("shop/staging".to_owned(), labelled(MOVE_LABEL, "move")),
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
