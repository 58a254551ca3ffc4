//! Uninstall guard: a ConfigMap that names the attached volumes, and exists only while there are some.
//!
//! `helm uninstall` begins by deleting it, which an admission policy refuses (`uninstall-guard.yaml` in the chart).

use std::collections::BTreeSet;
use std::time::Duration;

use basalt_crds::Volume;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use kube_runtime::watcher::Event;
use serde_json::json;
use tokio::sync::watch;

use super::{Objects, RETRY, follow};

const NAME: &str = "basalt-uninstall-guard";
/// Most volumes that are named; further ones are counted.
const NAMED_MAX: usize = 20;
/// Deadline of one write.
const DEADLINE: Duration = Duration::from_secs(10);

/// Keeps the guard up to date. Never returns.
pub(super) async fn run(objects: &Objects) {
    let (attached, mut changes) = watch::channel(BTreeSet::new());
    let mut listed = BTreeSet::new();
    let watching = follow(objects.global::<Volume>()).for_each(|event| {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(volume)) => listed.extend(is_attached(&volume).then(|| volume.name_any())),
            Ok(Event::InitDone) => attached.send_modify(|all| *all = std::mem::take(&mut listed)),
            Ok(Event::Apply(volume)) if is_attached(&volume) => {
                attached.send_if_modified(|all| all.insert(volume.name_any()));
            }
            Ok(Event::Apply(volume) | Event::Delete(volume)) => {
                attached.send_if_modified(|all| all.remove(&volume.name_any()));
            }
            Err(_) => (),
        }
        std::future::ready(())
    });
    let writing = async {
        while changes.changed().await.is_ok() {
            let names = names(&changes.borrow_and_update());
            let write = async {
                if names.is_empty() {
                    return objects.delete::<ConfigMap>(NAME).await;
                }
                let metadata = basalt_install::metadata(NAME, "uninstall-guard");
                objects
                    .apply::<ConfigMap>(json!({"metadata": metadata, "data": {"attached": names}}))
                    .await
                    .map(drop)
            };
            let outcome = tokio::time::timeout(DEADLINE, write).await;
            if !matches!(outcome, Ok(Ok(()))) {
                tracing::warn!(?outcome, "the uninstall guard was not updated; will try again");
                changes.mark_changed();
                tokio::time::sleep(RETRY).await;
            }
        }
    };
    tokio::join!(watching, writing);
}

fn is_attached(volume: &Volume) -> bool {
    !volume.spec.attachments.is_empty() || volume.status.iter().any(|status| !status.attachments.is_empty())
}

fn names(attached: &BTreeSet<String>) -> String {
    let mut names: Vec<_> = attached.iter().take(NAMED_MAX).cloned().collect();
    if attached.len() > NAMED_MAX {
        names.push(format!("and {} more", attached.len() - NAMED_MAX));
    }
    names.join(", ")
}
