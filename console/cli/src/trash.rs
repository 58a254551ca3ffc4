//! `trash`: lists and purges deleted volumes and snapshots, and sets their retention.

use anyhow::{Context as _, bail};
use basalt_client::Client;
use basalt_model::{Mutation, NodeName, PoolName, RunningTime, TrashItem, VolumeId, former_name};
use basalt_plan::{ObservedTrash, Removal};
use basalt_problems::printable;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::claims::Claims;
use crate::output::{Format, bytes, counted, print_json, print_line, print_table, table, time};
use crate::settings::Settings;
use crate::wait::{Poll, WaitArguments};
use crate::wording::GENERATED;

#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List deleted data that can be restored, and for how long
    #[command(alias = "ls")]
    List {
        /// Only the entries that the removal of this node or pool would lose
        #[arg(long, value_name = "NODE[/POOL]")]
        lost_with: Option<String>,
    },
    /// Erase deleted data now; this cannot be undone
    Purge {
        /// Id or former name of the volume or snapshot, or the volume's last claim as NAMESPACE/CLAIM
        #[arg(required_unless_present = "all", value_name = "ID|NAME")]
        what: Option<String>,
        /// Everything that is in the trash
        #[arg(long, conflicts_with = "what")]
        all: bool,
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Show how long deleted data is retained, or set that for future deletions
    Retention {
        /// For example 24h, 7d or 90m; 0: deletions are final
        duration: Option<RunningTime>,
    },
}

/// Carries out one of the commands.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    command: TrashCommand,
    format: Format,
) -> anyhow::Result<()> {
    match command {
        TrashCommand::List { lost_with } => list(client, settings, lost_with.as_deref(), format).await,
        TrashCommand::Purge { what, wait, .. } => purge(client, what, wait, format).await,
        TrashCommand::Retention { duration } => retention(client, duration, format).await,
    }
}

/// Returns the entries that the removal of a node's pools would lose; without `pools`, that of the node.
pub(crate) async fn lost_with(
    client: &Client,
    name: &NodeName,
    pools: Option<&[PoolName]>,
) -> anyhow::Result<Vec<TrashItem>> {
    let (items, nodes) = (client.trash().all().await?.items, client.nodes().all().await?.items);
    let node = nodes.iter().find(|node| node.name == *name).cloned();
    let node = node.with_context(|| format!("there is no node {name}; `kubectl basalt nodes` lists them"))?;
    let is_taken = |pool: &&PoolName| pools.is_none_or(|pools| pools.contains(*pool));
    let removal = Removal::of_pools(&node, node.spec.pools.keys().filter(is_taken).collect());
    let mut trash = ObservedTrash { items, nodes, ..ObservedTrash::default() };
    for id in removal.volumes_at_risk(&trash) {
        trash.volumes.extend(client.trashed_volume(id).await?.map(|volume| (id, volume)));
    }
    Ok(removal.blocking_trash(&trash).into_iter().flatten().cloned().collect())
}

async fn list(
    client: &Client,
    settings: &Settings,
    place: Option<&str>,
    format: Format,
) -> anyhow::Result<()> {
    let retention = client.trash_retention().await?;
    let trash = match place {
        None => client.trash().all().await?.items,
        Some(place) => {
            let (node, pool) = place.split_once('/').unzip();
            let node: NodeName = node.unwrap_or(place).parse()?;
            let pool: Option<PoolName> = pool.map(str::parse).transpose()?;
            lost_with(client, &node, pool.as_ref().map(std::slice::from_ref)).await?
        }
    };
    if format == Format::Json {
        let items = trash.iter().map(document).collect::<Vec<_>>();
        return print_json(&json!({ "trash": items, "retentionSeconds": retention.0 / 1_000 }));
    }
    let claims = match trash.is_empty() {
        true => Claims::default(),
        false => Claims::if_known(settings).await.with_replaced(&client.volumes().all().await?.items),
    };
    let mut shown = table(["id", "name", "kind", "size", "node", "pool", "remaining", "deleted", "claim"]);
    for item in &trash {
        shown.add_row([
            item.id.to_string(),
            item.name.clone(),
            kind(item).to_owned(),
            bytes(item.size.0),
            item.placement.node.to_string(),
            item.placement.pool.to_string(),
            if item.purging { "being purged".to_owned() } else { item.remaining.in_words() },
            time(item.deleted_at.0),
            claim(&claims, item).unwrap_or_default(),
        ]);
    }
    let none = if place.is_some() { "that removal would lose no trash" } else { "the trash is empty" };
    print_table(&shown, &format!("{none}; {}", kept_for(retention)));
    if !trash.is_empty() {
        print_line(
            "\na Volume object with spec.volumeId (a Snapshot object with spec.snapshotId) brings data back; its pool may need the space earlier",
        );
    }
    Ok(())
}

