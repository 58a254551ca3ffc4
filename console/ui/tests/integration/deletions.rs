//! Consequences that the forms of deletions state.

use basalt_client::Event;
use basalt_crds::group_snapshot::TOKEN_PREFIX;
use basalt_model::{ObjectUid, ReclaimPolicy, RunningTime, Snapshot, Volume, VolumeId, VolumeState};

use crate::apiserver::snapshot;
use crate::site::{Answer, Site, node, volume};

const HOUR: RunningTime = RunningTime(3_600_000);

fn with_retention(volume: Volume, retention: &str) -> Volume {
    Volume {
        claim_record: Some(format!(r#"{{"volume":{{"trashRetention":"{retention}"}}}}"#).into()),
        ..volume
    }
}

fn deleted(number: u128, name: &str) -> Volume {
    let mut volume = volume(number, name);
    volume.spec.reclaim = ReclaimPolicy::Delete;
    volume
}

fn form(site: &Site, action: &str, numbers: &[u128]) -> Answer {
    let ids = Vec::from_iter(numbers.iter().map(|number| VolumeId::from_random(*number).to_string()));
    site.get(&format!("action?do={action}&on={}", ids.join(",")))
}

#[test]
fn a_form_says_for_which_data_a_deletion_is_final() {
    let (site, mut retained) = (Site::start(None), with_retention(volume(4, "retained"), "0"));
    retained.spec.reclaim = ReclaimPolicy::Retain;
    let (scratch, long) =
        (with_retention(deleted(1, "scratch"), "0"), with_retention(deleted(3, "long"), "7d"));
    site.load([scratch, deleted(2, "plain"), long, retained]);
    form(&site, "delete", &[2]).has(200, &["may be final for plain:"]);
    site.monitor.set_trash(Vec::new(), HOUR);
    let all = ["is final for scratch:", "of plain for 1h", "of long for 7d", "of retained is retained"];
    form(&site, "delete", &[1, 2, 3, 4]).has(200, &all);
    assert!(!form(&site, "delete", &[2]).body.contains("final"));
    assert!(!form(&site, "grow", &[1]).body.contains("final"));

    // Kept content and snapshots have the retention of their volume.
    site.monitor.apply(Event::Snapshot(Box::new(snapshot(volume(5, "noon")))));
    form(&site, "delete-snapshot", &[5]).has(200, &["is final for noon:"]);
    form(&site, "discard", &[1]).has(200, &["is final for scratch:"]);

    site.monitor.set_trash(Vec::new(), RunningTime(0));
    form(&site, "delete", &[2, 3]).has(200, &["is final for plain:", "of long for 7d"]);
    let mut abandoned = node();
    abandoned.abandoned = true;
    site.monitor.apply(Event::Node(Box::new(abandoned)));
    form(&site, "delete", &[3]).has(200, &["is final for long:", "data that is lost"]);
}

#[test]
fn a_faulted_volume_that_has_no_mirror_yet_goes_to_the_trash() {
    let (site, mut faulted) = (Site::start(None), with_retention(deleted(1, "faulted"), "7d"));
    faulted.spec.replicas = 2;
    faulted.state = VolumeState::Faulted { reason: "VolumeMissing".into(), message: String::new() };
    site.load([faulted]);
    form(&site, "delete", &[1]).has(200, &["of faulted for 7d"]);
}

#[test]
fn a_removal_says_whether_it_is_final() {
    let site = Site::start(None);
    site.load([]);
    site.monitor.set_trash(Vec::new(), HOUR);
    site.get("action?do=delete-pending-backup&on=monday").has(200, &["is final for monday:"]);
    site.get("action?do=delete-group&on=unread").has(200, &["may be final for unread:"]);
    assert!(!site.get("action?do=delete-pending&on=empty").has(200, &[]).body.contains("final"));
}

#[test]
fn a_groups_snapshot_has_a_warning_even_if_the_groups_are_not_known() {
    let (site, uid) = (Site::start(None), ObjectUid::new(format!("{TOKEN_PREFIX}u/1").as_str()).unwrap());
    site.load([]);
    let member = Snapshot { uid: Some(uid), ..snapshot(volume(5, "member")) };
    for it in [member, snapshot(volume(6, "single"))] {
        site.monitor.apply(Event::Snapshot(Box::new(it)));
    }
    let page = form(&site, "delete-snapshot", &[5, 6]);
    assert!(!page.has(200, &["Deleting member may break a group"]).body.contains("Deleting single"));
}
