//! Kubernetes as a rewind uses it: the objects that it plans from, and the steps of its exchanges.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use basalt_crds::{CLAIM_ANNOTATION, GROUP, Volume};
use basalt_model::{RunningTime, VolumeId};
use basalt_plan::spread_group::KEPT_ANNOTATION;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::exchange::{Exchange, Kept, Observed, Step, handle, key};
use crate::backup::objects::{Objects, is_live, name_of, text};
use crate::backup::rows::summary;
use crate::backup::succession::Succession;
use crate::claims::used_by;
use crate::kubernetes::Kubernetes;
use crate::wait::until;

/// Annotation of a Volume whose rewind has not ended, with an [`Incoming`] as JSON.
pub(super) const INCOMING_ANNOTATION: &str = "basalt.storage/incoming";
/// Time for all exchanges of a run. After it, the command fails and can be repeated.
const EXCHANGE_TIMEOUT: RunningTime = RunningTime(600_000);

/// Purpose of a Volume that waits to be exchanged.
#[derive(Serialize, Deserialize)]
pub(super) struct Incoming {
    /// Id of its snapshot or backup.
    pub(super) point: String,
    pub(super) run: u64,
}

/// Objects at the time of a plan.
pub(super) struct Holdings {
    /// Claims of the namespaces, and the pods that use them, by `NAMESPACE/NAME`.
    pub(super) claims: BTreeMap<String, Value>,
    pub(super) users: BTreeMap<String, Vec<String>>,
    /// Basalt's PersistentVolumes and all Volumes, by name.
    pub(super) persistent: BTreeMap<String, Value>,
    pub(super) volumes: BTreeMap<String, Value>,
}

impl Incoming {
    pub(super) fn of(volume: &Value) -> Option<Self> {
        let stored = volume["metadata"]["annotations"][INCOMING_ANNOTATION].as_str()?;
        serde_json::from_str(stored).ok().filter(|_| is_live(volume))
    }
}

impl Holdings {
    /// Reads the objects. No namespaces stand for all.
    pub(super) async fn read(kubernetes: &Kubernetes, namespaces: &[String]) -> anyhow::Result<Self> {
        let by_name = |all: Vec<Value>| all.into_iter().map(|it| (name_of(&it).to_owned(), it)).collect();
        let is_ours = |persistent: &Value| persistent["spec"]["csi"]["driver"] == GROUP;
        let claims = list_in(Objects::of::<PersistentVolumeClaim>, kubernetes, namespaces).await?;
        Ok(Self {
            claims: claims.into_iter().map(|claim| (key(&claim), claim)).collect(),
            users: users(kubernetes, namespaces).await?,
            persistent: by_name(Objects::of::<PersistentVolume>(kubernetes).list(&is_ours).await?),
            volumes: by_name(Objects::of::<Volume>(kubernetes).list(&|_| true).await?),
        })
    }

    /// Returns the name of a claim's Volume, if it has one of Basalt's.
    pub(super) fn volume_of(&self, claim: &str) -> Option<&str> {
        self.persistent.get(self.claims.get(claim)?["spec"]["volumeName"].as_str()?).map(handle)
    }

    /// Lists the PersistentVolumes that exchanges have replaced.
    pub(super) fn kept(&self) -> impl Iterator<Item = (&Value, Kept)> {
        self.persistent.values().filter(|it| is_live(it)).filter_map(|it| Some((it, Kept::of(it)?)))
    }

    /// Lists the Volumes that a rewind has made, and that no claim has had.
    pub(super) fn unused(&self) -> impl Iterator<Item = &Value> {
        let was_bound = |name: &str| {
            let is_used = |it: &Value| !it["spec"]["claimRef"]["uid"].is_null() || Kept::of(it).is_some();
            self.persistent.get(name).is_some_and(is_used)
        };
        let marked = self.volumes.values().filter(|volume| Incoming::of(volume).is_some());
        marked.filter(move |it| !was_bound(name_of(it)) && self.volume_of(claim_of(it)) != Some(name_of(it)))
    }

    /// Returns the name of a run that begins now. It is later than all before it, whatever the clock says.
    pub(super) fn next_run(&self) -> u64 {
        self.kept().map(|(_, kept)| kept.run.saturating_add(1)).fold(crate::integrity::now().0, u64::max)
    }

    /// Lists the histories of the Volumes that have or had a claim, except for one.
    fn other_histories(&self, claim: &str, own: &str) -> impl Iterator<Item = VolumeId> {
        let others = self.volumes.values().filter(move |it| claim_of(it) == claim && name_of(it) != own);
        others.map(|volume| &volume["status"]).filter_map(|status| {
            status["revert"]["history"].as_str().or(status["volumeId"].as_str())?.parse().ok()
        })
    }