/// Returns the cell `CLAIM`. It is the bare claim only for an entry that `purge` finds by that claim.
fn claim(claims: &Claims, item: &TrashItem) -> Option<String> {
    match &item.snapshot_of {
        // A name that a person chose may belong to another volume by now.
        Some(volume) => {
            let claim = claims.named(volume.as_str()).filter(|_| volume.as_str().starts_with(GENERATED))?;
            Some(format!("{claim} (snapshot)"))
        }
        None => claims.replaced_title(item.id, &item.name).or_else(|| {
            let claim = printable(item.claim.as_deref()?);
            Some(if is_replaced(item) { format!("{claim} (replaced content)") } else { claim })
        }),
    }
}

/// Returns true for content that a revert has replaced. Its claim stands for the volume, and not for it.
fn is_replaced(item: &TrashItem) -> bool {
    item.name == former_name(item.id).as_str()
}

async fn purge(
    client: &Client,
    what: Option<String>,
    wait: WaitArguments,
    format: Format,
) -> anyhow::Result<()> {
    let trash = client.trash().all().await?.items;
    let chosen = match &what {
        None => None,
        Some(what) => Some(choose(&trash, what)?),
    };
    let revision =
        client.change_once(&Mutation::PurgeTrash { id: chosen.map(|item| item.id) }).await?.revision;
    let count = if chosen.is_some() { 1 } else { trash.len() };
    let poll = async || {
        let mut left = client.trash().all().await?.items;
        left.retain(|item| item.purging && chosen.is_none_or(|chosen| chosen.id == item.id));
        let words = |one: &TrashItem| {
            format!("{} left, such as {} on node {}", left.len(), one.name, one.placement.node)
        };
        Ok(left.first().map(words).map_or(Poll::Done(()), Poll::Left))
    };
    wait.until("the data is purged", poll).await?;
    let state = if wait.is_asked() { "is purged" } else { "is being purged" };
    match format {
        Format::Json => print_json(&json!({ "revision": revision, "purged": count })),
        Format::Table => {
            print_line(&match chosen {
                Some(item) => format!("the data of {} {state}", described(item)),
                None if count == 0 => "the trash is empty".to_owned(),
                None => format!("the data of {} {state}", counted(count, "deletion")),
            });
            Ok(())
        }
    }
}

async fn retention(client: &Client, duration: Option<RunningTime>, format: Format) -> anyhow::Result<()> {
    if let Some(duration) = duration {
        client.change_once(&Mutation::SetRetention { retention: duration }).await?;
    }
    let retention = client.trash_retention().await?;
    if format == Format::Json {
        return print_json(&json!({ "retentionSeconds": retention.0 / 1_000 }));
    }
    print_line(&kept_for(retention));
    if duration.is_some() {
        print_line("data that is already in the trash keeps its retention: `kubectl basalt trash` shows it");
    }
    Ok(())
}

fn kept_for(retention: RunningTime) -> String {
    match retention.0 {
        0 => "data that is deleted from now on is gone at once".to_owned(),
        _ => format!("data that is deleted from now on is kept for {}", retention.in_words()),
    }
}

/// Finds an entry by id, name or claim. A name or claim may be ambiguous.
fn choose<'a>(trash: &'a [TrashItem], what: &str) -> anyhow::Result<&'a TrashItem> {
    let id: Option<VolumeId> = what.parse().ok();
    let is_meant = |item: &&TrashItem| {
        Some(item.id) == id
            || item.name == what
            || (item.claim.as_deref() == Some(what) && !is_replaced(item))
    };
    let found: Vec<_> = trash.iter().filter(is_meant).collect();
    match found.as_slice() {
        [item] => Ok(item),
        [] => bail!(
            "nothing in the trash has the id or name {what}; `kubectl basalt trash` lists what is there"
        ),
        several => {
            let ids = several.iter().map(|item| item.id.to_string()).collect::<Vec<_>>().join(", ");
            bail!("{} in the trash had the name {what}: purge one by its id: {ids}", several.len())
        }
    }
}

