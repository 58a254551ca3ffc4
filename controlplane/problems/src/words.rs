//! Words that all views share.

use std::collections::BTreeMap;

use basalt_model::{Integrity, IntegrityState, RunningTime, VolumeSpec, VolumeState};
use jiff::Timestamp;

/// Names that a sentence lists; it counts the others.
const NAMES_MAX: usize = 5;

/// Returns the phase of a volume as its custom resource names it.
pub fn phase(state: &VolumeState) -> &'static str {
    match state {
        VolumeState::Creating => "Creating",
        VolumeState::Online => "Online",
        VolumeState::Degraded { .. } => "Degraded",
        VolumeState::Unavailable { .. } => "Unavailable",
        VolumeState::Faulted { .. } => "Faulted",
        VolumeState::Released => "Released",
        VolumeState::Deleting => "Deleting",
    }
}

/// Returns the state of checksums for people. `Verified` only means that each block has a trusted checksum,
/// and not that a scrub has read it.
pub fn checksum_state(integrity: &Integrity) -> &'static str {
    if integrity.state == IntegrityState::Verified { "Complete" } else { integrity.state.as_str() }
}

/// Returns how often a volume is scrubbed.
pub fn scrub_schedule(spec: &VolumeSpec) -> String {
    match spec.policy().scrub_seconds() {
        0 => "only on request".to_owned(),
        seconds => format!("every {}", RunningTime(seconds.saturating_mul(1_000)).in_words()),
    }
}

/// Replaces the links in Markdown by their texts.
pub fn plain(markdown: &str) -> String {
    let mut plain = markdown.to_owned();
    while let Some((before, rest)) = plain.split_once("](") {
        let (start, text) = before.rsplit_once('[').unwrap_or((before, ""));
        plain = format!("{start}{text}{}", rest.split_once(')').map_or("", |(_, after)| after));
    }
    plain
}

/// Replaces control characters, so that the text of another user cannot drive a terminal.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Formats a time as "in 5m" or "5m ago".
pub fn relative(at: Timestamp, now: Timestamp) -> String {
    let distance = RunningTime(at.as_millisecond().abs_diff(now.as_millisecond()).max(1)).in_words();
    if at > now { format!("in {distance}") } else { format!("{distance} ago") }
}

/// Lists the first few names, and counts the others.
pub fn some_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names = names.into_iter().fuse();
    let first: Vec<_> = names.by_ref().take(NAMES_MAX).map(|name| name.to_string()).collect();
    match names.count() {
        _ if first.is_empty() => "none".to_owned(),
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Joins lines of the form `SUBJECT: CAUSE` that have the same cause, in the order of their first lines.
pub fn by_cause(lines: &[String]) -> Vec<String> {
    let parts = lines.iter().map(|line| line.split_at(line.find(": ").unwrap_or(0)));
    joined(parts.map(|(subject, rest)| (subject.to_owned(), rest.to_owned())))
}

/// Joins lines, each given as its subject and the rest, that differ only in the subject.
pub(crate) fn joined(lines: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let mut causes = BTreeMap::<_, (usize, Vec<String>)>::new();
    for (position, (subject, cause)) in lines.enumerate() {
        // A line without a subject has nothing to join.
        let key = (cause, subject.is_empty().then_some(position));
        causes.entry(key).or_insert((position, Vec::new())).1.push(subject);
    }
    let all = causes.into_iter().map(|((cause, _), (first, subjects))| (first, some_of(subjects) + &cause));
    all.collect::<BTreeMap<_, _>>().into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cause_is_one_line() {
        let mut lines: Vec<_> = (1..=7).map(|number| format!("v{number}: NoRoom: full")).collect();
        lines.insert(1, "w: Locked".to_owned());
        lines.push("member 1 is silent".to_owned());
        let expected = ["v1, v2, v3, v4, v5 and 2 more: NoRoom: full", "w: Locked", "member 1 is silent"];
        assert_eq!(by_cause(&lines), expected);
    }
}
