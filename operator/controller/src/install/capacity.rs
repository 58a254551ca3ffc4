//! The loop that publishes capacity for future nodes, by the plans of [`basalt_install::capacity`].

use std::time::Duration;

use basalt_crds::StorageCluster;
use basalt_crds::pages;
use basalt_crds::storage_cluster::NAME;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use kube::Client;

use super::{InstallError, Objects, PASS_DEADLINE};

/// Pause between passes. The provisioner refreshes its objects once a minute.
const PAUSE: Duration = Duration::from_secs(30);

/// Makes pass after pass. Never returns.
pub(super) async fn run(objects: &Objects) {
    loop {
        let outcome =
            tokio::time::timeout(PASS_DEADLINE, pass(objects.kube.clone(), &objects.namespace)).await;
        if !matches!(outcome, Ok(Ok(()))) {
            tracing::warn!(?outcome, "the capacity for new nodes was not updated; will try again");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Brings the objects of the release in `namespace` up to date.
///
/// # Errors
/// A failed call to the apiserver.
pub async fn pass(kube: Client, namespace: &str) -> Result<(), InstallError> {
    let objects = Objects::new(kube, namespace);
    let Some(cluster) = objects.global::<StorageCluster>().get_opt(NAME).await? else { return Ok(()) };
    let present = pages::all(objects.local::<CSIStorageCapacity>()).await?;
    for (name, manifest) in basalt_install::capacity::changes(&cluster.spec, &present) {
        match manifest {
            Some(manifest) => drop(objects.apply::<CSIStorageCapacity>(manifest).await?),
            None => objects.delete::<CSIStorageCapacity>(&name).await?,
        }
    }
    Ok(())
}
