//! Order of the volumes that have had one claim's name (docs/internals/rewind.md, "One name, one history").

use basalt_calls::BackupInfo;
use basalt_model::VolumeId;
use basalt_plan::claim_record::SUCCESSION_ANNOTATION;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::catalogue::claimed_at;
use super::objects::text;

/// Most histories that one volume replaces. Earlier ones were replaced by one of these.
const REPLACED_MAX: usize = 16;
/// Time after an exchange in which a backup may still name the claim, because the operator has not seen the
/// change yet or has another clock.
const TOLERANCE_MS: u64 = 60_000;

/// Statement of a volume that it has taken a claim's name over. It is stored as JSON in an annotation of the
/// Volume and of its backups.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Succession {
    /// Time of that in Unix milliseconds.
    at_ms: u64,
    /// Histories of the volumes that had the name before, the latest first.
    replaces: Vec<VolumeId>,
}

impl Succession {
    /// Makes the statement that replaces the histories of these backups.
    pub(super) fn after<'a>(backups: impl Iterator<Item = &'a BackupInfo>, now_ms: u64) -> Self {
        let mut backups = Vec::from_iter(backups);
        backups.sort_by_key(|backup| std::cmp::Reverse(claimed_at(backup)));
        // A backup that is dated in the future has been seen too.
        let at_ms = backups.first().map_or(0, |latest| claimed_at(latest)).max(now_ms);
        Self::default().renewed(backups.iter().map(|backup| backup.id.history), at_ms)
    }

    /// Reads the statement of a Volume object. It is empty if there is none.
    pub(super) fn of_object(volume: &Value) -> Self {
        serde_json::from_str(text(&volume["metadata"]["annotations"][SUCCESSION_ANNOTATION]))
            .unwrap_or_default()
    }

    fn of(backup: &BackupInfo) -> Self {
        let text = backup.description.annotations.get(SUCCESSION_ANNOTATION);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the statement at a later time, with further histories.
    pub(super) fn renewed(self, histories: impl Iterator<Item = VolumeId>, now_ms: u64) -> Self {
        let mut replaces = Vec::new();
        for history in histories.chain(self.replaces) {
            if replaces.len() < REPLACED_MAX && !replaces.contains(&history) {
                replaces.push(history);
            }
        }
        Self { at_ms: self.at_ms.max(now_ms), replaces }
    }

    /// Writes it into the metadata of a Volume.
    pub(super) fn annotate(&self, volume: &mut Value) {
        volume["metadata"]["annotations"][SUCCESSION_ANNOTATION] = json!(json!(self).to_string());
    }
}

/// Takes the newest backup of each volume of a claim, and drops those whose volume has handed the name on.
///
/// That holds for a backup that another volume began with, and for a history that another volume replaces.
/// A volume that went on under the claim's name stays, because it has data that the other lacks.
pub(super) fn without_ancestors(backups: &[BackupInfo]) -> Vec<BackupInfo> {
    let all =
        Vec::from_iter(backups.iter().map(|it| (it, it.description.restored_from(), Succession::of(it))));
    let is_replaced = |backup: &BackupInfo, own: &Succession| {
        all.iter().any(|(_, source, other)| {
            let is_later =
                other.at_ms > own.at_ms && other.at_ms.saturating_add(TOLERANCE_MS) >= claimed_at(backup);
            *source == Some(backup.id) || (is_later && other.replaces.contains(&backup.id.history))
        })
    };
    all.iter()
        .filter(|(backup, _, own)| !is_replaced(backup, own))
        .map(|(backup, ..)| (*backup).clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::catalogue::tests::backup;
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// Returns a backup whose volume has replaced those of `earlier` an hour before.
    fn successor(history: u128, hour: u64, earlier: &[&BackupInfo]) -> BackupInfo {
        let (mut next, statement) =
            (backup(history, hour * HOUR), Succession::after(earlier.iter().copied(), (hour - 1) * HOUR));
        next.description.annotations.insert(SUCCESSION_ANNOTATION.to_owned(), json!(statement).to_string());
        next
    }

    fn hours_left(all: &[&BackupInfo]) -> Vec<u64> {
        let all = Vec::from_iter(all.iter().copied().cloned());
        without_ancestors(&all).iter().map(|backup| backup.taken_at_ms / HOUR).collect()
    }

    #[test]
    fn a_claim_has_one_history_after_older_restores_and_their_undo() {
        let damaged = backup(1, HOUR);
        let second = successor(2, 3, &[&damaged]);
        assert_eq!(hours_left(&[&damaged, &second]), [3]);
        let third = successor(3, 5, &[&damaged, &second]);
        assert_eq!(hours_left(&[&damaged, &second, &third]), [5]);
        let undone = successor(2, 7, &[&third, &damaged]);
        assert_eq!(hours_left(&[&damaged, &undone, &third]), [7]);
    }

    #[test]
    fn a_volume_that_went_on_under_the_name_is_not_replaced() {
        let second = successor(2, 3, &[&backup(1, HOUR)]);
        assert_eq!(hours_left(&[&backup(1, 4 * HOUR), &second]), [4, 3]);
        assert_eq!(hours_left(&[&backup(9, HOUR), &second]), [1, 3], "a volume that it has not seen");
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = r#"{"atMs":7,"replaces":["00000000-0000-4000-8000-000000000001"]}"#;
        let mut volume = json!({"metadata": {"annotations": {SUCCESSION_ANNOTATION: stored}}});
        let before = volume.clone();
        Succession::of_object(&before).annotate(&mut volume);
        assert_eq!(volume, before);
    }
}
