//! Annotations in which release 0.3.0 keeps what is now in the status of an object.
//!
//! A rollback restores the CRDs of 0.3.0, which drop newer fields of a status. The planners therefore write
//! these annotations while [`may_roll_back`] holds. They read them for as long as the status lacks the field.

use std::collections::BTreeSet;

use basalt_calls::BackupOrder;
use basalt_model::{FeatureLevel, VolumeId};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::backup::{Change, annotate, annotation};

/// Annotation of a standby in place of `status.restore.order`: the backup's id and its order, as JSON.
const ORDER: &str = "basalt.storage/fetched-order";
/// Annotation of a BackupTarget in place of `status.damagedHistories`, with spaces between the ids.
const DAMAGED: &str = "basalt.storage/damaged-histories";

/// Returns true while an operator of 0.3.0 may take over again.
pub(crate) fn may_roll_back(level: FeatureLevel) -> bool {
    level < FeatureLevel::RELEASE_0_4
}

/// Reads the order of a standby's backup. The annotation may be about an earlier backup.
pub(crate) fn fetched_order(volume: &ObjectMeta, backup_id: &str) -> Option<BackupOrder> {
    let (id, order): (String, BackupOrder) = serde_json::from_str(annotation(volume, ORDER)?).ok()?;
    (id == backup_id).then_some(order)
}

pub(crate) fn write_fetched_order(volume: &ObjectMeta, backup_id: &str, order: BackupOrder) -> Change {
    annotate(volume, ORDER, json!((backup_id, order)))
}

pub(crate) fn damaged_histories(target: &ObjectMeta) -> BTreeSet<VolumeId> {
    annotation(target, DAMAGED).unwrap_or_default().split(' ').filter_map(|word| word.parse().ok()).collect()
}

pub(crate) fn write_damaged_histories(target: &ObjectMeta, histories: &[String]) -> Change {
    annotate(target, DAMAGED, histories.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(change: Change) -> ObjectMeta {
        let Change::Metadata(patch) = change else { panic!("0.3.0 reads no status for this") };
        serde_json::from_value(patch).unwrap()
    }

    #[test]
    fn the_order_of_a_standby_keeps_the_form_of_0_3() {
        let order = BackupOrder::new(1, 7, true);
        let volume = written(write_fetched_order(&ObjectMeta::default(), "h/b", order));
        let stored: serde_json::Value = serde_json::from_str(annotation(&volume, ORDER).unwrap()).unwrap();
        assert_eq!(stored, json!(["h/b", {"incarnation": 1, "revision": 7, "isFresh": true}]));
        assert_eq!((fetched_order(&volume, "h/b"), fetched_order(&volume, "h/c")), (Some(order), None));
    }

    #[test]
    fn the_damaged_histories_keep_the_form_of_0_3() {
        let [one, other] = [1, 2].map(VolumeId::from_random);
        let ids = [one.to_string(), other.to_string()];
        let target = written(write_damaged_histories(&ObjectMeta::default(), &ids));
        assert_eq!(annotation(&target, DAMAGED), Some(format!("{one} {other}").as_str()));
        assert_eq!(damaged_histories(&target), BTreeSet::from([one, other]));
    }
}
