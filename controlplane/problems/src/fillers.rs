//! Namespaces and volumes that fill a pool, for the finding of that pool.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use basalt_model::{NamespaceName, Placement, SpaceUse, VolumeName};

use crate::{Finding, Records, Subject};

/// Most fillers that a finding names.
const NAMED_MAX: usize = 3;

/// Holder of data: a namespace, or a volume that is in none. Snapshots count with their volumes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Filler<'a> {
    Namespace(&'a NamespaceName),
    Volume(&'a VolumeName),
}

/// Adds the largest fillers to the findings of full and nearly full pools.
pub(crate) fn name(records: &Records<'_>, space: &[&SpaceUse], findings: &mut [Finding]) {
    let is_about_space = |it: &&mut Finding| matches!(it.reason.as_str(), "Full" | "NearFull");
    let short = Vec::from_iter(findings.iter_mut().filter(is_about_space));
    if short.is_empty() || space.is_empty() {
        return;
    }
    let pools = by_pool(records, space);
    for finding in short {
        let Some(fillers) = pools.get(&finding.subject) else { continue };
        let total: u128 = fillers.values().sum();
        let mut largest = Vec::from_iter(fillers);
        largest.sort_by_key(|(_, bytes)| Reverse(**bytes));
        let shares = largest.into_iter().take(NAMED_MAX).map(|(filler, bytes)| match filler {
            Filler::Namespace(name) => format!("namespace {name} {}%", bytes * 100 / total),
            Filler::Volume(name) => format!("volume {name} {}%", bytes * 100 / total),
        });
        let shares = Vec::from_iter(shares).join(", ");
        finding.message = format!("{}; largest shares of its data: {shares}", finding.message);
    }
}

/// Returns the bytes that each pool charges to each filler; none of them is 0.
fn by_pool<'a>(records: &Records<'a>, space: &[&SpaceUse]) -> BTreeMap<Subject, BTreeMap<Filler<'a>, u128>> {
    let volumes: HashMap<_, _> = records.volumes.iter().map(|volume| (volume.id, volume)).collect();
    let of_volumes = records.volumes.iter().map(|it| (it.id, it.spec.namespace.as_ref(), &it.name));
    let of_snapshots = records
        .snapshots
        .iter()
        .map(|it| (it.id, it.namespace(volumes.get(&it.source).copied()), &it.volume));
    let fillers: HashMap<_, _> = of_volumes
        .chain(of_snapshots)
        .map(|(id, namespace, volume)| (id, namespace.map_or(Filler::Volume(volume), Filler::Namespace)))
        .collect();
    let mut pools = BTreeMap::<&Placement, BTreeMap<_, u128>>::new();
    for entry in space.iter().filter(|entry| !entry.charged.is_zero()) {
        if let Some(filler) = fillers.get(&entry.id) {
            *pools.entry(&entry.placement).or_default().entry(*filler).or_default() +=
                u128::from(entry.charged.0);
        }
    }
    pools.into_iter().map(|(at, fillers)| (Subject::pool(&at.node, &at.pool), fillers)).collect()
}

#[cfg(test)]
mod tests {
    use basalt_model::{Bytes, Snapshot, Volume, VolumeId, VolumeSpec};

    use super::*;

    #[test]
    fn a_full_pool_names_the_largest_holders_of_its_data() {
        let id = VolumeId::from_random;
        let volume = |number, namespace: Option<&str>| Volume {
            id: id(number),
            name: format!("v{number}").parse().unwrap(),
            spec: VolumeSpec { namespace: namespace.map(|it| it.parse().unwrap()), ..VolumeSpec::default() },
            ..Volume::default()
        };
        let volumes =
            [volume(1, Some("shop")), volume(2, Some("logs")), volume(3, None), volume(4, Some("ci"))];
        let snapshots = [Snapshot { id: id(5), source: id(1), ..Snapshot::default() }];
        let charges =
            [(1, "p", 10), (2, "p", 30), (3, "p", 15), (4, "p", 5), (5, "p", 40), (4, "other", 900)];
        let space = charges.map(|(number, pool, bytes)| {
            let mut entry = SpaceUse::new(
                id(number),
                Placement { node: "n".parse().unwrap(), pool: pool.parse().unwrap() },
            );
            entry.charged = Bytes(bytes);
            entry
        });
        let mut findings = [("p", "Full"), ("p", "PoolFaulted"), ("unmeasured", "NearFull")]
            .map(|(pool, reason)| Finding::worded(&Subject::pool("n", pool), reason, "m"));
        let records = Records { volumes: &volumes, snapshots: &snapshots, ..Records::default() };
        name(&records, &space.each_ref(), &mut findings);
        let named = "m; largest shares of its data: namespace shop 50%, namespace logs 30%, volume v3 15%";
        assert_eq!(findings.map(|it| it.message), [named, "m", "m"]);
    }
}