    /// Gives each claim its incoming volume. The marks of the run are removed only when all have theirs.
    /// `again` tells the user how to repeat the command.
    pub(super) async fn exchange(
        &self,
        kubernetes: &Kubernetes,
        all: &[Exchange],
        again: &str,
    ) -> anyhow::Result<()> {
        let mut namespaces = Vec::from_iter(all.iter().map(|it| namespace_of(it).to_owned()));
        namespaces.dedup();
        let mut open = Vec::from_iter(all);
        let advance = async || {
            let (mut users, mut left) = (users(kubernetes, &namespaces).await?, Vec::new());
            for exchange in std::mem::take(&mut open) {
                let claim = key(&exchange.claim);
                let step = step(kubernetes, exchange, users.remove(&claim).unwrap_or_default()).await;
                if let Some(words) = step.with_context(|| format!("claim {claim}"))? {
                    left.push(format!("{claim}: {words}"));
                    open.push(exchange);
                }
            }
            Ok(summary(&left))
        };
        let advice = format!("some claims may have their new volume already, and no data is lost: {again}");
        until("the claims have their volumes", EXCHANGE_TIMEOUT, advance).await.context(advice.clone())?;
        for exchange in all {
            self.finish(kubernetes, exchange).await.with_context(|| advice.clone())?;
        }
        Ok(())
    }

    async fn finish(&self, kubernetes: &Kubernetes, exchange: &Exchange) -> anyhow::Result<()> {
        let (persistent, volumes) =
            (Objects::of::<PersistentVolume>(kubernetes), Objects::of::<Volume>(kubernetes));
        let seen = observe(kubernetes, exchange, Vec::new()).await?;
        anyhow::ensure!(exchange.next(&seen) == Step::Done, "claim {} has changed", key(&exchange.claim));
        persistent.merge(&seen.incoming, exchange.last_patch()).await?;
        let (name, claim) = (handle(&exchange.persistent), key(&exchange.claim));
        let (volume, mut patch) = (
            volumes.require(name).await?,
            json!({"metadata": {"annotations": {INCOMING_ANNOTATION: null, KEPT_ANNOTATION: null}}}),
        );
        let now = crate::integrity::now().0.max(exchange.run);
        Succession::of_object(&volume).renewed(self.other_histories(&claim, name), now).annotate(&mut patch);
        volumes.merge(&volume, patch).await
    }
}

/// Returns the present or last claim of a Volume, or an empty text.
pub(super) fn claim_of(volume: &Value) -> &str {
    text(&volume["metadata"]["annotations"][CLAIM_ANNOTATION])
}

fn namespace_of(exchange: &Exchange) -> &str {
    text(&exchange.claim["metadata"]["namespace"])
}

fn claims_of(kubernetes: &Kubernetes, exchange: &Exchange) -> Objects {
    Objects::of::<PersistentVolumeClaim>(kubernetes).within(namespace_of(exchange))
}

async fn list_in(
    objects: fn(&Kubernetes) -> Objects,
    kubernetes: &Kubernetes,
    namespaces: &[String],
) -> anyhow::Result<Vec<Value>> {
    if namespaces.is_empty() {
        return objects(kubernetes).list(&|_| true).await;
    }
    let mut all = Vec::new();
    for namespace in namespaces {
        all.extend(objects(kubernetes).within(namespace).list(&|_| true).await?);
    }
    Ok(all)
}

/// Returns the names of the pods that use each claim.
async fn users(
    kubernetes: &Kubernetes,
    namespaces: &[String],
) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for pod in list_in(Objects::of::<Pod>, kubernetes, namespaces).await? {
        for claim in used_by(&pod) {
            let claim = format!("{}/{claim}", text(&pod["metadata"]["namespace"]));
            users.entry(claim).or_default().push(name_of(&pod).to_owned());
        }
    }
    Ok(users)
}

async fn observe(
    kubernetes: &Kubernetes,
    exchange: &Exchange,
    users: Vec<String>,
) -> anyhow::Result<Observed> {
    let persistent = Objects::of::<PersistentVolume>(kubernetes);
    let claim = claims_of(kubernetes, exchange).get(name_of(&exchange.claim)).await?.unwrap_or_default();
    let bound = match claim["spec"]["volumeName"].as_str() {
        Some(name) => persistent.get(name).await?.unwrap_or_default(),
        None => Value::Null,
    };
    let incoming = persistent.get(name_of(&exchange.persistent)).await?.unwrap_or_default();
    Ok(Observed { claim, bound, incoming, users })
}

/// Takes the next step of an exchange. Returns what is left, or `None` at its end.
async fn step(
    kubernetes: &Kubernetes,
    exchange: &Exchange,
    users: Vec<String>,
) -> anyhow::Result<Option<&'static str>> {
    let (seen, claims) = (observe(kubernetes, exchange, users).await?, claims_of(kubernetes, exchange));
    let persistent = Objects::of::<PersistentVolume>(kubernetes);
    match exchange.next(&seen) {
        Step::CreatePersistent(manifest) => drop(persistent.create(&manifest, false).await?),
        Step::PatchPersistent(seen, patch) => drop(persistent.merge_unless_changed(&seen, patch).await?),
        Step::CreateClaim => drop(claims.create_unless_raced(&exchange.claim).await?),
        Step::DeleteClaim => {
            let volumes = Objects::of::<Volume>(kubernetes);
            if seen.bound["spec"]["csi"]["driver"] == GROUP
                && let Some(volume) = volumes.get(handle(&seen.bound)).await?
            {
                volumes
                    .merge(&volume, json!({"metadata": {"annotations": {KEPT_ANNOTATION: "true"}}}))
                    .await?;
            }
            claims.delete_exactly(&seen.claim).await?;
        }
        Step::Wait(left) => return Ok(Some(left)),
        Step::Refuse(why) => bail!(why),
        Step::Done => return Ok(None),
    }
    Ok(Some("its objects are being exchanged"))
}
