//! Status and events of checksums and scrubs.

use basalt_crds::integrity::IntegrityStatus;
use basalt_model::{Integrity, IntegrityState};
use k8s_openapi::jiff::Timestamp;

use crate::{Event, EventKind};

/// Returns the `status.integrity` of a volume or snapshot.
#[must_use]
pub fn integrity_status(seen: &Integrity) -> IntegrityStatus {
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let is_counted = seen.unverified > 0 || seen.state != IntegrityState::Verifying;
    let scrubbed = seen.scrubbed_at.and_then(|at| Timestamp::from_second(signed(at.0 / 1000)).ok());
    let loss = seen.damage.iter().find(|damage| !damage.lost_offsets.is_empty());
    IntegrityStatus {
        state: seen.state.as_str().to_owned(),
        message: seen.problem().map(|problem| problem.message),
        unverified_blocks: is_counted.then(|| signed(seen.unverified)),
        scrub_percent: seen.scrub_percent.map(i32::from),
        scrub_requested: seen.scrub_requested,
        last_scrubbed: scrubbed.map(|at| at.to_string()),
        found_blocks: signed(seen.found),
        repaired_blocks: signed(seen.repaired),
        conflicting_blocks: signed(seen.conflicts),
        bad_blocks: signed(seen.bad),
        lost_blocks: signed(seen.lost),
        lost_offsets: loss.iter().flat_map(|damage| &damage.lost_offsets).copied().map(signed).collect(),
        lost_snapshot: loss.and_then(|damage| damage.snapshot.as_ref()).map(ToString::to_string),
    }
}

/// Returns a warning about `subject` for each kind of finding that has grown since the stored status.
pub(crate) fn events(
    subject: &str,
    old: Option<&IntegrityStatus>,
    new: Option<&IntegrityStatus>,
) -> Vec<Event> {
    let (mut events, nothing) = (Vec::new(), IntegrityStatus::default());
    let (old, new) = (old.unwrap_or(&nothing), new.unwrap_or(&nothing));
    let mut warn = |reason: &str, words: &str| {
        let note = format!("{subject}: {words}");
        events.push(Event { kind: EventKind::Warning, reason: reason.to_owned(), note });
    };
    if new.found_blocks > old.found_blocks {
        let count = new.found_blocks;
        let hint = "the metric basalt_disk_checksum_errors_total names the disk";
        let found = format!("blocks that failed their checksums: {count}; {hint}");
        // The message names a node only while blocks are bad. The summary has no place of repaired ones.
        match new.message.as_ref().filter(|_| new.bad_blocks > 0) {
            Some(message) => warn("CorruptionFound", &format!("{found}; {message}")),
            None => warn("CorruptionFound", &found),
        }
    }
    if new.conflicting_blocks > old.conflicting_blocks {
        let count = new.conflicting_blocks;
        warn("ReplicasDiffer", &format!("blocks whose replicas differ without a majority: {count}"));
    }
    let has_new_offset = new.lost_offsets.iter().any(|offset| !old.lost_offsets.contains(offset));
    if new.lost_blocks > old.lost_blocks || has_new_offset {
        // A loss is the gravest finding, so the message is about it.
        warn("DataLost", new.message.as_deref().unwrap_or_default());
    }
    events
}
