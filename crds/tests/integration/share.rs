//! Annotations of shares, which the processes of two releases exchange during an upgrade.

use basalt_crds::share::{
    Cause, REPORT_ANNOTATION, REQUEST_ANNOTATION, Report, Request, STATE_ANNOTATION, State,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

fn assert_round_trip<T: Serialize + DeserializeOwned>(stored: &Value) {
    assert_eq!(serde_json::to_value(T::deserialize(stored).unwrap()).unwrap(), *stored);
}

#[test]
fn stored_annotations_are_read_whole() {
    let golden: Value = serde_json::from_str(include_str!("../golden/share-1.json")).unwrap();
    assert_round_trip::<Request>(&golden[REQUEST_ANNOTATION]);
    assert_round_trip::<State>(&golden[STATE_ANNOTATION]);
    assert_round_trip::<Report>(&golden[REPORT_ANNOTATION]);
}

#[test]
fn the_kind_of_a_cause_is_stored() {
    let golden: Value = serde_json::from_str(include_str!("../golden/share-cause-kind.json")).unwrap();
    assert_eq!(State::deserialize(&golden).unwrap().cause, Cause::outdated());
    assert_round_trip::<State>(&golden);
}