fn described(item: &TrashItem) -> String {
    let claim =
        item.claim.as_deref().map(|claim| format!(", claim {}", printable(claim))).unwrap_or_default();
    format!("{} {} ({}{claim})", kind(item), item.name, item.id)
}

fn kind(item: &TrashItem) -> &'static str {
    if item.snapshot_of.is_some() { "snapshot" } else { "volume" }
}

pub(crate) fn document(item: &TrashItem) -> Value {
    json!({
        "id": item.id,
        "name": item.name,
        "kind": kind(item),
        "claim": crate::claims::field(item.claim.as_deref()),
        "snapshotOf": item.snapshot_of,
        "sizeBytes": item.size,
        "node": item.placement.node,
        "pool": item.placement.pool,
        "deletedAtMs": item.deleted_at,
        "remainingSeconds": item.remaining.0 / 1_000,
        "reclaimableBytes": item.reclaimable,
        "purging": item.purging,
        "replicas": item.former.map(|former| former.replicas),
        "thin": item.former.map(|former| former.thin),
        "encrypted": item.former.map(|former| former.encrypted),
    })
}

#[cfg(test)]
mod tests {
    use basalt_model::{Bytes, Placement, Timestamp};

    use super::*;

    fn item(id: u128, name: &str) -> TrashItem {
        TrashItem {
            id: VolumeId::from_random(id),
            name: name.to_owned(),
            snapshot_of: None,
            size: Bytes(1 << 20),
            placement: Placement { node: "n1".parse().unwrap(), pool: "p1".parse().unwrap() },
            deleted_at: Timestamp(0),
            remaining: RunningTime(90_000),
            reclaimable: None,
            purging: false,
            claim: None,
            former: None,
        }
    }

    #[test]
    fn an_entry_is_named_by_id_or_by_a_name_that_only_it_had() {
        let trash = [item(1, "a"), item(2, "b"), item(3, "b")];
        assert_eq!(choose(&trash, "a").unwrap().id, trash[0].id);
        assert_eq!(choose(&trash, &trash[2].id.to_string()).unwrap().id, trash[2].id);
        let words = choose(&trash, "b").unwrap_err().to_string();
        assert!(
            words.contains(&trash[1].id.to_string()) && words.contains(&trash[2].id.to_string()),
            "{words}"
        );
        assert!(choose(&trash, "c").unwrap_err().to_string().contains("lists what is there"));
    }

    #[test]
    fn an_entry_is_named_by_a_claim_that_only_it_had() {
        let of = |id, claim: &str| TrashItem { claim: Some(claim.to_owned()), ..item(id, "v") };
        let trash = [of(1, "shop/db"), of(2, "shop/logs"), of(3, "shop/logs")];
        assert_eq!(document(choose(&trash, "shop/db").unwrap())["claim"]["name"], "db");
        assert_eq!(described(&trash[0]), format!("volume v ({}, claim shop/db)", trash[0].id));
        assert!(choose(&trash, "shop/logs").unwrap_err().to_string().contains("purge one by its id"));
    }

    #[test]
    fn documents_have_plain_numbers() {
        let shown = document(&item(1, "a"));
        assert_eq!((&shown["sizeBytes"], &shown["remainingSeconds"]), (&json!(1 << 20), &json!(90)));
        assert_eq!((&shown["kind"], &shown["snapshotOf"]), (&json!("volume"), &Value::Null));
    }

    #[test]
    fn replaced_content_shows_its_claim_and_is_not_purged_by_it() {
        let of = |id| TrashItem { claim: Some("shop/db".to_owned()), ..item(id, "v") };
        let trash = [TrashItem { name: former_name(of(1).id).to_string(), ..of(1) }, of(2)];
        assert_eq!(claim(&Claims::default(), &trash[0]).unwrap(), "shop/db (replaced content)");
        assert_eq!(choose(&trash, "shop/db").unwrap().id, trash[1].id);
    }

    #[test]
    fn a_snapshot_is_not_listed_as_the_volume_of_a_claim() {
        let claims = Claims::new(["pvc-1", "data"].map(|it| (it.to_owned(), "shop/db".to_owned())).into());
        let of = |volume: &str| TrashItem { snapshot_of: Some(volume.parse().unwrap()), ..item(1, "noon") };
        assert_eq!(claim(&claims, &of("pvc-1")).unwrap(), "shop/db (snapshot)");
        assert_eq!(claim(&claims, &of("data")), None);
    }
}
