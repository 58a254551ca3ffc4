//! `keys rotate-links`: has the keys of the links between replicas replaced.

use basalt_client::Client;
use basalt_model::{Mutation, Replication, Volume};
use serde_json::json;

use crate::output::{Format, counted, print_json, print_line};
use crate::settings::Settings;
use crate::wait::{Poll, WaitArguments};
use crate::{claims, cluster};

/// Rotates the keys of a volume and its snapshots, or of all.
pub(crate) async fn rotate(
    client: &Client,
    settings: &Settings,
    name: Option<&str>,
    wait: WaitArguments,
    format: Format,
) -> anyhow::Result<()> {
    let volume = match name {
        Some(name) => {
            Some(cluster::volume(client, &claims::resolve_with_claim(settings, name).await?.0).await?)
        }
        None => None,
    };
    let names = replicated(client, volume.as_ref(), |_| true).await?;
    client
        .change_once(&Mutation::RotateLinkKeys { name: volume.as_ref().map(|one| one.name.clone()) })
        .await?;
    let poll = async || {
        let left = replicated(client, volume.as_ref(), |set| set.link_key_expired).await?;
        let words = |one| {
            format!(
                "{} left, such as {one}; a volume must be served, with all its in-sync replicas online",
                left.len()
            )
        };
        Ok(left.first().map(words).map_or(Poll::Done(()), Poll::Left))
    };
    wait.until("the link keys are rotated", poll).await?;
    if format == Format::Json {
        return print_json(&json!({ "keys": names, "done": wait.is_asked() }));
    }
    if names.is_empty() {
        print_line("no key was rotated: only volumes with replicas have links");
    } else {
        let being = if wait.is_asked() { "" } else { "being " };
        print_line(&format!("{} {being}rotated", counted(names.len(), "link key")));
    }
    Ok(())
}

/// Names the volume and its snapshots, or all, whose replicas are as `is_chosen` wants.
async fn replicated(
    client: &Client,
    only: Option<&Volume>,
    is_chosen: fn(&Replication) -> bool,
) -> anyhow::Result<Vec<String>> {
    let volumes = match only {
        Some(volume) => Vec::from_iter(client.get_volume_by_id(volume.id).await?),
        None => client.volumes().all().await?.items,
    };
    let mut snapshots = client.snapshots().all().await?.items;
    snapshots.retain(|snapshot| only.is_none_or(|volume| volume.id == snapshot.source));
    let volumes = volumes.into_iter().map(|one| (format!("volume/{}", one.name), one.replication));
    let snapshots = snapshots.into_iter().map(|one| (format!("snapshot/{}", one.name), one.replication));
    let chosen = volumes.chain(snapshots).filter(|(_, set)| set.as_ref().is_some_and(is_chosen));
    Ok(chosen.map(|(name, _)| name).collect())
}
