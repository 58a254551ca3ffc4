//! `snapshots`: lists snapshots.

use anyhow::Context as _;
use basalt_client::Client;
use basalt_model::{Snapshot, SnapshotName};
use serde_json::json;

use crate::claims::{self, Claims};
use crate::cluster::{snapshot_phase, snapshot_used};
use crate::groups::Groups;
use crate::output::{Format, bytes, print_json, print_table, table};
use crate::settings::Settings;
use crate::space::Space;
use crate::{document, integrity};

/// Prints snapshots with their source volume and placement.
pub(crate) async fn list(
    client: &Client,
    settings: &Settings,
    name: Option<String>,
    format: Format,
) -> anyhow::Result<()> {
    let snapshots = match name {
        Some(name) => {
            let name: SnapshotName = name.parse()?;
            let snapshot = client.get_snapshot(&name).await?;
            vec![snapshot.with_context(|| {
                format!("there is no snapshot {name}; `kubectl basalt snapshots` lists them")
            })?]
        }
        None => client.snapshots().all().await?.items,
    };
    let claims = Claims::if_known(settings).await;
    let groups = Groups::if_known(settings, &snapshots).await;
    let space = Space::read(client, snapshots.iter().map(|snapshot| snapshot.id)).await?;
    let claim = |snapshot: &Snapshot| claims.named(snapshot.volume.as_str());
    if format == Format::Json {
        let document = |snapshot| {
            let mut document = document::snapshot(snapshot);
            document["claim"] = claims::field(claim(snapshot));
            document["group"] = groups.of(snapshot).into();
            space.add_to(document, snapshot.id)
        };
        let snapshots = snapshots.iter().map(document).collect::<Vec<_>>();
        return print_json(&json!({ "snapshots": snapshots }));
    }
    let mut shown = table([
        "name", "phase", "volume", "size", "used", "node", "pool", "id", "copies", "claim", "group", "frees",
    ]);
    for snapshot in &snapshots {
        shown.add_row([
            snapshot.name.to_string(),
            integrity::with_damage(snapshot_phase(&snapshot.state), snapshot.integrity.as_ref()),
            snapshot.volume.to_string(),
            bytes(snapshot.size.0),
            snapshot_used(snapshot).map(bytes).unwrap_or_default(),
            snapshot.placement.node.to_string(),
            snapshot.placement.pool.to_string(),
            snapshot.id.to_string(),
            copies(snapshot),
            claim(snapshot).unwrap_or_default().to_owned(),
            groups.cell(snapshot),
            space.cell(snapshot.id, |space| space.exclusive),
        ]);
    }
    print_table(&shown, "there are no snapshots");
    Ok(())
}

/// Number of complete copies of a snapshot, and the progress of the others.
fn copies(snapshot: &Snapshot) -> String {
    let complete = snapshot.replication.as_ref().map_or(1, |set| set.members().count());
    snapshot.copy_progress().map_or_else(|| complete.to_string(), |words| format!("{complete}, {words}"))
}
