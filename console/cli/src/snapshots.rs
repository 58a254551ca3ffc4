//! `snapshots`: lists snapshots.

use anyhow::Context as _;
use basalt_client::Client;
use basalt_model::{RunningTime, Snapshot, SnapshotName, Timestamp};
use basalt_problems::{Owners, Records};
use serde_json::json;

use crate::claims::{self, Claims};
use crate::cluster::{self, snapshot_phase, snapshot_used};
use crate::groups::Groups;
use crate::output::{Format, NotFound, bytes, print_json, print_table, table, time};
use crate::pending::Pending;
use crate::settings::Settings;
use crate::space::Space;
use crate::{document, integrity};

const COLUMNS: [&str; 14] = [
    "name", "phase", "volume", "size", "used", "node", "pool", "id", "copies", "claim", "group", "frees",
    "taken", "age",
];

/// Prints snapshots with their source volume and placement.
pub(crate) async fn list(
    client: &Client,
    settings: &Settings,
    name: Option<String>,
    format: Format,
) -> anyhow::Result<()> {
    let name = crate::listing::name(name, async |name| client.get_snapshot(&name).await).await?;
    let mut pending = Pending::default();
    let snapshots = match name {
        Some(claim) if claim.contains('/') => of_claim(client, settings, &claim).await?,
        Some(name) => {
            let name: SnapshotName = name.parse()?;
            let snapshot = client.get_snapshot(&name).await?;
            if snapshot.is_none()
                && Pending::show(client, settings, "Snapshot", name.as_str(), format).await?
            {
                return Ok(());
            }
            vec![snapshot.with_context(|| {
                NotFound(format!("there is no snapshot {name}; `kubectl basalt snapshots` lists them"))
            })?]
        }
        None => {
            let snapshots = client.snapshots().all().await?.items;
            let records = Records { snapshots: &snapshots, ..Records::default() };
            pending = Pending::read(client, settings, "Snapshot", records).await?;
            snapshots
        }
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
        return print_json(&pending.add_to(json!({ "snapshots": snapshots })));
    }
    let mut shown = table(COLUMNS);
    let (mut sorted, now) = (Vec::from_iter(&snapshots), integrity::now());
    sorted.sort_by_key(|&snapshot| (&snapshot.volume, snapshot.taken_at.unwrap_or(now), &snapshot.name));
    for snapshot in sorted {
        let [taken, age] = times(snapshot.taken_at, now);
        shown.add_row([
            snapshot.name.to_string(),
            phase(snapshot),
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
            taken,
            age,
        ]);
    }
    print_table(&shown, &pending.none("snapshots"));
    pending.print_below();
    Ok(())
}

/// Returns the snapshots of a claim's volume, also those from before a revert. `NAMESPACE/` stands for all
/// claims of a namespace.
async fn of_claim(client: &Client, settings: &Settings, claim: &str) -> anyhow::Result<Vec<Snapshot>> {
    let volumes = if claims::is_namespace(claim) {
        let claims = Claims::read(&settings.kubernetes().await?).await?;
        let mut volumes = client.volumes().all().await?.items;
        volumes.retain(|volume| claims.of(volume).is_some_and(|own| own.starts_with(claim)));
        volumes
    } else {
        vec![cluster::volume(client, &claims::resolve(settings, claim).await?).await?]
    };
    let mut snapshots = client.snapshots().all().await?.items;
    let owners = Owners::new(&volumes);
    snapshots.retain(|snapshot| owners.of(snapshot).volume().is_some());
    Ok(snapshots)
}

/// Phase of a snapshot. `Imported` marks the data of a standby or restore.
fn phase(snapshot: &Snapshot) -> String {
    let phase = integrity::with_damage(snapshot_phase(&snapshot.state), snapshot.integrity.as_ref());
    if snapshot.import.is_some() { phase + ",Imported" } else { phase }
}

/// Number of complete copies of a snapshot, and the progress of the others.
fn copies(snapshot: &Snapshot) -> String {
    let complete = snapshot.replicas().members().count();
    snapshot.copy_progress().map_or_else(|| complete.to_string(), |words| format!("{complete}, {words}"))
}

/// Time and age of a snapshot; empty until it is taken.
fn times(taken_at: Option<Timestamp>, now: Timestamp) -> [String; 2] {
    let age = |at: Timestamp| RunningTime(now.0.saturating_sub(at.0).max(1)).in_words().replace(' ', "");
    taken_at.map(|at| [time(at.0), age(at)]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_shows_its_time_and_age_also_beside_a_slow_clock() {
        let at = Some(Timestamp(86_400_500));
        assert_eq!(times(at, Timestamp(91_801_000)), ["1970-01-02T00:00:00Z", "1h30m"]);
        assert_eq!(times(at, Timestamp(0))[1], "1s");
        assert_eq!(times(None, Timestamp(0)), ["", ""]);
    }
}
