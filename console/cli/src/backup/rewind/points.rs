//! Points in time that claims can go back to, and the choice among them.

use std::collections::{BTreeMap, BTreeSet};

use basalt_calls::BackupInfo;
use basalt_crds::group_snapshot::GROUP_LABEL;
use basalt_model::{Snapshot, VolumeId};

use crate::backup::catalogue::claimed_at;

/// Snapshot or backup of a claim.
#[derive(Clone, Copy)]
pub(super) struct Point<'a> {
    pub(super) source: Source<'a>,
    /// Time of its data in Unix milliseconds.
    taken_at: u64,
    /// History of its volume.
    history: VolumeId,
    /// Last time until then at which the volume is known to have had the claim.
    claimed_at: u64,
    /// Group snapshot that it belongs to.
    group: Option<&'a str>,
}

#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Snapshot(&'a Snapshot),
    Backup(&'a BackupInfo),
}

impl<'a> Point<'a> {
    /// Takes a backup. `group` is that of its snapshot, if the cluster still knows it.
    pub(super) fn of_backup(backup: &'a BackupInfo, group: Option<&'a str>) -> Self {
        Self {
            source: Source::Backup(backup),
            taken_at: backup.taken_at_ms,
            history: backup.id.history,
            claimed_at: claimed_at(backup),
            group: backup.description.annotations.get(GROUP_LABEL).map(String::as_str).or(group),
        }
    }

    /// Takes a snapshot of a volume that has had the claim until `claimed_until`. Returns `None` if no node
    /// can read it now.
    pub(super) fn of_snapshot(
        snapshot: &'a Snapshot,
        history: VolumeId,
        claimed_until: u64,
        group: Option<&'a str>,
    ) -> Option<Self> {
        let taken_at = snapshot.taken_at.filter(|_| !snapshot.live_holders().is_empty())?.0;
        let claimed_at = taken_at.min(claimed_until);
        Some(Self { source: Source::Snapshot(snapshot), taken_at, history, claimed_at, group })
    }

    /// Returns a text that no other point has.
    pub(super) fn id(&self) -> String {
        match self.source {
            Source::Snapshot(snapshot) => snapshot.id.to_string(),
            Source::Backup(backup) => backup.id.to_string(),
        }
    }

    /// Returns its rank. Of a snapshot and its backup the snapshot wins, because it needs no download.
    fn rank(&self) -> (u64, bool) {
        (self.taken_at, matches!(self.source, Source::Snapshot(_)))
    }
}

/// Chooses the last point before a time for each claim that has one.
///
/// If one of them belongs to a group snapshot, the other members of that group are chosen too, even where a
/// claim has a later point. The group was taken because its volumes must be of one moment. Of
/// two such groups the older wins. Claims that are gone choose no group for those that exist.
pub(super) fn choose<'a, 'c>(
    points: &'c BTreeMap<String, Vec<Point<'a>>>,
    before_ms: u64,
    exists: impl Fn(&str) -> bool,
) -> BTreeMap<&'c str, Point<'a>> {
    let earlier = |claim: &str| points[claim].iter().copied().filter(move |point| point.taken_at < before_ms);
    let last = |claim: &'c String| {
        // A volume that has lost the claim may still get snapshots and backups.
        let history = earlier(claim).max_by_key(|point| point.claimed_at)?.history;
        Some((
            claim.as_str(),
            earlier(claim).filter(|point| point.history == history).max_by_key(Point::rank)?,
        ))
    };
    let mut chosen = BTreeMap::from_iter(points.keys().filter_map(last));
    let has_any = chosen.keys().any(|claim| exists(claim));
    let deciding = chosen.iter().filter(|(claim, _)| !has_any || exists(claim));
    let groups = BTreeSet::from_iter(deciding.filter_map(|(_, point)| Some((point.taken_at, point.group?))));
    for (claim, point) in &mut chosen {
        let member = |group| earlier(claim).filter(|it| it.group == Some(group)).max_by_key(Point::rank);
        *point = groups.iter().find_map(|(_, group)| member(*group)).unwrap_or(*point);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalogue::tests::backup;

    fn times(points: &[(&str, Point<'_>)], before_ms: u64) -> Vec<(String, u64)> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (claim, point) in points {
            all.entry((*claim).to_owned()).or_default().push(*point);
        }
        choose(&all, before_ms, |claim| claim != "gone")
            .into_iter()
            .map(|(claim, point)| (claim.to_owned(), point.taken_at))
            .collect()
    }

    #[test]
    fn a_claim_gets_its_last_point_before_the_time_from_the_volume_that_had_it() {
        let backups = [backup(1, 10), backup(1, 20), backup(2, 40), backup(1, 50)];
        let mut points = backups.each_ref().map(|backup| ("db", Point::of_backup(backup, None)));
        // The first volume was replaced, and is still backed up.
        points[3].1.claimed_at = 20;
        assert_eq!(times(&points, 10), []);
        for (before, taken) in [(11, 10), (20, 10), (21, 20), (41, 40), (99, 40)] {
            assert_eq!(times(&points, before), [("db".to_owned(), taken)], "{before}");
        }
    }

    #[test]
    fn the_members_of_a_chosen_group_stay_together() {
        let backups = [backup(1, 10), backup(2, 11), backup(1, 20), backup(2, 30), backup(3, 25)];
        let point = |index: usize, group| Point::of_backup(&backups[index], group);
        let points = [
            ("data", point(0, Some("both"))),
            ("log", point(1, Some("both"))),
            ("data", point(2, None)),
            ("log", point(3, None)),
            ("web", point(4, None)),
        ];
        let taken = |before| Vec::from_iter(times(&points, before).into_iter().map(|(_, taken)| taken));
        assert_eq!(taken(26), [10, 11, 25]);
        assert_eq!(taken(31), [20, 30, 25]);
    }

    #[test]
    fn a_group_that_lacks_a_member_gives_way_to_the_one_before() {
        let backups = [backup(1, 10), backup(2, 11), backup(1, 20)];
        let point = |index: usize, group| Point::of_backup(&backups[index], Some(group));
        for (other, taken) in [("log", 10), ("gone", 20)] {
            let points =
                [("data", point(0, "first")), (other, point(1, "first")), ("data", point(2, "second"))];
            assert_eq!(times(&points, 99)[0], ("data".to_owned(), taken));
        }
    }
}
