//! Space of volumes and snapshots, for tables and documents.

use std::collections::BTreeMap;

use basalt_client::{Client, ClientError};
use basalt_model::{Bytes, Node, Snapshot, SpaceUse, Volume, VolumeId, space};
use basalt_ui::Orphans;
use serde_json::{Value, json};

use crate::output::{bytes, print_line, print_table, table};
use crate::volume_table::fitted;

/// Measurements by volume or snapshot, that of its main pool first.
#[derive(Debug, Default)]
pub(crate) struct Space(BTreeMap<VolumeId, Vec<SpaceUse>>);

impl Space {
    /// Reads the space of these volumes or snapshots.
    pub(crate) async fn read(
        client: &Client,
        ids: impl IntoIterator<Item = VolumeId>,
    ) -> Result<Self, ClientError> {
        let entries = match Vec::from_iter(ids.into_iter().take(2))[..] {
            [] => Ok(Vec::new()),
            [id] => client.space_of(id).await,
            _ => client.space().all().await.map(|listing| listing.items),
        };
        entries.map(Self::new)
    }

    /// Groups the measurements.
    pub(crate) fn new(entries: Vec<SpaceUse>) -> Self {
        let mut space = Self::default();
        entries.into_iter().for_each(|entry| space.0.entry(entry.id).or_default().push(entry));
        space
    }

    /// Returns one size of the main pool for a table; nothing before it is measured.
    pub(crate) fn cell(&self, id: VolumeId, size: fn(&SpaceUse) -> Bytes) -> String {
        self.of(id).first().map(|entry| bytes(size(entry).0)).unwrap_or_default()
    }

    /// Adds the field `space` to a document: an entry for each pool.
    pub(crate) fn add_to(&self, mut document: Value, id: VolumeId) -> Value {
        let entry = |entry: &SpaceUse| {
            json!({
                "node": entry.placement.node,
                "pool": entry.placement.pool,
                "chargedBytes": entry.charged.0,
                "exclusiveBytes": entry.exclusive.0,
                "reservedBytes": entry.reserved.0,
                "withSnapshotsBytes": entry.with_snapshots.0,
                "expendable": entry.expendable,
            })
        };
        document["space"] = self.of(id).iter().map(entry).collect();
        document
    }

    /// Returns a row for each pool of a volume.
    pub(crate) fn rows(&self, id: VolumeId) -> Vec<[String; 3]> {
        let row = |entry: &SpaceUse| {
            let of_snapshots = bytes(entry.with_snapshots.0.saturating_sub(entry.charged.0));
            [
                format!("{}/{}", entry.placement.node, entry.placement.pool),
                format!("{} with snapshots", bytes(entry.with_snapshots.0)),
                format!("{of_snapshots} charged to them, {} reserved", bytes(entry.reserved.0)),
            ]
        };
        self.of(id).iter().map(row).collect()
    }

    /// Returns the space of the snapshots that belong to none of the volumes.
    pub(crate) fn orphans<'a>(&'a self, volumes: &[Volume], snapshots: &'a [Snapshot]) -> OrphanList<'a> {
        OrphanList(Orphans::all(volumes, snapshots, self.0.values().flatten()))
    }

    /// Returns the measurements of a volume or snapshot.
    pub(crate) fn of(&self, id: VolumeId) -> &[SpaceUse] {
        self.0.get(&id).map_or(&[], Vec::as_slice)
    }
}

/// Reads all measurements if a pool is nearly full, and none otherwise.
pub(crate) async fn if_short(client: &Client, nodes: &[Node]) -> Result<Vec<SpaceUse>, ClientError> {
    let mut pools = nodes.iter().flat_map(|node| node.observed.pools.values());
    match pools.any(|pool| space::is_full(pool) || space::is_near_full(pool.used, pool.capacity)) {
        true => Ok(client.space().all().await?.items),
        false => Ok(Vec::new()),
    }
}

/// Snapshots without a volume, by volume and pool.
pub(crate) struct OrphanList<'a>(Vec<Orphans<'a>>);

impl OrphanList<'_> {
    /// Adds the field `snapshotsWithoutVolume` to a command's output, if there are any.
    pub(crate) fn add_to(&self, mut output: Value) -> Value {
        let entry = |it: &Orphans<'_>| {
            json!({
                "volume": it.name,
                "volumeId": it.id,
                "state": it.state,
                "node": it.placement.node,
                "pool": it.placement.pool,
                "snapshots": it.snapshots,
                "withSnapshotsBytes": it.charged.0,
            })
        };
        if !self.0.is_empty() {
            output["snapshotsWithoutVolume"] = self.0.iter().map(entry).collect();
        }
        output
    }

    /// Prints a table after an empty line, if there are any.
    pub(crate) fn print_below(&self) {
        if self.0.is_empty() {
            return;
        }
        let mut shown = table(["snapshots-of", "state", "node", "pool", "snapshots", "space"]);
        for Orphans { name, state, placement, snapshots, charged, .. } in &self.0 {
            let (node, pool) = (placement.node.as_str(), placement.pool.as_str());
            shown.add_row([name.as_str(), state, node, pool, &snapshots.to_string(), &bytes(charged.0)]);
        }
        print_line("");
        print_table(&fitted(shown), "");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::tests::a_volume;

    #[test]
    fn each_pool_is_shown_and_the_first_stands_in_tables() {
        let (volume, other) = (a_volume(), VolumeId::from_random(99));
        let entry = |mib: u64| {
            let mut entry = SpaceUse::new(volume.id, volume.placement.clone());
            (entry.charged, entry.with_snapshots) = (Bytes(1 << 20), Bytes(mib << 20));
            entry
        };
        let space = Space::new(vec![entry(3), entry(4)]);
        assert_eq!(space.cell(volume.id, |entry| entry.with_snapshots), "3.0 MiB");
        assert_eq!(space.add_to(json!({}), volume.id)["space"][1]["withSnapshotsBytes"], 4 << 20);
        assert_eq!(
            space.rows(volume.id)[0],
            ["node-1/fast", "3.0 MiB with snapshots", "2.0 MiB charged to them, 0 B reserved"]
        );
        assert_eq!(space.cell(other, |entry| entry.exclusive), "");
        assert_eq!(space.add_to(json!({}), other), json!({ "space": [] }));
    }
}
