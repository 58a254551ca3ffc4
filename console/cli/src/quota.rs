//! `quota`: the space of namespaces, and their quotas.

use anyhow::ensure;
use basalt_client::Client;
use basalt_crds::storage_cluster::NAME;
use basalt_crds::{StorageCluster, format_bytes};
use basalt_model::{Bytes, FeatureLevel, Mutation, NamespaceName, NamespaceUse, Refusal, RunningTime};
use clap::Subcommand;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::kubernetes::KubeError;
use crate::output::{Format, bytes, parse_bytes, print_json, print_line, print_table, print_warning, table};
use crate::settings::Settings;
use crate::wait::{self, Poll};

/// Time in which the operator must have carried a change to the control plane.
const OPERATOR_TIMEOUT: RunningTime = RunningTime(60_000);

#[derive(Debug, Default, Subcommand)]
pub(crate) enum QuotaCommand {
    /// List the space of each namespace, the fullest quota first (the default)
    #[default]
    List,
    /// Give a namespace a quota of its own
    Set {
        /// The namespace
        #[arg(id = "tenant", value_name = "NAMESPACE")]
        namespace: NamespaceName,
        /// Most bytes with replicas and snapshots, such as 500Gi; 0 allows nothing new
        #[arg(value_parser = parse_quota)]
        size: Bytes,
    },
    /// Remove the quota of a namespace, so that the default quota holds
    Remove {
        /// The namespace
        #[arg(id = "tenant", value_name = "NAMESPACE")]
        namespace: NamespaceName,
    },
    /// Set the quota of each namespace that has none of its own
    Default {
        /// Most bytes with replicas and snapshots, such as 500Gi, or none
        #[arg(value_parser = parse_default)]
        size: DefaultQuota,
    },
}

/// Default quota; `None` for no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DefaultQuota(Option<Bytes>);

/// Carries out a change, and lists the namespaces.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    command: QuotaCommand,
    format: Format,
) -> anyhow::Result<()> {
    let level = client.cluster_status().await?.level;
    ensure!(level >= FeatureLevel::QUOTAS, Refusal::FeatureLevel { needed: FeatureLevel::QUOTAS, level });
    match command {
        QuotaCommand::List => (),
        QuotaCommand::Set { namespace, size } => set(client, settings, Some(namespace), Some(size)).await?,
        QuotaCommand::Remove { namespace } => set(client, settings, Some(namespace), None).await?,
        QuotaCommand::Default { size } => set(client, settings, None, size.0).await?,
    }
    let (default, all) = (client.quotas().await?.default, client.namespaces().await?);
    if format == Format::Json {
        return print_json(
            &json!({"defaultBytes": default, "namespaces": Vec::from_iter(all.iter().map(document))}),
        );
    }
    let mut shown = table(["namespace", "quota", "used", "used%", "volumes", "snapshots", "stored"]);
    all.iter().for_each(|space| _ = shown.add_row(row(space)));
    print_table(&shown, "no namespace has a volume or a quota of its own");
    if let Some(quota) = default {
        print_line(&format!("the default quota is {}", bytes(quota.0)));
    }
    Ok(())
}

