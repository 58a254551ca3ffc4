//! Uninstall guard: marks that name the attached volumes, and exist only while there are some.
//!
//! An admission policy refuses the deletion of a marked object (`uninstall-guard.yaml` in the chart). One is
//! the owner of all pods. The others are the first that a tool deletes, so that it stops with the release
//! whole: a ConfigMap for Helm, the CSIDriver for Argo CD.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_crds::{CLAIM_ANNOTATION, GROUP, Volume};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use kube_runtime::watcher::Event;
use serde_json::json;
use tokio::sync::watch;

use super::objects::OWNER;
use super::{InstallError, Objects, RETRY, follow};
use crate::leadership::Leadership;

const NAME: &str = "basalt-uninstall-guard";
/// Annotation with the names, on objects of the chart.
const ATTACHED: &str = "basalt.storage/attached";
/// Interval at which the marks are set again: a tool may have replaced their objects.
const REFRESH: Duration = Duration::from_secs(60);
/// Maximum number of volumes that are named; further ones are counted.
const NAMED_MAX: usize = 20;
/// Deadline of one write.
const DEADLINE: Duration = Duration::from_secs(10);

/// Keeps the guard up to date. Never returns.
pub(super) async fn run(objects: &Objects, leadership: &Leadership) {
    let (attached, mut changes) = watch::channel(BTreeMap::new());
    let mut listed = BTreeMap::new();
    let watching = follow(objects.global::<Volume>()).for_each(|event| {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(volume)) => listed.extend(is_attached(&volume).then(|| entry(&volume))),
            Ok(Event::InitDone) => attached.send_modify(|all| *all = std::mem::take(&mut listed)),
            Ok(Event::Apply(volume)) if is_attached(&volume) => {
                let (name, words) = entry(&volume);
                attached.send_if_modified(|all| all.insert(name, words.clone()) != Some(words));
            }
            Ok(Event::Apply(volume) | Event::Delete(volume)) => {
                attached.send_if_modified(|all| all.remove(&volume.name_any()).is_some());
            }
            Err(_) => (),
        }
        std::future::ready(())
    });
    let mut is_open = false;
    let writing = leadership.during(async || {
        // No mark is touched before the volumes are listed.
        is_open = is_open || changes.changed().await.is_ok();
        while is_open {
            let names = names(&changes.borrow_and_update());
            let outcome = tokio::time::timeout(DEADLINE, write(objects, &names)).await;
            if !matches!(outcome, Ok(Ok(()))) {
                tracing::warn!(?outcome, "the uninstall guard was not updated; will try again");
                changes.mark_changed();
                tokio::time::sleep(RETRY).await;
            }
            is_open = tokio::select! {
                changed = changes.changed() => changed.is_ok(),
                () = tokio::time::sleep(REFRESH), if !names.is_empty() => true,
            };
        }
    });
    tokio::join!(watching, writing);
}

/// Sets or removes all marks. The ConfigMap comes first and goes last: Helm must not get past it and then
/// fail half-way.
async fn write(objects: &Objects, names: &str) -> Result<(), InstallError> {
    let mark = Some(names).filter(|names| !names.is_empty());
    if mark.is_some() {
        let metadata = basalt_install::metadata(NAME, "uninstall-guard");
        objects.apply::<ConfigMap>(json!({"metadata": metadata, "data": {"attached": names}})).await?;
    }
    let (params, patch) =
        (PatchParams::default(), Patch::Merge(json!({"metadata": {"annotations": {ATTACHED: mark}}})));
    objects.global::<ClusterRole>().patch(OWNER, &params, &patch).await?;
    match objects.global::<CSIDriver>().patch(GROUP, &params, &patch).await {
        // Argo CD creates it last.
        Err(kube::Error::Api(status)) if status.code == 404 => (),
        answer => drop(answer?),
    }
    if mark.is_none() {
        objects.delete::<ConfigMap>(NAME).await?;
    }
    Ok(())
}

fn is_attached(volume: &Volume) -> bool {
    !volume.spec.attachments.is_empty() || volume.status.iter().any(|status| !status.attachments.is_empty())
}

/// Returns the name of a volume, and the words for it in a refusal.
fn entry(volume: &Volume) -> (String, String) {
    let name = volume.name_any();
    let claim = volume.annotations().get(CLAIM_ANNOTATION);
    (name.clone(), claim.map(|claim| format!("{name} (claim {claim})")).unwrap_or(name))
}

fn names(attached: &BTreeMap<String, String>) -> String {
    let mut names: Vec<_> = attached.values().take(NAMED_MAX).cloned().collect();
    if attached.len() > NAMED_MAX {
        names.push(format!("and {} more", attached.len() - NAMED_MAX));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_claims() {
        let volume = |metadata: serde_json::Value| -> Volume {
            serde_json::from_value(json!({"metadata": metadata, "spec": {"size": "1Gi"}})).unwrap()
        };
        let all =
            [json!({"name": "pvc-1", "annotations": {CLAIM_ANNOTATION: "shop/db"}}), json!({"name": "logs"})];
        assert_eq!(names(&all.map(volume).iter().map(entry).collect()), "logs, pvc-1 (claim shop/db)");
    }
}