/// Sets the quota of a namespace, or the default one. Where a StorageCluster exists, the operator keeps the
/// control plane at its quotas, so the change goes there.
async fn set(
    client: &Client,
    settings: &Settings,
    namespace: Option<NamespaceName>,
    size: Option<Bytes>,
) -> anyhow::Result<()> {
    if settings.uses_kubernetes() {
        crate::same_cluster::check(client, settings).await?;
        let kubernetes = settings.kubernetes().await?;
        let (api, params) = (Api::<StorageCluster>::all(kubernetes.client.clone()), PatchParams::default());
        let patch = Patch::Merge(patch(namespace.as_ref(), size));
        match kubernetes.ask("change the StorageCluster", api.patch(NAME, &params, &patch)).await {
            Ok(_) => {
                let poll = async || {
                    let quotas = client.quotas().await?;
                    let present =
                        namespace.as_ref().map_or(quotas.default, |it| quotas.namespaces.get(it).copied());
                    let left =
                        "the StorageCluster has it, and `kubectl get bsc` says what its operator waits for";
                    Ok(if present == size { Poll::Done(()) } else { Poll::Left(left.to_owned()) })
                };
                return wait::until("the quota is in effect", OPERATOR_TIMEOUT, poll).await;
            }
            Err(KubeError::NotFound { .. }) => (),
            Err(error) => return Err(error.into()),
        }
    }
    if !settings.uses_kubernetes() && client.nodes().all().await?.items.iter().any(|node| node.uid.is_some())
    {
        print_warning(
            "if the cluster has a StorageCluster, its operator undoes this: then leave --control out",
        );
    }
    let mut quotas = client.quotas().await?;
    match (namespace, size) {
        (Some(namespace), Some(size)) => _ = quotas.namespaces.insert(namespace, size),
        (Some(namespace), None) => _ = quotas.namespaces.remove(&namespace),
        (None, size) => quotas.default = size,
    }
    client.change_once(&Mutation::SetQuotas { quotas }).await?;
    Ok(())
}

/// Returns the merge patch of the StorageCluster, in which null removes a quota.
fn patch(namespace: Option<&NamespaceName>, size: Option<Bytes>) -> Value {
    let size = size.map(|size| format_bytes(size.0));
    match namespace {
        Some(namespace) => json!({"spec": {"quotas": {"namespaces": {namespace.as_str(): size}}}}),
        None => json!({"spec": {"quotas": {"default": size}}}),
    }
}

fn row(space: &NamespaceUse) -> [String; 7] {
    [
        space.namespace.to_string(),
        space.quota.map_or("none".to_owned(), |quota| bytes(quota.0)),
        bytes(space.used().0),
        space.percent().map(|percent| format!("{percent}%")).unwrap_or_default(),
        bytes(space.volumes.0),
        bytes(space.snapshots.0),
        bytes(space.stored.0),
    ]
}

fn document(space: &NamespaceUse) -> Value {
    json!({
        "namespace": space.namespace,
        "quotaBytes": space.quota,
        "usedBytes": space.used(),
        "volumeBytes": space.volumes,
        "snapshotBytes": space.snapshots,
        "storedBytes": space.stored,
    })
}

/// Volumes are whole MiB, so any other size has most likely lost its unit.
fn parse_quota(text: &str) -> Result<Bytes, String> {
    let size = parse_bytes(text)?;
    let is_whole = size.is_multiple_of(1 << 20);
    is_whole.then_some(Bytes(size)).ok_or_else(|| "write whole Mi, Gi or Ti, such as 500Gi".to_owned())
}

fn parse_default(text: &str) -> Result<DefaultQuota, String> {
    (text != "none").then(|| parse_quota(text)).transpose().map(DefaultQuota)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn a_mistyped_quota_or_namespace_is_refused() {
        for (line, is_valid) in [
            ("quota", true),
            ("quota set shop 500Gi", true),
            ("quota set shop 0 -n basalt", true),
            ("quota set shop 500", false),
            ("quota set shop none", false),
            ("quota set shop/db 1Gi", false),
            ("quota default none", true),
            ("quota remove", false),
        ] {
            let parsed = crate::Arguments::try_parse_from(format!("basalt {line}").split(' '));
            assert_eq!(parsed.is_ok(), is_valid, "{line}: {parsed:?}");
        }
    }

    #[test]
    fn the_operator_reads_a_patch_as_the_quota_that_was_asked_for() {
        let (shop, size) = (NamespaceName::new("shop").unwrap(), Some(Bytes(1_536 << 20)));
        let read = |patch: Value| {
            basalt_plan::quotas(&serde_json::from_value(patch["spec"]["quotas"].clone()).unwrap()).unwrap()
        };
        assert_eq!(read(patch(Some(&shop), size)).namespaces.get(&shop).copied(), size);
        assert_eq!(read(patch(None, Some(Bytes(0)))).default, Some(Bytes(0)));
        assert_eq!(patch(Some(&shop), None), json!({"spec": {"quotas": {"namespaces": {"shop": null}}}}));
    }
}
